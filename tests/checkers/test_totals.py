"""Tests of the checker for account snapshots."""

from .history import Action, History, Operation, Outcome, Snapshot, Write
from .totals import check_totals

ACCOUNTS = {"a": 10, "b": 20}


def history_of(*actions: Action, outcome: Outcome = Outcome.OK) -> History:
    return tuple(Operation(1, number, number, outcome, action) for number, action in enumerate(actions))


def test_snapshots_with_correct_total_pass() -> None:
    """Negative balances are allowed. Other actions, and snapshots with an unknown outcome, are ignored."""
    assert (
        check_totals(history_of(Snapshot(ACCOUNTS), Write("x", 1), Snapshot({"a": 31, "b": -1})), ACCOUNTS)
        == []
    )
    assert check_totals(history_of(Snapshot(), outcome=Outcome.UNKNOWN), ACCOUNTS) == []


def test_wrong_snapshot_is_reported() -> None:
    """A wrong sum or a wrong set of accounts is reported with the snapshot's index and history line."""
    wrong = history_of(
        Snapshot({"a": 9, "b": 20}),
        Snapshot({"a": 10, "b": 21}),
        Snapshot({"a": 30}),
        Snapshot({**ACCOUNTS, "c": 0}),
    )
    assert [str(one) for one in check_totals(wrong, ACCOUNTS)] == [
        'T0: the sum is 29, not 30: [1,0,0,"ok",["snapshot",{"a":9,"b":20}]]',
        'T1: the sum is 31, not 30: [1,1,1,"ok",["snapshot",{"a":10,"b":21}]]',
        'T2: accounts that are not in both: b: [1,2,2,"ok",["snapshot",{"a":30}]]',
        'T3: accounts that are not in both: c: [1,3,3,"ok",["snapshot",{"a":10,"b":20,"c":0}]]',
    ]

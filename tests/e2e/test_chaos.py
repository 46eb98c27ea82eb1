"""A short chaos run, and tests of its checkers. Use `python -m tests.chaos` for long runs."""

from pathlib import Path

import pytest

from ..chaos.fault_steps import STEPS
from ..chaos.lock_clients import LockInterval, check_locks
from ..chaos.lww_clients import DataLoss, WriteRecord, check_latest, excuse_lost_writes
from ..chaos.runs import RunConfig, run_chaos
from ..checkers.history import Outcome

S = 1_000_000_000


@pytest.mark.long
def test_histories_are_consistent_under_random_faults(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster stays consistent and recovers from a restore, a kill, a voter change and a partition.

    The first locks are taken during the partition. The seed was chosen to cover most kinds of faults in one round.
    """
    monkeypatch.setenv("PEERNODE_HOME", str(tmp_path))
    result = run_chaos(RunConfig(seed=835, seconds=1, size=5, kinds=tuple(STEPS)), tmp_path)
    assert result.violations == []
    assert result.faults.keys() == {"restore", "kill", "split", "voters"}


def written(
    value: str | None, at_s: float, outcome: Outcome = Outcome.OK, key: str = "own/1/n1/0"
) -> WriteRecord:
    begin_ns = round(at_s * S)
    return WriteRecord(key, value, "n1", False, begin_ns, begin_ns + S // 10, outcome)


FIRST, SECOND, DELETED = written("1", 1), written("2", 2), written(None, 3)
UNKNOWN, REFUSED = written("4", 1.5, Outcome.UNKNOWN), written("5", 4, Outcome.FAIL)


@pytest.mark.parametrize(
    ("writes", "value", "is_right"),
    [
        ([FIRST, SECOND], "2", True),
        ([FIRST, SECOND], "1", False),
        ([FIRST, SECOND], None, False),
        ([FIRST, SECOND, DELETED], None, True),
        ([FIRST, SECOND, DELETED], "2", False),
        ([FIRST, UNKNOWN, SECOND], "4", True),
        ([UNKNOWN], None, True),
        ([FIRST, REFUSED], "5", False),
        ([FIRST], "never written", False),
    ],
)
def test_checker_detects_a_lost_write(writes: list[WriteRecord], value: str | None, is_right: bool) -> None:
    """The checker accepts only the last acknowledged write or delete, or a write with an unknown outcome."""
    held = {} if value is None else {FIRST.key: value}
    assert (list(check_latest(writes, held)) == []) == is_right


def test_writes_to_shared_keys_may_be_ordered_by_clocks() -> None:
    """The checker lets either of two writes to a shared key win only if they are within one second."""
    one, soon, late = (written(str(at_s), at_s, key="shared/0") for at_s in (1, 1.5, 3))
    assert list(check_latest([one, soon], {"shared/0": one.value or ""})) == []
    assert len(list(check_latest([one, soon, late], {"shared/0": one.value or ""}))) == 1


def test_only_unreplicated_writes_of_a_lost_disk_are_excused() -> None:
    """Data loss excuses no write that was replicated, made on another node, or made outside its interval."""
    copied, elsewhere = SECOND._replace(is_copied=True), SECOND._replace(node="n2")
    loss = DataLoss("n1", 2 * S, 3 * S)
    outcomes = [
        one.outcome for one in excuse_lost_writes([FIRST, SECOND, copied, elsewhere, DELETED], [loss])
    ]
    assert outcomes == [Outcome.OK, Outcome.UNKNOWN, Outcome.OK, Outcome.OK, Outcome.OK]


@pytest.mark.parametrize(
    ("other", "is_right"),
    [
        (LockInterval(2, "", 2.0, 2.1, 3.0), True),
        (LockInterval(2, "", 1.1, 1.5, 3.0), False),
        (LockInterval(1, "", 2.0, 2.1, 3.0), False),
        (LockInterval(0, "", 2.0, 2.1, 3.0), False),
    ],
)
def test_checker_detects_lock_violations(other: LockInterval, is_right: bool) -> None:
    """The lock checker rejects overlapping holders, and a later holder without a higher fencing token."""
    assert (list(check_locks([LockInterval(1, "", 1.0, 1.1, 2.0), other])) == []) == is_right

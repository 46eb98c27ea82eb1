"""Tests of the list-append checker: one history per anomaly, with the exact report expected."""

import pytest

from .appends import check_appends
from .history import Append, Get, History, Operation, Outcome, Read, Transaction


def transaction(begin_ns: int, end_ns: int, *words: str, outcome: Outcome = Outcome.OK) -> Operation:
    """Build a transaction from shorthand: `x+1` appends 1 to x, and `x=12` reads [1, 2] from x."""
    return Operation(begin_ns, begin_ns, end_ns, outcome, Transaction(tuple(step(word) for word in words)))


def step(word: str) -> Append | Get:
    key, what, digits = word[0], word[1], word[2:]
    return Append(key, int(digits)) if what == "+" else Get(key, tuple(map(int, digits)))


def concurrent(*transactions: tuple[str, ...]) -> History:
    """Return a history in which all transactions overlap, so real time imposes no order."""
    return tuple(transaction(number, 90 + number, *words) for number, words in enumerate(transactions))


def sequential(*transactions: tuple[str, ...]) -> History:
    """Return a history in which each transaction ends before the next begins."""
    return tuple(
        transaction(10 * number, 10 * number + 5, *words) for number, words in enumerate(transactions)
    )


def with_outcome(history: History, number: int, outcome: Outcome = Outcome.FAIL) -> History:
    changed = list(history)
    one = changed[number]
    changed[number] = Operation(one.process, one.begin_ns, one.end_ns, outcome, one.action)
    return tuple(changed)


ANOMALIES: dict[str, tuple[History, list[str]]] = {
    "G0": (
        concurrent(("x+1", "y+2"), ("x+3", "y+4"), ("x=13", "y=42")),
        [
            "G0: T0 -> T1 -> T0\n"
            "  T0 -ww-> T1: T1 appended 3 to x after T0 appended 1\n"
            "  T1 -ww-> T0: T0 appended 2 to y after T1 appended 4"
        ],
    ),
    "G1a": (
        with_outcome(concurrent(("x+1",), ("x=1",)), 0),
        ["G1a: T1 read x = [1], but T0, which appended 1, failed"],
    ),
    "G1b": (
        concurrent(("x+1", "x+2"), ("x=1",)),
        ["G1b: T1 read x = [1], but T0 appended more after 1"],
    ),
    "G1c": (
        concurrent(("x+1", "y=2"), ("x=1", "y+2")),
        [
            "G1c: T0 -> T1 -> T0\n"
            "  T0 -wr-> T1: T1 read x with 1, which T0 appended\n"
            "  T1 -wr-> T0: T0 read y with 2, which T1 appended"
        ],
    ),
    "G-single": (
        concurrent(("x+1", "y+2"), ("x=", "y=2"), ("x=1",)),
        [
            "G-single: T1 -> T0 -> T1\n"
            "  T1 -rw-> T0: T1 read x without 1, which T0 appended\n"
            "  T0 -wr-> T1: T1 read y with 2, which T0 appended"
        ],
    ),
    "G2, write skew": (
        concurrent(("x=", "y+1"), ("y=", "x+2")),
        [
            "G2: T0 -> T1 -> T0\n"
            "  T0 -rw-> T1: T0 read x without 2, which T1 appended\n"
            "  T1 -rw-> T0: T1 read y without 1, which T0 appended"
        ],
    ),
    "G0 in real time": (
        sequential(("x+1",), ("x+2",), ("x=21",)),
        [
            "G0-realtime: T0 -> T1 -> T0\n"
            "  T0 -rt-> T1: T0 had ended before T1 began\n"
            "  T1 -ww-> T0: T0 appended 1 to x after T1 appended 2"
        ],
    ),
    "G1c in real time": (
        sequential(("x=1",), ("x+1",)),
        [
            "G1c-realtime: T0 -> T1 -> T0\n"
            "  T0 -rt-> T1: T0 had ended before T1 began\n"
            "  T1 -wr-> T0: T0 read x with 1, which T1 appended"
        ],
    ),
    "G-single in real time, a stale read": (
        sequential(("x+1",), ("x=",), ("x=1",)),
        [
            "G-single-realtime: T1 -> T0 -> T1\n"
            "  T1 -rw-> T0: T1 read x without 1, which T0 appended\n"
            "  T0 -rt-> T1: T0 had ended before T1 began"
        ],
    ),
    "G2 in real time": (
        (transaction(1, 5, "y+2"), transaction(2, 99, "x+1", "y="), transaction(10, 20, "x=")),
        [
            "G2-realtime: T0 -> T2 -> T1 -> T0\n"
            "  T0 -rt-> T2: T0 had ended before T2 began\n"
            "  T2 -rw-> T1: T2 read x without 1, which T1 appended\n"
            "  T1 -rw-> T0: T1 read y without 2, which T0 appended"
        ],
    ),
    "lost update": (
        concurrent(("x=", "x+1"), ("x=", "x+2")),
        [
            "G2: T0 -> T1 -> T0\n"
            "  T0 -rw-> T1: T0 read x without 2, which T1 appended\n"
            "  T1 -rw-> T0: T1 read x without 1, which T0 appended"
        ],
    ),
    "two reads of which none begins the other": (
        concurrent(("x+1",), ("x+2",), ("x=12",), ("x=2",)),
        ["incompatible-order: T3 read x = [2], but T2 read x = [1 2]"],
    ),
    "own appends turned round": (
        concurrent(("x+1", "x+2"), ("x=21",)),
        ["incompatible-order: T1 read x = [2 1], but T0 appended other elements before 2"],
    ),
    "twice": (concurrent(("x+1",), ("x=11",)), ["duplicate: T1 read x = [1 1], 1 twice"]),
    "from nowhere": (concurrent(("x=1",)), ["garbage: T0 read x = [1], no transaction appended 1"]),
    "lost": (
        sequential(("x+1",), ("x+2",), ("x=2",)),
        ["lost: T0 had appended 1 to x before T2 read x = [2]; no read shows it"],
    ),
    "its own append is not read": (
        concurrent(("x+1", "x=")),
        ["internal: T0 read x = [], which contradicts its other steps"],
    ),
    "one read is not as the other": (
        concurrent(("x+1",), ("x=", "x=1")),
        ["internal: T1 read x = [1], which contradicts its other steps"],
    ),
    "its own append is read too early": (
        concurrent(("x=1", "x+1")),
        ["internal: T0 read x = [1], which contradicts its other steps"],
    ),
    "a transaction in doubt happens as a whole": (
        with_outcome(concurrent(("x+1", "y+2"), ("x=1",), ("y=", "x=1")), 0, Outcome.UNKNOWN),
        [
            "G-single: T2 -> T0 -> T2\n"
            "  T2 -rw-> T0: T2 read y without 2, which T0 appended\n"
            "  T0 -wr-> T2: T2 read x with 1, which T0 appended"
        ],
    ),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_anomaly_is_reported(name: str) -> None:
    """The checker reports exactly the anomaly that the history was built to contain."""
    history, words = ANOMALIES[name]
    assert [str(anomaly) for anomaly in check_appends(history)] == words


@pytest.mark.parametrize("name", ANOMALIES)
def test_real_time_counts_only_if_strict(name: str) -> None:
    """Non-strict serializability allows stale reads, so `lost` and real-time anomalies are not reported."""
    history, words = ANOMALIES[name]
    expected = [word for word in words if "-realtime" not in word and not word.startswith("lost")]
    assert [str(anomaly) for anomaly in check_appends(history, is_strict=False)] == expected


GOOD: dict[str, History] = {
    "nothing": (),
    "in turn": sequential(("x+1",), ("x=1", "x+2", "x=12"), ("x=12", "y=")),
    "in another order than they began": concurrent(("x=12",), ("x+2", "y=3"), ("x+1",), ("y+3",)),
    "a failed one leaves no trace": with_outcome(sequential(("x+1",), ("x=",)), 0),
    "one in doubt never happens": with_outcome(sequential(("x+1",), ("x=",)), 0, Outcome.UNKNOWN),
    "one in doubt happens long after": with_outcome(
        sequential(("x+1",), ("x=",), ("x=1",)), 0, Outcome.UNKNOWN
    ),
    "its reads say nothing": with_outcome(sequential(("x+1",), ("x=5",)), 1, Outcome.UNKNOWN),
    "what ends as another begins overlaps": (transaction(1, 2, "x+1"), transaction(2, 3, "x=")),
    "no transaction reads": sequential(("x+1",), ("x+2",)),
}


@pytest.mark.parametrize("name", GOOD)
def test_valid_history_has_no_anomalies(name: str) -> None:
    """A strictly serializable history produces no report."""
    assert check_appends(GOOD[name]) == []


def test_independent_cycles_are_reported_separately() -> None:
    """Each strongly connected component is reported by its simplest cycle, even inside a larger component."""
    both = (
        *ANOMALIES["G1c"][0],
        *(
            transaction(200 + one.begin_ns, 200 + one.end_ns, *words)
            for one, words in zip(concurrent((), ()), (("a=", "b+1"), ("b=", "a+2")), strict=True)
        ),
    )
    assert [anomaly.kind for anomaly in check_appends(both)] == ["G1c", "G2"]


def test_shortest_cycle_is_reported() -> None:
    """The shortest cycle of a component is reported even if a longer one is found first."""
    history = concurrent(("a+1", "d=4"), ("a=1", "b+2"), ("b=2", "c+3", "e=5"), ("c=3", "d+4", "e+5"))
    words = [str(anomaly).splitlines()[0] for anomaly in check_appends(history)]
    assert words == ["G1c: T2 -> T3 -> T2"]


def test_an_element_is_appended_once() -> None:
    """A repeated element has no unique writer. That is a bug in the workload, so the checker raises."""
    with pytest.raises(ValueError, match="appended twice, so nothing can be told: x 1"):
        check_appends(concurrent(("x+1",), ("x+1",)))


def test_non_transaction_is_rejected() -> None:
    """A history with other actions than transactions raises `TypeError` instead of passing."""
    with pytest.raises(TypeError, match="not a transaction"):
        check_appends((Operation(1, 1, 2, Outcome.OK, Read("x")),))

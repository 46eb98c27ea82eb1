"""Work without progress becomes a problem, and slow or endless work with progress does not."""

import pytest

from peernode.bridge_reports import Report
from peernode.bridges.stalls import PathStallMonitor, StallMonitor


@pytest.mark.parametrize(
    ("kind", "report", "limit_s", "cause"),
    [
        ("files", {"local_changes": ["prices"]}, 60, "prices was changed only here"),
        (
            "keep",
            {"transfer": {"activity": "fetching", "bytes_done": 1}},
            300,
            "(fetching) has made no progress",
        ),
        ("sync", {"pending": 3, "token": "a"}, 300, "have not been sent"),
    ],
)
def test_a_report_that_stays_busy_is_a_problem(kind: str, report: Report, limit_s: int, cause: str) -> None:
    """It ends with the work, and the next work gets the whole time again."""
    monitor = StallMonitor(kind)

    def problem(fields: Report, now_s: float) -> str:
        return monitor.problem({"place": "/a"} | fields, now_s, is_on_leaf=True)

    assert problem(report, 1000) == problem(report, 1000 + limit_s) == ""
    assert cause in problem(report, 1001 + limit_s)
    assert problem({}, 2000) == problem({}, 3000) == problem(report, 4000) == ""


def test_a_slow_transfer_is_no_problem() -> None:
    """One byte moves in each minute."""
    monitor = StallMonitor("keep")
    reports = ({"transfer": {"activity": "fetching", "bytes_done": it}} for it in range(60))
    assert not any(monitor.problem(it, 60 * minute, is_on_leaf=True) for minute, it in enumerate(reports))


def test_other_paths_do_not_hide_one_that_never_settles() -> None:
    """A shrinking backlog, a moving transfer and a path that is merged again and again are progress."""
    versions = {b"log": 0}
    monitor = PathStallMonitor(versions.get)
    assert not any(monitor.stalled_path([b"log", *[b"x"] * (20 - it)], 0, 60 * it) for it in range(20))
    assert not any(monitor.stalled_path([b"log"], it, 60 * it) for it in range(20, 40))
    for minute in range(40, 60):
        versions[b"log"] = minute
        assert monitor.stalled_path([b"log"], 0, 60 * minute) is None
    found = [monitor.stalled_path([b"log", b"%d" % it], 0, 60 * it) for it in range(60, 66)]
    assert found == [None] * 5 + [b"log"]

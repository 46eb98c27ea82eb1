"""Tests of which reports a bridge stores, each of which every member receives."""

import pytest

from peernode.bridges.main_loop import REPORT_INTERVAL_S
from peernode.bridges.report_pacing import ReportPacer

IDLE = {"total": 1, "pending": 0, "token": "", "problems": []}


def stored(kind, reports):
    """Return (seconds, report) for those of `reports` that a bridge stores, after it has long been idle."""
    pacer, found = ReportPacer(kind), []
    pacer.note_stored(IDLE, -1000)
    for at, fields in enumerate(reports):
        if pacer.is_due(IDLE | fields, now_s := at * REPORT_INTERVAL_S):
            pacer.note_stored(IDLE | fields, now_s)
            found.append((now_s, fields))
    return found


def test_a_short_change_costs_only_its_result():
    """The result is stored without a delay, because the `files status` of 0.4 compares it."""
    reports = [{"pending": 1}, {"pending": 1, "total": 2}, {"total": 2}, {"total": 2}]
    assert stored("files", reports) == [(0.5, {"total": 2})]


def test_long_work_is_reported_ever_less_often():
    """It shows after 2 s, and its end at once."""
    reports = [*({"pending": 1000 - it} for it in range(400)), {"total": 2}]
    assert [now_s for now_s, _ in stored("files", reports)] == [2, 4, 8, 16, 32, 62, 92, 100]


@pytest.mark.parametrize("kind", ["files", "keep", "sync"])
def test_a_problem_is_never_held_back(kind):
    """That holds in the middle of other work too."""
    reports = [{"pending": 1}, {"pending": 2, "problems": ["stuck"]}]
    assert stored(kind, reports)[-1] == (0.25, reports[1])


def test_the_last_of_many_changes_is_stored_once_they_end():
    """Until then, the stored report is at most 2 s old."""
    reports = [{"token": str(min(it, 10))} for it in range(40)]
    assert stored("sync", reports) == [(0, {"token": "0"}), (2, {"token": "8"}), (2.75, {"token": "10"})]

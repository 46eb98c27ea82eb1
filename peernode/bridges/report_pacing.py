"""Decides when a bridge stores a report that shows only progress. This module does no I/O.

Every member receives each stored report, so a short burst of work should cost one: that of its result. The result
is never held back, because the dashboard and older status commands compare the stored reports.
"""

import math

from ..bridge_reports import Report

PROGRESS_FIELDS = {
    "files": {
        *("files", "total", "changed_ms", "recent"),
        *("pending", "scanning", "bytes_done", "bytes_remaining"),
    },
    "keep": {"transfer"},
    "sync": {"pending", "token"},
}
"""The fields that ordinary work changes. A change of any other field is stored at once."""
BUSY_FIELDS = {"files": ("pending", "scanning"), "keep": ("transfer",), "sync": ()}
"""The fields that show unfinished work, for the bridges that status commands ask for their current progress."""
PROGRESS_INTERVAL_RANGE_S = 2.0, 30.0
"""The interval between the stored reports of a busy bridge. It grows with the time that the work has taken."""


class ReportPacer:
    """Paces the reports of one bridge. `kind` is "files", "keep" or "sync"."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._stored: Report = {}
        self._previous: Report = {}
        self._stored_s, self._busy_since_s = -math.inf, math.inf

    def is_due(self, report: Report, now_s: float) -> bool:
        """Take note of the current report, and return whether it should replace the stored one."""
        is_steady, self._previous = report == self._previous, report
        is_busy = is_working(self._kind, report)
        self._busy_since_s = min(self._busy_since_s, now_s) if is_busy else math.inf
        changed = {name for name in {*report, *self._stored} if report.get(name) != self._stored.get(name)}
        if not (changed and changed <= PROGRESS_FIELDS[self._kind]):
            return bool(changed)
        shortest_s, longest_s = PROGRESS_INTERVAL_RANGE_S
        if not is_busy:
            return is_steady or now_s >= self._stored_s + shortest_s
        interval_s = min(max(shortest_s, self._stored_s - self._busy_since_s), longest_s)
        return now_s >= max(self._stored_s, self._busy_since_s) + interval_s

    def note_stored(self, report: Report, now_s: float) -> None:
        self._stored, self._stored_s = report, now_s


def is_working(kind: str, report: Report) -> bool:
    return any(map(report.get, BUSY_FIELDS[kind]))

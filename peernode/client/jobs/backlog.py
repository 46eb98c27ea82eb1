"""Finds the jobs that may start, at a cost that does not depend on the length of the queue."""

from math import inf

from ...system.boot_clock import monotonic_s
from ..answers import Change
from ..calls.decorator import Steps
from .layout import DELAYED, WAITING, time_in
from .store import QueueStore, Row

DELAYED_RECHECK_S = 0.5
"""How often a worker looks for new delayed jobs while ready ones fill its page."""
RESCAN_S = 0.25
"""How often a worker scans a backlog from its start. Otherwise it skips the tombstones of claimed jobs."""
UNWANTED_CHANGES_MAX = 300
"""The changes after which a worker that has enough to do ends its watch. Following a backlog would only cost time."""


class Backlog:
    """The head of a queue on this node's replica."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self.is_wanted = False
        """Whether the worker has seen the end of the queue, and so needs a watch."""
        self._unwanted_changes = 0
        self._delayed_due_s = self._rescan_s = 0.0
        self._start: bytes | None = None
        """A key just before the first row of the last page, if that page was full of ready jobs."""

    def head(self, limit: int) -> Steps[tuple[list[Row], float]]:
        """Return the first rows that may start, in order, and the time until the next delayed one may."""
        if self._start is None or monotonic_s() >= self._rescan_s:
            self._start, self._rescan_s = None, monotonic_s() + RESCAN_S
        page = yield from self._store.page(WAITING, limit, self._start)
        rows, has_delayed = page.rows, page.next is None or page.next >= DELAYED
        has_skipped, self._start = self._start is not None, None if has_delayed else rows[0].key[:-1]
        if has_skipped and has_delayed:  # the backlog ends here, and a job may have been put back before it
            return (yield from self.head(limit))
        if not has_delayed and monotonic_s() >= self._delayed_due_s:
            rows += (yield from self._store.page(DELAYED, limit)).rows
            has_delayed = True
        now_us, pause_s = self._store.now_us(), inf
        timed: list[tuple[int, Row]] = []
        for row in rows:
            time_us = time_in(row.key) or 0
            if time_us <= now_us or not row.key.startswith(DELAYED):
                timed.append((time_us, row))
            else:
                pause_s = min(pause_s, (time_us - now_us) / 1e6)
        if has_delayed:
            is_due = any(row.key.startswith(DELAYED) for _, row in timed)
            self._delayed_due_s = 0.0 if is_due else monotonic_s() + min(pause_s, DELAYED_RECHECK_S)
        if len(timed) < limit:
            self.is_wanted, self._unwanted_changes = True, 0
        return [row for _, row in sorted(timed)], pause_s

    def on_change(self, change: Change) -> bool:
        """Return whether a change of the watch may have brought a job. It can also clear `is_wanted`."""
        self._unwanted_changes += 1
        if self._unwanted_changes > UNWANTED_CHANGES_MAX or change.type == "resync":
            self.is_wanted = False
        return change.type != "delete" or not self.is_wanted

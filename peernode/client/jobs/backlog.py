"""Finds the jobs that may start, at a cost that does not depend on the length of the queue."""

from math import inf

from ...system.boot_clock import monotonic_s
from ..answers import Change
from ..calls.decorator import Steps
from .layout import DELAYED, WAITING, time_in
from .store import QueueStore, Row

DELAYED_RECHECK_S = 0.5
"""How often a worker looks for new delayed jobs while ready ones fill its page."""
UNWANTED_CHANGES_MAX = 300
"""The changes after which a worker that has enough to do ends its watch. Following a backlog would only cost time."""


class Backlog:
    """The head of a queue on this node's replica."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self.is_wanted = False
        """Whether the worker has seen the end of the queue, and so needs a watch."""
        self._unwanted_changes = 0
        self._delayed_due_s = 0.0

    def head(self, limit: int) -> Steps[tuple[list[Row], float]]:
        """Return the first rows that may start, in order, and the time until the next delayed one may."""
        page = yield from self._store.page(WAITING, limit)
        rows, has_delayed = page.rows, page.next is None or page.next >= DELAYED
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

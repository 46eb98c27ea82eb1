"""Updates many received databases on a fixed number of threads.

Each copy waits in one of three priority queues (lanes), and not every worker serves every lane. Slow copies can
therefore occupy at most two workers, and one worker is always left for the small updates of copies that are already
open.
"""

from __future__ import annotations

import threading
import time

from .collected_copy import CollectedCopy, Lane

WORKER_LANES = (
    (Lane.URGENT,),
    (Lane.URGENT, Lane.ORDINARY),
    (Lane.SLOW, Lane.URGENT, Lane.ORDINARY),
    (Lane.SLOW, Lane.ORDINARY, Lane.URGENT),
)
"""The priority queues that each worker thread serves, in its order of preference."""


class Workers:
    """A thread pool that updates the received databases, each in one thread at a time. Any thread may call it."""

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._waiting: dict[Lane, dict[CollectedCopy, None]] = {lane: {} for lane in Lane}
        self._running: dict[CollectedCopy, bool] = {}
        """For each copy that is being updated, whether it needs another update afterwards."""
        self._is_closed = False
        self._threads = [threading.Thread(target=self._work, args=(lanes,)) for lanes in WORKER_LANES]
        for thread in self._threads:
            thread.start()

    def request(self, copy: CollectedCopy) -> None:
        """Schedule an update of the copy that begins after this call, and after any backoff that it is in."""
        with self._condition:
            if copy in self._running:
                self._running[copy] = True
            elif time.monotonic() < copy.rest_until_s:
                copy.due_s = min(copy.due_s, copy.rest_until_s)
            elif copy not in self._waiting[lane := copy.lane]:
                for queue in self._waiting.values():
                    queue.pop(copy, None)
                self._waiting[lane][copy] = None
                self._condition.notify_all()

    def has(self, copy: CollectedCopy) -> bool:
        """Return whether the copy is being updated, or is queued for an update."""
        with self._condition:
            return copy in self._running or any(copy in queue for queue in self._waiting.values())

    def close(self) -> None:
        """Wait for the running updates, and begin no more."""
        with self._condition:
            self._is_closed = True
            self._condition.notify_all()
        for thread in self._threads:
            thread.join()

    def _work(self, lanes: tuple[Lane, ...]) -> None:
        while (copy := self._take(lanes)) is not None:
            copy.take_turn(max(lanes))
            with self._condition:
                if self._running.pop(copy) or copy.due_s <= time.monotonic():
                    self.request(copy)

    def _take(self, lanes: tuple[Lane, ...]) -> CollectedCopy | None:
        with self._condition:
            while not self._is_closed:
                for queue in filter(None, map(self._waiting.get, lanes)):
                    del queue[copy := next(iter(queue))]
                    self._running[copy] = False
                    return copy
                self._condition.wait()
        return None

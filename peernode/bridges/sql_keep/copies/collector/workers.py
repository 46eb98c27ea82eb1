"""Updates many received databases on a fixed number of threads.

Each copy waits in one of three priority queues (lanes), and not every worker serves every lane. Slow copies can
therefore occupy at most two workers, and one worker is always left for the small updates of copies that are already
open. A further thread checks the copies for damage, one at a time.
"""

import threading
import time
from collections.abc import Callable, Iterable
from functools import partial

from . import limits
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
        self._checker: threading.Thread | None = None
        self._threads = [_start(partial(self._work, lanes)) for lanes in WORKER_LANES]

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

    def check(self, copies: Iterable[CollectedCopy]) -> None:
        """Start a thread that checks those of the `copies` that are due, unless one is running."""
        if self._checker is None or not self._checker.is_alive():
            now_s = time.monotonic()
            if due := [copy for copy in copies if copy.schedule.due_s <= now_s]:
                self._checker = _start(partial(self._check_round, due))

    @property
    def is_busy(self) -> bool:
        return bool(self._running) or any(self._waiting.values())

    def has(self, copy: CollectedCopy) -> bool:
        """Return whether the copy is being updated, or is queued for an update."""
        with self._condition:
            return copy in self._running or any(copy in queue for queue in self._waiting.values())

    def close(self, copies: Iterable[CollectedCopy] = ()) -> list[CollectedCopy]:
        """Shut the thread pool down, close the database `copies`, and return those that were not closed in time.

        No further update begins, and the running ones are awaited first. The returned copies are left as if the
        process had been killed, and their threads do not keep the process from exiting.
        """
        with self._condition:
            self._is_closed = True
            self._condition.notify_all()
        _join(self._threads, limits.STOP_TURNS_S)
        with self._condition:
            remaining = dict.fromkeys(copies)
            idle = iter([copy for copy in remaining if copy not in self._running])

        def close_idle() -> None:
            for copy in idle:  # the threads share this iterator
                copy.close()
                del remaining[copy]

        _join([_start(close_idle) for _ in WORKER_LANES], limits.STOP_CLOSING_S)
        return list(remaining.copy())

    def _check_round(self, due: list[CollectedCopy]) -> None:
        """Check the most urgent copies, and then end, so that a sender's start need not wait for all the others."""
        until_s = time.monotonic() + limits.CHECK_ROUND_S
        for copy in sorted(due, key=lambda copy: (not copy.schedule.is_urgent, copy.schedule.record.at_s)):
            if self._is_closed or time.monotonic() > until_s:
                return
            if (check := copy.begin_check()) is not None:
                check.run()
                self.request(copy)
                time.sleep(min(check.took_s, limits.CHECK_REST_S_MAX))

    def _work(self, lanes: tuple[Lane, ...]) -> None:
        copy = None
        while (copy := self._take(lanes, copy)) is not None:
            copy.take_turn(max(lanes))
            with self._condition:
                if self._running.pop(copy) or copy.due_s <= time.monotonic():
                    self.request(copy)

    def _take(self, lanes: tuple[Lane, ...], last: CollectedCopy | None) -> CollectedCopy | None:
        """Wait for a copy to update. Retry the `last` one if it is due before an idle main thread would look."""
        with self._condition:
            while not self._is_closed:
                for queue in filter(None, map(self._waiting.get, lanes)):
                    del queue[copy := next(iter(queue))]
                    self._running[copy] = False
                    return copy
                if last is None or (rest_s := last.due_s - time.monotonic()) > limits.IDLE_TICK_S:
                    self._condition.wait()
                elif rest_s > 0:
                    self._condition.wait(rest_s)
                else:
                    if not self.has(last):
                        self.request(last)
                    last = None
        return None


def _start(work: Callable[[], None]) -> threading.Thread:
    (thread := threading.Thread(target=work, daemon=True)).start()
    return thread


def _join(threads: list[threading.Thread], timeout_s: float) -> None:
    until_s = time.monotonic() + timeout_s
    for thread in threads:
        thread.join(max(0.0, until_s - time.monotonic()))

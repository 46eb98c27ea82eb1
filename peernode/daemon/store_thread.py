"""Runs commits in a separate thread, and delivers their results to the trio thread."""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import trio

from ..store.committer import CommitOutcome, Committer, JournalApplied, ThreadCommitter
from ..store.writer import StoreWriter

WAKES_READ = 4096


class StoreThread(ThreadCommitter):
    """A commit thread that wakes a trio task by writing a byte to a socket pair.

    This uses a third less CPU than trio's own mechanism for calls from other threads.
    """

    def __init__(self, writer: StoreWriter, deliver: Callable[[CommitOutcome], None]) -> None:
        self._ours, self._theirs = socket.socketpair()
        for end in (self._ours, self._theirs):
            end.setblocking(False)
        self._on_outcome = deliver
        self._outcomes: deque[CommitOutcome] = deque()
        self._applied_segment = 0
        self._reported_segment: float = 0
        """The last applied segment of which the main thread knows, or infinity once that thread reads no more."""
        self._reported = threading.Condition()
        super().__init__(writer, self._enqueue_outcome)

    def on_applied(self, segment: int) -> None:
        self._applied_segment = segment
        super().on_applied(segment)

    def wait_for_reader(self) -> None:
        with self._reported:
            self._reported.wait_for(lambda: self._reported_segment >= self._applied_segment)

    def _on_reported(self, segment: float) -> None:
        with self._reported:
            self._reported_segment = segment
            self._reported.notify()

    def _enqueue_outcome(self, outcome: CommitOutcome) -> None:
        self._outcomes.append(outcome)
        with suppress(BlockingIOError):  # the socket is full, so the task will wake anyway
            self._theirs.send(b"\0")

    async def deliver_outcomes(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._ours)
            with suppress(BlockingIOError):
                self._ours.recv(WAKES_READ)
            while self._outcomes:
                self._on_outcome(outcome := self._outcomes.popleft())
                if isinstance(outcome, JournalApplied):
                    self._on_reported(outcome.segment)

    def close(self) -> None:
        """Stop the commit thread. Queued commits still complete, but their results are no longer delivered."""
        self._on_reported(float("inf"))
        try:
            super().close()
        finally:
            self._ours.close()
            self._theirs.close()


def start_thread(
    writer: StoreWriter, deliver: Callable[[CommitOutcome], None], nursery: trio.Nursery
) -> Committer:
    """Start the commit thread. `deliver` is called in the trio thread with the result of each commit, in order."""
    thread = StoreThread(writer, deliver)
    nursery.start_soon(thread.deliver_outcomes)
    return thread

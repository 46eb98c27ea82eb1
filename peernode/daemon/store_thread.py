"""Runs commits in a separate thread, and delivers their results to the trio thread."""

import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import trio

from ..store.committer import CommitOutcome, Committer, ThreadCommitter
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
        self._delivered_count = self._handled_count = 0
        self._awaited_count = 0
        """The number of outcomes after which `_caught_up` is set. Only one thread waits at a time."""
        self._caught_up, self._is_closing = threading.Event(), False
        super().__init__(writer, self._enqueue_outcome)

    def wait_for_reader(self) -> None:
        self._awaited_count = self._delivered_count
        while self._handled_count < self._awaited_count and not self._is_closing:
            self._caught_up.wait()
            self._caught_up.clear()

    def _enqueue_outcome(self, outcome: CommitOutcome) -> None:
        self._delivered_count += 1
        self._outcomes.append(outcome)
        with suppress(BlockingIOError):  # the socket is full, so the task will wake anyway
            self._theirs.send(b"\0")

    async def deliver_outcomes(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._ours)
            with suppress(BlockingIOError):
                self._ours.recv(WAKES_READ)
            while self._outcomes:
                self._on_outcome(self._outcomes.popleft())
                self._handled_count += 1
                if self._handled_count == self._awaited_count:
                    self._caught_up.set()

    def close(self) -> None:
        """Stop the commit thread. Queued commits still complete, but their results are no longer delivered."""
        self._is_closing = True
        self._caught_up.set()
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

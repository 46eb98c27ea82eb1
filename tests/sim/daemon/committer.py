"""Replaces the store's two threads, and drives the real journal and database in virtual time."""

from collections import deque
from collections.abc import Callable
from math import inf
from random import Random

import trio
from msgspec.structs import replace

from peernode.protocol.core.effects import Stage
from peernode.store.committer import (
    CommitFailed,
    CommitGroup,
    CommitOutcome,
    JournalApplied,
    JournalStalled,
    StoreFailed,
)
from peernode.store.journal.pipeline import CommitPipeline
from peernode.store.writer import StoreWriter

from ..stepped_worker import SteppedWorker

DISK_LATENCY_S = (0.0002, 0.008)
JOB_STEP_S = 0.05
"""How long an otherwise idle store waits before the SQLite job advances."""


class SyncFailed(Exception):
    """A simulated fsync has failed."""


class InlineCommitter:
    """Commits in a trio task instead of a thread, with simulated disk latency. A crash loses the queued commits."""

    def __init__(
        self, writer: StoreWriter, deliver: Callable[[CommitOutcome], None], host, random: Random
    ) -> None:
        self._writer, self._deliver, self._host, self._random = writer, deliver, host, random
        self._queue: deque[Stage] = deque()
        self._syncing: CommitGroup | None = None
        self._work = trio.lowlevel.ParkingLot()
        writer.eraser.due_in_s = lambda: None  # it reads the real clock
        self._worker = SteppedWorker()
        self._pipeline = CommitPipeline(writer, self._worker, self, trio.current_time)

    def submit(self, stage: Stage) -> None:
        self._queue.append(stage)
        self._work.unpark()

    def acknowledge_failure(self) -> None:
        pass  # `run` drops the commits queued after a failed one before it notifies the core

    def check_space(self) -> None:
        """Do nothing, because the simulated disk is filled by refusing commits, and has no reserve."""

    def hurry_journal(self) -> None:
        self._pipeline.hurry()
        self._work.unpark()

    def on_applied(self, segment: int) -> None:
        self._deliver(JournalApplied(segment))

    def on_stalled(self, reason: str) -> None:
        self._deliver(JournalStalled(reason))

    def wait_for_reader(self) -> None:
        pass  # outcomes are delivered synchronously

    def close(self) -> None:
        if self._host.is_up:
            if self._syncing is not None:
                self._syncing.commit(self._pipeline)
            while self._queue:
                self._next_group().commit(self._pipeline)
            self._pipeline.finish()
        self._writer.close()

    async def run(self) -> None:
        while True:
            if not self._queue:
                wait_s = JOB_STEP_S if self._worker.is_busy else self._pipeline.due_in_s()
                with trio.move_on_after(inf if wait_s is None else wait_s):
                    await self._work.park()
                if not self._queue:
                    self._maintain()
                continue
            await trio.sleep(self._random.uniform(*DISK_LATENCY_S))
            if self._host.fails_sync:
                self._host.fails_sync = False
                if self._random.random() < 0.5:  # the data may have reached the disk anyway
                    self._next_group().commit(self._pipeline)
                self._deliver(StoreFailed(SyncFailed()))
                continue
            group = self._next_group()
            if self._host.sync_s:
                self._syncing = group
                await trio.sleep(self._host.sync_s)
                self._syncing = None
            outcome = group.commit(self._pipeline)
            if isinstance(outcome, CommitFailed):
                self._queue.clear()
            else:  # the duration of the real sync would make the run depend on the machine
                outcome = replace(outcome, sync_s=self._host.sync_s)
            self._deliver(outcome)
            self._maintain()

    def _maintain(self) -> None:
        self._worker.step()
        self._pipeline.maintain()

    def _next_group(self) -> CommitGroup:
        return CommitGroup(self._queue.popleft(), lambda _: self._queue.popleft() if self._queue else None)

"""Group commit: many staged commits share one journal record, one disk sync and one wake-up of the main thread.

The store thread takes all commits that were queued while it wrote the previous group. Groups therefore grow under
load, and a lone write is not delayed. Only the sync chunks of a joining node wait for each other. Outcomes are
delivered in commit order.

When a group fails, so does every commit that was staged before the core learned of the failure, because it may
depend on rows that were never stored. To identify those commits, each is tagged with the number of failures that
the core had acknowledged.

A second thread, the SQLite thread, applies the journal to the database (journal/pipeline.py).
"""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from enum import Enum, auto
from queue import Empty, SimpleQueue
from typing import Protocol

import msgspec

from peernode.protocol.core.effects import Stage

from ..limits import (
    GROUP_BYTES_MAX,
    GROUP_GROWTH_MAX,
    GROUP_ROWS_MAX,
    NEXT_CHUNK_WAIT_S,
    SNAPSHOT_BLOCK_WAIT_S,
    SNAPSHOT_GROUP_BYTES_MAX,
)
from .changes import Changes
from .journal.pipeline import CommitPipeline
from .wal import StorageFull
from .writer import StoreWriter


class CommitDurable(msgspec.Struct, frozen=True):
    """The outcome of a group of commits that is now durable.

    `changes` is the net effect of `stages`, `segment` the journal segment that holds it or `NO_SEGMENT`, and
    `sync_s` the duration of the disk sync.
    """

    stages: tuple[Stage, ...]
    changes: Changes
    segment: int
    sync_s: float


class JournalApplied(msgspec.Struct, frozen=True):
    """The database contains all journal segments up to this one."""

    segment: int


class JournalStalled(msgspec.Struct, frozen=True):
    """The disk is too full to apply the journal. Its commits remain durable, and new ones fail."""

    reason: str


class CommitFailed(msgspec.Struct, frozen=True):
    """A group of commits was not stored. All commits staged before the core is notified fail with it."""

    reason: str
    size: int = 0


class StoreFailed(msgspec.Struct, frozen=True):
    """The store had a fatal error, and the state on disk is unknown. The daemon must stop."""

    error: BaseException


CommitOutcome = CommitDurable | CommitFailed | JournalApplied | JournalStalled | StoreFailed


class Committer(Protocol):
    """Writes commits asynchronously. `submit` queues one, and its outcome is delivered in the main thread."""

    def submit(self, stage: Stage) -> None: ...
    def acknowledge_failure(self) -> None: ...
    def hurry_journal(self) -> None: ...
    def check_space(self) -> None: ...
    def close(self) -> None: ...


class CommitGroup:
    """The commits that are stored atomically, with one disk sync.

    The batch starts with `first`, and calls `next_stage(timeout_s)` until that returns None or a size limit is
    reached.
    """

    def __init__(self, first: Stage, next_stage: Callable[[float], Stage | None]) -> None:
        self.stages = [first]
        self._changes = changes = Changes(self.stages)
        rows_max = max(GROUP_ROWS_MAX, GROUP_GROWTH_MAX * changes.row_count)
        bytes_max, wait_s = GROUP_BYTES_MAX, NEXT_CHUNK_WAIT_S
        if first.more_follows and changes.blocks:
            bytes_max, wait_s = SNAPSHOT_GROUP_BYTES_MAX, SNAPSHOT_BLOCK_WAIT_S
        while changes.row_count < rows_max and changes.size < bytes_max:
            wait_s = wait_s if self.stages[-1].more_follows else 0.0
            if (stage := next_stage(wait_s)) is None:
                break
            self.stages.append(stage)
            changes.add(stage.rows)

    def commit(self, pipeline: CommitPipeline) -> CommitDurable | CommitFailed:
        """Store the group. A full disk returns `CommitFailed`, and other errors are raised."""
        if any(stage.only_removes for stage in self.stages):
            others = Changes(stage for stage in self.stages if not stage.only_removes)
            self._changes.only_removes = not others.adds_user_data()
        try:
            return CommitDurable(tuple(self.stages), self._changes, *pipeline.commit(self._changes))
        except StorageFull as full:
            return CommitFailed(str(full), self._changes.size)


class Signal(Enum):
    """The items of the store thread's queue that are not commits."""

    JOB_FINISHED = auto()
    HURRY = auto()
    CHECK_SPACE = auto()
    CLOSE = auto()


class SqliteThread:
    """The `Worker` of the daemon's `CommitPipeline`. It calls `on_finished` after each job."""

    def __init__(self, on_finished: Callable[[], None]) -> None:
        self._executor = ThreadPoolExecutor(1, "peernode-sqlite")
        self._on_finished = on_finished
        self._job: Future[None] = Future()

    def start(self, job: Callable[[], None]) -> None:
        self._job = self._executor.submit(job)
        self._job.add_done_callback(lambda _: self._on_finished())

    def wait(self, timeout_s: float | None) -> bool:
        if timeout_s != 0:
            wait([self._job], timeout_s)
        if is_finished := self._job.done():
            self._job.result()
        return is_finished

    def close(self) -> None:
        """Wait for the running job, and stop the thread."""
        self._executor.shutdown()


class ThreadCommitter:
    """Writes group commits in a dedicated thread, the store thread.

    `deliver` is called in that thread. If it passes the outcome on to another thread, a subclass must implement
    `wait_for_reader`.
    """

    def __init__(self, writer: StoreWriter, deliver: Callable[[CommitOutcome], None]) -> None:
        self._writer, self._deliver = writer, deliver
        self._queue: SimpleQueue[tuple[int, Stage] | Signal] = SimpleQueue()
        self._worker = SqliteThread(lambda: self._queue.put(Signal.JOB_FINISHED))
        self._pipeline = CommitPipeline(writer, self._worker, self, time.monotonic)
        self._failures = self._failures_acknowledged = 0
        self._is_closed = False
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="peernode-store", daemon=True)
        self._thread.start()

    def submit(self, stage: Stage) -> None:
        """Queue a commit for the store thread (`_run`). Its outcome reaches the core as a `Durable` input."""
        self._queue.put((self._failures_acknowledged, stage))

    def acknowledge_failure(self) -> None:
        """Record that the core knows of a failed commit, so that commits submitted from now on are stored again."""
        self._failures_acknowledged += 1

    def hurry_journal(self) -> None:
        """Have the journal applied to the database as soon as possible."""
        self._queue.put(Signal.HURRY)

    def check_space(self) -> None:
        """Have the reserve created or refilled, even if nothing is committed."""
        self._queue.put(Signal.CHECK_SPACE)

    def close(self) -> None:
        """Write the queued commits, apply the journal, and stop. Re-raises the store's fatal error, if it had one."""
        self._queue.put(Signal.CLOSE)
        self._thread.join()
        if self._error is not None:
            raise self._error

    def on_applied(self, segment: int) -> None:
        self._deliver(JournalApplied(segment))

    def on_stalled(self, reason: str) -> None:
        self._deliver(JournalStalled(reason))

    def wait_for_reader(self) -> None:
        """Return once all delivered outcomes have been handled."""

    def _run(self) -> None:
        try:
            with closing(self._writer), closing(self._worker):
                self._commit_all()
                self._pipeline.finish()
        except Exception as error:  # noqa: BLE001 - the main thread stops the daemon
            self._error = error
            self._deliver(StoreFailed(error))

    def _commit_all(self) -> None:
        """Write groups of commits until the queue is closed or the store has a fatal error.

        Continuing after such an error is unsafe: a later success would also acknowledge the commits that were not
        stored.
        """
        while not self._is_closed:
            self._pipeline.maintain()
            if (first := self._next_stage(self._pipeline.due_in_s())) is not None:
                outcome = CommitGroup(first, self._next_stage).commit(self._pipeline)
                self._failures += isinstance(outcome, CommitFailed)
                self._deliver(outcome)

    def _next_stage(self, timeout_s: float | None) -> Stage | None:
        """Wait for the next item of the queue, and return it if it is a commit that is to be stored."""
        if timeout_s == 0 and self._queue.empty():
            return None
        try:
            item = self._queue.get(timeout=timeout_s)
        except Empty:
            return None
        if isinstance(item, tuple):
            return item[1] if item[0] == self._failures else None
        if item is Signal.HURRY:
            self._pipeline.hurry()
        elif item is Signal.CHECK_SPACE:
            self._pipeline.check_space()
        self._is_closed = item is Signal.CLOSE
        return None

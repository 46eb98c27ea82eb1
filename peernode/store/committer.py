"""Group commit: many staged commits share one transaction, one disk sync and one wake-up of the main thread.

The store thread takes all commits that were queued while it wrote the previous group. Groups therefore grow under
load, and a lone write is not delayed. Only the sync chunks of a joining node wait for each other. Outcomes are
delivered in commit order.

When a group fails, so does every commit that was staged before the core learned of the failure, because it may
depend on rows that were never stored. To identify those commits, each is tagged with the number of failures that
the core had acknowledged.

The thread also checkpoints the WAL, after delivering a group's outcome. That group does not wait for the
checkpoint, and the next one accumulates meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing, suppress
from queue import Empty, SimpleQueue
from typing import Protocol

import msgspec

from peernode.protocol.core.effects import RowBlock, Stage

from ..limits import (
    GROUP_BYTES_MAX,
    GROUP_GROWTH_MAX,
    GROUP_ROWS_MAX,
    NEXT_CHUNK_WAIT_S,
    SNAPSHOT_BLOCK_WAIT_S,
    SNAPSHOT_GROUP_BYTES_MAX,
)
from .row_encoding import PreparedStage
from .writer import StorageFull, StoreWriter


class CommitDurable(msgspec.Struct, frozen=True):
    """The outcome of a group of commits that is now durable.

    `size` is the total bytes of their values, and `sync_s` the duration of the disk sync, or 0 if unknown.
    """

    stages: tuple[Stage, ...]
    size: int = 0
    sync_s: float = 0.0


class CommitFailed(msgspec.Struct, frozen=True):
    """A group of commits was not stored. All commits staged before the core is notified fail with it."""

    reason: str
    size: int = 0


class StoreFailed(msgspec.Struct, frozen=True):
    """The store had a fatal error, and the state on disk is unknown. The daemon must stop."""

    error: BaseException


CommitOutcome = CommitDurable | CommitFailed | StoreFailed


class Committer(Protocol):
    """Writes commits asynchronously. `submit` queues one, and its outcome is delivered in the main thread."""

    def submit(self, stage: Stage) -> None: ...
    def acknowledge_failure(self) -> None: ...
    def close(self) -> None: ...


class CommitGroup:
    """The commits that are stored in one SQLite transaction.

    The batch starts with `first`, and calls `next_stage(timeout_s)` until that returns None or a size limit is
    reached.
    """

    def __init__(self, first: PreparedStage, next_stage: Callable[[float], PreparedStage | None]) -> None:
        self.stages = [first]
        rows, size, wait_s = first.row_count, first.size, NEXT_CHUNK_WAIT_S
        rows_max = max(GROUP_ROWS_MAX, GROUP_GROWTH_MAX * rows)
        bytes_max = GROUP_BYTES_MAX
        if first.more_follows and RowBlock in map(type, first.rows):
            bytes_max, wait_s = SNAPSHOT_GROUP_BYTES_MAX, SNAPSHOT_BLOCK_WAIT_S
        while rows < rows_max and size < bytes_max:
            wait_s = wait_s if self.stages[-1].more_follows else 0.0
            if (stage := next_stage(wait_s)) is None:
                break
            self.stages.append(stage)
            rows += stage.row_count
            size += stage.size
        self._size = size

    def apply(self, writer: StoreWriter) -> CommitDurable | CommitFailed:
        """Write the batch in one transaction. A full disk returns `CommitFailed`, and other errors are raised."""
        try:
            writer.apply(self.stages)
        except StorageFull as full:
            return CommitFailed(str(full), self._size)
        return CommitDurable(tuple(self.stages), self._size)


class ThreadCommitter:
    """Writes group commits in a dedicated thread.

    `deliver` is called in that thread, and must pass the outcome to `Runtime.on_commit_outcome` in the main thread.
    """

    def __init__(self, writer: StoreWriter, deliver: Callable[[CommitOutcome], None]) -> None:
        self._writer, self._deliver = writer, deliver
        self._queue: SimpleQueue[tuple[int, PreparedStage] | None] = SimpleQueue()
        self._failures_acknowledged = 0
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="peernode-store", daemon=True)
        self._thread.start()

    def submit(self, stage: Stage) -> None:
        """Queue a commit for the store thread (`_run`). Its outcome reaches the core as a `Durable` input."""
        self._queue.put((self._failures_acknowledged, self._writer.prepare(stage)))

    def acknowledge_failure(self) -> None:
        """Record that the core knows of a failed commit, so that commits submitted from now on are stored again."""
        self._failures_acknowledged += 1

    def close(self) -> None:
        """Write the queued commits and stop the thread. Re-raises the store's fatal error, if it had one."""
        self._queue.put(None)
        self._thread.join()
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        try:
            with closing(self._writer):
                self._writer.wal.checkpoint_if_due()  # a crash or a migration may have left a long WAL
                self._commit_all()
                self._writer.eraser.erase()
                self._writer.wal.truncate()
        except Exception as error:  # noqa: BLE001 - the main thread stops the daemon
            self._error = error
            self._deliver(StoreFailed(error))

    def _wait_for_item(self) -> tuple[int, PreparedStage] | None:
        """Return the next item of the queue. Meanwhile, erase the traces of purged replicas when that is due."""
        while (wait_s := self._writer.eraser.due_in_s()) is not None:
            if wait_s > 0:
                with suppress(Empty):
                    return self._queue.get(timeout=wait_s)
            self._writer.eraser.erase()
        return self._queue.get()

    def _commit_all(self) -> None:
        """Write groups of commits until the queue is closed or the store has a fatal error.

        Continuing after such an error is unsafe: a later success would also acknowledge the commits that were not
        stored.
        """
        failures = 0
        is_closed = False

        def next_stage(wait_s: float) -> PreparedStage | None:
            nonlocal is_closed
            while not is_closed:
                try:
                    item = self._queue.get(wait_s > 0, wait_s)
                except Empty:
                    return None
                is_closed = item is None
                if item is not None and item[0] == failures:
                    return item[1]
            return None

        while not is_closed:
            item = self._wait_for_item()
            if item is None:
                return
            if item[0] != failures:
                continue
            outcome = CommitGroup(item[1], next_stage).apply(self._writer)
            if isinstance(outcome, CommitFailed):
                failures += 1
            else:
                outcome = CommitDurable(outcome.stages, outcome.size, self._writer.sync_s)
            self._deliver(outcome)
            self._writer.wal.checkpoint_if_due()

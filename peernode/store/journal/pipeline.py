"""Moves commits through the journal into SQLite.

The commits in one journal file are a *segment*. When the active segment is full or old, it is *sealed*, and new
commits go to the other file. A worker applies the sealed segment to SQLite in one transaction, and then empties
its file. The database therefore always holds a prefix of the commits, and the journal holds the rest.

Some commits bypass the journal, once it has been applied completely: the blocks of a new node's snapshot, the
commit that raises the schema, and all commits while the disk is nearly full, so that nothing is accepted that SQLite
could not store.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Protocol

from ...limits import (
    ERASE_DELAY_S,
    JOURNAL_AGE_MAX_S,
    JOURNAL_DELETE_DELAY_S,
    JOURNAL_DELETES_MAX,
    JOURNAL_FILL_MAX,
    JOURNAL_FREE_BYTES_MIN,
    JOURNAL_PURGE_DELAY_S,
    JOURNAL_RETRY_FACTOR,
    JOURNAL_RETRY_S,
    JOURNAL_ROW_BYTES,
    JOURNAL_SPACE_FACTOR,
    JOURNAL_THROTTLE_FACTOR,
)
from ..changes import Changes
from ..wal import StorageFull
from ..writer import StoreFilesReplaced, StoreWriter
from .files import JournalFile

NO_SEGMENT = 0
"""The segment number of a commit that went directly to SQLite."""


class Worker(Protocol):
    """Runs one job at a time in the background."""

    def start(self, job: Callable[[], None]) -> None: ...

    def wait(self, timeout_s: float | None) -> bool:
        """Wait for the started job, and return whether it has finished. Raises the exception that it raised."""
        ...


class JournalListener(Protocol):
    """The owner of a `CommitPipeline`, which keeps the reader informed."""

    def on_applied(self, segment: int) -> None:
        """Report that the database contains the segments up to this one."""

    def on_stalled(self, reason: str) -> None:
        """Report that the disk has no space to apply a segment."""

    def wait_for_reader(self) -> None:
        """Return once the reader knows of all commits and applied segments so far. The worker calls this too.

        Otherwise older journaled rows would hide a part of a commit that the database already shows.
        """


class Segment:
    """The commits in one journal file. `capacity` is in bytes, and each row counts `JOURNAL_ROW_BYTES` extra."""

    def __init__(self, number: int, file: JournalFile, capacity: int, started_s: float) -> None:
        self.number = number
        self.file = file
        self.capacity = capacity
        self.changes = Changes()
        self.last_commit = 0
        self.started_s = started_s
        self.due_s = started_s + JOURNAL_AGE_MAX_S
        """When the segment is to be applied."""

    @property
    def fill(self) -> float:
        """The used share of the capacity."""
        return (self.file.size + JOURNAL_ROW_BYTES * self.changes.row_count) / self.capacity


class CommitPipeline:
    """Commits changes, and schedules the work that follows. One thread calls all methods.

    The owner calls `maintain` after each commit, when the worker has finished, and when `due_in_s` has passed.
    After any error other than `StorageFull`, the daemon must exit.
    """

    def __init__(
        self, writer: StoreWriter, worker: Worker, listener: JournalListener, now_s: Callable[[], float]
    ) -> None:
        self._writer = writer
        self._worker = worker
        self._listener = listener
        self._now_s = now_s
        self._free_bytes = writer.free_bytes
        self._active: Segment | None = None
        self._sealed: Segment | None = None
        self._last_segment = NO_SEGMENT
        self._released_segment = NO_SEGMENT
        """The last segment whose rows the reader is known to have released."""
        self._job_started_s: float | None = None
        """When the worker's job started, or None if it has none. The SQLite connection belongs to that job."""
        self._stall_reason, self._free_at_stall = "", 0
        self._needs_checkpoint = True  # a crash or a migration may have left a long WAL

    def commit(self, changes: Changes) -> tuple[int, float]:
        """Store `changes` durably and atomically, and return (their segment, the seconds spent in the sync).

        Raises `StorageFull` if nothing was stored.
        """
        if (segment := self._segment_for(changes)) is not None:
            try:
                return segment.number, self._append(segment, changes)
            except StorageFull:
                pass  # applying the journal frees its space, and the database may have free pages
            except StoreFilesReplaced:
                self.finish()  # if the database itself remains, this saves the acknowledged commits
                raise
        self._drain()
        if self._released_segment < self._last_segment:
            self._listener.wait_for_reader()
            self._released_segment = self._last_segment
        self._needs_checkpoint = True
        self._writer.eraser.schedule(ERASE_DELAY_S)
        return NO_SEGMENT, self._writer.commit(changes)

    def hurry(self) -> None:
        """Apply the active segment as soon as the worker is free."""
        if self._active is not None:
            self._active.due_s = -inf

    def check_space(self) -> None:
        """Have the next `maintain` with an idle worker look after the WAL and the reserve."""
        self._needs_checkpoint = True

    def due_in_s(self) -> float | None:
        """Return how soon `maintain` has work, or None if only a commit or the worker can bring some."""
        if self._job_started_s is not None:
            return None
        segment = self._sealed or self._active
        wait_s = inf if segment is None else max(0.0, segment.due_s - self._now_s())
        if self._sealed is None and (erase_s := self._writer.eraser.due_in_s()) is not None:
            wait_s = min(wait_s, erase_s)
        return None if wait_s == inf else wait_s

    def maintain(self) -> None:
        """Collect the result of the worker's job, and start the next job if one is due."""
        if not self._collect(0):
            return
        if self._needs_checkpoint:
            self._needs_checkpoint = False
            self._writer.wal.checkpoint_if_due()
            self._writer.keep_reserve()
        if self.due_in_s() == 0:
            self._start_job(seals=self._active is not None and self._active.due_s <= self._now_s())

    def finish(self) -> None:
        """Leave all data in the database file, and the journal and the WAL empty, unless the disk is full."""
        if self._sealed is not None:
            self._sealed.due_s = -inf
        with suppress(StorageFull):
            self._drain()
        if self._writer.eraser.due_in_s() is not None:
            self._writer.eraser.erase()
        self._writer.wal.truncate()

    def _segment_for(self, changes: Changes) -> Segment | None:
        """Return the segment to which `changes` are to be appended, or None if they must bypass the journal."""
        if changes.blocks or not self._writer.can_append:
            return None
        if self._active is not None and self._active.fill >= 1:
            self._throttle(self._active, changes)
        if self._stall_reason:
            return None
        if self._active is None and (free_bytes := self._free_bytes()) >= JOURNAL_FREE_BYTES_MIN:
            self._last_segment = number = self._last_segment + 1
            capacity = min(self._writer.memory.journal_segment_bytes, free_bytes // JOURNAL_SPACE_FACTOR)
            file = self._writer.journal_files[number % 2]
            self._active = Segment(number, file, capacity, self._now_s())
        return self._active

    def _append(self, segment: Segment, changes: Changes) -> float:
        sync_s = self._writer.append(segment.file, changes)
        segment.changes.update(changes)
        segment.last_commit = self._writer.last_commit
        if segment.fill >= 1 or segment.changes.deleted_count >= JOURNAL_DELETES_MAX:
            self.hurry()
        elif changes.purges:
            segment.due_s = min(segment.due_s, self._now_s() + JOURNAL_PURGE_DELAY_S)
        elif changes.deleted_count or changes.may_expire:
            segment.due_s = min(segment.due_s, self._now_s() + JOURNAL_DELETE_DELAY_S)
        return sync_s

    def _throttle(self, active: Segment, changes: Changes) -> None:
        """Delay a commit to a full segment while the worker is busy, so that writes slow down instead of stopping."""
        if self._job_started_s is not None:
            share = (changes.size + JOURNAL_ROW_BYTES * changes.row_count) / active.capacity
            delay_s = JOURNAL_THROTTLE_FACTOR * share * (self._now_s() - self._job_started_s)
            self._collect(delay_s if active.fill < JOURNAL_FILL_MAX else None)
        self.maintain()

    def _drain(self) -> None:
        """Apply the whole journal, and leave the worker idle. Raises `StorageFull`."""
        self._collect(None)
        while self._sealed is not None or self._active is not None:
            is_early = self._sealed is not None and self._now_s() < self._sealed.due_s
            if not is_early or self._free_bytes() > self._free_at_stall:
                self._start_job(seals=True)
                self._collect(None)
            if self._stall_reason:
                raise StorageFull(self._stall_reason)

    def _start_job(self, *, seals: bool) -> None:
        if seals and self._sealed is None:
            self._sealed, self._active = self._active, None
        self._job_started_s = self._now_s()
        self._worker.start(partial(self._run_job, self._sealed))

    def _run_job(self, segment: Segment | None) -> None:
        """Apply a segment, empty its file, and maintain the database. Runs in the worker."""
        if segment is not None:
            if segment.last_commit:
                self._apply(segment)
            segment.file.clear()
            self._writer.eraser.schedule(segment.started_s + ERASE_DELAY_S - self._now_s())
            self._writer.wal.checkpoint_if_due()
            self._writer.keep_reserve()
        if self._writer.eraser.due_in_s() == 0:
            self._writer.eraser.erase()

    def _apply(self, segment: Segment) -> None:
        self._listener.wait_for_reader()
        self._writer.wal.finish_checkpoint()
        try:
            self._writer.write(segment.changes, segment.last_commit)
        except StorageFull:
            self._writer.wal.try_truncate()  # the failed transaction has taken all free space
            raise

    def _collect(self, timeout_s: float | None) -> bool:
        """Wait for the worker's job and report its result. Return whether the worker is now idle."""
        if self._job_started_s is None:
            return True
        try:
            if not self._worker.wait(timeout_s):
                return False
        except StorageFull as full:
            assert self._sealed is not None
            now_s = self._now_s()
            self._sealed.due_s = now_s + max(
                JOURNAL_RETRY_S, JOURNAL_RETRY_FACTOR * (now_s - self._job_started_s)
            )
            self._stall_reason, self._free_at_stall = str(full), self._free_bytes()
            self._listener.on_stalled(self._stall_reason)
        else:
            if self._sealed is not None:
                self._listener.on_applied(self._sealed.number)
            self._sealed, self._stall_reason = None, ""
        self._job_started_s = None
        return True

"""Owns the writable files of the store: opens and recovers them, appends to the journal, and writes to SQLite.

If the disk is full, or the file system refuses a write for another reason, a transaction is retried once after a
checkpoint to free space, and then with the reserve if it may use that (reserve.py). If it still fails, it is rolled
back entirely. A failed fsync is different: the state on disk is unknown, and a retry may falsely succeed
("fsyncgate"). Any other error therefore stops the daemon, which restarts from the last successful sync. The same rule
applies to checkpoints: see wal.py.
"""

import os
import sqlite3
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from peernode.protocol.core.effects import Stage
from peernode.protocol.recovery.write_gate import RUN_META_KEY

from ..limits import CHECK_AT_START_BYTES_MAX, DISK_FREE_BYTES_MIN, ERASE_FREE_BYTES_MIN, RESERVE_BELOW_BYTES
from ..memory_budget import FULL_BUDGET, MemoryBudget
from ..migrations.database import WrongSchema, is_outdated, migrate
from ..system.atomic_files import sync_directory
from ..system.disk_usage import disk_usage
from .changes import Changes
from .check import check
from .database_file import open_writer
from .eraser import Eraser
from .journal.files import JournalFile, journal_paths
from .journal.records import ID_BYTES, encode_record
from .journal.recovery import COMMITS_META_KEY, JOURNAL_ID_META_KEY, Recovery
from .reserve import REMOVAL_SHARE, Reserve
from .rollback_detection import CommitCounter
from .schema import ReportProgress, sizes
from .table_writer import ChangeWriter
from .tables import ROOT
from .unused_space import UnusedSpace
from .vacuum import vacuum_if_needed
from .wal import DISK_FULL_CODES, StorageFull, Wal


class StoreFilesReplaced(Exception):
    """The store's files were deleted, replaced or truncated while open. Further writes would be lost on exit."""


class StoreWriter:
    """Writes to the journal and to the database, on its only writing connection. Opening it replays the journal.

    `append` may run in one thread while `write` runs in another. `CommitPipeline` decides when each is called.
    """

    def __init__(
        self, path: Path, report: ReportProgress = lambda text: None, memory: MemoryBudget = FULL_BUDGET
    ) -> None:
        self.path, self.memory = path, memory
        self._connection = open_writer(path, report, memory.writer_cache_bytes)
        self.wal = Wal(self._connection, path)
        self._closed_last = ExitStack()
        self._reserve = Reserve(path.parent)
        self.journal_files: list[JournalFile] = []
        self._journal_id = os.urandom(ID_BYTES)
        self._secure_delete = ""
        self.can_append = False
        """Whether the journal is usable. The first `commit` makes it so, by storing the journal id."""
        try:
            self._load(report)
        except BaseException:
            self._close_files()
            raise

    def _load(self, report: ReportProgress) -> None:
        """Replay the journal, shrink the database if that is due, and read the state that the next commit needs."""
        unused_space = self._closed_last.enter_context(closing(UnusedSpace(self.path)))
        self.eraser = Eraser(self._connection, self.wal, unused_space)
        self._tables = ChangeWriter(self._connection)
        self._counter = CommitCounter(self.path.parent)
        self._files = str(self.path), f"{self.path}-wal"
        self._size = 0
        """The size of the database file after the last commit."""
        self.recovery = self._open_journal()
        """What the journal held at the start. Its `changes` are emptied once they are in the database."""
        names = (*self._files, *(file.path for file in self.journal_files))
        self._inodes = {name: inode_and_size(name)[0] for name in names}
        if is_outdated(self._connection):
            self._migrate(report)
        with suppress(StorageFull):  # the first commit tries again
            self._replay()
        if vacuum_if_needed(self._connection, self.path, report):
            self.wal.truncate()
            self._size = 0
        # Keep statement journals in memory: https://sqlite.org/tempfiles.html#statement_journal_files
        self._connection.execute("PRAGMA temp_store=MEMORY")
        self.last_commit = max(self.recovery.last_seen_commit, self._counter.number)
        self.commits_lost = self.last_commit - self.recovery.last_commit
        """The number of commits that are known to have been made, but could not be recovered."""
        has_run = self._connection.execute("SELECT 1 FROM mark WHERE name = ?", (RUN_META_KEY,)).fetchall()
        self.is_rolled_back = bool(has_run) and self.commits_lost > 0
        """Whether the store has returned to an earlier state, because it was damaged or replaced by an older copy."""

    def _open_journal(self) -> Recovery:
        paths = journal_paths(self.path)
        if any(path.exists() and path.stat().st_size for path in paths):
            self._check_before_replay()
        recovery = Recovery(self._connection, self.path)
        self.lacks_counter = self._counter.is_missing and recovery.last_commit > 0
        """Whether the store has counted commits, but the file that would reveal their loss is gone."""
        if self._counter.is_missing and not self.lacks_counter:
            self._counter.set(0)
        if recovery.last_seen_commit > self._counter.number and recovery.has_gap:
            self._counter.set(recovery.last_seen_commit)  # the evidence of the loss must outlast the journal
        for path in paths:
            self.journal_files.append(JournalFile(path))
        sync_directory(self.path.parent)
        return recovery

    def _check_before_replay(self) -> None:
        """Raise if a small database is corrupt. A write through a corrupt index would leave two rows for one key."""
        if self.path.stat().st_size <= CHECK_AT_START_BYTES_MAX:
            check(self.path, cache_bytes=self.memory.check_cache_bytes)

    def _migrate(self, report: ReportProgress) -> None:
        """Replay the journal under the schema that wrote it, so that the migration and its backup have all rows."""
        self._replay()
        try:
            migrate(self._connection, self.path, report)
        except WrongSchema:
            self.wal.truncate()  # the previous version needs the space
            raise
        self._tables = ChangeWriter(self._connection)

    def _replay(self) -> None:
        """Move the recovered commits into the database, and empty the journal. Raises `StorageFull`."""
        if self.recovery.changes.stores:
            self.write(self.recovery.changes, self.recovery.last_commit)
            self.recovery.changes = Changes()
        for file in self.journal_files:
            if self.recovery.has_gap and file.size:
                file.save_copy()
            file.clear()

    def append(self, file: JournalFile, changes: Changes) -> float:
        """Commit `changes` to a journal file, and return the seconds spent in the sync. Raises `StorageFull`."""
        self._check_database_files()
        inode, size = inode_and_size(file.path)
        if inode != self._inodes[file.path] or size != file.size:
            raise StoreFilesReplaced(f"{file.path} was deleted, replaced or truncated while it was in use")
        sync_s = file.append(encode_record(self._journal_id, self.last_commit + 1, changes))
        self._count_commit()
        return sync_s

    def apply(self, stages: Iterable[Stage]) -> None:
        """Store the rows of all `stages` like `commit`."""
        self.commit(Changes(stages))

    def commit(self, changes: Changes) -> float:
        """Commit `changes` directly to the database, which must contain all that has been appended.

        Returns the seconds spent in the sync. Raises `StorageFull` if the disk is full. After any other error, the
        daemon must exit.
        """
        if not self.can_append:
            if self.recovery.changes.stores or any(file.size for file in self.journal_files):
                self._replay()
            changes.stores[ROOT].metadata[JOURNAL_ID_META_KEY] = self._journal_id
        sync_s = self.write(changes, self.last_commit + 1, _reserve_share(changes))
        self._count_commit()
        self.can_append = True
        return sync_s

    def write(self, changes: Changes, last_commit: int, reserve_share: float = REMOVAL_SHARE) -> float:
        """Advance the database to `last_commit` in one durable transaction. Returns and raises like `commit`.

        By default it may use the reserve, because applying the journal frees the journal's space.
        """
        changes.stores[ROOT].metadata[COMMITS_META_KEY] = last_commit.to_bytes(8, "big")
        try:
            sync_s = self._transact(changes)
        except StorageFull:
            sync_s = self._retry(changes, reserve_share)
        try:
            self._check_database_files()
        except StoreFilesReplaced:
            if inode_and_size(self._files[1])[0] != self._inodes[self._files[1]]:
                self.wal.truncate()  # if only the WAL was deleted, this saves its content
            raise
        return sync_s

    def free_bytes(self) -> int:
        """Return the free space of the file system."""
        try:
            return disk_usage(self.path.parent).free
        except OSError:
            return 0  # the next commit reports what is wrong with the directory

    def keep_reserve(self) -> None:
        """On a disk with little space, refill the reserve, and keep the WAL so short that it can be checkpointed.

        A checkpoint may need as much space as the WAL has, and only then gives that back. It may use the reserve.
        """
        if not self._reserve.is_needed(free_bytes := self.free_bytes()):
            return
        wal_bytes = inode_and_size(self._files[1])[1]
        if wal_bytes > max(0, min(self._reserve.complete_bytes // 2, free_bytes - 2 * DISK_FREE_BYTES_MIN)):
            while not self.wal.try_truncate() and self.free_bytes() < wal_bytes:
                if not self._reserve.release(REMOVAL_SHARE):
                    break
        total, used = sizes(self._connection)
        self._reserve.refill(self.free_bytes(), total - used)

    def close(self) -> None:
        """Close all files, without applying the journal or checkpointing the WAL."""
        self._close_files()

    def _close_files(self) -> None:
        self.wal.close()
        self._closed_last.close()
        for file in self.journal_files:
            file.close()

    def _count_commit(self) -> None:
        self.last_commit += 1
        self._counter.set(self.last_commit)

    def _check_database_files(self) -> None:
        (database, wal), earlier_size = self._files, self._size
        inode, size = inode_and_size(database)
        if inode != self._inodes[database] or inode_and_size(wal)[0] != self._inodes[wal]:
            raise StoreFilesReplaced(f"{database} or its WAL was deleted or replaced while it was in use")
        if size < earlier_size:  # the database never shrinks while in use
            raise StoreFilesReplaced(f"{database} was truncated or overwritten while it was in use")
        self._size = size

    def _retry(self, changes: Changes, reserve_share: float) -> float:
        """Repeat a transaction for which the disk had no space, with more and more of the reserve."""
        while True:
            self.wal.truncate()
            try:
                sync_s = self._transact(changes, is_retry=True)
            except StorageFull:
                if not self._reserve.release(reserve_share):
                    self.keep_reserve()
                    raise
            else:
                self.keep_reserve()
                return sync_s

    def _transact(self, changes: Changes, *, is_retry: bool = False) -> float:
        try:
            self._connection.execute("BEGIN IMMEDIATE")
            free_bytes = self.free_bytes()
            has_shard_rows = bool(changes.purges) or changes.stores.keys() != {ROOT}
            self._overwrite_freed_pages(
                has_shard_rows or (free_bytes >= ERASE_FREE_BYTES_MIN and not is_retry)
            )
            needs_sweep = self._tables.write(changes, is_short_of_space=free_bytes < RESERVE_BELOW_BYTES)
            started_s = time.monotonic()
            self._connection.execute("COMMIT")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode not in DISK_FULL_CODES:
                raise
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self._tables = ChangeWriter(self._connection)  # forget the origins that were rolled back
            raise StorageFull(str(error)) from None
        if needs_sweep:
            self.eraser.request_sweep()
        return time.monotonic() - started_s

    def _overwrite_freed_pages(self, is_enabled: bool) -> None:
        """Choose whether SQLite overwrites the pages that it frees, each of which then takes space in the WAL."""
        if (mode := "ON" if is_enabled else "FAST") != self._secure_delete:
            self._connection.execute(f"PRAGMA secure_delete={mode}").fetchall()
            self._secure_delete = mode


def _reserve_share(changes: Changes) -> float:
    """Return the part of the reserve that a commit may use."""
    if changes.adds_user_data():
        return 0.0
    return REMOVAL_SHARE if changes.deleted_count or changes.only_removes else 1.0


def inode_and_size(path: str) -> tuple[int, int]:
    """Return a file's inode number and size, or (0, 0) if it does not exist."""
    try:
        status = os.stat(path)  # noqa: PTH116 - a Path costs more than the call
    except FileNotFoundError:
        return 0, 0
    return status.st_ino, status.st_size

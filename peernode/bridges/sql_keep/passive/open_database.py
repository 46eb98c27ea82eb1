"""Decides from the locks and the journal of a database whether a writer may have left it half changed."""

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ...file_times import is_recent
from ...sqlite_locks import CHECKPOINT_BYTE, RESERVED_BYTE, SHARED_BYTES, lock_on
from ..shared.page_checksums import CHANGE_COUNTER_OFFSET, flags_of
from ..shared.tamper_detection import TruncationTripwire, is_same_file
from .obstacles import NoSnapshot, Obstacle
from .probes import HEADER_BYTES, Stamp, generation_of, open_existing, opened
from .wal_reader import CheckpointProgress, WalEnd, WalEndFinder, WalFile

WAL_READ_VERSION = b"\2"


class OpenDatabase:
    """A database file that is open for reading. Its journal and its WAL come and go, and are opened by name."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self._path, self.descriptor = path, descriptor
        self._tripwire = TruncationTripwire(descriptor)
        self.generation, self.wal_ends = generation_of(descriptor), WalEndFinder(path, descriptor)
        self._dot_file: tuple[int, int] | None = None
        """The ctime of `FILE.lock`, and the database's change counter when that ctime was first seen."""
        self._polled: tuple[CheckpointProgress | None, int] = None, 0
        """The progress of checkpoints and the file's modification time at the last `poll_foreign_write`."""

    @classmethod
    def open(cls, path: Path) -> OpenDatabase | None:
        """Open the file, or return None if it is missing or empty. Raises OSError and NoSnapshot."""
        if (descriptor := open_existing(path)) is None:
            return None
        database = None
        try:
            if (size := os.fstat(descriptor).st_size) >= HEADER_BYTES:
                database = cls(path, descriptor)
            elif size:
                raise NoSnapshot(Obstacle.NO_DATABASE)
        finally:
            if database is None:
                os.close(descriptor)
        return database

    def close(self) -> None:
        self._tripwire.close()
        os.close(self.descriptor)

    @property
    def is_replaced(self) -> bool:
        """Whether the path names another file now, or a program such as `cp` has truncated this one."""
        return not is_same_file(self._path, self.descriptor) or self.is_truncated

    @property
    def is_truncated(self) -> bool:
        return self._tripwire.is_tripped

    @contextmanager
    def wal(self, page_bytes: int) -> Iterator[WalFile | None]:
        with opened(self._path, "-wal") as descriptor:
            yield None if descriptor is None else WalFile(descriptor, page_bytes)

    def find_last_commit(self, stamp: Stamp, wal: WalFile | None, *, is_known: bool = False) -> WalEnd | None:
        """Return the position of the last commit in the WAL, or None if the database file itself has that commit.

        `is_known` means that the file was found to be a committed state before, and has not been written since.
        Raises NoSnapshot.
        """
        with opened(self._path, "-journal") as journal:
            if not is_same_file(self._path, self.descriptor):  # the logs may be those of its successor
                raise NoSnapshot
            self._check_journal(journal)
            # SQLite uses a WAL that has content, whatever the header says.
            if flags_of(stamp.header)[1:] != WAL_READ_VERSION and not (
                wal and os.fstat(wal.descriptor).st_size
            ):
                if not is_known:
                    self._check_lock(journal)
                return None
        end = self.wal_ends.find(wal)
        if end is None:
            self._check_lock(wal and wal.descriptor)
        return end

    def poll_foreign_write(self, wal: WalFile | None, end: WalEnd) -> bool:
        """Return whether the file was modified since the last call, although the WAL index shows no checkpoint."""
        if wal is None or end.commits is None:
            return False
        last_progress, last_ns = self._polled
        with opened(self._path, "-shm") as index:
            progress, mtime_ns = self._progress_at_rest(index), os.fstat(self.descriptor).st_mtime_ns
            self._polled = progress, mtime_ns
            if mtime_ns == last_ns or progress is None or progress != last_progress:
                return False
            if not any(progress.salt) and mtime_ns <= os.fstat(wal.descriptor).st_mtime_ns:
                return False  # all new indexes look alike, so an earlier WAL may have been checkpointed
            # A checkpoint may have begun meanwhile, also of a WAL that has replaced this one.
            return self._progress_at_rest(index) == progress and os.fstat(wal.descriptor).st_nlink > 0

    def _progress_at_rest(self, index: int | None) -> CheckpointProgress | None:
        """Return what the WAL index says about checkpoints, or None if one may be running.

        When the last connection closes, its checkpoint locks the database instead of the index.
        """
        if index is None:
            return None
        progress = CheckpointProgress.of(index)
        if progress.copied >= progress.goal:
            return progress
        is_closing = lock_on(self.descriptor, SHARED_BYTES) == fcntl.F_WRLCK
        is_running = is_closing or lock_on(index, CHECKPOINT_BYTE) != fcntl.F_UNLCK
        return None if is_running or CheckpointProgress.of(index) != progress else progress

    @property
    def _has_dot_file(self) -> bool:
        """Whether the database is locked by SQLite's `unix-dotfile` VFS, which creates the directory `FILE.lock`.

        The database's change counter rises at most once under one such lock. If it has risen further, the directory
        has another purpose, and is ignored.
        """
        with suppress(OSError):
            if stat.S_ISDIR((status := Path(f"{self._path}.lock").lstat()).st_mode):
                counter = int.from_bytes(os.pread(self.descriptor, 4, CHANGE_COUNTER_OFFSET))
                # A new lock within the same tick could not be told from this one.
                if (
                    self._dot_file is None
                    or self._dot_file[0] != status.st_ctime_ns
                    or is_recent(status.st_ctime_ns)
                ):
                    self._dot_file = status.st_ctime_ns, counter
                return counter <= self._dot_file[1] + 1
        return False

    def _check_journal(self, journal: int | None) -> None:
        """Raise NoSnapshot if the rollback journal shows that the file may be half written.

        A journal with a header is harmless only while its writer has the reserved lock, and no higher one.
        """
        if journal is None or not any(os.pread(journal, 1, 0)):
            return
        is_reserved = lock_on(self.descriptor, RESERVED_BYTE) != fcntl.F_UNLCK
        if lock_on(self.descriptor, SHARED_BYTES) == fcntl.F_WRLCK or self._has_dot_file:
            raise NoSnapshot(Obstacle.LOCKED)
        if not is_reserved:
            raise NoSnapshot(Obstacle.HOT_JOURNAL)

    def _check_lock(self, log: int | None) -> None:
        """Raise NoSnapshot if a writer has the exclusive lock, and may be in the middle of a transaction.

        With `locking_mode=EXCLUSIVE`, the lock stays after a commit. The file then counts as committed if its journal
        or WAL, `log`, was emptied after the last write.
        """
        is_locked = lock_on(self.descriptor, SHARED_BYTES) == fcntl.F_WRLCK or self._has_dot_file
        if is_locked and (log is None or os.fstat(log).st_mtime_ns < os.fstat(self.descriptor).st_mtime_ns):
            raise NoSnapshot(Obstacle.LOCKED)

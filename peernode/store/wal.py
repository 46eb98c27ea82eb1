"""Explicit checkpoints, which copy the write-ahead log (WAL) into the database. No other code checkpoints.

By default, SQLite checkpoints after a commit that finds the WAL long, and when the last connection closes. Those
checkpoints fail silently: a commit reports the result of the WAL hook (https://sqlite.org/c3ref/wal_hook.html), and
the built-in hook always returns SQLITE_OK. The next checkpoint then skips the pages that were already written, and
succeeds. The pages that the kernel dropped in the failed sync never reach the disk, and their only copy, in the
WAL, is overwritten.
"""

import os
import sqlite3
from contextlib import suppress
from pathlib import Path

from ..limits import CHECKPOINT_PAGES, ERASE_READER_WAIT_MS, WAL_BYTES_PINNED
from .schema import PAGE_BYTES, open_reader

DISK_FULL_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)
"""The SQLite errors for a write that the file system refused. An exceeded quota appears as an I/O error."""

HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
SALT_BYTES = 8
READ_LOCKS = range(123, 128)
"""The offsets of the readers' lock bytes in the -shm file (https://sqlite.org/walformat.html#wal_locks)."""


class StorageFull(Exception):
    """The disk is full, and nothing of the group of commits was stored."""


class Wal:
    """Checkpoints the WAL of the writing connection, whose automatic checkpoints are disabled.

    Methods raise `sqlite3.OperationalError` if a sync fails. The state on disk is then unknown, and the daemon must
    exit. A full disk is not an error: the data stays in the WAL.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self._connection = connection
        self._guard_connection = open_reader(path, check_same_thread=False)
        """A read-only connection that is closed last, which prevents SQLite's implicit checkpoint on close."""
        try:
            self._guard_connection.execute(
                "SELECT 1 FROM sqlite_master"
            ).fetchall()  # the first query opens the database file
            self._file = os.open(path.with_name(f"{path.name}-wal"), os.O_RDONLY | os.O_CLOEXEC)
        except BaseException:
            connection.close()
            self._guard_connection.close()
            raise
        self._checkpoint_at_pages = CHECKPOINT_PAGES
        self._old_salt = b""
        """The outdated WAL salt last seen in the frame at the checkpoint threshold. It saves rereading the header."""

    def checkpoint_if_due(self) -> None:
        """Checkpoint if the WAL has grown enough, without waiting for readers."""
        if self._has_pages(self._checkpoint_at_pages):
            self._checkpoint("PASSIVE")

    def finish_checkpoint(self) -> None:
        """Repeat a checkpoint that a reader has held back, so that the next transaction can reuse the WAL."""
        if self._checkpoint_at_pages > CHECKPOINT_PAGES:
            self._checkpoint("PASSIVE")

    def truncate(self) -> None:
        """Checkpoint the whole WAL and truncate it to free its disk space. Waits a few seconds for readers."""
        self._checkpoint("TRUNCATE")

    def try_truncate(self) -> bool:
        """Truncate the WAL like `truncate`, but wait only briefly for readers. Return whether it is now empty."""
        ((timeout_ms,),) = self._connection.execute("PRAGMA busy_timeout")
        self._connection.executescript(f"PRAGMA busy_timeout={ERASE_READER_WAIT_MS}")
        self.truncate()
        self._connection.executescript(f"PRAGMA busy_timeout={timeout_ms}")
        return os.fstat(self._file).st_size == 0

    def close(self) -> None:
        """Close the database connections without a checkpoint."""
        self._connection.close()
        self._guard_connection.close()
        os.close(self._file)

    def _has_pages(self, pages: int) -> bool:
        """Return whether at least `pages` pages were written to the WAL since it was last reset.

        The file size cannot show this, because a reset WAL is overwritten and not truncated. Frames from before the
        reset are recognized by their different salt (https://sqlite.org/fileformat2.html#walformat).
        """
        frame = HEADER_BYTES + (pages - 1) * (FRAME_HEADER_BYTES + PAGE_BYTES)
        salt = os.pread(self._file, SALT_BYTES, frame + 8)
        if salt in (b"", self._old_salt):
            return False
        if salt == os.pread(self._file, SALT_BYTES, 16):
            return True
        self._old_salt = salt
        return False

    def _checkpoint(self, mode: str) -> None:
        remaining = self._checkpoint_at_pages
        try:
            is_busy, written, checkpointed = self._connection.execute(
                f"PRAGMA wal_checkpoint({mode})"
            ).fetchone()
            remaining = written if is_busy or checkpointed < written else 0  # a reader holds an old snapshot
        except sqlite3.OperationalError as error:
            # A full copy-on-write file system can refuse to truncate. The next checkpoint repeats that step.
            if error.sqlite_errorcode not in (*DISK_FULL_CODES, sqlite3.SQLITE_IOERR_TRUNCATE):
                raise
        self._checkpoint_at_pages = remaining + CHECKPOINT_PAGES


def pinning_readers(database: Path) -> tuple[int, list[int]]:
    """Return the size of an oversized WAL, and the ids of other processes whose reads prevent its reset.

    Return `(0, [])` if the WAL is within `WAL_BYTES_PINNED`, or if the system does not list locks.
    """
    with suppress(OSError, ValueError):  # only Linux lists its locks: see proc_locks(5)
        if (size := Path(f"{database}-wal").stat().st_size) > WAL_BYTES_PINNED:
            inode_suffix = f":{Path(f'{database}-shm').stat().st_ino}"
            locks = (line.split()[-4:] for line in Path("/proc/locks").read_text().splitlines())
            pids = {
                int(pid)
                for pid, file, first, last in locks
                if file.endswith(inode_suffix)
                and int(first) < READ_LOCKS.stop
                and int(last) >= READ_LOCKS.start
            }
            return size, sorted(pids - {os.getpid()})
    return 0, []

"""Checkpoints: what is in the WAL is moved into the database, here and nowhere else.

By itself SQLite does so after a commit that finds the WAL long, and when the last connection is closed. Nobody hears
when that fails: who commits is told what the hook returns (https://sqlite.org/c3ref/wal_hook.html), and SQLite's own
returns SQLITE_OK in any case. The next one then writes only what no earlier one had written, and succeeds. What the
kernel dropped in the failed sync is not on the disk, and the WAL, which still had it, is written over.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from pathlib import Path

from ..limits import CHECKPOINT_PAGES, WAL_BYTES_PINNED
from .schema import PAGE_BYTES, open_reader

REFUSED = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE)
"""The file system took no more. Only a full disk has a code of its own; a quota that is used up is an I/O error."""

HEADER_BYTES, FRAME_HEADER_BYTES, SALT_BYTES = 32, 24, 8
READ_LOCKS = range(123, 128)
"""The bytes of the -shm file of which each reader locks one (https://sqlite.org/walformat.html#wal_locks)."""


class Wal:
    """The WAL of the connection that writes, which makes no checkpoints by itself.

    Each method raises sqlite3.OperationalError when a sync fails: then what is on the disk is unknown, and the daemon
    must end. On a full disk all stays in the WAL, and that is no error.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self._connection = connection
        self._other = open_reader(path, in_one_thread=False)
        """Closed last. The last connection makes a checkpoint, unless it cannot write."""
        try:
            self._other.execute(
                "SELECT 1 FROM sqlite_master"
            ).fetchall()  # from now on it has the database open
            self._file = os.open(path.with_name(f"{path.name}-wal"), os.O_RDONLY | os.O_CLOEXEC)
        except BaseException:
            connection.close()
            self._other.close()
            raise
        self._next_at = CHECKPOINT_PAGES
        self._old_salt = b""
        """Of an earlier round: what was last found where the next checkpoint is due."""

    def shorten(self) -> None:
        """Make a checkpoint if the WAL has grown enough. Waits for nobody."""
        if self._has(self._next_at):
            self._checkpoint("PASSIVE")

    def empty(self) -> None:
        """Move all of it, so that its room can be used again. Waits some seconds for readers."""
        self._checkpoint("TRUNCATE")

    def close(self) -> None:
        """Close the connection, and leave the files as they are."""
        self._connection.close()
        self._other.close()
        os.close(self._file)

    def _has(self, pages: int) -> bool:
        """Whether so many pages were written to the WAL since it was last begun.

        Its size does not tell: it is written over, not cut off. But what is left of earlier rounds has another salt
        (https://sqlite.org/fileformat2.html#walformat).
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
        left = self._next_at
        try:
            is_busy, written, moved = self._connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()
            left = written if is_busy or moved < written else 0  # somebody reads what was there before
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode not in REFUSED:
                raise
        self._next_at = left + CHECKPOINT_PAGES


def pinned(database: Path) -> tuple[int, list[int]]:
    """The size of the WAL; and if that is far too much, the other processes whose transactions keep it from
    ending."""
    with suppress(OSError, ValueError):  # only Linux lists its locks: see proc_locks(5)
        if (size := Path(f"{database}-wal").stat().st_size) > WAL_BYTES_PINNED:
            ending = f":{Path(f'{database}-shm').stat().st_ino}"
            locks = (line.split()[-4:] for line in Path("/proc/locks").read_text().splitlines())
            pids = {
                int(pid)
                for pid, file, first, last in locks
                if file.endswith(ending) and int(first) < READ_LOCKS.stop and int(last) >= READ_LOCKS.start
            }
            return size, sorted(pids - {os.getpid()})
    return 0, []

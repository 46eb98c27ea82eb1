"""Distinguishes read-only connections to a database from those that keep its WAL in another directory.

Both kinds lock the database without locking its WAL index. Only the first kind has the database's own WAL open, which
/proc shows to root and to the user of the connection. See proc(5).
"""

import math
import os
import re
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path

from ...sqlite_locks import SHARED_BYTES
from .probes import Stamp

DESCRIPTORS_SEARCHED_MAX = 1024
RECHECK_S = 5.0
"""How long the list of a database's lock holders is cached while the database file is unchanged.

Reading /proc/locks briefly delays all locking.
"""
LOCK_LINE = re.compile(r"^\d+: \w+ +\w+ +\w+ +(-?\d+) \w+:\w+:(\d+) (\d+) (\d+|EOF)$", re.MULTILINE)
"""A lock in /proc/locks, with its process, its inode, and its first and last byte."""


class LockHolders:
    """The processes that have a shared lock on the open database `file`."""

    def __init__(self, file: int) -> None:
        self._file = file
        self._checked: tuple[Stamp, int] | None = None
        self._share_wal, self._due_s = False, -math.inf

    def all_have_open(self, wal: int) -> bool:
        """Return whether every process with a shared lock on the database is known to have this WAL open.

        A connection with another WAL that arrives between two checks is found as soon as it writes the file.
        """
        stamp, status = Stamp.of(self._file), os.fstat(wal)
        if (stamp, status.st_ino) != self._checked or time.monotonic() >= self._due_s:
            self._checked = (stamp, status.st_ino) if stamp.is_settled else None
            self._share_wal, self._due_s = False, time.monotonic() + RECHECK_S
            with suppress(OSError):
                pids = holders_of(stamp.inode)
                self._share_wal = bool(pids) and all(_has_open(pid, status) for pid in pids)
        return self._share_wal


def holders_of(inode: int, *, counts_whole_file: bool = True) -> set[str]:
    """Return the ids of the processes that hold SQLite's shared lock on a file, according to /proc/locks.

    The device is ignored, because some file systems show another one there than in `stat`.
    A lock on the whole file covers the same bytes, but SQLite never takes one.
    """
    return {
        pid
        for pid, locked, first, last in LOCK_LINE.findall(Path("/proc/locks").read_text())
        if int(locked) == inode
        and int(first) <= SHARED_BYTES[0]
        and (counts_whole_file if last == "EOF" else int(last) >= SHARED_BYTES[0])
    }


def locked_descriptor(pid: str, inode: int) -> Path | None:
    """Return the link in /proc to the file through which a process locks an inode. Raises OSError."""
    for info in islice(Path(f"/proc/{pid}/fdinfo").iterdir(), DESCRIPTORS_SEARCHED_MAX):
        with suppress(FileNotFoundError):
            if re.search(rf"^lock:.*:{inode} ", info.read_text(errors="replace"), re.MULTILINE):
                return Path(f"/proc/{pid}/fd/{info.name}")
    return None


def _has_open(pid: str, file: os.stat_result) -> bool:
    for link in islice(Path(f"/proc/{pid}/fd").iterdir(), DESCRIPTORS_SEARCHED_MAX):
        with suppress(FileNotFoundError):
            # The name comes first, because `stat` can hang on an unrelated network file system.
            if link.readlink().name.endswith("-wal") and os.path.samestat(link.stat(), file):
                return True
    return False

"""Makes an application pause its commits, so that a file without a lasting WAL can be scanned.

The pause is one of SQLite's own locks on the database file. An application with a busy timeout waits for it, and one
without gets `database is locked`. No file is created or changed.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ....system.descriptors import open_fd
from ...sqlite_locks import FILE_READER_BYTE, SHARED_BYTES, packed_lock
from .probes import opened

LOCK_WAIT_S, LOCK_RETRY_S = 0.25, 0.0005
"""How long and how often the lock is tried. The gaps between the transactions of a busy application are short."""


@contextmanager
def forced_pause(path: Path, *, uses_wal: bool) -> Iterator[bool]:
    """Try to keep all programs from writing the database during the block. Yield whether that has succeeded.

    A read lock is enough with a rollback journal. In WAL mode, it takes the write lock, which is free only while no
    connection is open. The last connection can therefore always remove its WAL. While one stays open, only its
    checkpoints are held.
    """
    flags, kind = (os.O_RDWR, fcntl.LOCK_EX) if uses_wal else (os.O_RDONLY, fcntl.LOCK_SH)
    with ExitStack() as stack:
        is_locked = False
        with suppress(OSError):  # this user may only read the file
            is_locked = _lock(stack.enter_context(open_fd(path, flags | os.O_NOFOLLOW)), kind)
        if uses_wal and not is_locked:
            with suppress(PermissionError):
                stack.enter_context(holding_checkpoints(path))
        yield is_locked


@contextmanager
def holding_checkpoints(path: Path) -> Iterator[None]:
    """Keep checkpoints from changing the database file during the block, as a reader does. No commit waits for it.

    The last connection to close ignores this lock. It is an OFD lock, so closing other descriptors keeps it.
    """
    with opened(path, "-shm") as index:
        until_s = time.monotonic() + LOCK_WAIT_S
        while index is not None and time.monotonic() < until_s:
            with suppress(BlockingIOError):
                fcntl.fcntl(index, fcntl.F_OFD_SETLK, packed_lock(fcntl.F_RDLCK, FILE_READER_BYTE))
                break
            time.sleep(LOCK_RETRY_S)
        yield


def _lock(file: int, kind: int) -> bool:
    offset, length = SHARED_BYTES
    until_s = time.monotonic() + LOCK_WAIT_S
    while time.monotonic() < until_s:
        with suppress(BlockingIOError, PermissionError):
            fcntl.lockf(file, kind | fcntl.LOCK_NB, length, offset)
            return True
        time.sleep(LOCK_RETRY_S)
    return False

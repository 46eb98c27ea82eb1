"""Keeps `peernode files` from sending or replacing a SQLite database that a program is using.

The file alone lacks the commits in its WAL, and is half written while it has a hot journal. SQLite finds both by the
database's name, so it would apply them to any file that takes that name, and corrupt it.
"""

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from ....system.descriptors import open_fd
from ...sqlite_locks import RESERVED_BYTE, SHARED_BYTES, lock_on, packed_lock

HEADER = b"SQLite format 3\0"
LOG_HEADERS = (b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83", b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7")
"""How a WAL in either byte order and a hot journal begin; see sqlite.org/fileformat2.html, 3 and 4.1."""
LOGS = (b"-wal", b"-shm", b"-journal")
IN_USE_REASON = "this SQLite database is in use, or was not closed; replicate it with `peernode sql keep`"
OPEN_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK


def header_of(name: bytes, parent: int | None = None) -> bytes | None:
    """Return the first bytes of a file, or None if it cannot be read."""
    with suppress(OSError):
        if stat.S_ISREG(os.lstat(name, dir_fd=parent).st_mode):  # opening a pipe would wake its writer
            with open_fd(name, os.O_RDONLY | OPEN_FLAGS, parent) as file:
                return os.pread(file, len(HEADER), 0)
    return None


def has_log(parent: int, name: bytes) -> bool:
    """Return whether a database has a WAL with content, or a hot journal."""
    return any((header_of(name + log, parent) or b"").startswith(LOG_HEADERS) for log in LOGS)


def is_in_use(parent: int, name: bytes, *, counts_readers: bool) -> bool:
    """Return whether a database has a WAL with content, a hot journal, or a lock."""
    with suppress(OSError):
        if header_of(name, parent) == HEADER:
            with open_fd(name, os.O_RDONLY | OPEN_FLAGS, parent) as file:
                locks = {lock_on(file, RESERVED_BYTE), lock_on(file, SHARED_BYTES)}
            if fcntl.F_WRLCK in locks or (counts_readers and fcntl.F_RDLCK in locks):
                return True
    return has_log(parent, name)


@contextmanager
def excluding_sqlite(parent: int, name: bytes) -> Iterator[None]:
    """Hold SQLite's exclusive lock during the block, if `name` is a database. Raises OSError if it is in use.

    The lock belongs to the descriptor, so closing another one for the same file does not release it.
    """
    with ExitStack() as stack:
        is_locked = False
        if header_of(name, parent) == HEADER:
            with suppress(OSError):  # the file is read-only, or has a lock that is found below
                file = stack.enter_context(open_fd(name, os.O_RDWR | OPEN_FLAGS, parent))
                fcntl.fcntl(file, fcntl.F_OFD_SETLK, packed_lock(fcntl.F_WRLCK, SHARED_BYTES))
                is_locked = True
        if has_log(parent, name) if is_locked else is_in_use(parent, name, counts_readers=True):
            raise OSError(errno.EBUSY, IN_USE_REASON)
        yield

"""Lets the owner of a read-only directory write into it for a moment.

While the directory is writable, it also has the set-user-ID and sticky bits. That combination has no use, and is set
in the same system call. It lets every process, also after a crash, tell the real mode from a user's `chmod u+w`.
"""

import os
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

UNLOCKED = stat.S_IWUSR | stat.S_ISUID | stat.S_ISVTX
_LOCK = threading.RLock()


def real_mode(mode: int) -> int:
    """Return the mode that a path has when it is not temporarily writable."""
    return mode & ~UNLOCKED if stat.S_ISDIR(mode) and mode & UNLOCKED == UNLOCKED else mode


@contextmanager
def writable(directory: int) -> Iterator[None]:
    """Make an open directory writable during the block, if this process owns it."""
    if real_mode(os.fstat(directory).st_mode) & stat.S_IWUSR:
        yield
        return
    with _LOCK:  # transfer threads create their files in the same directories
        mode = real_mode(os.fstat(directory).st_mode)
        with suppress(OSError):  # the write reports the error
            os.fchmod(directory, stat.S_IMODE(mode | UNLOCKED))
        try:
            yield
        finally:
            if os.fstat(directory).st_mode == mode | UNLOCKED:  # otherwise a user has changed it meanwhile
                os.fchmod(directory, stat.S_IMODE(mode))

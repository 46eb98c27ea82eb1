"""Disk space that the store sets aside, so that a node whose disk has filled up can still delete and give away data.

Every commit needs space for SQLite's write-ahead log (WAL), even one that only deletes. The reserve is a file that
is never read. A commit that fails for lack of space, and adds none of the users' data, shrinks the file and is
repeated. The file then grows back before other commits can take the space.

The reserve is created only once the file system reports little free space. There is therefore none under a quota, or
on a file system that reports no size, such as ramfs. Such a disk counts as full only when a write fails.
"""

import os
from contextlib import suppress
from pathlib import Path

from ..limits import RESERVE_BELOW_BYTES, RESERVE_BYTES
from ..system.descriptors import open_fd
from ..system.disk_usage import disk_usage
from .wal_index import file_system_type

RESERVE_FILE = "reserve"
STEP_BYTES = 64 << 10
PREALLOCATING = frozenset({"btrfs", "ext4", "f2fs", "tmpfs", "xfs"})
"""The file systems on which fallocate(2) takes blocks, so the reserve needs no writes that would wear out flash.

On others it is written with random bytes, because ZFS only makes a hole, and compression removes zeros.
"""

REMOVAL_SHARE = 7 / 8
"""The part of the reserve that deletes may use. The rest is for the rows that let a node hand off its shards."""
FREE_PAGES_SHARE = 3 / 4
"""The part of the reserve for which free pages of the database can stand in.

The database file does not shrink after deletes. This part gives ordinary commits the WAL that they need to reuse
its pages.
"""


def reserve_bytes(disk_bytes: int) -> int:
    """Return the size of the reserve on a file system of this size. On a tiny one, it could not hold a commit."""
    return min(RESERVE_BYTES, disk_bytes // 8) if disk_bytes >= RESERVE_BYTES else 0


class Reserve:
    """The reserve file of a data directory. One thread at a time may use it, and no method raises for a full disk."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / RESERVE_FILE
        self.complete_bytes = reserve_bytes(disk_usage(directory).total)
        with suppress(OSError):
            if (status := self._path.stat()).st_blocks * 512 < status.st_size // 2:
                os.truncate(self._path, 0)  # it is a hole, as in a sparse copy of the directory
        self._claimed_bytes = self._size()
        """The size to which the file grows back whatever is free. Beyond that, it leaves half of the space."""
        self._released_bytes = 0

    def release(self, share: float) -> bool:
        """Give more space to the file system, up to `share` of the reserve in all. Return whether there was any.

        It is given in growing steps, because another program may take whatever the commit does not need.
        """
        size, kept = self._size(), int(self.complete_bytes * (1 - share))
        if size <= kept or not share:
            return False
        self._released_bytes = max(4 * STEP_BYTES, 2 * self._released_bytes)
        try:
            os.truncate(self._path, max(kept, size - self._released_bytes))
        except OSError:  # a full copy-on-write file system can refuse even this
            return False
        return True

    def is_needed(self, free_bytes: int) -> bool:
        """Return whether the reserve is kept. It is created once the disk has little free space."""
        return self.complete_bytes > 0 and (free_bytes < RESERVE_BELOW_BYTES or self._size() > 0)

    def refill(self, free_bytes: int, free_page_bytes: int) -> None:
        """Restore the size of the reserve, as far as the disk allows."""
        self._released_bytes = 0
        target = self.complete_bytes - min(free_page_bytes, int(self.complete_bytes * FREE_PAGES_SHARE))
        size = self._size()
        self._claimed_bytes = max(self._claimed_bytes, min(self.complete_bytes, (size + free_bytes) // 2))
        with suppress(OSError):
            if size > target + STEP_BYTES:
                os.truncate(self._path, target)
            elif size < (target := min(target, self._claimed_bytes)):
                self._grow(size, target)

    def _grow(self, size: int, target: int) -> None:
        can_preallocate = file_system_type(self._path.parent) in PREALLOCATING
        with open_fd(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC) as file:
            for offset in range(size, target, STEP_BYTES):
                if can_preallocate:
                    os.posix_fallocate(file, offset, min(STEP_BYTES, target - offset))
                else:
                    os.pwrite(file, os.urandom(min(STEP_BYTES, target - offset)), offset)

    def _size(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError:
            return 0

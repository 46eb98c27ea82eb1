"""Observes the files of a database without changing them."""

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from ...file_times import is_recent

HEADER_BYTES = 100
FS_IOC_GETVERSION = 0x80007601 | struct.calcsize("l") << 16


class Stamp(NamedTuple):
    """A file's inode, size, timestamps and header, which are compared to detect writes.

    Any write changes them, provided that `is_settled` was true before it.
    """

    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int
    header: bytes

    @classmethod
    def of(cls, file: int) -> Stamp:
        status = os.fstat(file)
        header = os.pread(file, HEADER_BYTES, 0)
        return cls(status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, header)

    @property
    def is_settled(self) -> bool:
        """Whether the file's timestamp is old enough that any further write would change it."""
        is_coarse = not self.mtime_ns % 1_000_000_000 and not self.ctime_ns % 10_000_000
        return not is_recent(self.ctime_ns, is_coarse=is_coarse)


def open_existing(path: Path | str) -> int | None:
    """Open a file for reading, and return its descriptor, or None if the file is missing.

    Reads leave its access time unchanged if this process runs as the file's owner or as root.
    """
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with suppress(FileNotFoundError):
        with suppress(PermissionError):
            return os.open(path, flags | os.O_NOATIME)
        return os.open(path, flags)
    return None


@contextmanager
def opened(database: Path, suffix: str) -> Iterator[int | None]:
    """Open a side file of the database, such as `-wal`, and yield its descriptor, or None if it is missing."""
    file = open_existing(f"{database}{suffix}")
    try:
        yield file
    finally:
        if file is not None:
            os.close(file)


def generation_of(file: int) -> int:
    """Return a file's inode generation, which changes when an inode is reused, or 0 if the file system has none."""
    with suppress(OSError):
        return int(struct.unpack_from("I", fcntl.ioctl(file, FS_IOC_GETVERSION, bytes(8)))[0])
    return 0

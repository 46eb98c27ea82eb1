"""Reads the size and the free space of a file system."""

import shutil
from pathlib import Path
from typing import NamedTuple

from ..limits import CHUNK_RESERVE_BYTES

UNLIMITED_BYTES = 1 << 62
"""Stands for the size and the free space of a file system that reports neither, such as ramfs and some of FUSE."""


class DiskUsage(NamedTuple):
    """The size of a file system, and the space that this user may still take, in bytes."""

    total: int
    free: int


def disk_usage(file: Path | int) -> DiskUsage:
    """Measure the file system of a path or a descriptor. Raises `OSError`.

    One that reports no size counts as empty, so only a write that fails shows that it is full, as under a quota.
    """
    total, _, free = shutil.disk_usage(file)
    return DiskUsage(total, free) if total else DiskUsage(UNLIMITED_BYTES, UNLIMITED_BYTES)


def chunk_reserve_bytes(disk: DiskUsage) -> int:
    """Return the free space at which a daemon stops storing the chunks of blobs."""
    return min(CHUNK_RESERVE_BYTES, disk.total // 4)

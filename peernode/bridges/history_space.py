"""How much of a disk a bridge's history may take."""

from __future__ import annotations

import errno
import os
import sys

from ..limits import FILE_HISTORY_BYTES_MIN, FILE_HISTORY_FREE_BYTES

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


def available_bytes(disk: os.statvfs_result, used: int, leaving: int) -> int:
    """Return the size to which a history of `used` bytes may grow, with `leaving` bytes free beyond the reserve."""
    if not disk.f_blocks:  # the file system does not report its size
        return sys.maxsize
    reserve = min(disk.f_blocks * disk.f_frsize // 8, FILE_HISTORY_FREE_BYTES) + leaving
    return max(used + disk.f_bavail * disk.f_frsize - reserve, FILE_HISTORY_BYTES_MIN)

"""How much of a disk a bridge's history may take."""

from __future__ import annotations

import errno

from ..limits import FILE_HISTORY_BYTES_MIN, FILE_HISTORY_FREE_BYTES
from ..system.disk_usage import DiskUsage

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)


def available_bytes(disk: DiskUsage, used: int, leaving: int) -> int:
    """Return the size to which a history that now has `used` bytes may grow.

    The disk must keep a reserve of free space, and `leaving` further bytes.
    """
    reserve = min(disk.total // 8, FILE_HISTORY_FREE_BYTES) + leaving
    return max(used + disk.free - reserve, FILE_HISTORY_BYTES_MIN)

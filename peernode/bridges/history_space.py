"""Disk space limits and other rules for the old versions that `files` and `sql keep` retain for recovery."""

import errno

from ..limits import FILE_HISTORY_BYTES_MIN, FILE_HISTORY_FREE_BYTES
from ..system.disk_usage import DiskUsage, chunk_reserve_bytes
from ..text.point_in_time import format_time

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
PINNED_S = 86400
"""How far back the history of a directory or database keeps a state, even if newer changes exceed its size limit."""
GAP_MS_MIN = 2000
"""The least time between two recorded states for which skipped states in between count as a gap.

A copy of a busy file always skips some of the published states.
"""
HEADROOM_SHARE = 1 / 4
"""The extra disk space that saved old versions leave free, as a fraction of the daemon's reserve.

That reserve is the free space below which the daemon stops storing blobs.
"""

EVICTED_WARNING = "later states were dropped for lack of space; try another copy"
WRONG_CLOCK_WARNING = "a later state had arrived by that time, so the writer's clock was wrong"


class SpaceNeeded(OSError):
    """Raised if an operation was not begun, because its disk has less than `needed` bytes free."""

    def __init__(self, text: str, needed: int) -> None:
        super().__init__(text)
        self.errno, self.needed = errno.ENOSPC, needed


def late_arrival_warning(at_ms: int, arrived_ms: int, before_ms: int) -> str:
    """Return a warning if a saved state has a timestamp before `before_ms` but arrived only later, or else "".

    `at_ms` is the timestamp by the writer's clock. A delay of less than `GAP_MS_MIN` causes no warning: it is normal
    transit time, and a history does not resolve times more finely.
    """
    if not at_ms < before_ms <= arrived_ms or arrived_ms - at_ms < GAP_MS_MIN:
        return ""
    return (
        f"this state arrived only at {format_time(arrived_ms)}, "
        "so the writer was offline or slow, or its clock was set back"
    )


def available_bytes(disk: DiskUsage, used: int, leaving: int) -> int:
    """Return the size to which a store of old versions (a history) may grow, if it has `used` bytes now.

    The disk must keep a reserve of free space, and `leaving` further bytes. Updates arrive as blob chunks, which the
    daemon stops storing when the disk is nearly full. This reserve is larger than the daemon's, so that the history
    shrinks before that happens.
    """
    for_chunks = int(chunk_reserve_bytes(disk) * (1 + HEADROOM_SHARE))
    reserve = max(min(disk.total // 8, FILE_HISTORY_FREE_BYTES), for_chunks) + leaving
    return max(used + disk.free - reserve, FILE_HISTORY_BYTES_MIN)

"""Disk space limits and other rules for the old versions that `files` and `sql keep` retain for recovery."""

from __future__ import annotations

import errno

from ..limits import FILE_HISTORY_BYTES_MIN, FILE_HISTORY_FREE_BYTES
from ..system.disk_usage import DiskUsage, chunk_reserve_bytes
from ..text.point_in_time import format_time

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
PINNED_S = 86400
"""The age of a state that the history of a directory or database keeps, even if later changes exceed its size."""
GAP_MS_MIN = 2000
"""The least time between two recorded states for which skipped states in between count as a gap.

A copy of a busy file always skips some of the published states.
"""
HEADROOM_SHARE = 1 / 4
"""The extra free space that a history leaves, as a fraction of the level at which the daemon stops storing blobs."""

EVICTED_WARNING = "later states were dropped for lack of space; try another copy"
WRONG_CLOCK_WARNING = "a later state had arrived by that time, so the writer's clock was wrong"


class SpaceNeeded(OSError):
    """Raised if an operation was not begun, because its disk has less than `needed` bytes free."""

    def __init__(self, text: str, needed: int) -> None:
        super().__init__(text)
        self.errno, self.needed = errno.ENOSPC, needed


def late_arrival_warning(at_ms: int, arrived_ms: int, before_ms: int) -> str:
    """Return a warning if a saved state is older than `before_ms` only by its writer's clock, or else "".

    An arrival within `GAP_MS_MIN` is ordinary transit, and confirms that clock as closely as a history resolves time.
    """
    if not at_ms < before_ms <= arrived_ms or arrived_ms - at_ms < GAP_MS_MIN:
        return ""
    return (
        f"this state arrived only at {format_time(arrived_ms)}, "
        "so the writer was offline or slow, or its clock was set back"
    )


def available_bytes(disk: DiskUsage, used: int, leaving: int) -> int:
    """Return the size to which a store of old versions (a history) may grow, if it has `used` bytes now.

    The disk must keep a reserve of free space, and `leaving` further bytes. A copy is updated through the daemon's
    chunks, so the reserve exceeds the daemon's own, and the history shrinks before those stop arriving.
    """
    for_chunks = int(chunk_reserve_bytes(disk) * (1 + HEADROOM_SHARE))
    reserve = max(min(disk.total // 8, FILE_HISTORY_FREE_BYTES), for_chunks) + leaving
    return max(used + disk.free - reserve, FILE_HISTORY_BYTES_MIN)

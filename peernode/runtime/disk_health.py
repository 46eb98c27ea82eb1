"""Measures the state of the store's disk (protocol/core/disk.py), and tracks whether the disk is slow.

A small write can succeed on a full disk, so one success does not clear a recent error. It is cleared when the file
system has free space again. If the file system showed ample space all along, as with an exceeded quota, it is
cleared by a successful commit as large as the failed one, or after `DISK_ALERT_S`.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import NamedTuple

from peernode.protocol.core.disk import LOW_SPACE_DIVISOR, DiskState

from ..limits import (
    DISK_ALERT_S,
    DISK_FREE_BYTES_MIN,
    DISK_SLOW_S,
    DISK_STUCK_S,
    REPLICA_MARGIN_BYTES,
    RESERVE_BELOW_BYTES,
)
from ..log import Log
from ..store.reserve import reserve_bytes
from ..system.disk_usage import disk_usage

SLOW_SYNCS_MIN = 3
"""The number of consecutive slow syncs at which the disk counts as slow. Any disk is slow occasionally."""


class DiskSpace(NamedTuple):
    """The size and the free space of a file system, in bytes."""

    total: int
    free: int

    @property
    def is_exhausted(self) -> bool:
        return self.free < min(DISK_FREE_BYTES_MIN, self.total // 8) or not self.total

    @property
    def is_low(self) -> bool:
        return self.free < self.total // LOW_SPACE_DIVISOR

    def room_bytes(self, free_page_bytes: int) -> int:
        """Return the space that new shard replicas may take."""
        room = max(0, self.free + free_page_bytes - min(REPLICA_MARGIN_BYTES, self.total // 8))
        return 0 if self.is_exhausted else _rounded(room)


def _rounded(size: int) -> int:
    """Round a size down, so that the result rarely changes."""
    ignored_bits = max(0, size.bit_length() - 5)
    return size >> ignored_bits << ignored_bits


class DiskHealth:
    """Derives from commit results whether the disk is slow, full or stuck. `now_s` is the monotonic clock."""

    def __init__(self, data_dir: Path, log: Log, now_s: Callable[[], float]) -> None:
        self._data_dir = data_dir
        self._log = log
        self._now_s = now_s
        self._syncs_s: deque[float] = deque([0.0], maxlen=SLOW_SYNCS_MIN)
        self._synced_s = -inf
        self.commit_error = ""
        """Why the last commit failed, or an empty string if it succeeded."""
        self._recent_error = ""
        self._failed_s = -inf
        self._failed_bytes = 0
        """The size of the largest commit that has failed since the recent error began."""
        self._had_free_space = False
        """Whether the file system showed free space at each failure of the recent error, as under a quota."""
        self._enough_bytes = inf
        """If lack of space explains the last failure, the free space and free pages at which that is over."""
        self._last_submitted = 0
        self._waiting_since_s = inf
        """Since when a commit has been waiting without any commit finishing."""

    @property
    def sync_s(self) -> float:
        """The duration of the fastest of the most recent disk syncs."""
        return min(self._syncs_s)

    @property
    def last_sync_s(self) -> float:
        return self._syncs_s[-1]

    @property
    def is_slow(self) -> bool:
        return self.sync_s > DISK_SLOW_S and self._now_s() < self._synced_s + DISK_ALERT_S

    def measure(self, *, has_lost_commits: bool = False, free_page_bytes: int | None = None) -> DiskState:
        """Return the present state. `free_page_bytes` is the unused part of the database, if it was measured."""
        space = self.space()
        self._expire_error(space)
        return DiskState(
            commit_error=self.commit_error,
            recent_error=self._recent_error,
            lacks_space=space.is_exhausted,
            needs_reserve=space.free < RESERVE_BELOW_BYTES and reserve_bytes(space.total) > 0,
            is_stuck=self._now_s() > self._waiting_since_s + DISK_STUCK_S,
            has_lost_commits=has_lost_commits,
            room_bytes=inf if free_page_bytes is None else space.room_bytes(free_page_bytes),
            total_bytes=space.total,
            free_bytes=_rounded(space.free + (free_page_bytes or 0)),
        )

    def clear_error_if_space_was_freed(self, free_page_bytes: int) -> None:
        """Clear the recent error if the failed commit would now fit into the free space and the free pages."""
        if self._recent_error:
            space = self.space()
            if space.free + free_page_bytes >= self._enough_bytes and not space.is_exhausted:
                self._clear_error()

    def on_submitted(self, commit_number: int) -> None:
        """Record that the commits up to `commit_number` were submitted to the store."""
        self._last_submitted = commit_number
        if self._waiting_since_s == inf:
            self._waiting_since_s = self._now_s()

    def on_finished(self, commit_number: float) -> None:
        """Record that the commits up to `commit_number` are durable or have failed."""
        self._waiting_since_s = self._now_s() if commit_number < self._last_submitted else inf

    def on_durable(self, size: int, sync_s: float) -> None:
        was_slow = self.sync_s > DISK_SLOW_S
        self._syncs_s.append(sync_s)
        self._synced_s = self._now_s()
        if self.is_slow and not was_slow:
            self._log.repeated("store.slow", sync_ms=f"{self.sync_s * 1000:.0f}", folder=str(self._data_dir))
        self.commit_error = ""
        if self._recent_error:
            self._expire_error(self.space())
        if self._recent_error and self._had_free_space and size >= self._failed_bytes:
            self._clear_error()

    def on_start_failed(self, reason: str) -> None:
        """Record that the commit with which a node starts has failed."""
        self.commit_error = reason

    def on_commit_failed(self, size: int, reason: str, free_page_bytes: int = 0) -> None:
        """Record that a commit of `size` bytes has failed."""
        self.commit_error = reason
        self._on_write_failed(size, reason, free_page_bytes)

    def on_journal_stalled(self, reason: str, free_page_bytes: int) -> None:
        """Record that the journal cannot be applied to the database. Its commits remain durable."""
        self._on_write_failed(0, reason, free_page_bytes)

    def _on_write_failed(self, size: int, reason: str, free_page_bytes: int) -> None:
        self.on_finished(inf)
        if not self._recent_error:  # log only once: the log may be on the same disk
            hint = f"free space on the disk of {self._data_dir} or raise its quota"
            self._log.warning("store.failed", why=reason, hint=hint)
        space = self.space()
        # Space may have been freed since the commit failed. If the disk was seen to be full earlier, do not mistake
        # that for an exceeded quota.
        self._had_free_space = (self._had_free_space or not self._recent_error) and not space.is_exhausted
        self._recent_error = reason
        self._failed_s = self._now_s()
        self._failed_bytes = max(self._failed_bytes, size)
        # A commit is written to both the WAL and the database, so a large one can fail while some space is free.
        needed = max(size, DISK_FREE_BYTES_MIN)
        self._enough_bytes = space.free + free_page_bytes + needed if space.free < 4 * needed else inf

    def _expire_error(self, space: DiskSpace) -> None:
        is_long_ago = self._now_s() > self._failed_s + DISK_ALERT_S
        if self._recent_error and (is_long_ago or not self._had_free_space) and not space.is_exhausted:
            self._clear_error()

    def _clear_error(self) -> None:
        self._recent_error = ""
        self._failed_bytes = 0
        self._log.event("store.works")

    def space(self) -> DiskSpace:
        try:
            total, free = disk_usage(self._data_dir)
        except OSError:
            return DiskSpace(0, 0)
        return DiskSpace(total, free)

"""Tracks whether the store's disk is slow or full, for the log and for `health`.

A small write can succeed on a full disk, so one success does not clear the full state. It is cleared when the file
system has free space again. If the file system showed ample space all along, as with an exceeded quota, it is
cleared by a successful commit as large as the failed one, or after `DISK_ALERT_S`.
"""

from __future__ import annotations

import shutil
from collections import deque
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import NamedTuple

from peernode.protocol.core.disk import DiskCondition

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

SLOW_SYNCS_MIN = 3
"""The number of consecutive slow syncs at which the disk counts as slow. Any disk is slow occasionally."""


class DiskSpace(NamedTuple):
    """The size and the free space of a file system, in bytes."""

    total: int
    free: int

    @property
    def is_full(self) -> bool:
        return self.free < min(DISK_FREE_BYTES_MIN, self.total // 8) or not self.total

    @property
    def shortage(self) -> str:
        """Why writes will fail on a disk whose reserve may have hidden that so far, or an empty string."""
        return "the disk is full" if self.is_full and self.needs_reserve else ""

    @property
    def needs_reserve(self) -> bool:
        return self.free < RESERVE_BELOW_BYTES and reserve_bytes(self.total) > 0

    def room_bytes(self, free_page_bytes: int) -> int:
        """Return the space that new shard replicas may take, rounded down so that the result rarely changes."""
        room = max(0, self.free + free_page_bytes - min(REPLICA_MARGIN_BYTES, self.total // 8))
        ignored_bits = max(0, room.bit_length() - 5)
        return 0 if self.is_full else room >> ignored_bits << ignored_bits


class DiskHealth:
    """Derives from commit results whether the disk is slow, full or stuck. `now_s` is the monotonic clock."""

    def __init__(self, data_dir: Path, log: Log, now_s: Callable[[], float]) -> None:
        self._data_dir, self._log, self._now_s = data_dir, log, now_s
        self._syncs_s: deque[float] = deque([0.0], maxlen=SLOW_SYNCS_MIN)
        self._synced_s = self._failed_s = -inf
        self._full_reason, self._had_free_space, self._failed_bytes = "", False, 0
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

    def full_reason(self) -> str:
        """Return the error that showed the disk to be full, or "" if the disk does not count as full."""
        is_long_ago = self._now_s() > self._failed_s + DISK_ALERT_S
        if self._full_reason and (is_long_ago or not self._had_free_space) and self._has_free_space():
            self._clear_full()
        return self._full_reason

    def unwritable_reason(self) -> str:
        """Return why commits are expected to fail, even if none has failed yet, or "" if the disk is writable."""
        if self.full_reason() or not self._has_free_space():
            return "its disk is full"
        return "its disk does not respond" if self._now_s() > self._waiting_since_s + DISK_STUCK_S else ""

    def condition(self, has_lost_commits: bool, free_page_bytes: int | None) -> DiskCondition:
        """Describe the disk to the core. `free_page_bytes` is the unused part of the database, if it was measured."""
        space = self.space()
        if (
            self._full_reason
            and space.free + (free_page_bytes or 0) >= self._enough_bytes
            and not space.is_full
        ):
            self._clear_full()
        problem = self.unwritable_reason()
        room_bytes = inf if free_page_bytes is None else space.room_bytes(free_page_bytes)
        is_full = bool(self._full_reason and space.shortage)
        return DiskCondition(problem, has_lost_commits, is_full, room_bytes)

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
        if self.full_reason() and self._had_free_space and size >= self._failed_bytes:
            self._clear_full()

    def on_commit_failed(self, size: int, reason: str, free_page_bytes: int = 0) -> None:
        self.on_finished(inf)
        if not self._full_reason:  # log only once: the log may be on the same disk
            hint = f"free space on the disk of {self._data_dir} or raise its quota"
            self._log.warning("store.failed", why=reason, hint=hint)
        # Space may have been freed since the commit failed. If the disk was seen to be full earlier, do not mistake
        # that for an exceeded quota.
        self._had_free_space = (self._had_free_space or not self._full_reason) and self._has_free_space()
        self._full_reason, self._failed_s = reason, self._now_s()
        self._failed_bytes = max(self._failed_bytes, size)
        # A commit is written to both the WAL and the database, so a large one can fail while some space is free.
        free = self.space().free
        needed = max(size, DISK_FREE_BYTES_MIN)
        self._enough_bytes = free + free_page_bytes + needed if free < 4 * needed else inf

    def _clear_full(self) -> None:
        self._full_reason, self._failed_bytes = "", 0
        self._log.event("store.works")

    def _has_free_space(self) -> bool:
        return not self.space().is_full

    def space(self) -> DiskSpace:
        try:
            total, _, free = shutil.disk_usage(self._data_dir)
        except OSError:
            return DiskSpace(0, 0)
        return DiskSpace(total, free)

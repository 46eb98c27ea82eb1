"""Keeps a store from fetching the same entries over and over while its disk cannot take them."""

from math import inf

from ..config import Config
from ..core.disk import DiskView
from .missing_heads import MissingHeads
from .pull_session import PullSession

FULL_RETRY_MAX_S, QUOTA_RETRY_MAX_S = 600.0, 30.0
"""The longest pause between pulls whose commits fail. Free space ends it, but only a commit shows a raised quota."""


class SpaceWait:
    """Puts off the pulls of a store that lacks space, and says when to repeat them."""

    def __init__(self, config: Config, disk: DiskView, missing_heads: MissingHeads) -> None:
        self._config = config
        self._disk = disk
        self._missing_heads = missing_heads
        self._is_waiting = False
        self._failing_since_s = self._retry_at_s = inf

    def on_omitted(self, session: PullSession, now_s: float) -> None:
        """Handle a session that brought only what a full disk can store. A repetition would bring nothing new."""
        until_s = now_s + session.pause_after_omission_s(now_s, self._config)
        self._missing_heads.on_omitted(session.cut, until_s)
        self._is_waiting = True
        if session.source.awaits_first_sync:  # it may become complete without announcing any new write
            self._retry_at_s = min(self._retry_at_s, until_s)

    def on_commit_failed(self, now_s: float) -> float:
        """Return when to pull the lost entries again. The pause grows while the disk's problem lasts."""
        disk = self._disk.state
        self._failing_since_s = min(self._failing_since_s, now_s) if disk.unwritable_reason else now_s
        self._is_waiting |= disk.refuses_values
        limit_s = FULL_RETRY_MAX_S if disk.refuses_values else QUOTA_RETRY_MAX_S
        pause_s = min(limit_s, (now_s - self._failing_since_s) / 2)
        if pause_s > self._config.sync_idle_s:
            self._missing_heads.postpone(now_s + pause_s)
        return now_s + max(pause_s, self._config.sync_idle_s)

    def poll(self, now_s: float) -> bool:
        """Return True once when it is time to pull from all peers again."""
        disk = self._disk.state
        has_space = self._is_waiting and not disk.refuses_values
        if has_space or not disk.unwritable_reason:
            self._failing_since_s = inf
        if is_due := has_space or now_s >= self._retry_at_s:
            self._is_waiting, self._retry_at_s = disk.refuses_values, inf
        return is_due

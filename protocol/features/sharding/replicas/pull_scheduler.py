"""Limits how many shard replicas of a node run a sync session at once, so that a restart does not flood it."""

from ....antientropy.pull_session import PullControl
from ....keyspaces.placement import ShardId
from ....limits import SHARD_PULLS_MAX

STALLED_AFTER_S = 1.0
"""A session that has received nothing for this long no longer counts, so a silent peer cannot block all shards."""


class PullScheduler:
    """Tracks the shard replicas whose sync session is running, and those that wait to start one."""

    def __init__(self) -> None:
        self.progress_s: dict[ShardId, float] = {}
        """For each running session, when it started or last received a chunk."""
        self.waiting: dict[ShardId, None] = {}

    def has_capacity(self, now_s: float) -> bool:
        return sum(now_s < at_s + STALLED_AFTER_S for at_s in self.progress_s.values()) < SHARD_PULLS_MAX

    def pop_waiting(self, now_s: float) -> ShardId | None:
        """Remove and return the shard that has waited longest, if it may start a session now."""
        if not (self.waiting and self.has_capacity(now_s)):
            return None
        shard = next(iter(self.waiting))
        del self.waiting[shard]
        return shard


class ScheduledPulls(PullControl):
    """Starts a shard replica's sync sessions when the node has capacity, and never while the replica is frozen."""

    def __init__(self, scheduler: PullScheduler, shard: ShardId, last_id: int) -> None:
        super().__init__(last_id)
        self._scheduler, self._shard = scheduler, shard
        self.is_paused = False

    def may_start(self, now_s: float) -> bool:
        self.release()
        if self.is_paused:
            return False
        if not self._scheduler.has_capacity(now_s):
            self._scheduler.waiting[self._shard] = None
            return False
        self.on_progress(now_s)
        return True

    def on_progress(self, now_s: float) -> None:
        self._scheduler.progress_s[self._shard] = now_s

    def release(self) -> None:
        """Stop counting this replica's session against the node's limit."""
        self._scheduler.progress_s.pop(self._shard, None)

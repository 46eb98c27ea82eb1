"""Keeps a primary that has stalled from serving requests before it has caught up.

While a process is paused or starved of CPU time, its peers find it silent, and another replica takes its shards over.
The stalled node's own shard map does not change, so it would resume as the primary without the writes of that time.
It therefore repeats the takeover (replicas/takeover.py) whenever its timers have not run for `PRIMARY_STALL_S`.
"""

from math import inf

from ....core.turn import Turn
from ....limits import IDLE_PRIMARY_STALL_S, PRIMARY_STALL_S
from ..replicas.local_replicas import LocalReplicas
from ..replicas.replica import next_multiple
from ..replicas.shard_map import ShardMap

TICK_S = 0.25
"""How often the timers run while shards are in use."""


class StallGuard:
    """Detects a stall of this node, and restarts the takeover of each shard whose primary it is."""

    def __init__(self, shard_map: ShardMap, local: LocalReplicas) -> None:
        self._map, self._local = shard_map, local
        self._stalled_at_s = self.deadline_s = inf

    def has_stalled(self, now_s: float) -> bool:
        """Return whether the node has stalled since the last tick, so that its primary roles may be obsolete."""
        return now_s >= self._stalled_at_s

    def tick(self, turn: Turn) -> None:
        if self.has_stalled(turn.now.mono_s):
            for replica in self._local.replicas.values():
                if replica.role.is_preferred:
                    others = {*self._map.servers(replica.shard), *replica.peers.connected} - {self._map.me}
                    replica.role.take_over(
                        self._local.turn_of(turn, replica), sorted(others & self._map.reachable)
                    )
        now_s = turn.now.mono_s
        if self._local.replicas and now_s < self._local.awake_until_s:
            self.deadline_s, self._stalled_at_s = next_multiple(now_s, TICK_S), now_s + PRIMARY_STALL_S
        else:
            self.deadline_s, self._stalled_at_s = inf, now_s + IDLE_PRIMARY_STALL_S

"""Detects moves of shard replicas to or from this node that make no progress, for `peernode doctor`.

Only the receiving member can tell a slow copy from a stuck one, so a sender does not report a reachable receiver.
"""

from typing import NamedTuple

from ....core.component import Component
from ....core.turn import Turn
from ....keyspaces.index import Keyspaces
from ....keyspaces.placement import ShardId
from ....types import NodeId
from ..replicas.local_replicas import LocalReplicas
from ..replicas.messages import ReplicaState
from ..replicas.shard_map import ShardMap
from ..replicas.supervisor import placement_of

SAMPLE_INTERVAL_S = 10.0


class PendingMove(NamedTuple):
    """A shard that this node has to receive or hand off. `waits_for` is empty if there is no suitable member."""

    is_incoming: bool
    waits_for: frozenset[NodeId]
    unchanged_since_s: float


class MoveMonitor(Component):
    """Samples this node's unfinished moves, and records how long each has been unchanged."""

    def __init__(self, keyspaces: Keyspaces, shard_map: ShardMap, local: LocalReplicas) -> None:
        self._sharded = keyspaces.sharded
        self._map = shard_map
        self._local = local
        self.pending: dict[ShardId, PendingMove] = {}
        self._copied: dict[ShardId, int] = {}
        self._sample_at_s = 0.0

    def tick(self, turn: Turn) -> None:
        if (now_s := turn.now.mono_s) < self._sample_at_s or not (self._sharded or self.pending):
            return
        self._sample_at_s = now_s + SAMPLE_INTERVAL_S
        previous, self.pending = self.pending, {}
        if self._sample_copying():  # copies run one at a time, so those in the queue advance too
            previous = {shard: move for shard, move in previous.items() if not move.is_incoming}
        for definition in self._sharded.values():
            for shard in ((definition.id, index) for index in range(placement_of(definition).shards)):
                if move := self._pending_move(shard, now_s):
                    last = previous.get(shard)
                    self.pending[shard] = (
                        last
                        if last and last.is_incoming == move.is_incoming and last.waits_for == move.waits_for
                        else move
                    )

    def _sample_copying(self) -> bool:
        """Return whether a replica was started or dropped, or a running copy has grown, since the last call."""
        before, self._copied = self._copied, {}
        for shard, replica in self._local.replicas.items():
            store = replica.components
            is_copying = replica.state is ReplicaState.FILLING and store.sync_receiver.is_catching_up
            self._copied[shard] = (
                store.replica.digests.durable.entries if is_copying else before.get(shard, 0)
            )
        return self._copied != before

    def _pending_move(self, shard: ShardId, now_s: float) -> PendingMove | None:
        assigned, servers = frozenset(self._map.assigned(shard)), frozenset(self._map.servers(shard))
        if self._map.me in assigned:
            return None if self._map.me in servers else PendingMove(True, servers, now_s)
        replica, missing = self._local.replicas.get(shard), assigned - servers
        if replica is None or missing & self._map.reachable:
            return None
        has_successors = len(assigned) >= replica.placement.replicas
        return PendingMove(False, (missing or assigned) if has_successors else missing, now_s)

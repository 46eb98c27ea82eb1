"""Keeps a new member from being ready until it holds the shard replicas that the cluster needs it to hold.

A rollout replaces the next member as soon as this one is ready. If that came before the replicas of its predecessor
had been copied, a few replacements would destroy every copy. Only the first replicas count: a member that receives
further ones later, as all do after the loss of a member, stays ready.

A new member with the name of a dead one is assigned that member's replicas at once.
"""

from collections.abc import Iterator

from ....core.completeness import Completeness
from ....core.component import Component
from ....core.rows import LAST_REPLICA_META_KEY, MetaRow
from ....core.turn import Turn
from ....keyspaces.definitions import KeyspaceDefinition
from ....keyspaces.placement import ShardId
from ....store_wiring import StoreComponents
from ..replicas.local_replicas import LocalReplicas
from ..replicas.supervisor import placement_of
from .assignments import Assignments

AWAITS_REPLICAS_META_KEY = "awaits_replicas"


class InitialReplicas(Component):
    """Reports the shards that a member which has never had all of its replicas is still waiting for."""

    def __init__(self, root: StoreComponents, assignments: Assignments, local: LocalReplicas) -> None:
        self._root = root
        self._assignments = assignments
        self._map = assignments.map
        self._local = local
        self._is_stored = bool(root.store.get_meta(AWAITS_REPLICAS_META_KEY))
        self._is_new = self._is_stored or root.store.get_meta(LAST_REPLICA_META_KEY) is None

    def missing(self) -> list[ShardId]:
        placed = self._root.keyspaces.placed.values() if self._is_new else ()
        return [shard for definition in placed for shard in self._due(definition) if not self._holds(shard)]

    def tick(self, turn: Turn) -> None:
        if not self._is_new or self._root.first_sync.is_pending:
            return
        self._is_new = bool(self.missing())
        if self._is_new != self._is_stored:
            self._is_stored = self._is_new
            turn.stage(MetaRow(AWAITS_REPLICAS_META_KEY, b"1" * self._is_new))

    def _due(self, definition: KeyspaceDefinition) -> Iterator[ShardId]:
        """Yield the shards that are assigned to this node, or that the planner is about to assign to it."""
        shard_map = self._map
        placement = placement_of(definition)
        cluster = self._root.cluster
        if not shard_map.is_eligible(shard_map.me, definition.id, placement):
            return
        assigned = self._assignments.assigned_members(definition)
        # A predecessor may not have been declared dead yet.
        namesakes = [
            node for node in assigned - shard_map.reachable if cluster.name_of(node) == self._root.config.name
        ]
        mine = {shard_map.me, *(namesakes if len(namesakes) == 1 and shard_map.me not in assigned else ())}
        for index, row in enumerate(self._assignments.table(definition)):
            shard = (definition.id, index)
            has_source = bool(shard_map.servers(shard))
            is_short = (
                has_source and sum(shard_map.record_of(node) is not None for node in row) < placement.replicas
            )
            if is_short or (
                mine.intersection(row) and (has_source or definition.id in self._root.keyspaces.sharded)
            ):
                yield shard

    def _holds(self, shard: ShardId) -> bool:
        replica = self._local.replicas.get(shard)
        return replica is not None and replica.completeness is not Completeness.FILLING

"""Collects the inputs of a plan from the shard map, and stores its results in the root store."""

from collections import Counter, defaultdict
from collections.abc import Sequence

import msgspec

from ....core.rows import Entry
from ....core.turn import Turn
from ....keyspaces.definitions import SYSTEM_KEYSPACE, KeyspaceDefinition
from ....keyspaces.shard_directory import (
    ASSIGNMENT_PREFIX,
    FOUNDERS_PREFIX,
    Assignment,
    Founders,
    Holding,
    directory_key,
)
from ....limits import LOCAL_REPLICAS_MAX
from ....store_wiring import StoreComponents
from ....types import NodeId
from ..replicas.shard_map import ShardMap, weight_of
from ..replicas.supervisor import placement_of
from .plan import Candidate, Row

ZONE_TAG = "zone"


class Assignments:
    """Reads and writes the assignments and founders of sharded keyspaces."""

    def __init__(self, root: StoreComponents, shard_map: ShardMap) -> None:
        self._root, self.map = root, shard_map

    def table(self, definition: KeyspaceDefinition) -> list[Row]:
        """Return the members assigned to each shard. The rows are empty if there is no assignment."""
        return [self.map.assigned((definition.id, index)) for index in range(placement_of(definition).shards)]

    def assigned_members(self, definition: KeyspaceDefinition) -> set[NodeId]:
        return {node for row in self.table(definition) for node in row}

    def eligible(self, definition: KeyspaceDefinition) -> list[NodeId]:
        """Return the members, reachable or not, that may be given replicas of a keyspace.

        A member that has left stays in the member list, but is expected back only while it is assigned a replica.
        A member that has been replaced is not expected back.
        """
        cluster, assigned = self._root.cluster, self.assigned_members(definition)
        nodes = [
            self.map.me,
            *(node for node in cluster.data_peers() if node in assigned or not cluster.has_left(node)),
        ]
        replaced, placement = self.replacements(definition), placement_of(definition)
        return [
            node
            for node in nodes
            if node not in replaced and self.map.is_eligible(node, definition.id, placement)
        ]

    def replacements(self, definition: KeyspaceDefinition) -> dict[NodeId, NodeId]:
        """Return the new member that takes over the replicas of each dead or departed member of the same name.

        A name counts only if one such member is assigned replicas, and one other member, with none, is present.
        """
        cluster, assigned = self._root.cluster, self.assigned_members(definition)
        if not (gone := [node for node in assigned if cluster.is_gone(node)]):
            return {}
        present: defaultdict[str, list[NodeId]] = defaultdict(list)
        for node in (self.map.me, *(member.node for member in cluster.expected_peers())):
            present[cluster.name_of(node)].append(node)
        counts = Counter(map(cluster.name_of, gone))
        return {
            old: new
            for old in gone
            if counts[name := cluster.name_of(old)] == len(present[name]) == 1
            for new in present[name]
            if new not in assigned and self.map.is_eligible(new, definition.id, placement_of(definition))
        }

    def table_to_plan(self, definition: KeyspaceDefinition) -> list[Row]:
        """Return the assignment with each replaced member exchanged for its replacement."""
        replacements = self.replacements(definition)
        return [[replacements.get(node, node) for node in row] for row in self.table(definition)]

    def candidates(self, definition: KeyspaceDefinition) -> dict[NodeId, Candidate]:
        """Describe the eligible members. Dropped keyspaces use up capacity until they are purged."""
        used = Counter(
            assignment.members[index]
            for keyspace, assignment in self.map.directory.assignments.items()
            if keyspace != definition.id and keyspace not in self.map.directory.purged
            for row in assignment.shards
            for index in row
        )
        return {
            node: Candidate(
                weight=weight_of(record),
                is_metered=record.is_metered,
                zone=dict(record.tags).get(ZONE_TAG, ""),
                capacity=LOCAL_REPLICAS_MAX - used[node],
                is_away=node not in self.map.reachable,
                room_for=self._held_by(node, definition)
                if self.map.lacks_room(node, definition.id)
                else None,
            )
            for node in self.eligible(definition)
            if (record := self.map.record_of(node)) is not None
        }

    def _held_by(self, node: NodeId, definition: KeyspaceDefinition) -> frozenset[int]:
        indexes = range(placement_of(definition).shards)
        return frozenset(
            index
            for index in indexes
            if self.map.holders((definition.id, index)).get(node, 0) >= Holding.READY
        )

    def store(self, turn: Turn, definition: KeyspaceDefinition, table: list[Row]) -> None:
        """Stage an assignment, unless it equals the stored one."""
        if table != self.table(definition):
            self._put(turn, directory_key(ASSIGNMENT_PREFIX, definition.id), Assignment.of(table))

    def store_founders(
        self, turn: Turn, keyspace: int, table: list[Row], forced: Sequence[int] = ()
    ) -> Entry:
        """Stage a new generation of founders, which makes the replicas in `table` ready without a copy."""
        assignment, previous = Assignment.of(table), self.map.directory.founders.get(keyspace)
        store_ids = [
            record.store_id if record else b"" for record in map(self.map.record_of, assignment.members)
        ]
        generation, forced_before = (previous.generation + 1, previous.forced) if previous else (1, [])
        founders = Founders(assignment, store_ids, generation, sorted({*forced_before, *forced}))
        return self._put(turn, directory_key(FOUNDERS_PREFIX, keyspace), founders)

    def _put(self, turn: Turn, key: bytes, row: Assignment | Founders) -> Entry:
        return self._root.replica.put(turn, (SYSTEM_KEYSPACE, key), msgspec.msgpack.encode(row), 0)

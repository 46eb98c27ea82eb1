"""Computes an assignment of shards to members from the previous one, moving few replicas.

The algorithm is greedy and deterministic. It has four phases: add missing replicas, spread each shard over zones,
balance replicas by weight, and balance primaries. It is a generator, so that a node can serve requests between steps.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from ....limits import LOCAL_REPLICAS_MAX
from ....types import NodeId

Row = list[NodeId]
"""The members assigned to one shard, the preferred primary first."""
Steps = Iterator[int]
"""A computation that pauses after each step, and yields roughly how many members or replicas the step examined."""

NEW_ZONE_GAIN, UNKNOWN_ZONE_GAIN = 2, 1
"""A member without a zone is worse for a shard than one in another zone, and better than one in the same zone."""


class Candidate(msgspec.Struct, frozen=True):
    """A member that may hold replicas of the keyspace being planned."""

    weight: float = 1.0
    zone: str = ""
    """Empty if the member has no zone tag. It may then be in the zone of any other member."""
    capacity: int = LOCAL_REPLICAS_MAX
    """The number of replicas that it can hold in addition to those of other keyspaces."""
    is_away: bool = False
    """Whether it is unreachable but expected back. It keeps its replicas and gets no more."""
    is_new: bool = False
    """Whether it joined recently. It gets its first replica only from a shard that has too few."""
    room_for: frozenset[int] | None = None
    """If its disk has no room for further replicas, the shards that it holds already.

    It is assigned another shard only if no other member can take that, and the move then waits.
    """
    is_metered: bool = False
    """Whether it pays for its traffic. It is the preferred primary only of shards that have no other choice."""


def plan(previous: Sequence[Row], candidates: Mapping[NodeId, Candidate], replicas: int) -> list[Row]:
    """Return the next assignment, computed without pauses."""
    draft = Plan(previous, candidates, replicas)
    for _ in draft.steps():
        pass
    return draft.table


class Plan:
    """An assignment under construction. `table` holds the result once `steps` is exhausted."""

    def __init__(
        self, previous: Sequence[Row], candidates: Mapping[NodeId, Candidate], replicas: int
    ) -> None:
        self.table: list[Row] = [[] for _ in previous]
        self._previous = previous
        self._candidates = candidates
        self._replicas = replicas
        self._zone_of = {
            node: candidate.zone if replicas > 1 else "" for node, candidate in candidates.items()
        }
        self._targets = sorted(node for node, candidate in candidates.items() if not candidate.is_away)
        self._shards_of: dict[NodeId, set[int]] = {node: set() for node in candidates}
        self._shared: Counter[tuple[NodeId, NodeId]] = Counter()
        """The number of shards that each pair of members has in common."""

    def steps(self) -> Steps:
        """Compute the assignment. While an assigned member is away, only missing replicas are added."""
        for shard, row in enumerate(self._previous):
            kept = [node for node in dict.fromkeys(row) if node in self._candidates]
            self._assign(shard, kept[: self._replicas])
            yield len(row) ** 2
        yield from self._replace_full_members()
        yield from self._add_missing()
        if any(candidate.is_away and self._shards_of[node] for node, candidate in self._candidates.items()):
            return
        self._targets = [
            target
            for target in self._targets
            if self._shards_of[target] or not self._candidates[target].is_new
        ]
        before = None
        while before != self.table:  # a move can free the capacity or the zone that another move needs
            before = list(self.table)
            yield from self._add_missing()
            yield from self._spread_over_zones()
            yield from self._balance_replicas()
        yield from self._balance_primaries()

    def _replace_full_members(self) -> Steps:
        for shard, row in enumerate(self.table):
            for full in [node for node in row if self._lacks_room(node, shard)]:
                yield len(self._targets)
                before = self.table[shard]
                self._assign(shard, [node for node in before if node != full])
                target = self._addition_with_room(shard)
                self._assign(shard, before if target is None else _replaced(before, full, target))

    def _add_missing(self) -> Steps:
        for shard in range(len(self.table)):
            while len(row := self.table[shard]) < self._replicas:
                yield len(self._targets)
                if (node := self._best_addition(shard)) is None:
                    break
                self._assign(shard, [*row, node])

    def _spread_over_zones(self) -> Steps:
        widest = self._spread(self._targets)
        for shard in range(len(self.table)):
            for source in sorted(self.table[shard], key=self._load, reverse=True):
                row = self.table[shard]
                spread, others = self._spread(row), self._zones([node for node in row if node != source])
                if spread < widest and _gain(self._zone_of[source], others) < NEW_ZONE_GAIN:
                    target = self._addition_with_room(shard)
                    if target is not None and self._spread(_replaced(row, source, target)) > spread:
                        self._assign(shard, _replaced(row, source, target))
                    yield len(self._targets)
            yield self._replicas

    def _balance_replicas(self) -> Steps:
        targets = list(self._targets)
        while targets:
            target = min(targets, key=lambda node: self._load(node, 1))
            if not (self._has_capacity(target) and self._move_one_to(target)):
                targets.remove(target)
            yield len(self._targets) + len(self.table) * self._replicas

    def _move_one_to(self, target: NodeId) -> bool:
        """Move a replica from the fullest member that can give one up without the shard losing a zone."""
        load_after = self._load(target, 1)
        fuller = [node for node in self._targets if self._load(node) > load_after]
        for source in sorted(fuller, key=self._load, reverse=True):
            moves = [
                (self._new_peers(target, row), shard, row)
                for shard in self._shards_of[source] - self._shards_of[target]
                if not self._lacks_room(target, shard)
                for row in [_replaced(self.table[shard], source, target)]
                if self._spread(row) >= self._spread(self.table[shard])
            ]
            if moves:
                _, shard, row = min(moves)
                self._assign(shard, row)
                return True
        return False

    def _balance_primaries(self) -> Steps:
        counts = Counter(row[0] for row in self.table if row)

        def load(node: NodeId, added: int = 1) -> tuple[bool, float]:
            candidate = self._candidates[node]
            return candidate.is_metered, (counts[node] + added) / candidate.weight

        has_changed = True
        while has_changed:
            has_changed = False
            for row in self.table:
                if row and load(lightest := min(row, key=load)) < load(row[0], 0):
                    counts.update({row[0]: -1, lightest: 1})
                    row.insert(0, row.pop(row.index(lightest)))
                    has_changed = True
                yield len(row)

    def _addition_with_room(self, shard: int) -> NodeId | None:
        node = self._best_addition(shard)
        return None if node is None or self._lacks_room(node, shard) else node

    def _best_addition(self, shard: int) -> NodeId | None:
        """Return the best further member for a shard: one with room, in a new zone, and then the least loaded."""
        zones = self._zones(row := self.table[shard])

        def rank(node: NodeId) -> tuple[bool, int, float, int, int]:
            candidate = self._candidates[node]
            return (
                self._lacks_room(node, shard),
                -_gain(self._zone_of[node], zones),
                self._load(node, 1),
                self._new_peers(node, row),
                -candidate.capacity,
            )

        return min(
            (target for target in self._targets if target not in row and self._has_capacity(target)),
            key=rank,
            default=None,
        )

    def _assign(self, shard: int, row: Row) -> None:
        old, self.table[shard] = self.table[shard], row
        for node in old:
            self._shards_of[node].remove(shard)
        for node in row:
            self._shards_of[node].add(shard)
        self._shared.subtract((one, other) for one in old for other in old)
        self._shared.update((one, other) for one in row for other in row)

    def _zones(self, row: Row) -> set[str]:
        return {self._zone_of[node] for node in row}

    def _spread(self, row: Row) -> int:
        """Rate how well a row is spread over zones. Higher is better."""
        zones = self._zones(row)
        return NEW_ZONE_GAIN * len(zones - {""}) + UNKNOWN_ZONE_GAIN * ("" in zones)

    def _load(self, node: NodeId, added: int = 0) -> float:
        return (len(self._shards_of[node]) + added) / self._candidates[node].weight

    def _lacks_room(self, node: NodeId, shard: int) -> bool:
        room_for = self._candidates[node].room_for
        return room_for is not None and shard not in room_for

    def _has_capacity(self, node: NodeId) -> bool:
        return len(self._shards_of[node]) < self._candidates[node].capacity

    def _new_peers(self, node: NodeId, row: Row) -> int:
        """Count the members of a row that share no shard with `node`. Each peer costs a signature per commit."""
        return len([other for other in row if not self._shared.get((node, other))])


def _gain(zone: str, zones: set[str]) -> int:
    """Return what a member in `zone` adds to the spread of a row whose members are in `zones`."""
    return 0 if zone in zones else NEW_ZONE_GAIN if zone else UNKNOWN_ZONE_GAIN


def _replaced(row: Row, old: NodeId, new: NodeId) -> Row:
    return [new if node == old else node for node in row]

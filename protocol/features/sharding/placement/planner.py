"""Keeps each assignment in line with the eligible members, automatically and on an operator's request.

The reachable eligible member with the lowest id plans a keyspace, provided that it reaches more than half of the
eligible members. This only avoids needless moves. Two planners at once are safe, since no assignment deletes data.
"""

from collections import deque
from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ....core.component import Component, InputHandler
from ....core.turn import Turn
from ....errors import RequestError
from ....inputs import Input
from ....keyspaces.definitions import KeyspaceDefinition
from ....outcomes import Done
from ....store_wiring import StoreComponents
from ....types import NodeId
from ..replicas.supervisor import ShardSupervisor, placement_of
from .assignments import Assignments
from .creation import ShardedCreation, no_eligible_member_error
from .jobs import Job, PlanJobs
from .plan import Candidate, Plan, Row


class Rebalance(Input, frozen=True):
    """Plan a sharded keyspace now, including new members. Answered by `Done` or `RequestError`.

    `force` asserts that the shards without a reachable complete replica are permanently lost, and restarts them.
    """

    ref: object
    definition: KeyspaceDefinition
    force: bool = False


class Presence(NamedTuple):
    """Whether an eligible member is unreachable, and since when this node has seen it in that condition."""

    is_away: bool
    since_s: float


class Planner(Component):
    """Checks one sharded keyspace at a time, and plans it again if its members or its assignment have changed."""

    def __init__(
        self,
        root: StoreComponents,
        assignments: Assignments,
        jobs: PlanJobs,
        supervisor: ShardSupervisor,
        creation: ShardedCreation,
    ) -> None:
        self._creation = creation
        self._root = root
        self._assignments = assignments
        self._jobs = jobs
        self._supervisor = supervisor
        self._map, self._placed = assignments.map, root.keyspaces.placed
        self._unchecked: deque[int] = deque()
        self._check_at_s = 0.0
        self._presence: dict[int, dict[NodeId, Presence]] = {}
        self._last_plans: dict[int, tuple[list[Row], dict[NodeId, Candidate]]] = {}

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {Rebalance: self._on_rebalance}

    @property
    def deadline_s(self) -> float:
        return self._check_at_s if self._placed and not self._supervisor.is_idle else inf

    def tick(self, turn: Turn) -> None:
        config = self._root.config
        rest_s = config.shard_idle_check_s if self._supervisor.is_idle and not self._unchecked else 0.0
        if not self._placed or turn.now.mono_s < self._check_at_s + rest_s:
            return
        self._check_at_s = turn.now.mono_s + max(
            config.shard_check_s, config.shard_tick_s / len(self._placed)
        )
        if not self._unchecked:
            self._unchecked.extend(self._placed)
            for dropped in self._presence.keys() - self._placed.keys():
                del self._presence[dropped]
                self._last_plans.pop(dropped, None)
        if (definition := self._placed.get(self._unchecked.popleft())) is not None:
            self._check(turn, definition)

    def _check(self, turn: Turn, definition: KeyspaceDefinition) -> None:
        eligible = self._assignments.eligible(definition)
        present = self._map.reachable.intersection(eligible)
        has_majority = 2 * len(present) > len(eligible)
        # Time in a minority does not count against the others, because this node may be the one that is cut off.
        known = self._presence.get(definition.id, {}) if has_majority else {}
        presence = self._presence[definition.id] = {}
        for node in eligible:
            is_away, last = node not in present, known.get(node)
            presence[node] = last if last and last.is_away == is_away else Presence(is_away, turn.now.mono_s)
        if not (present and self._jobs.is_idle and self._root.readiness.is_caught_up(turn)):
            return
        if self._is_planner(present) if has_majority else self._must_unassign_self(definition):
            table = self._assignments.table(definition)
            candidates = self._candidates(definition, turn.now.mono_s)
            if any(table) and (table, candidates) != self._last_plans.get(definition.id):
                self._jobs.add(self._replan(definition, table, candidates))

    def _is_planner(self, present: frozenset[NodeId]) -> bool:
        """A member with a full disk may be unable to plan, so the first one that can store rows plans as well."""
        can_store = [node for node in present if not self._map.cannot_store(node)]
        return self._map.me in (min(present), min(can_store, default=None))

    def _must_unassign_self(self, definition: KeyspaceDefinition) -> bool:
        return self._supervisor.is_leaving and self._map.me in self._assignments.assigned_members(definition)

    def _candidates(self, definition: KeyspaceDefinition, now_s: float) -> dict[NodeId, Candidate]:
        """Return the eligible members without those that have been away too long, and mark the new ones."""
        config, presence = self._root.config, self._presence.get(definition.id, {})
        candidates = {}
        for node, candidate in self._assignments.candidates(definition).items():
            last = presence.get(node)
            elapsed_s = now_s - last.since_s if last and last.is_away == candidate.is_away else 0.0
            if not candidate.is_away or elapsed_s < config.shard_lost_s:
                candidates[node] = replace(candidate, is_new=elapsed_s < config.shard_join_s)
        return candidates

    def _replan(
        self, definition: KeyspaceDefinition, table: list[Row], candidates: dict[NodeId, Candidate]
    ) -> Job:
        draft = Plan(
            self._assignments.table_to_plan(definition), candidates, placement_of(definition).replicas
        )
        yield from draft.steps()

        def store(turn: Turn) -> None:
            if definition.id in self._placed and self._assignments.table(definition) == table:
                self._last_plans[definition.id] = (draft.table, candidates)
                self._store(turn, definition, draft.table)

        return store

    def _on_rebalance(self, turn: Turn, request: Rebalance) -> None:
        if self._root.first_sync.is_pending or (
            request.force and not self._root.readiness.has_fetched_all(turn)
        ):
            text = "this node is still catching up, so it may not know where the shards are"
            error = RequestError("unavailable", text, "try again, or use another member", retryable=True)
            turn.reply_after_commit(request.ref, error)
            return
        self._map.refresh(turn.now.mono_s)
        self._jobs.add_request(turn, request.ref, self._rebalance(request, turn.now.mono_s))

    def _rebalance(self, request: Rebalance, now_s: float) -> Job:
        definition = request.definition
        candidates = {
            node: replace(candidate, is_new=False)
            for node, candidate in self._candidates(definition, now_s).items()
        }
        if all(candidate.is_away for candidate in candidates.values()):
            return lambda turn: turn.reply_after_commit(request.ref, no_eligible_member_error(definition))
        table = self._assignments.table_to_plan(definition)
        lost = [
            shard
            for shard in range(len(table))
            if request.force and not self._map.servers((definition.id, shard))
        ]
        for index in lost:
            table[index] = [node for node in table[index] if node in self._map.reachable]
        draft = Plan(table, candidates, placement_of(definition).replicas)
        yield from draft.steps()

        def store(turn: Turn) -> None:
            self._store(turn, definition, draft.table)
            if forced := [index for index in lost if not self._map.servers((definition.id, index))]:
                founders = [row if index in forced else [] for index, row in enumerate(draft.table)]
                entry = self._assignments.store_founders(turn, definition.id, founders, forced)
                turn.log("shard.forced", keyspace=definition.name, shards=",".join(map(str, forced)))
                self._creation.reply_when_usable(turn, request.ref, Done(), definition, entry)
            else:
                turn.reply_after_commit(request.ref, Done())

        return store

    def _store(self, turn: Turn, definition: KeyspaceDefinition, table: list[Row]) -> None:
        rows = zip(self._assignments.table(definition), table, strict=True)
        if copies := sum(len({*new} - {*old}) for old, new in rows):
            turn.log("shard.planned", keyspace=definition.name, replicas_to_copy=str(copies))
        self._assignments.store(turn, definition, table)

"""Creates sharded keyspaces: stores the definition, the first assignment and the founders in one commit.

The *founders* are the members' stores whose replicas start empty and ready, without a sync. A member that gets a new
disk has a new store id, so it is no founder any more.
"""

from functools import partial
from math import inf
from typing import NamedTuple

import msgspec

from ....core.component import Component
from ....core.effects import Reply
from ....core.rows import Entry
from ....core.turn import Turn
from ....errors import RequestError
from ....inputs import CreateKeyspace
from ....keyspaces.definitions import SYSTEM_KEYSPACE, KeyspaceDefinition, encode, purge_command
from ....keyspaces.shard_directory import NAME_PREFIX, PLACEMENT_PREFIX, Holding, directory_key
from ....kv.keyspace_admin import KeyspaceAdmin
from ....limits import LOCAL_REPLICAS_MAX
from ....outcomes import Done, KeyspaceCreated
from ....store_wiring import StoreComponents
from ..replicas.supervisor import placement_of
from .assignments import Assignments
from .jobs import Job, PlanJobs
from .plan import Plan, Row
from .tag_rules import format_rules

READY_WAIT_S = 3.0
"""How long the response waits for the first replicas to start. After that, it reports the state as it is.

Together with the wait for the definition to replicate, this must stay below the default timeout of clients.
"""


class PendingCreation(NamedTuple):
    ref: object
    outcome: KeyspaceCreated | Done
    definition: KeyspaceDefinition
    entry: Entry
    deadline_s: float


class ShardedCreation(Component):
    """Plans and stores a new sharded keyspace, and responds once its replicas serve requests."""

    def __init__(
        self, root: StoreComponents, admin: KeyspaceAdmin, assignments: Assignments, jobs: PlanJobs
    ) -> None:
        self._root = root
        self._admin = admin
        self._assignments = assignments
        self._jobs = jobs
        self._map = assignments.map
        self._pending: list[PendingCreation] = []

    @property
    def deadline_s(self) -> float:
        return self._pending[0].deadline_s if self._pending else inf

    def create(self, turn: Turn, request: CreateKeyspace, definition: KeyspaceDefinition) -> None:
        """Start to create a keyspace whose definition has been validated."""
        self._map.refresh(turn.now.mono_s)
        self._jobs.add_request(turn, request.ref, self._plan(request, definition))

    def reply_when_usable(
        self,
        turn: Turn,
        ref: object,
        outcome: KeyspaceCreated | Done,
        definition: KeyspaceDefinition,
        entry: Entry,
    ) -> None:
        """Respond once the replicas that the staged `entry` founds serve requests, or after `READY_WAIT_S`."""
        self._pending.append(PendingCreation(ref, outcome, definition, entry, turn.now.mono_s + READY_WAIT_S))

    def tick(self, turn: Turn) -> None:
        for pending in list(self._pending):
            if turn.now.mono_s >= pending.deadline_s or self._is_usable(pending.definition):
                self._pending.remove(pending)
                self._root.key_writer.reply_when_replicated(turn, pending.ref, pending.outcome, pending.entry)
                self._root.key_writer.tick(turn)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        for pending in [
            creation for creation in self._pending if not self._root.replica.is_durable(creation.entry)
        ]:
            self._pending.remove(pending)
            turn.emit(Reply(pending.ref, error))

    def _plan(self, request: CreateKeyspace, definition: KeyspaceDefinition) -> Job:
        candidates, replicas = self._assignments.candidates(definition), placement_of(definition).replicas
        present = sum(not candidate.is_away for candidate in candidates.values())
        if not present:
            return lambda turn: turn.reply_after_commit(request.ref, no_eligible_member_error(definition))
        draft = Plan(self._assignments.table(definition), candidates, replicas)
        yield from draft.steps()
        if any(len(row) < min(replicas, present) for row in draft.table):
            return lambda turn: turn.reply_after_commit(request.ref, self._no_capacity_error())
        return partial(self._store, request, draft.table)

    def _no_capacity_error(self) -> RequestError:
        keyspaces = self._root.keyspaces
        dropped = [
            definition for definition in keyspaces.placed.values() if definition.id not in keyspaces.sharded
        ]
        return RequestError(
            "overloaded",
            f"the keyspace does not fit: a member holds at most {LOCAL_REPLICAS_MAX} shard replicas, "
            "including those of dropped keyspaces",
            "use fewer shards or replicas, or add members"
            + (f", or erase a dropped keyspace: {purge_command(dropped[0])}" if dropped else ""),
        )

    def _store(self, request: CreateKeyspace, table: list[Row], turn: Turn) -> None:
        created = self._admin.validate(turn, request)  # the name may have been taken during planning
        if isinstance(created, RequestError) or not created.is_new:
            turn.reply_after_commit(request.ref, created)
            return
        definition, replica = created.definition, self._root.replica
        self._assignments.store(turn, definition, table)
        # A dropped keyspace still has its data, so new founders would pass off empty replicas as complete.
        if definition.id not in self._map.directory.founders:
            self._assignments.store_founders(turn, definition.id, table)
        for prefix, row in ((NAME_PREFIX, definition.name), (PLACEMENT_PREFIX, definition.placement)):
            key = directory_key(prefix, definition.id)
            replica.put(turn, (SYSTEM_KEYSPACE, key), msgspec.msgpack.encode(row), 0)
        entry = replica.put(turn, (SYSTEM_KEYSPACE, definition.key), encode(definition), 0)
        self.reply_when_usable(turn, request.ref, created, definition, entry)

    def _is_usable(self, definition: KeyspaceDefinition) -> bool:
        """Return whether all reachable assigned replicas are current, so that the primaries will not change again."""
        if definition.id not in self._root.keyspaces.sharded:
            return False
        for index, row in enumerate(self._assignments.table(definition)):
            holders = self._map.holders((definition.id, index))
            states = [holders.get(node, Holding.NONE) for node in row if node in self._map.reachable]
            if not states or min(states) < Holding.CURRENT:
                return False
        return True


def no_eligible_member_error(definition: KeyspaceDefinition) -> RequestError:
    rules = " and ".join(format_rules(placement_of(definition).on))
    return RequestError(
        "unavailable",
        f"no reachable member is eligible to hold the keyspace {definition.name!r}"
        + (f", which requires the tags {rules}" if rules else ""),
        "witnesses, leaving members and members with weight=0 hold no shards; to see the tags, run: peernode members",
    )

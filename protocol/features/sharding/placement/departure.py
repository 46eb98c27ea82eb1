"""Moves all shard replicas off this node before it leaves the cluster.

The node publishes that it is leaving, which makes it ineligible. The planner and the ordinary handoff do the rest.
"""

from collections import Counter
from collections.abc import Mapping
from math import inf

from ....core.component import Component, InputHandler
from ....core.effects import Reply
from ....core.turn import Turn
from ....errors import Outcome, RequestError
from ....inputs import Input
from ....keyspaces.definitions import KeyspaceDefinition, purge_command
from ....keyspaces.placement import ShardId
from ....keyspaces.shard_directory import Holding
from ....limits import PLAN_JOBS_MAX
from ....outcomes import Done
from ....replica.store import Origin
from ....store_wiring import StoreComponents
from ....types import NodeId
from ..replicas.local_replicas import LocalReplicas
from ..replicas.supervisor import ShardSupervisor, placement_of
from .assignments import Assignments
from .jobs import BUSY

CLEANUP_WAIT_S = 30.0
"""How long a node that has handed off its replicas waits to erase them and to publish that it holds none."""


class HandOffShards(Input, frozen=True):
    """Give up all shard replicas. `ref` is answered at once, by `Done` or by the `RequestError` that refuses it.

    If accepted, `finished_ref` is answered by `Done` when the node may stop, or by `RequestError` if it has to stay
    after all. With `force`, the node does not wait for replicas that too few reachable members could take over,
    or for the repair of corrupt rows.
    """

    ref: object
    finished_ref: object
    force: bool = False


class CancelHandoff(Input, frozen=True):
    """Stay in the cluster after all. Answered by `Done`, or by `RequestError` if no handoff is running."""

    ref: object


CANCELLED = RequestError("not_allowed", "this node stays in the cluster, because `leave --cancel` was run")
NOT_LEAVING = RequestError("not_found", "this node is not handing off shards, so there is nothing to cancel")


class Departure(Component):
    """Decides whether this node may leave, and reports when its shards no longer depend on it."""

    def __init__(
        self,
        root: StoreComponents,
        assignments: Assignments,
        local: LocalReplicas,
        supervisor: ShardSupervisor,
    ) -> None:
        self._root = root
        self._assignments = assignments
        self._local = local
        self._supervisor = supervisor
        self._map, self._placed = assignments.map, root.keyspaces.placed
        self._requests: list[HandOffShards] = []
        self._written: dict[ShardId, tuple[Origin, int]] = {}
        """This node's last write to each shard when it was asked to leave."""
        self._check_at_s, self._cleanup_until_s = 0.0, inf

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {HandOffShards: self._on_request, CancelHandoff: self._on_cancel}

    @property
    def deadline_s(self) -> float:
        return self._check_at_s if self._requests else inf

    def tick(self, turn: Turn) -> None:
        if (now_s := turn.now.mono_s) < self.deadline_s:
            return
        self._check_at_s = now_s + self._root.config.shard_check_s
        is_forced = any(request.force for request in self._requests)
        if not is_forced and (error := self._refusal()):  # for example, another member is leaving too
            self._stay(turn, error)
        elif all(self._is_passed_on(definition, is_forced=is_forced) for definition in self._placed.values()):
            self._cleanup_until_s = min(self._cleanup_until_s, now_s + CLEANUP_WAIT_S)
            if (is_clean := self._is_cleaned_up()) or now_s >= self._cleanup_until_s:
                if not is_clean:
                    turn.log("shard.not_erased", note="the data directory may still hold rows of the shards")
                self._finish(turn, Done())

    def waits_for(self) -> list[str]:
        """Describe what the handoff of this node's replicas is waiting for. The list is empty if none is running."""
        counts = Counter(
            (self._obstacle(shard, definition), definition.name)
            for definition in self._placed.values()
            if self._requests
            for shard in self._own_shards(definition)
        )
        reasons = [
            f"{obstacle} ({count} {'shard' if count == 1 else 'shards'} of {name})"
            for (obstacle, name), count in counts.items()
        ]
        return reasons or (["this node to erase its replicas"] if self._requests else [])

    def _obstacle(self, shard: ShardId, definition: KeyspaceDefinition) -> str:
        assigned, name_of = self._map.assigned(shard), self._root.cluster.name_of
        if away := [name_of(node) for node in assigned if node not in self._map.reachable]:
            return f"{away[0]}, which is unreachable from here: start it, repair the link, or forget it if it is lost"
        if self._map.me in assigned:
            problem = self._root.disk.state.unwritable_reason
            return (
                f"a new plan, which this node may be unable to store: {problem}" if problem else "a new plan"
            )
        if full := self._map.awaiting_room(shard):
            return f"room on the disk of {name_of(full[0])}: free some, or add a member"
        if len(assigned) < placement_of(definition).replicas:
            return "more eligible members"
        if copying := [node for node in assigned if node not in self._map.servers(shard)]:
            return f"{name_of(copying[0])} to receive a copy"
        replica = self._local.replicas.get(shard)
        if cut_off := [
            node for node in assigned if replica is not None and node not in replica.peers.connected
        ]:
            return f"a connection to the replica on {name_of(cut_off[0])}"
        return f"{', '.join(map(name_of, assigned))} to confirm the last writes"

    def _on_request(self, turn: Turn, request: HandOffShards) -> None:
        error = BUSY if len(self._requests) >= PLAN_JOBS_MAX else None if request.force else self._refusal()
        turn.emit(Reply(request.ref, error or Done()))
        if error is not None:
            return
        if not self._supervisor.is_leaving:
            turn.log("shard.leaving", replicas=str(len(self._local.replicas)))
        self._supervisor.is_leaving = True
        self._requests.append(request)
        stores = {shard: replica.components.replica for shard, replica in self._local.replicas.items()}
        self._written = {
            shard: (replica.origin, replica.versions.own_head) for shard, replica in stores.items()
        }

    def _on_cancel(self, turn: Turn, request: CancelHandoff) -> None:
        turn.emit(Reply(request.ref, Done() if self._requests else NOT_LEAVING))
        if self._requests:
            self._stay(turn, CANCELLED)

    def _stay(self, turn: Turn, error: RequestError) -> None:
        self._supervisor.is_leaving = False
        turn.log("shard.leave_cancelled", why=error.message)
        self._finish(turn, error)

    def _finish(self, turn: Turn, outcome: Outcome) -> None:
        for request in self._requests:
            turn.emit(Reply(request.finished_ref, outcome))
        self._requests, self._cleanup_until_s = [], inf

    def _refusal(self) -> RequestError | None:
        for definition in self._placed.values():
            if not self._own_shards(definition):
                continue
            if self._is_dropped(definition):
                if self._reachable_successors(definition):
                    continue
                return RequestError(
                    "not_allowed",
                    f"this node cannot leave: no reachable member can keep the keys of the dropped keyspace "
                    f"{definition.name!r}",
                    f"start or add a member first, or erase the keys with: {purge_command(definition)}",
                )
            # An unreachable member is given no replicas, so waiting for it could take forever.
            expected = self._map.reachable | self._assignments.assigned_members(definition)
            remaining = len(expected.intersection(self._assignments.eligible(definition)) - {self._map.me})
            if remaining < (replicas := placement_of(definition).replicas):
                cost = (
                    "the missing replicas"
                    if remaining
                    else "that its keys are unavailable without this node,"
                )
                return RequestError(
                    "not_allowed",
                    f"this node cannot leave: the keyspace {definition.name!r} would have fewer eligible members "
                    f"({remaining}) than replicas ({replicas})",
                    f"start or add a member first, or accept {cost} with: peernode leave --force",
                )
        return None

    def _is_dropped(self, definition: KeyspaceDefinition) -> bool:
        return definition.id not in self._root.keyspaces.sharded

    def _reachable_successors(self, definition: KeyspaceDefinition) -> frozenset[NodeId]:
        return self._map.reachable.intersection(self._assignments.eligible(definition)) - {self._map.me}

    def _is_passed_on(self, definition: KeyspaceDefinition, *, is_forced: bool) -> bool:
        """Return whether a keyspace can do without this node. A dropped one needs only one other complete copy."""
        if is_forced:
            return self._may_abandon(definition)
        shards = self._own_shards(definition)
        if not self._is_dropped(definition):
            return not shards
        is_needed = any(self._map.servers(shard) == [self._map.me] for shard in shards)
        return not is_needed and self._may_abandon(definition)

    def _own_shards(self, definition: KeyspaceDefinition) -> list[ShardId]:
        shards = ((definition.id, index) for index in range(placement_of(definition).shards))
        return [
            shard
            for shard in shards
            if shard in self._local.replicas or self._map.me in self._map.assigned(shard)
        ]

    def _may_abandon(self, definition: KeyspaceDefinition) -> bool:
        """Return whether no further handoff can finish, and all reachable successors have the intact rows."""
        if not self._reachable_successors(definition):
            return True
        for shard in self._own_shards(definition):
            successors = self._map.reachable.intersection(self._map.assigned(shard))
            servers, replica = self._map.servers(shard), self._local.replicas.get(shard)
            if replica is None or self._map.me not in servers:
                continue  # this node has no complete copy to pass on
            store, short = replica.components, successors & replica.peers_lacking_corrupt_rows
            is_intact = not (short or store.store.has_untraceable_rows())
            if self._map.me in successors or (is_intact and len(successors) >= replica.placement.replicas):
                return False
            written = self._written.get(shard)
            lagging = {*store.sync_receiver.peer_heads.links_lacking(*written)} if written else set()
            if successors - {*servers} - short or lagging - store.sync_sender.incomplete_links:
                return False
        return True

    def _is_cleaned_up(self) -> bool:
        for keyspace in self._placed:
            published = self._map.directory.holdings.get(keyspace, {}).get(self._map.me)
            if published is None or not published.is_leaving or published.run != self._root.identity.run:
                return False
            held = {
                (keyspace, index) for index, state in enumerate(published.states) if state != Holding.NONE
            }
            if held - self._local.replicas.keys():
                return False
        return not any(row.is_dropped for row in self._root.store.replicas())

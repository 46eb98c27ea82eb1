"""The control loop that starts, hands off and drops this node's shard replicas, and publishes which it holds.

The assignment alone never drops a complete replica; only a finished handoff does (handoff.py). The table of replicas
in the store is the source of truth: a change is staged first, and the running replicas follow once it is durable.
"""

from collections import deque
from functools import partial
from math import inf

import msgspec

from ....core.completeness import Completeness
from ....core.component import Component
from ....core.durability_queue import AwaitedCommit
from ....core.effects import Notification
from ....core.rows import LAST_REPLICA_META_KEY, MetaRow, PurgeReplica, RecordRow, ReplicaRow, ShardRows
from ....core.turn import Turn
from ....errors import RequestError
from ....gc.collector import TombstonePurger
from ....gc.digest_scrub import CLOCK_NOISE_MS
from ....keyspaces.definitions import SYSTEM_KEYSPACE, KeyspaceDefinition
from ....keyspaces.placement import Placement, ShardId
from ....keyspaces.shard_directory import HOLDINGS_PREFIX, Holding, Holdings, directory_key
from ....limits import LOCAL_REPLICAS_MAX, SHARD_FREEZE_MAX_S, SHARD_PURGE_ROWS_MAX
from ....links.peer import PeerLink
from ....recovery.first_sync import FirstSyncCause, cause_rows
from ....types import CommitNumber, NodeId
from .local_replicas import LocalReplicas
from .messages import ReplicaState
from .old_copies import OldCopies
from .replica import ShardHost, ShardReplica

FOUNDED_RECORD = "founded"
"""The kind of record that holds, per keyspace id, the last generation of founders that this store has acted on."""
PURGE_INTERVAL_S = 0.02


class ShardRolesChanged(Notification, frozen=True):
    """The shard map, or the state or primary role of one of this node's shard replicas, may have changed."""


class ShardSupervisor(Component):
    """Makes this node's shard replicas follow the assignment."""

    def __init__(self, host: ShardHost, local: LocalReplicas) -> None:
        self._host = host
        self._local = local
        self._map = host.map
        self._root = host.root
        self._config, self._placed = host.root.config, host.root.keyspaces.placed
        self.is_leaving = False
        """Whether this node asks for all its replicas to be moved to other members."""
        self.handoff_count = 0
        self._old_copies = OldCopies(host, local)
        self._table_commit = AwaitedCommit()
        self._last_lineages: dict[ShardId, int] = {}
        self._scrub_queue: deque[ShardId] = deque()
        self._check_at_s = self._publish_at_s = self._purge_at_s = self._retry_at_s = 0.0
        self._directory_version = self._map_version = -1
        self._has_new_link = False
        self.is_idle = False
        """Whether the replicas match the assignment and nothing has changed lately, so that checks can be rare."""
        self._inputs: object = None
        self._changed_s = self._checked_s = 0.0
        self._clock_offset_ms = 0
        self._was_full = False
        self._load_table()

    @property
    def deadline_s(self) -> float:
        if not (self._placed or self._rows or self._dropped):
            return inf
        if self._local.has_changed or self._directory_version != self._map.directory.version:
            return 0.0
        may_purge = self._dropped and not self._table_commit.is_pending
        check_at_s = inf if self.is_idle and self._check_at_s else self._check_at_s
        return min(check_at_s, max(self._purge_at_s, self._retry_at_s) if may_purge else inf)

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        self._has_new_link, self._check_at_s = True, 0.0

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._has_new_link, self._check_at_s = True, 0.0  # another link to the same member may take its place

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._table_commit.finish(commit_number):
            self._load_table()
            self._check_at_s = 0.0

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        """Pause, but not for ever: the commits that keep failing may be those of clients."""
        was_pending = self._table_commit.is_pending
        self._table_commit.cancel()
        self._load_table()
        if turn.now.mono_s >= self._retry_at_s + self._config.shard_check_s or was_pending:
            self._retry_at_s = self._publish_at_s = turn.now.mono_s + self._config.redial_max_s

    def end_turn(self, turn: Turn) -> None:
        if self._old_copies.note_rollback(turn, self._rows):
            self._old_copies.update()
            self._check_at_s = 0.0

    def on_wake(self, turn: Turn) -> None:
        """Make each replica compare with its peers again after a suspend of the machine."""
        for replica in self._local.replicas.values():
            own = self._local.turn_of(turn, replica)
            replica.components.completeness.on_wake(own)
            replica.role.on_wake(own, sorted(self._map.holders(replica.shard).keys() - {self._map.me}))

    def on_damage(self) -> None:
        """Scrub all replicas again, beginning with those that are known to have corrupt rows."""
        replicas = self._local.replicas
        for replica in replicas.values():
            replica.components.scrubber.on_damage()
        self._scrub_queue = deque(
            shard for shard, replica in replicas.items() if replica.components.store.corrupt_keys
        )
        self._check_at_s = 0.0

    def tick(self, turn: Turn) -> None:
        now_s = turn.now.mono_s
        is_due = now_s >= self.deadline_s
        if not (is_due or (self.is_idle and self._placed and now_s >= self._check_at_s)):
            return
        has_event = self._local.has_changed or not self._check_at_s
        self._check_at_s = now_s + self._config.shard_check_s
        self._directory_version = self._map.directory.version
        self._map.refresh(now_s)
        if self._have_inputs_changed(turn) or has_event:
            self._changed_s, self.is_idle = now_s, False
        if not self.is_idle or now_s >= self._checked_s + self._config.shard_idle_check_s:
            self._checked_s = now_s
            self._check(turn)
            self.is_idle = now_s >= self._changed_s + self._config.shard_idle_check_s and self._is_at_rest()
        self._scrub_next(turn)

    def _have_inputs_changed(self, turn: Turn) -> bool:
        """Return whether anything is new that `_check` depends on. A clock jump or new space wakes all replicas."""
        root = self._root
        offset_ms = root.time.time_ms(turn.now) - round(1000 * turn.now.mono_s)
        disk = root.disk.state
        has_new_space = self._was_full and not disk.refuses_values
        self._was_full = disk.refuses_values
        if has_new_space or abs(offset_ms - self._clock_offset_ms) > CLOCK_NOISE_MS:
            self._clock_offset_ms = offset_ms
            for replica in self._local.replicas.values():
                self._local.turn_of(turn, replica)
        inputs = (
            self._map.version,
            root.keyspaces.version,
            self.is_leaving,
            root.first_sync.is_pending,
            self._old_copies.awaits_directory(),
            (disk.unwritable_reason, disk.refuses_values, disk.has_lost_commits),
        )
        before, self._inputs = self._inputs, inputs
        return inputs != before

    def _is_at_rest(self) -> bool:
        """Return whether exactly the assigned replicas exist, are published as current, and need no scrub."""
        shards = (
            (definition.id, index)
            for definition in self._placed.values()
            for index in range(placement_of(definition).shards)
        )
        assigned = {shard for shard in shards if self._map.me in self._map.assigned(shard)}
        return (
            not (self._dropped or self._table_commit.is_pending or self.is_leaving)
            and assigned == self._rows.keys() == self._local.replicas.keys()
            and all(self._map.is_current(shard, self._map.me) for shard in assigned)
            and all(replica.components.scrubber.is_at_rest for replica in self._local.replicas.values())
        )

    def _check(self, turn: Turn) -> None:
        now_s = turn.now.mono_s
        is_map_new, self._map_version = self._map.version != self._map_version, self._map.version
        if is_map_new or self._local.has_changed:
            turn.emit(ShardRolesChanged())
        self._local.has_changed = False
        if not self._table_commit.is_pending:
            self._close_undefined(turn)
            self._open_stored(turn)
            if now_s >= self._retry_at_s:
                self._change_table(turn)
        self._old_copies.update()
        if now_s >= self._retry_at_s:
            self._old_copies.store_outlived(turn)
        for replica in self._local.replicas.values():
            if is_map_new or self._has_new_link:
                replica.greet(self._local.turn_of(turn, replica))
            self._steer_handoff(turn, replica)
            self._steer_role(turn, replica)
        self._has_new_link = False
        if now_s >= self._publish_at_s:
            self._publish_holdings(turn)

    # The table of replicas

    def _load_table(self) -> None:
        store = self._root.store
        rows = store.replicas()
        self._rows = {(row.keyspace, row.shard): row for row in rows if not row.is_dropped}
        self._dropped = [row.number for row in rows if row.is_dropped]
        last = int.from_bytes(store.get_meta(LAST_REPLICA_META_KEY) or b"", "big")
        self._last_number = max([last, *(row.number for row in rows)])
        self._founded = store.records(FOUNDED_RECORD)

    def _close_undefined(self, turn: Turn) -> None:
        """Close the replicas of a keyspace that has been dropped or purged, which ends their watches.

        Unless it is purged, they are then opened as retained replicas, which serve again once it is created again.
        """
        for (keyspace, _), replica in list(self._local.replicas.items()):
            if keyspace in self._root.keyspaces.sharded:
                self._local.has_changed |= replica.is_retained
                replica.is_retained = False
            elif not (replica.is_retained and keyspace in self._placed) and self._local.is_idle(replica):
                self._close(turn, replica)

    def _open_stored(self, turn: Turn) -> None:
        for shard in sorted(self._rows.keys() - self._local.replicas.keys()):
            if (definition := self._placed.get(shard[0])) is not None:
                last_lineage = self._last_lineages.get(shard, 0)
                row, sharers = self._rows[shard], partial(self._purgers_of, shard[0])
                replica = ShardReplica(
                    self._host,
                    definition,
                    row,
                    last_lineage,
                    turn.now,
                    sharers,
                    self._old_copies.lost_successors,
                )
                self._local.add(turn, replica)
                self._root.replica.progress.report()

    def _purgers_of(self, keyspace: int) -> list[TombstonePurger]:
        return [
            replica.components.purger
            for shard, replica in self._local.replicas.items()
            if shard[0] == keyspace
        ]

    def _change_table(self, turn: Turn) -> None:
        rows_before = len(turn.rows)
        for replica in [replica for replica in self._local.replicas.values() if self._may_drop(replica)]:
            self._drop(turn, replica)
        for shard in sorted(self._rows.keys() - self._local.replicas.keys()):
            if shard[0] in self._map.directory.purged:
                self._unregister(turn, shard)
        for definition in self._placed.values():
            self._found(turn, definition)
        self._start_filling(turn)
        if self._dropped and turn.now.mono_s >= self._purge_at_s:
            self._purge_at_s = turn.now.mono_s + PURGE_INTERVAL_S
            turn.stage(PurgeReplica(self._dropped[0], SHARD_PURGE_ROWS_MAX))
        if len(turn.rows) > rows_before:
            self._table_commit.wait_for(turn.commit_number)

    def _found(self, turn: Turn, definition: KeyspaceDefinition) -> None:
        """Make the replicas ready of which this store is a founder, unless it has done so before."""
        founders, key = self._map.directory.founders.get(definition.id), definition.id.to_bytes(8, "big")
        if founders is None or founders.generation <= int.from_bytes(self._founded.get(key, b""), "big"):
            return
        if (self._map.me, self._root.write_gate.store_id) not in zip(
            founders.assignment.members, founders.store_ids, strict=False
        ):
            return
        turn.stage(RecordRow(FOUNDED_RECORD, key, founders.generation.to_bytes(8, "big")))
        for index in range(placement_of(definition).shards):
            if self._map.me in founders.assignment.members_of(index):
                replica = self._local.replicas.get((definition.id, index))
                if replica is not None and (replica.state is ReplicaState.FILLING or replica.is_withheld):
                    self._close(turn, replica)  # it is opened again as a ready one
                self._register(turn, (definition.id, index), FirstSyncCause.COMPLETE)

    def _start_filling(self, turn: Turn) -> None:
        """Start one assigned replica, unless another one is receiving its copy or the root store is."""
        if self._root.first_sync.is_pending or any(
            self._is_copying(replica, turn.now.mono_s) for replica in self._local.replicas.values()
        ):
            return
        for definition in self._placed.values():
            if not (
                self._is_eligible(definition) and self._host.room.may_start(definition.id, turn.now.mono_s)
            ):
                continue
            for index in range(placement_of(definition).shards):
                shard = (definition.id, index)
                if (
                    shard not in self._rows
                    and self._map.me in self._map.assigned(shard)
                    and self._map.servers(shard)
                ):
                    self._register(turn, shard, FirstSyncCause.NEW_REPLICA)
                    return

    def _is_copying(self, replica: ShardReplica, now_s: float) -> bool:
        is_connecting = now_s < replica.state_since_s + self._config.shard_alone_s
        sync = replica.components.sync_receiver
        # A fill that waits for the repair of corrupt rows keeps retrying, and must not block all others.
        is_receiving = sync.is_catching_up and not sync.pulls.incomplete
        return replica.state is ReplicaState.FILLING and (is_connecting or is_receiving)

    def _register(self, turn: Turn, shard: ShardId, first_sync: FirstSyncCause) -> None:
        if shard not in self._rows:
            if len(self._rows) >= LOCAL_REPLICAS_MAX:
                return
            self._last_number += 1
            self._rows[shard] = ReplicaRow(self._last_number, *shard)
            turn.stage(self._rows[shard])
            turn.stage(MetaRow(LAST_REPLICA_META_KEY, self._last_number.to_bytes(8, "big")))
        turn.stage(ShardRows(self._rows[shard].number, cause_rows(first_sync, self._root.identity.copy_id)))

    def _may_drop(self, replica: ShardReplica) -> bool:
        if replica.state is ReplicaState.FILLING:
            # Rows salvaged from a corrupt store may exist nowhere else, so they are handed off like any others.
            is_wanted = self._is_assigned(replica) and self._is_eligible(replica.definition)
            is_hopeless = replica.is_stuck or replica.lacks_room
            return (is_hopeless or not is_wanted) and replica.components.first_sync.is_new_replica
        is_handed_off = len(replica.handoffs.confirmed) >= replica.placement.replicas
        return is_handed_off and self._local.is_idle(replica) and not self._is_assigned(replica)

    def _drop(self, turn: Turn, replica: ShardReplica) -> None:
        if replica.state is ReplicaState.DRAINING:
            self.handoff_count += 1
            turn.log("shard.handed_off", keyspace=replica.definition.name, shard=str(replica.row.shard))
        elif replica.lacks_room:
            self._host.room.on_refused(replica.shard[0], replica.initial_room_bytes, turn.now.mono_s)
            turn.log("shard.no_room", keyspace=replica.definition.name, shard=str(replica.row.shard))
        self._close(turn, replica)
        self._unregister(turn, replica.shard)

    def _unregister(self, turn: Turn, shard: ShardId) -> None:
        turn.stage(msgspec.structs.replace(self._rows.pop(shard), is_dropped=True))

    def _close(self, turn: Turn, replica: ShardReplica) -> None:
        self._last_lineages[replica.shard] = replica.components.replica.versions.lineage
        self._local.remove(turn, replica)
        self._local.has_changed = True

    # Running replicas

    def _is_assigned(self, replica: ShardReplica) -> bool:
        return self._map.me in self._map.assigned(replica.shard)

    def _is_eligible(self, definition: KeyspaceDefinition) -> bool:
        return not self.is_leaving and self._map.is_eligible(
            self._map.me, definition.id, placement_of(definition)
        )

    def _steer_handoff(self, turn: Turn, replica: ShardReplica) -> None:
        """Freeze a replica whose successors are ready, and resume one whose handoff does not finish.

        A freeze must end, because a successor may reject this replica's manifest until it has been pulled from.
        Ending it voids the attempt, so each timeout doubles the next one, or a slow successor could never confirm.
        """
        in_state_s = turn.now.mono_s - replica.state_since_s
        if replica.state is ReplicaState.DRAINING:
            is_late = in_state_s >= replica.freeze_s
            if is_late and not replica.peers_lacking_corrupt_rows:
                replica.freeze_s = min(2 * replica.freeze_s, SHARD_FREEZE_MAX_S)
            if is_late or not self._has_successors(replica):
                replica.resume(self._local.turn_of(turn, replica))
        elif replica.state is ReplicaState.READY:
            if self._is_assigned(replica):
                replica.freeze_s = self._config.shard_handoff_s
            is_due = self._has_successors(replica) and in_state_s >= self._config.shard_alone_s
            # No successor confirms until unknown rows are found and repaired, which a frozen replica cannot do.
            is_due = is_due and not replica.may_lack_unknown_rows
            replica.pause_pulls(is_paused=is_due)
            if is_due and replica.can_freeze:
                replica.freeze(self._local.turn_of(turn, replica))

    def _has_successors(self, replica: ShardReplica) -> bool:
        """Return whether a replica is no longer assigned, and enough assigned ones are ready and connected."""
        if self._is_assigned(replica):
            return False
        ready = (
            replica.peers.connected.keys()
            & self._map.servers(replica.shard)
            & {*self._map.assigned(replica.shard)}
        )
        return len(ready) >= replica.placement.replicas

    def _steer_role(self, turn: Turn, replica: ShardReplica) -> None:
        servers = self._map.servers(replica.shard)
        is_preferred = self._local.ready(replica.shard) is not None and servers[:1] == [self._map.me]
        if is_preferred != replica.role.is_preferred:
            own = self._local.turn_of(turn, replica)
            if is_preferred:
                # A connected replica may already act as the primary, although its holdings have not arrived.
                replica.role.take_over(
                    own, [*servers[1:], *replica.peers.connected.keys() & self._map.reachable]
                )
            else:
                replica.role.resign()

    def _publish_holdings(self, turn: Turn) -> None:
        root = self._root
        for definition in self._placed.values():
            states = bytes(
                self._holding((definition.id, index)) for index in range(placement_of(definition).shards)
            )
            unreached = self._unreached(definition, turn.now.mono_s)
            lacks_room = not self._host.room.may_start(definition.id, turn.now.mono_s)
            holdings = Holdings(
                root.write_gate.store_id, root.identity.run, self.is_leaving, states, unreached, lacks_room
            )
            published = self._map.directory.holdings.get(definition.id, {}).get(self._map.me)
            if holdings == published or (
                published is None and not (any(states) or self.is_leaving or lacks_room)
            ):
                continue
            full_key = (SYSTEM_KEYSPACE, directory_key(HOLDINGS_PREFIX, definition.id, self._map.me))
            if not root.replica.is_staged(full_key) and root.readiness.may_write(turn):
                root.replica.put(turn, full_key, holdings.encode(), 0)
                self._publish_at_s = turn.now.mono_s + self._config.shard_check_s

    def _unreached(self, definition: KeyspaceDefinition, now_s: float) -> tuple[NodeId, ...]:
        """Return the members without a working link that hold one of this node's shards of a keyspace."""
        replicas = (replica for replica in self._local.replicas.values() if replica.shard[0] == definition.id)
        peers = {node for replica in replicas for node in self._map.holders(replica.shard)} - {self._map.me}
        is_linked = self._host.membership.has_live_link
        return tuple(
            sorted(peer for peer in peers if not (peer in self._map.reachable and is_linked(peer, now_s)))
        )

    def _holding(self, shard: ShardId) -> Holding:
        if (replica := self._local.replicas.get(shard)) is None:
            return Holding.NONE
        if replica.state is ReplicaState.FILLING or shard in self._old_copies.given_away:
            return Holding.FILLING
        return Holding.CURRENT if replica.completeness is Completeness.CURRENT else Holding.READY

    def _scrub_next(self, turn: Turn) -> None:
        """Advance the background scrub of one replica. Replicas take turns, so its cost is bounded per node."""
        self._scrub_queue = self._scrub_queue or deque(self._local.replicas)
        replica = self._local.replicas.get(self._scrub_queue.popleft()) if self._scrub_queue else None
        if replica is not None and replica.state is ReplicaState.READY:
            replica.components.scrubber.scrub_step(self._local.background_turn_of(turn, replica))


def placement_of(definition: KeyspaceDefinition) -> Placement:
    assert definition.placement is not None
    return definition.placement

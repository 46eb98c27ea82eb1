"""One replica of a shard: a store of its own, its connections to the other replicas, and its life cycle.

A replica is *filling* until one sync session from a complete replica has succeeded. Until then it receives pushed
entries, but serves no client and no peer, counts for no acknowledgement, and purges no tombstone, because the deleted
values may still arrive. A session that skips corrupt rows does not count. The replica is then *ready*. Before it is
dropped it is *draining*: frozen, and serving only the sync sessions of its handoff.

A replica writes under a new lineage (writer id) each time that it is opened. It may have been filled from a peer
that lacks this node's earlier writes, so it cannot know which sequence numbers it has used before.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from ....antientropy.snapshot.transfer import BlockFetched
from ....core.completeness import Completeness
from ....core.component_set import ComponentSet
from ....core.rows import MetaRow, ReplicaRow
from ....core.turn import Turn
from ....errors import RequestError
from ....gc.collector import TombstonePurger
from ....inputs import Input, WaitForReplicas
from ....keyspaces.definitions import KeyspaceDefinition
from ....keyspaces.index import Keyspaces
from ....limits import SHARD_DIGEST_HISTORY_MAX
from ....links.peer import PeerLink
from ....membership.membership import Membership
from ....membership.record import Heartbeat
from ....recovery.first_sync import FirstSyncCause
from ....recovery.write_gate import LINEAGE_RANDOM_BITS, RunIdentity, fresh_lineage
from ....replica.custody import MemberCustody
from ....replica.messages import Batch, Chunk, ChunkRequest, DurableAck, Pull, as_truncated_heads
from ....store_wiring import StoreComponents
from ....types import CommitNumber, Instant, LinkId, NodeId, Payload
from ....wire.envelope import UnverifiedEnvelope
from .ack_requests import AckRequests
from .components import ShardComponents
from .handoff import Handoffs
from .messages import Handoff, HandoffDone, ReplicaState, ShardStatus, Takeover, Yield
from .peers import ShardPeer, ShardPeers
from .pull_scheduler import PullScheduler, ScheduledPulls
from .room import ReplicaRoom
from .shard_map import ShardMap
from .takeover import PrimaryRole

if TYPE_CHECKING:
    from random import Random

FIRST_RUN_META_KEY = "first_run"
CHECKPOINT_ORIGINS_MIN = 3
"""How many writer ids that are no longer in use make a shard compact its version vector.

The number is low, because every token that a client gets for the shard contains that vector.
"""
SESSION_ID_BITS = 32
AWAKE_S = 12.0
"""How long a replica runs its timers every `shard_tick_s` after it was used. This outlasts their short delays."""
STUCK_AFTER_MANIFESTS = 12
"""A fill starts over after rejecting this many manifests in a row, which takes 10 to 20 seconds."""

ACCEPTED_MESSAGES: dict[ReplicaState, tuple[type[Payload], ...]] = {
    ReplicaState.FILLING: (Batch, Chunk, Takeover),
    ReplicaState.READY: (Batch, Chunk, Pull, ChunkRequest, DurableAck, Handoff, Takeover, Yield),
    ReplicaState.DRAINING: (Pull, ChunkRequest, DurableAck, HandoffDone, Takeover),
}
"""The messages that a replica handles in each state, apart from statuses. It ignores all others."""


class ShardHost(NamedTuple):
    """The parts of a node that all its shard replicas share. `numbers` yields numbers unique to this process."""

    root: StoreComponents
    membership: Membership
    map: ShardMap
    pulls: PullScheduler
    room: ReplicaRoom
    numbers: Iterator[int]
    rng: Random


class ShardReplica:
    """This node's replica of one shard. Its methods take the `Turn` from `LocalReplicas.turn_of`.

    `last_lineage` is the writer id of this node's previous replica of the shard in this process, or 0. `sharers`
    returns the tombstone purgers of this node's replicas of the keyspace. `lost_successors` returns the forgotten
    members that had taken the shard over from an old copy (see old_copies.py).
    """

    def __init__(
        self,
        host: ShardHost,
        definition: KeyspaceDefinition,
        row: ReplicaRow,
        last_lineage: int,
        now: Instant,
        sharers: Callable[[], Iterable[TombstonePurger]],
        lost_successors: Callable[[ShardReplica], set[NodeId]],
    ) -> None:
        assert definition.placement is not None
        root, me = host.root, host.map.me
        self._host, self._config = host, root.config
        self.definition = definition
        self.placement = definition.placement
        self.row = row
        self.shard = (row.keyspace, row.shard)
        store = root.store.shard(row.number)
        last_lineage = max([last_lineage, *(lineage for node, lineage in store.coverage() if node == me)])
        lineage = fresh_lineage(root.identity.run, host.rng, last_lineage)
        run = lineage >> LINEAGE_RANDOM_BITS
        first_run = int.from_bytes(store.get_meta(FIRST_RUN_META_KEY) or b"", "big") or run
        self.peers = ShardPeers(
            host.membership,
            host.map,
            root.first_sync,
            self.shard,
            run,
            first_run,
            partial(lost_successors, self),
        )
        config = replace(
            root.config,
            checkpoint_origins_min=min(root.config.checkpoint_origins_min, CHECKPOINT_ORIGINS_MIN),
        )
        # Session ids are unique in this process, so a late chunk for a dropped replica does not fit its successor.
        self._pulls = ScheduledPulls(host.pulls, self.shard, next(host.numbers) << SESSION_ID_BITS)
        self.components = components = ShardComponents(
            config=config,
            node=me,
            identity=RunIdentity(run, 0, lineage, root.identity.store_id, copy_id=root.identity.copy_id),
            store=store,
            keyspaces=Keyspaces.of_shard(definition),
            time=root.time,
            cluster=self.peers,
            ephemeral_owners=root.ephemeral_owners,
            memory=root.replica.memory.node,
            disk=root.disk,
            pulls=self._pulls,
            digest_history_max=SHARD_DIGEST_HISTORY_MAX,
            reports_skipped_rows=True,
            needs_full_copy=self._needs_full_copy,
            custody=MemberCustody(),
            purge_sharers=sharers,
            rng=host.rng,
            now=now,
        )
        components.add_retractions(components.stored_retractions())
        self._sync = components.sync_receiver
        self.handoffs = Handoffs(self.peers, self._sync, host.numbers)
        self._ack_requests = AckRequests(self.peers, components.replica.versions)
        self.role = PrimaryRole(
            self.peers, components.replica.versions, host.numbers, config.shard_takeover_s
        )
        self.state = ReplicaState.FILLING if components.first_sync.is_pending else ReplicaState.READY
        self.state_since_s = now.mono_s
        if self.is_copy:
            components.first_sync.assume(FirstSyncCause.SALVAGED)
        elif components.first_sync.is_from_copy and self.state is ReplicaState.READY:
            components.first_sync.assume(FirstSyncCause.COPIED)
        self.is_retained = definition.id not in root.keyspaces.sharded
        """Whether the keyspace is dropped, so that the replica is synced and handed off but serves no client."""
        self.is_withheld = False
        """Whether this is a copy that serves no client, because it may have been given away (see old_copies.py)."""
        self.freeze_s = config.shard_handoff_s
        """How long the current or next handoff attempt may take."""
        self.initial_room_bytes = host.room.room_bytes
        self.lacks_room = False
        """Whether this is a new replica that has stopped copying, because the disk has no room for the rest."""
        self._last_status: ShardStatus | None = None
        self._last_status_s = self._next_tick_s = -inf
        self.awake_until_s = now.mono_s + AWAKE_S
        self._owes_status = False
        gate = components.startup_queue.gate
        self._all = ComponentSet(components.in_order(), gate)
        self._while_frozen = ComponentSet((components.key_writer, components.key_reader), gate)

    # Life cycle

    def start(self, turn: Turn) -> None:
        self.components.write_gate.start(turn, alone=False)
        if self.peers.first_run == self.components.identity.run:
            self._store_first_run(turn)
        self.tick(turn)

    def _store_first_run(self, turn: Turn) -> None:
        turn.stage(MetaRow(FIRST_RUN_META_KEY, self.peers.first_run.to_bytes(8, "big")))

    @property
    def completeness(self) -> Completeness:
        """The state of the replica's store. A frozen replica is behind, because it takes no new writes."""
        state = self.components.completeness.state
        return max(state, Completeness.BEHIND) if self.state is ReplicaState.DRAINING else state

    @property
    def is_copy(self) -> bool:
        """Whether the replica came from a copy of a data directory, and has not compared with the others since."""
        return self.components.replica.completeness.best_state is Completeness.COPIED

    @property
    def is_stuck(self) -> bool:
        """Whether a filling replica keeps rejecting the manifests of its peers.

        It does so if it holds an old entry that they have never seen, such as the last write of a lost replica.
        Waiting does not help, because no peer pulls from a filling replica.
        """
        return self._sync.chunks.rejected_manifests >= STUCK_AFTER_MANIFESTS

    @property
    def peers_lacking_corrupt_rows(self) -> set[NodeId]:
        """The peers that were sent all intact rows of this replica, but may lack those that are corrupt here."""
        links = self.components.sync_sender.incomplete_links
        return {node for node, peer in self.peers.connected.items() if peer.link.id in links}

    @property
    def may_lack_unknown_rows(self) -> bool:
        """Whether rows have vanished or lost their origin, or a scrub has yet to show that none has."""
        replica = self.components.replica
        is_doubtful = replica.lost_keys.vanished_rows.has_any or not replica.digests.can_check_manifest
        return is_doubtful or self.components.store.has_untraceable_rows()

    def _needs_full_copy(self, link: LinkId) -> bool:
        """Return whether a session is part of a move: this replica hands off, or its peer is not complete yet."""
        return self.state is ReplicaState.DRAINING or link not in self.components.links

    def pause_pulls(self, *, is_paused: bool) -> None:
        """Stop or resume starting sync sessions. A replica that always lags could otherwise never freeze."""
        self._pulls.is_paused = is_paused

    @property
    def can_freeze(self) -> bool:
        """Whether neither a running sync session nor a queued request could still change the replica."""
        return not self._sync.is_busy and self.components.startup_queue.deadline_s == inf

    def freeze(self, turn: Turn) -> None:
        """Stop accepting requests and entries, and start handing off to the assigned members."""
        self._set_state(turn, ReplicaState.DRAINING)
        self.role.resign()

    def resume(self, turn: Turn) -> None:
        """End a handoff attempt, and fetch the entries that were missed during it."""
        self._set_state(turn, ReplicaState.READY)
        self.components.completeness.restart(turn)
        for link in self.components.links:
            self._sync.pull(turn, link)

    def close(self, turn: Turn) -> None:
        """Disconnect from all peers, and release the replica's share of the node's limits."""
        self.state = ReplicaState.NONE
        self.role.resign()
        self._pulls.release()
        replica = self.components.replica
        replica.memory.close()
        self.components.ttl_mover.close()
        replica.backlog.staged_bytes -= sum(commit.size for commit in replica.in_flight)
        turn.send(self.peers.links(), ShardStatus(ReplicaState.NONE))

    @property
    def has_waiting_clients(self) -> bool:
        """Whether a request still waits to start, for acknowledgements, or for the writes of a session token."""
        return self._while_frozen.deadline_s(self.components.startup_queue.deadline_s) < inf

    def _set_state(self, turn: Turn, state: ReplicaState) -> None:
        self.state, self.state_since_s = state, turn.now.mono_s
        self._pulls.is_paused = state is ReplicaState.DRAINING
        if self._pulls.is_paused:
            self._pulls.completed.clear()
        self.handoffs.reset()
        turn.send(self.peers.links(), self._status(turn))

    # Inputs and hooks

    def handle_input(self, turn: Turn, request: Input) -> None:
        if type(request) is BlockFetched and self._refuses_rows():
            return
        self._all.input_handlers[type(request)](turn, request)
        if type(request) is WaitForReplicas and self.components.key_writer.needs_acks:
            self._ack_requests.ask(turn)
        elif type(request) is BlockFetched:
            self._pulls.on_progress(turn.now.mono_s)

    @property
    def _running(self) -> ComponentSet:
        """The components whose timers run."""
        return self._while_frozen if self.state is ReplicaState.DRAINING else self._all

    @property
    def deadline_s(self) -> float:
        return self._running.deadline_s(min(self._next_tick_s, self.role.deadline_s))

    def wake(self, now_s: float) -> None:
        """Run the timers at their normal rate for a while, because something has happened to the replica."""
        if now_s >= self.awake_until_s:
            self._next_tick_s = min(self._next_tick_s, next_multiple(now_s, self._config.shard_tick_s))
        self.awake_until_s = now_s + AWAKE_S

    def tick(self, turn: Turn) -> None:
        self._running.tick(turn)
        if (now_s := turn.now.mono_s) >= self._next_tick_s:
            self.components.store_missing_retractions(turn)
            self._send_status_if_due(turn)
            idle_s = min(self._config.shard_idle_tick_s, self._config.tombstone_age_s / 10)
            if now_s >= self.awake_until_s and self._has_expiry_within(idle_s):
                self.wake(now_s)
            # Replicas tick at the same moments, so that their statuses share a message.
            tick_s = self._config.shard_tick_s
            self._next_tick_s = next_multiple(
                now_s, tick_s if now_s < self.awake_until_s else max(tick_s, idle_s)
            )

    def _has_expiry_within(self, span_s: float) -> bool:
        swept_ms = self.components.replica.digests.swept_ms
        return any(self.components.store.expiring(swept_ms, swept_ms + round(1000 * span_s) + 1000))

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self._all.on_durable(turn, commit_number)
        # A replica that now stays idle must not keep this commit's values in memory.
        replica = self.components.replica
        replica.committed_entries = []
        replica.displaced_entries = []
        replica.to_announce = ([], {})
        if self.state is ReplicaState.FILLING and not self.components.first_sync.is_pending:
            self._set_state(turn, ReplicaState.READY)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self._all.on_commit_failed(turn, error)

    def end_turn(self, turn: Turn) -> None:
        """Seal the replica's turn, and advance its handoff and takeover."""
        self.components.superseded_headers.repair_pending(turn)
        if not turn.rows and (turn.has_early_reply or self.components.replica.commits.open is not None):
            self._store_first_run(turn)  # both wait for `on_durable`, which only a replica with rows receives
        self._all.end_turn(turn)
        if not self._sync.is_busy:
            self._pulls.release()
        if self.state is ReplicaState.READY:
            self.handoffs.confirm_completed(turn)
        elif self.state is ReplicaState.DRAINING and turn.rows:
            self.handoffs.reset()  # a commit from before the freeze has caused further writes
        elif self.state is ReplicaState.DRAINING and not self.components.replica.in_flight:
            self.handoffs.ask(turn, self._host.map.assigned(self.shard))
        self.role.advance(turn)
        self._ack_requests.answer_covered(turn)

    # Peers

    def greet(self, turn: Turn) -> None:
        """Send the status to the members that hold the shard or should, but are not connected to this replica."""
        links = {node: self._host.membership.link_to(node) for node in sorted(self._expected_peers())}
        if new := [
            link for node, link in links.items() if link is not None and node not in self.peers.connected
        ]:
            turn.send(new, self._status(turn))

    def _expected_peers(self) -> set[NodeId]:
        shard_map = self._host.map
        expected = {*shard_map.holders(self.shard), *shard_map.assigned(self.shard)} & shard_map.reachable
        return expected - {shard_map.me}

    def receive(self, turn: Turn, link: PeerLink, envelope: UnverifiedEnvelope, message: Payload) -> None:
        """Handle one message from the replica on the member at the other end of `link`."""
        peer = self.peers.connected.get(link.peer)
        if isinstance(message, ShardStatus):
            self._on_status(turn, link, message)
        elif peer is None or peer.link.id != link.id or type(message) not in ACCEPTED_MESSAGES[self.state]:
            return
        elif isinstance(message, Handoff):
            self.handoffs.on_handoff(turn, link.peer, message)
        elif isinstance(message, HandoffDone):
            self.handoffs.on_done(link.peer, message)
        elif isinstance(message, Takeover):
            self.role.on_takeover(link.peer, message)
        elif isinstance(message, Yield):
            self.role.on_yield(link.peer, message)
            self._sync.peers.on_heads_announced(turn, link.id, message.heads)
        elif not (isinstance(message, Chunk | Batch) and self._refuses_rows()):
            if isinstance(message, Chunk):
                self._pulls.on_progress(turn.now.mono_s)
            elif isinstance(message, DurableAck):
                self._ack_requests.on_ack(link.peer, message)
            for handler in self._all.message_handlers[type(message)]:
                handler(turn, peer.link, envelope, message)

    def _refuses_rows(self) -> bool:
        """Return whether this is a new replica for whose next rows the disk has no room, which ends its copy."""
        if self.state is ReplicaState.FILLING and self.components.first_sync.is_new_replica:
            self.lacks_room |= not self._host.room.fits_chunk(self.components.replica.backlog.staged_bytes)
            return self.lacks_room
        return False

    def disconnect(self, turn: Turn, node: NodeId) -> None:
        """Forget a peer's replica. It no longer counts as holding anything, because it may be gone."""
        if (peer := self.peers.connected.pop(node, None)) is None:
            return
        self.components.sync_sender.on_link_down(turn, peer.link)
        if self.components.links.pop(peer.link.id, None) is not None:
            self._all.on_link_down(turn, peer.link)
            self._all.on_peer_lost(turn, node)
        self._sync.forget(node)
        self.handoffs.on_peer_lost(node)
        self.role.on_peer_lost(node)

    def _on_status(self, turn: Turn, link: PeerLink, status: ShardStatus) -> None:
        node, components = link.peer, self.components
        if status.state is ReplicaState.NONE or not self._may_receive_rows(node, status):
            self.disconnect(turn, node)
            return
        peer = self.peers.connected.get(node)
        if peer is None or (peer.link.id, peer.status.run) != (link.id, status.run):
            self.disconnect(turn, node)
            own_link = PeerLink(
                link.id, replace(link.established, run=status.run), turn.now.mono_s, transfer=link.transfer
            )
            peer = self.peers.connected[node] = ShardPeer(own_link, status)
            components.sync_sender.on_link_up(turn, own_link)
            turn.send((link.id,), self._status(turn))
        peer.status = status
        # A peer that repeats its status needs ours. It is sent to all peers, so only one response may follow.
        self._owes_status |= turn.now.mono_s >= self._last_status_s + self._config.shard_repeat_status_s / 2
        if peer.is_complete and link.id not in components.links:
            components.links[link.id] = peer.link
            self._all.on_link_up(turn, peer.link)
        if peer.is_complete and self.state is not ReplicaState.DRAINING:
            self._on_heartbeat(turn, peer)

    def _may_receive_rows(self, node: NodeId, status: ShardStatus) -> bool:
        """Return whether the placement rule allows sending entries to a peer's replica.

        A complete replica on a member that has lost the required tags stays a replica until it has handed off.
        """
        record = self._host.map.record_of(node)
        return status.state is not ReplicaState.FILLING or (
            record is not None and self.placement.allows(record.tags)
        )

    def _on_heartbeat(self, turn: Turn, peer: ShardPeer) -> None:
        status = peer.status
        if self.components.add_retractions(status.retractions):
            self.components.on_new_retractions(turn)
        heartbeat = Heartbeat(
            incarnation=0,
            timestamp_ms=0,
            steady_ms=status.time_ms,
            lag_ms=0,
            table=b"",
            heads=status.heads,
            streams=[],
            echoes=[],
            reports=[],
            vector=status.vector,
            rows=status.rows,
        )
        self._all.on_heartbeat(turn, peer.link, heartbeat)

    def _send_status_if_due(self, turn: Turn) -> None:
        """Send the status if it has changed. Links are reliable, so an agreeing peer needs no repetition."""
        status, now_s = self._status(turn), turn.now.mono_s
        timeless = replace(status, time_ms=0, vector=b"")  # the vector digest includes the current minute
        if is_unsettled := self._is_unsettled(status):
            self.wake(now_s)
        if (
            timeless != self._last_status
            or self._owes_status
            or self.state is ReplicaState.FILLING  # peers ignore it until they know this member's tags
            or self.completeness is Completeness.DAMAGED  # a repair starts after several differing digests
            or (is_unsettled and now_s >= self._last_status_s + self._config.shard_repeat_status_s)
        ):
            self._last_status = timeless
            self._last_status_s = now_s
            self._owes_status = False
            turn.send(self.peers.links(), status)
            self.greet(turn)

    def _is_unsettled(self, status: ShardStatus) -> bool:
        """Return whether this replica needs further statuses of its peers, above all because their rows differ."""
        components, connected = self.components, self.peers.connected
        return (
            self.state is not ReplicaState.READY
            or self.completeness is not Completeness.CURRENT
            or not self._expected_peers() <= connected.keys()
            or any(not status.rows or peer.status.rows != status.rows for peer in connected.values())
            or bool(components.divergence.divergent_peers)
            or components.repair.awaits_majority(status.time_ms)
        )

    def _status(self, turn: Turn) -> ShardStatus:
        components, replica = self.components, self.components.replica
        vector, rows = components.divergence.heartbeat_digests()
        return ShardStatus(
            state=self.state,
            run=components.identity.run,
            first_run=self.peers.first_run,
            lineage=replica.versions.lineage,
            heads=as_truncated_heads(replica.versions.checkpoints.heads),
            time_ms=components.time.steady_ms(turn.now),
            vector=vector,
            rows=rows,
            retractions=components.stored_retractions() if replica.retractions.has_any else [],
        )


def next_multiple(now_s: float, interval_s: float) -> float:
    return ((now_s + 0.001) // interval_s + 1) * interval_s

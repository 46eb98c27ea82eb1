"""The read-only view of a node for code outside the core. Changes are requested through inputs (inputs.py).

A query makes no protocol decisions. Its result belongs to the node: it is not a copy, must not be modified, and is
valid until the next input. Outside of protocol/, only the runtime has access to the `Node` itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from .antientropy.pull_session import ReplicationLag
from .clock import SUSPECT_MS
from .commit.transaction import TxnId, VoterGroup
from .core.effects import Dial, Entry
from .errors import RequestError
from .events.replay_buffer import ReplayBuffer, StreamId
from .identity.tickets import TicketRow
from .keyspaces.definitions import (
    LWW,
    PRIMARY,
    SYSTEM_KEYSPACE,
    KeyspaceDefinition,
    VoterCandidate,
)
from .keyspaces.epochs import NextVoters
from .keyspaces.voter_identity import VoterId
from .kv.change_feed import ChangeFeed
from .kv.reads import ScanPage
from .kv.watcher import WatchCursor, Watcher
from .lifecycle.removal import PreparedRevocation
from .limits import SCAN_BYTES_MAX, SCAN_ROWS_MAX
from .membership.detector.evidence import TcpAckState
from .membership.record import MemberRecord
from .membership.table import Member, MemberState
from .placement.move_monitor import MoveMonitor
from .primary.lease_view import FencedLease
from .recovery.first_sync import FIRST_SYNC_PENDING
from .replica.digests import DigestTotals
from .replica.store import Origin
from .shards.queries import ShardQueries
from .store_wiring import StoreComponents
from .types import Instant, LinkId, NodeId
from .wire.fields import Head
from .wiring import Components


class ClockSkew(msgspec.Struct, frozen=True):
    """How this machine's clock differs from cluster time.

    `jump_ms` is how far the wall clock jumped while this node was running. `is_suspect` means that the difference
    is larger than is normal for clocks.
    """

    correction_ms: float
    jump_ms: int
    is_suspect: bool
    offsets_ms: Mapping[NodeId, float]

    @property
    def is_disputed(self) -> bool:
        """Whether no majority of clocks agrees with cluster time, in which case the local clock may be right."""
        near = [abs(ms - self.correction_ms) <= SUSPECT_MS for ms in (0.0, *self.offsets_ms.values())]
        return 2 * sum(near) <= len(near)


class Queries:
    """A read-only facade over a node's components, for the runtime and the frontends."""

    def __init__(self, components: Components, shard: StoreComponents | None = None) -> None:
        self._data = data = shard or components
        """The store that queries about keys and replication refer to: a shard replica, or else the root store."""
        self._components, self.config = components, components.config
        self.identity = components.identity
        """The node's current run (one start of the process) and its previous run."""
        self.blobs = components.blobs
        self.registry = components.registry
        """The registry of peer message types, used to decode messages."""
        self.close_counts = components.close_counts
        """The number of links closed for each reason. Code outside the core adds the peers that it rejects."""
        self.is_staged_at = data.replica.is_staged
        """Like `is_staged`, but identifies the keyspace by id rather than by name."""
        self.latest = data.counters.latest
        """Returns the entry that clients will see for a key of an lww keyspace once all staged rows are durable.

        Submit `WaitUntilDurable` before revealing the result to a client. This read and an input that is dispatched
        immediately after it are atomic.
        """
        self.users = components.keyspaces.users
        self.collections = data.collections
        """Queries about hashes, sets and sorted sets."""
        self.plain_values = data.key_reader.plain_values
        self.direct_replica = components.router.direct_replica
        self.has_stalled = components.router.stalls.has_stalled
        self.shards = ShardQueries(
            components.keyspaces, components.shard_map, components.shard_replicas, components.shard_supervisor
        )

    def of_shard(self, shard: StoreComponents) -> Queries:
        """Return queries whose keys and replication state are those of a shard replica's store."""
        return Queries(self._components, shard)

    # This node

    @property
    def node_id(self) -> NodeId:
        return self._components.keys.node_id

    @property
    def record(self) -> MemberRecord:
        """The member record that this node publishes about itself."""
        return self._components.membership.record

    @property
    def shard_moves(self) -> MoveMonitor:
        """The unfinished moves of shard replicas to and from this node."""
        return self._components.move_monitor

    @property
    def is_handing_off(self) -> bool:
        """Whether this node is giving up its shard replicas in order to leave."""
        return self._components.shard_supervisor.is_leaving

    @property
    def is_leaving(self) -> bool:
        return self._components.drain.has_started

    @property
    def is_isolated(self) -> bool:
        """Whether this node is partitioned off: no other member responds, although at least two should."""
        return self._components.membership.is_isolated

    @property
    def commit_error(self) -> str:
        """The reason why the last commit failed, or an empty string if it succeeded."""
        return self._components.commit_error

    # Members

    @property
    def members(self) -> Mapping[NodeId, Member]:
        """All other members, including dead and departed ones that are still in the member list."""
        return self._components.membership.table.members

    @property
    def forgotten(self) -> Collection[NodeId]:
        """The ids of members that were removed from the member list but are still remembered."""
        return self._components.membership.table.forgotten

    def member(self, node: NodeId) -> Member | None:
        """Return another member by id, even if it was removed from the member list, or None if it is unknown."""
        return self._components.membership.table.find(node)

    def is_linked(self, node: NodeId) -> bool:
        return self._components.membership.dialer.active_link(node) is not None

    def live_peers(self, now: Instant) -> list[NodeId]:
        """Return the peers whose links have received data recently."""
        links = self._components.membership.dialer.linked()
        return [node for node, link in links if now.mono_s - link.last_rx_s <= self.config.silence_s]

    def rtt_ms(self, node: NodeId) -> float | None:
        """Return the round-trip time to a peer, or None if there is no link or no measurement yet."""
        link = self._components.membership.dialer.active_link(node)
        return link.rtt_ms if link is not None else None

    def has_reached(self, member: Member) -> bool:
        """Return whether this node has had direct contact with a member. True for members it does not monitor."""
        return member.reached is not None or not self._components.membership.dialer.overlay.observes(
            member.node
        )

    def store_id_of(self, node: NodeId) -> bytes | None:
        """Return the store id from a node's member record, or None if it is unknown."""
        return self._components.membership.store_id_of(node)

    @property
    def known_peers(self) -> tuple[str, ...] | None:
        """The addresses of other members, to be saved outside the store. None until all members are known."""
        return self._components.known_peers.addresses

    def is_dial_obsolete(self, dial: Dial, now: Instant) -> bool:
        """Return whether a dial is unnecessary because the peer has connected since the dial was requested."""
        return self._components.membership.dialer.is_dial_redundant(dial, now.mono_s)

    def set_tcp_ack_source(self, read_acks: Callable[[LinkId], TcpAckState | None]) -> None:
        """Install the callback that reads the kernel's TCP acknowledgement state for a link."""
        self._components.membership.dialer.read_tcp_acks = read_acks

    # Admission and revocation

    @property
    def tickets(self) -> Iterable[TicketRow]:
        """The tickets of all members, as far as this node knows them."""
        return self._components.invitations.listed()

    def admitted_clients(self, ticket: TicketRow) -> list[NodeId]:
        """Return the remote clients that have redeemed a ticket and have not been revoked by their ids."""
        return self._components.invitations.admitted_clients(ticket)

    def user_ticket_addresses(self, own: tuple[str, ...]) -> tuple[str, ...]:
        """Return the addresses to list in a user's ticket, given further addresses of this node."""
        return self._components.invitations.user_addresses(own)

    def may_have_live_ticket(self, now: Instant) -> bool:
        """Return whether a ticket can be redeemed here, or may be among the entries that are still to be fetched."""
        is_behind = self.awaits_first_sync or self._components.sync_receiver.is_catching_up
        return is_behind or self._components.invitations.has_live(now.wall_ms)

    def prepare_revocation(
        self, name: str, now: Instant, *, with_invited: bool = False, label: str = ""
    ) -> PreparedRevocation | RequestError:
        """Return the revocation of the member with this name or id, ready to be signed with the cluster key."""
        return self._components.removal.prepare_revocation(
            name, now.wall_ms, with_invited=with_invited, label=label
        )

    @property
    def users_error(self) -> RequestError | None:
        """Why this node's list of users may lack a removal, or None if logins can rely on it."""
        return self._components.login_gate.error

    def known_secrets(self) -> list[NodeId]:
        """Return the ids of the cluster secrets that this node has seen in use, and that still admit new nodes."""
        return self._components.removal.known_secrets(self.config.secret_id)

    def is_known_member(self, node: NodeId) -> bool:
        """Return whether `node` is this node, a listed member or a forgotten one."""
        return node == self.node_id or self._components.membership.table.find(node) is not None

    @property
    def revocation_count(self) -> int:
        """A count that increases with every revocation."""
        return self._components.revocations.count

    def rejection_reason(self, node: NodeId, credential: tuple[bytes, ...]) -> str:
        """Return why a node or client with valid certificates is revoked, or an empty string if it is not."""
        return self._components.revocations.rejection_reason(node, credential)

    # Time

    def time_ms(self, now: Instant) -> int:
        """Return cluster time, the clock by which entries expire."""
        return self._components.time.time_ms(now)

    @property
    def skew(self) -> ClockSkew:
        cluster_time = self._components.time
        return ClockSkew(
            cluster_time.correction_ms,
            cluster_time.jump_ms,
            cluster_time.is_suspect,
            cluster_time.offsets_ms(),
        )

    # Keys

    def get(
        self, keyspace: str, key: bytes, now: Instant, renders: bool = True
    ) -> Entry | RequestError | None:
        """Read a key from committed rows. If it `is_staged`, wait for a `Barrier` first to get the newest value."""
        return self._data.key_reader.get(keyspace, key, self._components.time.time_ms(now), renders)

    def is_staged(self, keyspace: str, key: bytes) -> bool:
        """Return whether a key has a write that is not durable yet."""
        return self._data.key_reader.is_staged(keyspace, key)

    @property
    def has_acked_staged_writes(self) -> bool:
        """Whether clients know of staged writes that `scan` could miss. If so, wait for a `Barrier` first."""
        return self._data.key_reader.has_acked_staged_writes

    def scan(
        self,
        keyspace: str,
        prefix: bytes,
        after: bytes | None,
        limit: int,
        now: Instant,
        scanned_max: int = SCAN_ROWS_MAX,
        renders: bool = True,
        bytes_max: int = SCAN_BYTES_MAX,
    ) -> ScanPage | RequestError:
        """Read a page of committed entries in key order. `after` is the `next` of the previous page."""
        return self._data.key_reader.scan(
            keyspace,
            prefix,
            after,
            limit,
            self._components.time.time_ms(now),
            scanned_max,
            renders,
            bytes_max,
        )

    def scan_unresolved(
        self, keyspace: KeyspaceDefinition, prefix: bytes, after: bytes | None, limit: int, now: Instant
    ) -> ScanPage:
        """Read a page of the keys that have several unresolved siblings (concurrent values)."""
        return self._data.key_reader.scan_unresolved(
            keyspace, prefix, after, limit, self._components.time.time_ms(now)
        )

    def conflict_log(self, prefix: bytes, now: Instant) -> dict[int, dict[bytes, list[Entry]]]:
        """Return the values that lost against concurrent writes in lww keyspaces, by keyspace and key."""
        return self._data.conflict_log.list_conflicts(prefix, self._components.time.time_ms(now))

    def ephemeral_entries(self) -> Iterator[tuple[str | None, Entry]]:
        """Yield each ephemeral entry after the name of its keyspace, or after None if clients cannot read it."""
        return self._data.key_reader.ephemeral_entries()

    def newest(self, keyspace: int, key: bytes) -> Entry | None:
        """Return the newest entry of a key, even if it is a tombstone or not durable yet."""
        return self._data.replica.newest((keyspace, key))

    def staged_in(self, keyspace: int) -> list[Entry]:
        """Return the entries of one keyspace that are staged but not durable yet."""
        return self._data.replica.staged_in(keyspace)

    @property
    def change_feed(self) -> ChangeFeed:
        """The feed of changes to keys in all keyspaces. Consumers must register with it."""
        return self._data.change_feed

    @property
    def has_staged(self) -> bool:
        """Whether any entry is staged but not durable yet."""
        return self._data.replica.has_staged

    def accepts_write_batch(self, keyspace: str) -> bool:
        """Return whether a `WriteKeys` with valid keys and values would be staged immediately."""
        resolved = self._data.keyspaces.resolve(keyspace)
        if isinstance(resolved, RequestError) or resolved.policy != LWW or self.new_origin_error:
            return False
        return self._data.startup_queue.is_open and not self._data.replica.is_backlogged

    def check_writable(self, since: int = 1) -> RequestError | None:
        """Return the error that a write would get now, or None if writes are allowed.

        `since` is the protocol version that members need in order to read the write.
        """
        return self._data.vector_compactor.check_first_write() or self._data.key_writer.check_available(since)

    @property
    def new_origin_error(self) -> RequestError | None:
        """The error that blocks this node's first write if the version vector has no space for it, or None."""
        return self._data.vector_compactor.check_first_write()

    @property
    def increment_error(self) -> RequestError | None:
        """The error that a counter increment would get now, or None if increments are allowed."""
        return self._data.counters.check_available()

    @property
    def token_heads(self) -> list[Head]:
        """The version vector for session tokens: it covers every write that local clients may have seen.

        A new list object is returned whenever the vector has advanced.
        """
        return self._data.key_reader.token_heads

    def can_resume(self, cursor: WatchCursor) -> bool:
        """Return whether a watch can resume at `cursor`: this replica has lost no write that the watcher had seen."""
        return not self._data.replica.versions.has_lost_writes(cursor.required_heads)

    def watcher(
        self, keyspace: int, prefix: bytes, cursor: WatchCursor | None, *, list_existing: bool
    ) -> Watcher:
        """Return a watcher of the keys with a prefix, starting at `cursor`, or now if that is None.

        The caller must close the watcher.
        """
        return Watcher(self._data.change_feed, keyspace, prefix, cursor, list_existing=list_existing)

    # Store contents and replication

    @property
    def content(self) -> DigestTotals:
        """The number of durable keys, and a digest that is equal on all nodes with the same data."""
        return self._data.replica.digests.durable

    def size_of(self, keyspace: int) -> tuple[int, int] | None:
        """Return (keys, keys with a TTL) of a keyspace, or None if the store has not been counted yet.

        The counts include staged keys, and keys that have expired since the last tick.
        """
        sizes = self._data.replica.digests.key_counts
        return (
            None if sizes is None else (sizes[keyspace, False] + sizes[keyspace, True], sizes[keyspace, True])
        )

    @property
    def tombstones(self) -> int | None:
        """The number of deleted or expired entries in the store, or None if it has not been counted yet."""
        digests = self._data.replica.digests
        return digests.durable.entries - digests.durable.keys if digests.is_counted else None

    @property
    def origin(self) -> Origin:
        """The writer id under which this node writes to the store."""
        return self._data.replica.origin

    @property
    def next_seq(self) -> int:
        """The sequence number that this node's next entry will have, after all that are staged."""
        return self._data.replica.versions.next_seq

    @property
    def own_head(self) -> int:
        """The sequence number of this node's last entry."""
        return self._data.replica.versions.own_head

    @property
    def expired(self) -> int:
        """The number of keys that have expired since this node's previous run ended."""
        return self._data.replica.digests.expired_count

    @property
    def manifests_sent(self) -> int:
        """The number of complete manifests (lists of all local entries) sent to peers behind the GC horizon."""
        return self._data.sync_sender.manifests_sent

    @property
    def resurrected_count(self) -> int:
        """The number of entries older than the GC horizon that this node received from stale peers and rewrote."""
        return self._data.sync_receiver.pre_horizon.resurrected_count

    @property
    def has_entries(self) -> bool:
        """Whether this replica stores a key or a keyspace. System keys that start with a zero byte do not count."""
        return any(self._data.store.full_keys_after((SYSTEM_KEYSPACE, b"\1")))

    @property
    def awaits_first_sync(self) -> bool:
        """Whether this node is still waiting for its initial replication from a peer."""
        return self._data.first_sync.is_pending

    @property
    def first_sync_error(self) -> RequestError | None:
        """Explains why this node does not have its cluster's data yet, or None if it does."""
        if self._data.first_sync.is_forming:
            return self._components.formation.waiting_error(self.node_id)
        return FIRST_SYNC_PENDING if self.awaits_first_sync else None

    @property
    def has_formed_cluster(self) -> bool:
        """Whether this run of the node formed a new cluster from a secret."""
        return self._components.formation.has_formed_cluster

    @property
    def unsynced_error(self) -> RequestError | None:
        """The error for listings and absent keys while this node lacks its first sync, or None if they are
        reliable.
        """
        return self._data.replica.unsynced_error

    @property
    def is_catching_up(self) -> bool:
        """Whether a sync session to pull entries from a linked peer is queued or in progress."""
        return self._data.sync_receiver.is_catching_up

    def has_acked(self, node: NodeId, entry: Entry) -> bool:
        """Return whether a member has reported holding this entry, or one that superseded it."""
        return self._data.sync_receiver.peer_head(node, entry.origin) >= entry.seq

    def is_known_to_every_majority(self, keyspace: KeyspaceDefinition) -> bool:
        """Return whether the members that may lack a keyspace's definition are too few to form a majority.

        In a cluster that is too large for a full mesh, this node's neighbors stand for all members.
        """
        entry, overlay = (
            self.newest(SYSTEM_KEYSPACE, keyspace.key),
            self._components.membership.dialer.overlay,
        )
        peers = [
            it
            for it in self._components.membership.table.remaining()
            if overlay.is_mesh or overlay.should_link(it)
        ]
        return entry is not None and 2 * sum(not self.has_acked(it, entry) for it in peers) <= 1 + len(peers)

    def is_stable(self, entry: Entry) -> bool:
        """Return whether an entry is causally stable, so that no write concurrent with it can still arrive.

        That holds once every member has reported holding the entry, and this node has stored everything that they
        held at that time.
        """
        others = (
            member.node
            for member in self.members.values()
            if member.state is not MemberState.LEFT and not member.record.witness
        )
        return all(self.has_acked(node, entry) and not self.lag(node).behind for node in others)

    @property
    def synced_peer_count(self) -> int:
        """The number of peers that have reported holding all of this node's writes."""
        return self._data.sync_receiver.count_holders(
            self._data.replica.origin,
            self._data.replica.versions.staged_head(self._data.replica.origin),
        )

    def lag(self, node: NodeId) -> ReplicationLag:
        """Return the replication lag between this node and a member, in both directions."""
        lag, member = self._data.sync_receiver.lag(node), self.members.get(node)
        return replace(lag, ahead=0) if member is not None and member.record.witness else lag

    def candidates(self) -> list[VoterCandidate]:
        """Return all members that have not left, as possible voters."""
        return self._components.membership.voter_candidates()

    @property
    def divergent_peers(self) -> Mapping[NodeId, bool]:
        """The peers found to hold different data despite equal version vectors, and whether that was repaired."""
        return self._data.divergence.divergent_peers

    @property
    def deferred_authors(self) -> set[NodeId]:
        """The nodes with entries that are not merged yet because their timestamps are in the future."""
        return {node for node, _ in self._data.replica.future.deferred}

    # Keyspaces

    def resolve(self, name: str) -> KeyspaceDefinition | RequestError:
        """Return the keyspace with this name, or the error that prevents its use."""
        return self._data.keyspaces.resolve(name)

    def resolve_locally(self, name: str) -> KeyspaceDefinition | RequestError:
        """Look up a keyspace name using only local knowledge, which is enough for reading the local replica."""
        return self._data.keyspaces.resolve_local(name)

    def canonical_keyspace_name(self, text: str) -> str:
        """Return the name of the keyspace that a request for `text`, a name or an id, would access."""
        return self._data.keyspaces.canonical_name(text)

    def keyspace(self, keyspace: int) -> KeyspaceDefinition | None:
        """Return the keyspace with this id, or None if it was not explicitly created."""
        return self._data.keyspaces.by_id(keyspace)

    def keyspaces(self) -> list[KeyspaceDefinition]:
        """Return all explicitly created keyspaces, sorted by name."""
        return self._data.keyspaces.all()

    def implicit_keyspaces(self, now: Instant) -> list[KeyspaceDefinition]:
        """Return the keyspaces that hold keys without having been created, except the default keyspace."""
        return self._data.key_reader.implicit_keyspaces(self._components.time.time_ms(now))

    def count_keys(self, keyspace: int, now: Instant) -> int:
        """Return the number of live keys among the first `KEYS_COUNTED_MAX` entries of a keyspace."""
        return self._data.key_reader.count_keys(keyspace, self._components.time.time_ms(now))

    def is_in_conflict(self, name: str) -> bool:
        """Return whether several keyspaces have this name and none of them takes precedence."""
        keyspaces = self._data.keyspaces
        return len(keyspaces.by_name(name)) > 1 and isinstance(keyspaces.resolve_local(name), RequestError)

    def keyspace_errors(self) -> list[RequestError]:
        """Return an error for each keyspace name that cannot be used on this node, sorted by name."""
        return self._data.keyspaces.name_errors()

    def other_ids_named(self, name: str) -> list[int]:
        """Return the ids of all keyspaces that ever had this name, except the one that it resolves to now."""
        return self._data.keyspaces.other_ids_for(name)

    # Primaries

    def primary_keyspace_id(self, name: str) -> int | None:
        """Return the id of the named keyspace if it has the single-writer `primary` policy, or None."""
        if not self._components.primaries.has_any:
            return None
        resolved = self._data.keyspaces.resolve_local(name)
        return (
            resolved.id if isinstance(resolved, KeyspaceDefinition) and resolved.policy == PRIMARY else None
        )

    def primary(self, keyspace: int) -> FencedLease | None:
        """Return the locally known lease of a keyspace's primary, or None if there is no primary yet."""
        return self._components.primaries.current_lease(keyspace)

    def staleness_ms(self, keyspace: int, now: Instant) -> int | None:
        """Return how many ms ago this node was last certain to have all commits of a keyspace, or None if unknown."""
        return self._components.primaries.lag_ms(keyspace, now)

    # Voters and transactions

    def has_voters(self, keyspace: int) -> bool:
        """Return whether a keyspace is under consensus, as far as this node knows."""
        return self._data.keyspaces.has_voters(keyspace)

    def epoch(self, keyspace: int) -> int:
        """Return the number of a keyspace's current voter configuration."""
        return self._components.transactions.voter_sets.epoch(keyspace)

    def last_voter_change(self, keyspace: int) -> NextVoters | None:
        """Return the reconfiguration that installed a keyspace's current voters, or None for the initial voters."""
        return self._components.transactions.voter_sets.latest_change(keyspace)

    def has_automatic_voters(self, keyspace: int) -> bool:
        """Return whether a keyspace's current voters were chosen automatically rather than by an operator."""
        return self._components.transactions.voter_sets.is_automatic((keyspace, self.epoch(keyspace)))

    def voters(self, keyspace: int) -> tuple[VoterId, ...]:
        """Return a keyspace's current voters. The result is empty if it has none or they are unknown locally."""
        return self.voters_of((keyspace, self.epoch(keyspace)))

    def voters_of(self, voter_group: VoterGroup) -> tuple[VoterId, ...]:
        """Return the voters of one (keyspace, epoch)."""
        return self._components.transactions.voter_sets.configured_voters(voter_group)

    @property
    def is_unready_voter(self) -> bool:
        """Whether this node is a voter that must abstain, because it has yet to confirm its store or to catch up."""
        voter_sets, me = self._components.transactions.voter_sets, VoterId(self.node_id, self.record.store_id)
        voter_groups = ((it.id, self.epoch(it.id)) for it in self._data.keyspaces.all())
        return any(
            me in voter_sets.configured_voters(voter_group) and not voter_sets.is_active_voter(voter_group)
            for voter_group in voter_groups
        )

    def replacement_voters(self) -> dict[str, list[NodeId]]:
        """Return, by keyspace name, the nodes that should vote after this node leaves.

        Covers only keyspaces in which this node is an automatically chosen voter.
        """
        return self._components.transactions.auto_replace.replacements_on_leave()

    def outcome_of(self, txid: TxnId) -> bool | None:
        """Return whether a transaction committed, or None if this node does not know or no longer remembers."""
        return self._components.transactions.commit.voter.records.outcome_of(txid)

    def timestamps_in_doubt(self) -> list[int]:
        """Return the timestamps of the transactions that this node voted on and whose outcome it does not know."""
        return [
            record.header.timestamp
            for record in self._components.transactions.commit.voter.records.in_doubt()
        ]

    # Events

    @property
    def event_heads(self) -> Mapping[StreamId, int]:
        """For each publisher's stream, the sequence number up to which events were delivered or skipped."""
        return self._components.events.reorder_buffer.heads

    @property
    def event_counts(self) -> tuple[int, int]:
        """The number of events delivered since this node started, and the number given up as lost."""
        return self._components.events.replay_buffer.event_count, self._components.events.reorder_buffer.lost

    @property
    def replay_buffer(self) -> ReplayBuffer:
        """The buffer of recent events, which subscribers read through cursors."""
        return self._components.events.replay_buffer

"""Remembers peer addresses across restarts: the configured seeds, and the addresses of members.

Member addresses are kept outside the store and passed in with the `Start` input. A node that has lost its store can
therefore find its cluster again, and knows that it has lost state.

The public aliases of members are dialed like seeds, because a node that was admitted by a site, or whose hub has
moved, has no seed of its own that leads to the hub.
"""

from collections.abc import Mapping

from ..core.component import Component, InputHandler
from ..core.rows import RecordRow
from ..core.turn import Turn
from ..inputs import Input, Start
from ..limits import KNOWN_PEERS_MAX, SEEDS_MAX
from ..membership.aliases import host_of, is_private
from ..membership.membership import MEMBER_RECORD, Membership
from ..membership.table import GONE_STATES, MemberState
from ..recovery.first_sync import FIRST_SYNC_META_KEY, FirstSync, FirstSyncCause
from ..replica.replica import Replica
from ..replica.store import Store
from ..types import CommitNumber, NodeId

SEED_RECORD = "seed"


class Join(Input, frozen=True):
    """A request to dial additional seed addresses."""

    seeds: tuple[str, ...]


class SeedsResolved(Input, frozen=True):
    """Reports all current IP addresses of the seeds, in random order. They replace those of the previous report."""

    addresses: tuple[str, ...]


class KnownPeers(Component):
    """Dials the seeds and the members known from before a restart, and decides whether a first sync is needed."""

    def __init__(
        self,
        store: Store,
        replica: Replica,
        first_sync: FirstSync,
        membership: Membership,
    ) -> None:
        self._store = store
        self._replica = replica
        self._first_sync = first_sync
        self._membership = membership
        self._resolved: set[str] = set()
        """The addresses that are dialed only because a seed's name resolves to them. They are not stored."""
        self._aliases: dict[str, NodeId] = {}
        """The addresses that are dialed only because they are aliases, each with its member.

        They are not stored as seeds, because the member's record has them.
        """
        self._aliases_digest = b""
        """The digest of the member table from which `_aliases` was taken."""
        self._start_seeds: tuple[str, ...] = ()
        self._has_resolved = False
        self._seed_ips: tuple[str, ...] = ()
        """The addresses in the last `SeedsResolved`, including those that are not dialed."""
        self._has_stored_member = bool(membership.table.members)

    def input_handlers(self) -> Mapping[type, InputHandler]:
        return {Join: self._on_join, SeedsResolved: self._on_resolved}

    @property
    def has_tried_all_seeds(self) -> bool:
        """Whether the seeds' names have been resolved, and a dial to each of their addresses has ended."""
        seeds = self._membership.dialer.seeds.values()
        return self._has_resolved and all(seed.node or seed.contact.attempts for seed in seeds)

    def aliases_of(self, own_id: NodeId) -> list[str]:
        """Return the seeds' IP addresses, other than the advertised one, that answered with this node's id.

        Each is either a further address of this machine, or a node that runs on a copy of its data directory.
        """
        dialer = self._membership.dialer
        answered = {address for address, seed in dialer.seeds.items() if seed.node == own_id}
        return sorted(answered.intersection(self._seed_ips) - {dialer.own_address})

    @property
    def addresses(self) -> tuple[str, ...] | None:
        """The member addresses to save for the next start, with live members first.

        None until the first sync completes, because the member list may be incomplete before that. Also None
        until the first member is durable, because addresses next to a store without members mean that it was lost.
        """
        members, banned = self._membership.table.members, self._membership.dialer.banned
        if self._first_sync.is_pending or (members and not self._has_stored_member):
            return None
        ranked = sorted(
            (member.state in GONE_STATES, node) for node, member in members.items() if node not in banned
        )
        return tuple(members[node].record.address for _, node in ranked[:KNOWN_PEERS_MAX])

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        members = self._membership.table.members
        self._has_stored_member = bool(members) and (
            self._has_stored_member or not self._store.records(MEMBER_RECORD).keys().isdisjoint(members)
        )

    def end_turn(self, turn: Turn) -> None:
        table, dialer = self._membership.table, self._membership.dialer
        if dialer.overlay.is_mesh and self._aliases_digest != table.digest:
            self._aliases_digest = table.digest
            self._update_aliases(turn)

    def discover(self, turn: Turn, start: Start) -> None:
        """Dial the known addresses at startup, and require a first sync if this node may lack cluster data.

        A node that has lost both its store and its saved peer addresses assumes that it had peers. If they exist,
        they will dial it.
        """
        stored_seeds = tuple(address.decode() for address in self._store.records(SEED_RECORD))
        self._start_seeds = start.seeds
        self._add_seeds(turn, (*start.seeds, *stored_seeds))
        dialer = self._membership.dialer
        if self._has_lost_members(start):
            for address in start.known_peers or ():
                dialer.add_seed(address, turn.now.mono_s)
        if (cause := self._first_sync_cause(start, has_seeds=dialer.has_seeds)) is not None:
            self._first_sync.start(turn, cause)
            if cause is FirstSyncCause.FORMING:
                self._membership.update_record(forming=True)
        elif self._first_sync.is_from_copy:
            self._first_sync.accept_copy(turn)

    def assume_start(self, start: Start) -> None:
        """Require a first sync like `discover`, for a node that only serves reads and can store nothing."""
        has_seeds = any(seed != self._membership.dialer.own_address for seed in start.seeds)
        cause = self._first_sync_cause(start, has_seeds=has_seeds or bool(self._store.records(SEED_RECORD)))
        if cause is not None and not self._first_sync.is_pending:
            self._first_sync.assume(cause)

    def _has_lost_members(self, start: Start) -> bool:
        may_have_had_peers = start.has_lost_store if start.known_peers is None else bool(start.known_peers)
        table = self._membership.table
        # The saved addresses lag behind the store, so they may still include the last member that was forgotten.
        has_forgotten_all = bool(table.forgotten) and not self._first_sync.is_from_copy
        return may_have_had_peers and not (table.members or has_forgotten_all)

    def _first_sync_cause(self, start: Start, *, has_seeds: bool) -> FirstSyncCause | None:
        members = self._membership.table.members
        was_alone = start.known_peers == ()  # a seed may be this node itself, under another name
        is_new = (
            not (members or self._replica.versions.vector or was_alone)
            and self._store.get_meta(FIRST_SYNC_META_KEY) is None
        )
        is_unused = not start.known_peers and self._store.get_meta(FIRST_SYNC_META_KEY) is None
        if self._first_sync.is_forming or (start.is_from_secret and is_unused):
            return FirstSyncCause.FORMING
        if self._has_lost_members(start):
            return FirstSyncCause.STATE_LOST
        if (is_new or self._first_sync.is_from_copy) and (has_seeds or members):
            return FirstSyncCause.NEW_MEMBER if is_new else FirstSyncCause.COPIED
        return None

    def _on_join(self, turn: Turn, join: Join) -> None:
        for address in join.seeds:
            self._membership.dialer.retry_seed(address, turn.now.mono_s)
        self._make_room(turn, join.seeds)
        self._add_seeds(turn, join.seeds)

    def _make_room(self, turn: Turn, addresses: tuple[str, ...]) -> None:
        """Drop the seeds of earlier joins to make room for `addresses`, first those that have never answered."""
        seeds, configured = self._membership.dialer.seeds, self._configured_seeds()
        earlier = [address for address in configured if address not in (*addresses, *self._start_seeds)]
        earlier.sort(key=lambda address: seeds[address].node is not None)
        for address in earlier[: max(0, len({*configured, *addresses}) - SEEDS_MAX)]:
            del seeds[address]
            turn.stage(RecordRow(SEED_RECORD, address.encode(), None))

    def _configured_seeds(self) -> list[str]:
        seeds = self._membership.dialer.seeds
        return [
            address for address in seeds if address not in self._resolved and address not in self._aliases
        ]

    def _on_resolved(self, turn: Turn, resolved: SeedsResolved) -> None:
        """Dial the seeds' addresses at which no live member is known, and stop dialing those that are gone."""
        dialer, members = self._membership.dialer, self._membership.table.members.values()
        known = {member.record.address for member in members if member.state is MemberState.ALIVE}
        known |= {dialer.own_address, *(dialer.seeds.keys() - self._resolved)}
        # A member may also respond at an address that it does not advertise. Its seed stays, to avoid another dial.
        alive = {member.node for member in members if member.state is MemberState.ALIVE}
        answered = {address for address, seed in dialer.seeds.items() if seed.node in alive}
        others = [address for address in resolved.addresses if address not in known]
        wanted = [address for address in others if address in answered] + [
            address for address in others if address not in answered
        ][:SEEDS_MAX]
        for address in self._resolved.difference(wanted):
            del dialer.seeds[address]
        for address in wanted:
            dialer.add_seed(address, turn.now.mono_s)
        self._resolved, self._has_resolved = set(wanted), True
        self._seed_ips = resolved.addresses

    def _update_aliases(self, turn: Turn) -> None:
        """Start dialing the members' new public aliases, and stop dialing those that were replaced.

        A member that lists no aliases keeps its old ones, because after a restart it lists none until a peer has
        reached it again.
        """
        table, dialer = self._membership.table, self._membership.dialer
        for address, node in list(self._aliases.items()):
            member = table.find(node)
            if member is None or (member.record.aliases and address not in member.record.aliases):
                del self._aliases[address]
                dialer.seeds.pop(address, None)
        for node, member in table.members.items():
            for address in () if member.is_dialable else member.record.aliases:
                if address not in dialer.seeds and not is_private(host_of(address)):
                    self._aliases[address] = node
                    dialer.add_seed(address, turn.now.mono_s)
                    dialer.seeds[address].node = node

    def _add_seeds(self, turn: Turn, addresses: tuple[str, ...]) -> None:
        """Dial new seed addresses and store them, because the node may be killed before it reaches a peer."""
        dialer = self._membership.dialer
        for address in addresses:
            configured = self._configured_seeds()
            if address not in configured and len(configured) < SEEDS_MAX:
                self._resolved.discard(address)
                self._aliases.pop(address, None)
                dialer.add_seed(address, turn.now.mono_s)
                turn.stage(RecordRow(SEED_RECORD, address.encode(), b""))

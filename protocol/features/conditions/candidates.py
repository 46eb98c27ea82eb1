"""What the choice of a decider, a backup and an arbiter needs to know about the members."""

from collections.abc import Iterable

from ...core.turn import Turn
from ...keyspaces.voter_identity import VoterId
from ...lifecycle.roster import Roster
from ...membership.membership import Membership
from ...membership.record import MemberRecord
from ...membership.table import Member, MemberState
from ...recovery.write_gate import WriteGate
from ...types import LinkId, NodeId, Payload
from ...versions import CONDITIONS_SINCE


def is_last_resort(record: MemberRecord) -> bool:
    """Return whether a member should decide only if no other can, and should never be a backup or an arbiter."""
    return record.is_behind_nat or record.is_metered or record.decides_last or not record.votes


def is_upgraded(record: MemberRecord) -> bool:
    return record.protocol_max >= CONDITIONS_SINCE


class Candidates:
    """Judges members by their records and links. A role belongs to a member together with its store."""

    def __init__(self, node: NodeId, membership: Membership, roster: Roster, write_gate: WriteGate) -> None:
        self.node = node
        self._membership = membership
        self._roster = roster
        self._write_gate = write_gate
        self.is_stopping = False

    @property
    def me(self) -> VoterId:
        return VoterId(self.node, self._write_gate.store_id)

    @property
    def own_record(self) -> MemberRecord:
        return self._membership.record

    @property
    def has_all_promises(self) -> bool:
        """Whether a peer has confirmed that this node's store was not rolled back."""
        return self._write_gate.is_confirmed

    @property
    def is_single(self) -> bool:
        """Whether no other member is running or expected back."""
        return not self._roster.peer_count()

    def record_of(self, node: NodeId) -> MemberRecord | None:
        if node == self.node:
            return self.own_record
        member = self._membership.table.find(node)
        return None if member is None else member.record

    def is_lost(self, holder: VoterId) -> bool:
        """Return whether a member can never fill its role again: it was removed, or it runs with another store."""
        if holder.node == self.node:
            return holder != self.me
        member = self._membership.table.members.get(holder.node)
        is_running = member is not None and member.state is MemberState.ALIVE
        has_other_store = member is not None and is_running and member.record.store_id != holder.store
        return has_other_store or not self._roster.expects(holder.node)

    def has_left(self, node: NodeId) -> bool:
        member = self._membership.table.members.get(node)
        return member is not None and member.state is MemberState.LEFT

    def is_able(self, holder: VoterId, now_s: float) -> bool:
        """Return whether another member has a live link, still has the same store, and can write to it."""
        member = self._membership.table.members.get(holder.node)
        return (
            member is not None
            and member.state is not MemberState.LEFT
            and member.record.store_id == holder.store
            and is_upgraded(member.record)
            and not member.record.cannot_store
            and self._membership.has_live_link(holder.node, now_s)
        )

    def data_members(self) -> list[Member]:
        """Return the other listed members that store keys, and are running or expected back."""
        members = self._membership.table.members.values()
        return [
            member for member in members if not member.record.witness and self._roster.expects(member.node)
        ]

    def outdated_members(self) -> list[NodeId]:
        """Return those of `data_members` whose release decides its own conditions."""
        return [member.node for member in self.data_members() if not is_upgraded(member.record)]

    def expected_data_members(self) -> list[NodeId]:
        """Return `data_members`, and those that have been away for so long that they are no longer listed."""
        return sorted({*(member.node for member in self.data_members()), *self._roster.unlisted()})

    def nearest(self, now_s: float) -> list[Member]:
        """Return the members that could take a role now. Last resorts come last, and others by round-trip time."""
        dialer, members = self._membership.dialer, self._membership.table.members
        linked = [
            member
            for node, link in dialer.linked()
            if link.via is None and dialer.is_link_live(node, now_s) and (member := members.get(node))
            if member.state is MemberState.ALIVE and is_upgraded(member.record)
            if not (member.record.cannot_store or member.record.is_filling)
        ]
        return sorted(
            linked, key=lambda near: (is_last_resort(near.record), round(near.rtt_ms or 0), near.node)
        )

    def is_reachable(self, node: NodeId, now_s: float) -> bool:
        """Return whether a request would reach a member. This asks for no link."""
        return node == self.node or self._membership.is_reachable(node, now_s)

    def live_link(self, node: NodeId, now_s: float) -> LinkId | None:
        """Return the link to an upgraded member if it is not silent. A missing link is dialed on demand."""
        record, is_live = self.record_of(node), self._membership.has_live_link(node, now_s)
        return self._membership.link_to(node) if is_live and record and is_upgraded(record) else None

    def send(self, turn: Turn, nodes: Iterable[NodeId], message: Payload) -> None:
        """Send a message to those of `nodes` that have a live link."""
        links = (self.live_link(node, turn.now.mono_s) for node in nodes)
        turn.send([link for link in links if link is not None], message)

    def keep_links(self, nodes: frozenset[NodeId], now_s: float) -> None:
        """Exempt the links to these members from the limit on temporary links."""
        self._membership.dialer.overlay.pin("conditions", nodes, now_s)

    def dial_missing_links(self, turn: Turn) -> None:
        """Start the dials that this turn has asked for. Only a cluster without a full mesh dials on demand."""
        dialer = self._membership.dialer
        if not dialer.overlay.is_mesh and dialer.deadline_s <= turn.now.mono_s:
            dialer.dial_due(turn, self._membership.table)

    def round_trip_s(self, node: NodeId) -> float:
        return (self._membership.linked_rtt_ms(node) or 0.0) / 1000

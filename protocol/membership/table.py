"""The member table: the latest record of every other node, its state, and this node's observations of it.

detector/quorum.py describes the state transitions.
"""

from collections.abc import Callable
from enum import StrEnum
from math import inf

import msgspec

from ..clock import JUMP_MS
from ..keyspaces.voter_identity import VoterCandidate, VoterId
from ..limits import FORGOTTEN_KEPT_MS, MEMBERS_MAX
from ..types import Instant, NodeId, node_text
from ..wire.envelope import read_header
from ..wire.frames import HEADER
from .detector.evidence import Suspicion
from .digest import TableHasher
from .record import MemberRecord
from .ring_messages import RingReport


class MemberState(StrEnum):
    """A member's state as seen by this node. detector/quorum.py defines each state."""

    ALIVE = "alive"
    STALLED = "stalled"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


GONE_STATES = (MemberState.DEAD, MemberState.LEFT)
"""The states in which a member is not expected to be running."""

FAILED_PROBES_MIN = 2
"""How many probes must time out before a member counts as behind NAT. One that is refused is enough."""


class Member(msgspec.Struct):
    """One row of the member table: another node's latest record, its state, and local liveness observations."""

    node: NodeId
    run: int
    incarnation: int
    record: MemberRecord
    frame: bytes  # the record's signed envelope, relayed unchanged
    state: MemberState
    reason: str
    since_ms: int
    since_s: float = 0.0  # when it entered its state, on the steady clock; 0 if before this node started
    silent_since_s: float = -inf  # when its silence began, if it is not alive
    reached: tuple[int, str] | None = None  # the run that answered our dial, and at which address
    # The run and address at which a probe connected but the handshake did not complete.
    port_seen_open: tuple[int, str] | None = None
    next_probe_s: float = 0.0  # the earliest time for the next probe of its address
    probe_attempts: int = 0  # the number of address probes, capped; the exponent of their backoff
    last_seen_s: float = 0.0  # its last sign of life or, before the first, when we learned of it
    excused_s: float = 0.0  # how far this node's isolation has moved `last_seen_s` past the last sign of life
    had_contact: bool = False  # whether we have had direct contact with its current run
    rtt_ms: float | None = None  # its recent minimum round-trip time
    last_heartbeat: tuple[int, int, float] | None = None  # (run, timestamp, arrival time)
    suspicion: Suspicion | None = None
    silent_answers: int = 0  # dials that it has answered since it last sent bytes on a link
    failed_probes: int = (
        0  # probes of its address that failed in a row, while a link that it had dialed was healthy
    )
    direct_run: int = 0  # its latest run that has had a direct link to this node
    direct_until_s: float = -inf  # when the last direct link closed
    heard_until_s: float = (
        -inf
    )  # until when a peer had contact with it; tracked only if a member is behind NAT
    clock_ms: int | None = None  # its clock offset, as this node has passed it on to members behind NAT
    declared_dead: tuple[int, int] | None = None  # its record version when it was last dead here
    refuted_s: float = -inf  # when a newer record of the same run last ended its death
    was_behind_nat: bool = False  # whether an earlier record has said so
    previous_run: int = 0  # the latest known run before its current one
    forgotten_ms: int = 0  # when it was dropped from the member list; 0 if it is listed

    @property
    def record_version(self) -> tuple[int, int]:
        return (self.run, self.incarnation)

    @property
    def is_dialable(self) -> bool | None:
        """Whether this node can dial the member at its advertised address, or None if that is not known yet."""
        if self.reached == (self.run, self.record.address):
            return True
        return False if self.failed_probes >= FAILED_PROBES_MIN else None

    def enter_state(self, state: MemberState, now: Instant) -> None:
        self.state = state
        self.since_ms = now.wall_ms
        self.since_s = now.mono_s

    def entered_ms(self, now: Instant) -> int:
        """Return the wall time at which the member entered its state, corrected for clock steps since then.

        The correction is needed because a machine may boot with a wrong clock.
        """
        clock_step_ms = now.wall_ms - self.since_ms - round((now.mono_s - self.since_s) * 1000)
        return self.since_ms + (clock_step_ms if self.since_s and abs(clock_step_ms) > JUMP_MS else 0)

    def heartbeat_sent_s(self, timestamp_ms: int) -> float:
        """Estimate when, on the local clock, the member sent the heartbeat with this timestamp.

        The estimate is relative to the arrival of its last heartbeat. Returns inf if none has arrived from its
        current run.
        """
        if self.last_heartbeat is None or self.last_heartbeat[0] != self.run:
            return inf
        _, last_ms, received_s = self.last_heartbeat
        return received_s + (timestamp_ms - last_ms) / 1000


class ReportSet(msgspec.Struct, frozen=True):
    """An observer's latest failure reports, with their signed `frame` for relaying."""

    run: int
    seq: int
    reports: tuple[RingReport, ...]
    frame: bytes


class MemberRow(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a member."""

    frame: bytes
    state: MemberState
    reason: str
    since_ms: int
    forgotten_ms: int = 0


def encode_member(member: Member) -> bytes:
    """Encode a member for the store."""
    return msgspec.msgpack.encode(
        MemberRow(member.frame, member.state, member.reason, member.since_ms, member.forgotten_ms)
    )


def decode_member(stored: bytes) -> Member:
    """Decode a stored member. An alive or stalled member becomes suspect until it is reached again."""
    row = msgspec.msgpack.decode(stored, type=MemberRow)
    state = row.state
    header = read_header(row.frame[HEADER.size :]).header
    record = _record_decoder.decode(header.payload)
    if state in (MemberState.ALIVE, MemberState.STALLED):
        state = MemberState.SUSPECT
    member = Member(
        node=NodeId(header.author),
        run=header.run,
        incarnation=header.seq,
        record=record,
        frame=row.frame,
        state=state,
        reason=row.reason,
        since_ms=row.since_ms,
    )
    member.forgotten_ms = row.forgotten_ms
    return member


def voter_candidate(node: NodeId, record: MemberRecord, state: MemberState) -> VoterCandidate:
    """Describe a member as a candidate for voting, including any reason why it is unsuitable."""
    problem = "" if state is MemberState.ALIVE else f"it is {state}"
    if not record.votes:
        problem = "the member was started with --no-voter"
    return VoterCandidate(
        record.name,
        VoterId(node, record.store_id),
        record.votes,
        problem,
        record.witness,
        state in GONE_STATES,
        record.is_metered,
    )


_record_decoder = msgspec.msgpack.Decoder(MemberRecord)


class MemberTable:
    """All members except this node, and the failure reports that members have published.

    `own` returns this node's id, run and incarnation. `forgotten` holds the last rows of members that were dropped
    from the member list.
    """

    def __init__(self, own: Callable[[], tuple[NodeId, int, int]]) -> None:
        self.members: dict[NodeId, Member] = {}
        self.forgotten: dict[NodeId, Member] = {}
        self.report_sets: dict[NodeId, ReportSet] = {}
        self._own = own
        self._hasher = TableHasher(self._hash_input)
        self.note_change(own()[0])

    @property
    def is_full(self) -> bool:
        return len(self.members) >= MEMBERS_MAX

    def add(self, member: Member) -> None:
        (self.forgotten if member.forgotten_ms else self.members)[member.node] = member
        self.note_change(member.node)

    def find(self, node: NodeId) -> Member | None:
        """Return a member's row, even if it was forgotten, or None if the node is unknown."""
        return self.members.get(node) or self.forgotten.get(node)

    def find_by_address(self, address: str) -> Member | None:
        """Return a member that advertises `address`, or None."""
        return next((member for member in self.members.values() if member.record.address == address), None)

    def is_expected(self, node: NodeId) -> bool:
        """Return whether `node` is a listed member that is neither dead nor has left."""
        member = self.members.get(node)
        return member is not None and member.state not in GONE_STATES

    def is_replaced(self, member: Member, own_name: str) -> bool:
        """Return whether a member is dead, has left or was removed, and a present one has its name."""
        if self.is_expected(member.node):
            return False
        names = (other.record.name for other in self.members.values() if other.state not in GONE_STATES)
        return member.record.name == own_name or member.record.name in names

    def label_of(self, member: Member, own_name: str) -> str:
        """Return a member's name for a message, with its id if it has been replaced."""
        name = member.record.name
        return (
            f"{name} (the former member {node_text(member.node)[:8]})"
            if self.is_replaced(member, own_name)
            else name
        )

    def expected_count(self) -> int:
        """Return the number of other members that are neither dead nor have left."""
        return sum(1 for member in self.members.values() if member.state not in GONE_STATES)

    def remaining(self) -> set[NodeId]:
        """Return the other members that have not left, including dead ones.

        A dead member may return, and may hold data from this node that this node has lost.
        """
        return {node for node, member in self.members.items() if member.state is not MemberState.LEFT}

    def is_alone(self) -> bool:
        """Return whether all other members have left."""
        return not self.remaining()

    def is_known(self, author: NodeId, run: int, incarnation: int) -> bool:
        """Return whether this member record or a newer one is known. Called before the signature check."""
        member = self.find(author)
        return member is not None and member.record_version >= (run, incarnation)

    def known_run(self, node: NodeId, run: int) -> int:
        """Return the latest known run id of `node` that precedes `run`, or 0 if there is none."""
        member = self.find(node)
        if member is None:
            return 0
        return member.run if member.run < run else member.previous_run

    def later_record(self, node: NodeId, run: int) -> bytes | None:
        """Return the signed record of `node` if it is from a later run (start) than `run`, otherwise None."""
        member = self.find(node)
        return member.frame if member is not None and member.run > run else None

    def forget(self, member: Member, time_ms: int) -> list[NodeId]:
        """Move a member to `forgotten`. Return the ids of forgotten members purged for age or capacity."""
        del self.members[member.node]
        member.forgotten_ms = time_ms
        self.add(member)
        purged = [node for node, other in self.forgotten.items() if _can_purge(other, time_ms)]
        purged += list(self.forgotten)[: max(0, len(self.forgotten) - len(purged) - MEMBERS_MAX)]
        for node in purged:
            self.forgotten.pop(node, None)
        return purged

    def restore(self, node: NodeId) -> Member | None:
        """Return a member's row, moving it back to the member list if it was forgotten. None if it is unknown."""
        member = self.forgotten.pop(node, None)
        if member is not None:
            member.forgotten_ms = 0
            self.add(member)
        return self.members.get(node)

    def note_change(self, *nodes: NodeId) -> None:
        """Mark nodes for rehashing after they were added or removed, or their records or reports changed."""
        self._hasher.note_change(*nodes)

    @property
    def digest(self) -> bytes:
        """The hash of the member table.

        It is equal on two nodes exactly if they have the same records and reports.
        """
        return self._hasher.table_hash()

    def bucket_hashes(self) -> bytes:
        """Return the table's concatenated bucket hashes. A member's bucket is the first byte of its id."""
        return self._hasher.bucket_hashes()

    def _hash_input(self, node: NodeId) -> bytes | None:
        """Return the bytes that represent a node in the table digest, or None if it is not listed."""
        me, *own = self._own()
        member = self.members.get(node)
        if node != me and member is None:
            return None
        run, incarnation = own if member is None else member.record_version
        report_set = self.report_sets.get(node)
        seq = report_set.seq.to_bytes(8, "big") if report_set is not None and report_set.run == run else b""
        return node + run.to_bytes(8, "big") + incarnation.to_bytes(8, "big") + seq


def _can_purge(member: Member, time_ms: int) -> bool:
    """Return whether a member was forgotten so long ago that no peer can still hold its old record.

    A member whose record retracts entries is kept, because its retractions must stay in force.
    """
    return time_ms - member.forgotten_ms > FORGOTTEN_KEPT_MS and not member.record.voided

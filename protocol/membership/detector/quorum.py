"""Quorum-based failure detection. Each node derives member states from its own suspicions and from peers' reports.

With up to 64 members, all observe each other (mesh_quorum.py); ring_quorum.py handles larger clusters.
An observer is *in contact* with a member if it has recently received the member's heartbeats. The first rule that
applies determines a member's state:

- left: its own record says so. This is final for that run (one start of the node).
- alive: this node receives bytes from it on a link, regardless of any reports.
- dead: for `refute_s` without interruption, a quorum of the live observers has reported evidence against its
  current run, and no live observer is in contact with it. It stays dead until there is a sign of life. If every
  live observer reports CLOSED, none is left to object, and the quorum need not last.
- stalled: this node finds that the machine is up and only the process is silent; or another observer does, and none
  is in contact. This does not apply if any observer reports CLOSED, because a dying process also looks stalled. The
  state has no time limit unless a proxy may have caused it (observer.py), so a pause alone is no death.
- suspect: this node has some other suspicion, or an observer reports one; or the member was dead, and another
  observer is in contact with it again.
- alive: in all other cases. The member has announced itself and there is no evidence against it; or its link has
  just broken, which is ignored if a new link is up within `relink_s`.

The *live observers* are this node and all members that are neither dead nor left, excluding the subject of the
reports. Members that this node finds CLOSED are excluded too, as are members that it suspects and that a healthy
peer has declared dead. A new node therefore does not wait for the votes of members that died long ago. Members that
are merely silent do count, so the minority side of a network partition never has a quorum.

A *quorum* is more than half of the live observers, and at least two. If this node is the only one, its own CLOSED
is enough, because a refused connection comes from the kernel. Silence is weaker evidence: without a CLOSED report,
the reporters must be more than half of all expected members, including the subject. So neither of two nodes, nor
either half of a cluster, declares the other dead for silence, and all nodes stay writable.

A STALLED report does not count toward a quorum. It delays a quorum of UNREACHABLE reports by extending the
refutation window to `stalled_refute_s`. The delay is bounded because the report may be caused by a proxy that
answers for a dead process. STALLED has no effect against CLOSED.

Only observers that this node is in contact with count, and only their latest heartbeat. A state decision is never
itself reported as evidence.

Refutation: in a full mesh, every byte that a member sends refutes the reports against it. Observers advertise their
contacts through the echoes in their heartbeats, and one live observer in contact prevents a death. A broken path
between two members therefore kills neither while a third reaches both. The two show each other as `suspect` and
name the observers in contact; all other nodes show both as `alive`. A newer record from the subject invalidates all
earlier reports, by whatever path it arrives. The cost is that a death is declared only after the last live observer
has noticed it, which takes at most `silence_s`.

A quiet observer has no recent echoes. One that has a link to the member and does not suspect it therefore gets
`silence_s` from the first report to ask the member. If the member answers, the observer lists it as confirmed, and
is in contact with it until it says otherwise.

An observer with a backlog of unread messages appears to stay in contact with a dead member. Against a quorum of
CLOSED reports, an echo therefore counts from when the echoed heartbeat was sent, not from when it was read. The
send time follows from comparing its timestamp with that of the last heartbeat received locally. If the member is
only unreachable, the detector waits for the slow observer, which may be the one that still has a path to it.

The detector cannot know whether reports are independent. Those of a whole rack may be caused by one broken switch.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from math import inf

import msgspec

from ...config import Config
from ...core.turn import Turn
from ...types import Instant, NodeId
from ..record import PREFIX_BYTES, Echo, Heartbeat
from ..table import Member, MemberState, MemberTable
from ..topology.dialer import Dialer
from .evidence import Evidence, HeartbeatReport

EVALUATION_GAP_S = 0.005
"""The minimum interval between evaluations triggered by peers' reports.

Heartbeats arrive in bursts, so they are evaluated as a batch.
"""
KNOWN_EVIDENCE: dict[int, Evidence] = {evidence.value: evidence for evidence in Evidence}


def is_quorum(live: int, reporters: int, own_evidence: Evidence | None) -> bool:
    """Return whether `reporters` out of `live` observers are enough to declare a member dead.

    If this node is the only observer, its `own_evidence` must be CLOSED.
    """
    if live == 1:
        return own_evidence is Evidence.CLOSED
    return reporters >= max(2, live // 2 + 1)


def is_larger_side(live: int, reporters: int) -> bool:
    """Return whether `reporters` are a majority of the `live` observers plus the reported member."""
    return 2 * reporters > live + 1


class ObserverReport(msgspec.Struct, frozen=True):
    """The failure reports and echoes from one observer's latest heartbeat.

    They are valid until `valid_until_s`. An echo shows that the observer received a member's heartbeat, and expires
    earlier by the age of that heartbeat.
    """

    reports: list[HeartbeatReport] = []
    echoes: dict[bytes, Echo] = {}
    valid_until_s: float = -inf
    suspected: list[bytes] = []
    confirmed: list[bytes] = []
    is_quiet: bool = False
    """Whether the observer has named its neighbors, so that an old echo does not mean that it has lost contact."""

    def contact_until_s(self, prefix: bytes) -> float:
        """Return until when the observer counts as in contact with the member whose id starts with `prefix`.

        Returns -inf if the observer has echoed no heartbeat of that member.
        """
        if prefix in self.confirmed:
            return inf
        echo = self.echoes.get(prefix)
        return self.valid_until_s - echo[2] / 1000 if echo is not None else -inf


EMPTY_REPORT = ObserverReport()
ReportsBySubject = dict[NodeId, dict[NodeId, HeartbeatReport]]
"""Failure reports, indexed by the reported member and then by the reporting observer."""


class ObserverView(msgspec.Struct, frozen=True):
    """A snapshot for the failure detector: the live observers, including this node, and the other observers'
    reports.
    """

    live: frozenset[NodeId]
    latest_reports: dict[NodeId, ObserverReport]
    reports_by_subject: ReportsBySubject

    def reports_on(self, subject: Member) -> dict[NodeId, Evidence]:
        """Return each observer's evidence against the current run of `subject`."""
        return {
            observer: KNOWN_EVIDENCE[report.evidence]
            for observer, report in self.reports_by_subject.get(subject.node, {}).items()
            if report.run == subject.run
            and report.evidence in KNOWN_EVIDENCE
            and observer in self.latest_reports
            and observer != subject.node
        }

    def in_contact_with(self, subject: Member, now_s: float) -> dict[NodeId, float]:
        """Return the observers that still receive heartbeats from `subject`, each with that claim's expiry."""
        prefix = subject.node[:PREFIX_BYTES]
        contact_until = {
            observer: latest.contact_until_s(prefix) for observer, latest in self.latest_reports.items()
        }
        return {o: until_s for o, until_s in contact_until.items() if until_s > now_s and o != subject.node}

    def may_object(self, subject: Member) -> bool:
        """Return whether an observer that has a link to `subject` neither reports nor suspects it yet."""
        prefix, reporters = subject.node[:PREFIX_BYTES], self.reports_on(subject)
        return any(
            prefix in latest.echoes and prefix not in latest.suspected and observer not in reporters
            for observer, latest in self.latest_reports.items()
            if latest.is_quiet
        )


class StateChange(msgspec.Struct, frozen=True):
    """The state that the failure detector assigns to a member, with a reason for operators."""

    member: Member
    state: MemberState
    reason: str

    @property
    def is_new(self) -> bool:
        return (self.state, self.reason) != (self.member.state, self.member.reason)


class QuorumDetector(ABC):
    """Decides member states from local suspicions and the reports of other observers.

    This class holds the decision rule. `MeshDetector` and `RingDetector` differ in how they collect the reports.
    The detector only reads the member table; the caller applies the changes.
    """

    def __init__(self, config: Config, me: NodeId, dialer: Dialer, table: MemberTable) -> None:
        self._config = config
        self._me = me
        self._dialer = dialer
        self._table = table
        self._quorum_since_s: dict[NodeId, float] = {}
        self.reported_s: dict[NodeId, float] = {}
        """Since when peers' heartbeats have reported each member."""
        self._hold_until_s = -inf
        self.deadline_s = -inf
        """The time by which `evaluate` must be called. -inf means at the end of this turn, because local state has
        changed.
        """

    @abstractmethod
    def on_heartbeat(self, observer: NodeId, heartbeat: Heartbeat, now_s: float) -> list[bytes]:
        """Record the failure reports and echoes in an observer's heartbeat.

        Returns the id prefixes of the suspected or dead members with which the observer has newly made contact.
        """

    @abstractmethod
    def request_evaluation(self) -> None:
        """Request an evaluation of member states at the end of this turn, after a suspicion or link changed."""

    @abstractmethod
    def closed_by_others(self, now_s: float) -> list[Member]:
        """Return the members that a peer reports as CLOSED, and whose failure this node has yet to confirm."""

    @abstractmethod
    def is_reported_failed(self, node: NodeId) -> bool:
        """Return whether another observer reports this member as CLOSED or UNREACHABLE."""

    @abstractmethod
    def heard_by_peers(self, members: list[Member], now: Instant) -> list[Member]:
        """Return those of `members` with which a peer is in contact."""

    @abstractmethod
    def evaluate(self, now_s: float) -> list[StateChange]:
        """Evaluate member states, and return the changes to apply to the member table.

        If a state changes, call this again after applying it, because the set of live observers may have changed.
        """

    @abstractmethod
    def _is_silence_conclusive(self, live: int, reporters: int, now_s: float) -> bool:
        """Return whether silence alone justifies declaring a member dead.

        It does only if the other side of a network partition cannot reach the same conclusion about this side.
        """

    @abstractmethod
    def _is_linked(self, member: Member, now_s: float) -> bool:
        """Return whether there is a link to the member. A silent link would already have caused a suspicion."""

    # Reports

    def forget_observer(self, observer: NodeId) -> None:  # noqa: B027
        """Discard the reports that arrived in an observer's heartbeats, because its link has closed."""

    def clear_reports(self, subject: NodeId) -> None:
        """Discard all reports against a member whose newer record has arrived. Observers must report it again."""
        self._quorum_since_s.pop(subject, None)
        self.request_evaluation()

    def publish_reports(self, turn: Turn, run: int, incarnation: int, reports: list[HeartbeatReport]) -> bool:
        """Publish this node's failure reports, if heartbeats do not carry them to all members.

        Returns whether this node must refute reports against itself. In a full mesh, neither is necessary.
        """
        return False

    def on_local_pause(self, lag_s: float, now_s: float) -> None:
        """Exclude a pause of this process, `lag_s` long, from the time that each quorum has lasted.

        After a long pause, also hold off declaring members dead, so that queued messages are read first.
        """
        for subject in self._quorum_since_s:
            self._quorum_since_s[subject] += lag_s
        if lag_s > self._config.lag_hold_s:
            self._hold_until_s = now_s + self._config.lag_hold_s
        self.request_evaluation()

    # Evaluation

    def _evaluate_member(self, member: Member, view: ObserverView, now_s: float) -> StateChange:
        if member.suspicion is None and self._is_linked(member, now_s):
            self._quorum_since_s.pop(member.node, None)
            return StateChange(member, MemberState.ALIVE, "linked")
        evidence_by_observer = view.reports_on(member)
        own_evidence = member.suspicion.confirmed_evidence(now_s) if member.suspicion is not None else None
        if own_evidence is not None:
            evidence_by_observer[self._me] = own_evidence
        elif member.suspicion is not None:
            self._evaluate_by(member.suspicion.valid_from_s)
        live = len(view.live - {member.node})
        in_contact = view.in_contact_with(member, now_s)
        closed = list(evidence_by_observer.values()).count(Evidence.CLOSED)
        if is_quorum(live, closed, own_evidence):
            in_contact = self._without_stale_contacts(in_contact, member, view, now_s)
        self._evaluate_by(max(in_contact.values(), default=inf))
        reporters = sum(evidence is not Evidence.STALLED for evidence in evidence_by_observer.values())
        is_conclusive = Evidence.CLOSED in evidence_by_observer.values() or self._is_silence_conclusive(
            live, reporters, now_s
        )
        has_quorum = is_conclusive and is_quorum(live, reporters, own_evidence) and not in_contact
        if member.state is MemberState.DEAD and not in_contact:
            return StateChange(member, MemberState.DEAD, member.reason)
        objections_until_s = self.reported_s.get(member.node, -inf) + self._config.silence_s
        if has_quorum and now_s < objections_until_s and view.may_object(member):
            has_quorum = False
            self._evaluate_by(objections_until_s)
        window_s = self._refutation_window_s(evidence_by_observer)
        if self._dialer.overlay.is_mesh and closed >= live:
            window_s = self._config.report_delay_s
        if self._has_quorum_lasted(member, has_quorum, window_s, now_s):
            return StateChange(
                member, MemberState.DEAD, self._describe(member, evidence_by_observer, in_contact)
            )
        is_stalled = own_evidence is Evidence.STALLED or (
            Evidence.STALLED in evidence_by_observer.values() and not in_contact
        )
        if is_stalled and Evidence.CLOSED not in evidence_by_observer.values():
            return StateChange(
                member, MemberState.STALLED, self._describe(member, evidence_by_observer, in_contact)
            )
        if (
            member.suspicion is not None
            and member.state is MemberState.ALIVE
            and now_s < member.suspicion.suspect_from_s
        ):
            self._evaluate_by(member.suspicion.suspect_from_s)
            if not evidence_by_observer:
                return StateChange(member, MemberState.ALIVE, member.suspicion.reason)
        if member.suspicion is not None or evidence_by_observer or member.state is MemberState.DEAD:
            return StateChange(
                member, MemberState.SUSPECT, self._describe(member, evidence_by_observer, in_contact)
            )
        return StateChange(member, MemberState.ALIVE, "announced")

    def _without_stale_contacts(
        self, in_contact: dict[NodeId, float], member: Member, view: ObserverView, now_s: float
    ) -> dict[NodeId, float]:
        """Filter out observers that seem in contact with `member` only because they read old heartbeats late."""
        adjusted = dict(in_contact)
        for observer, until_s in in_contact.items():
            if until_s < inf:
                _, timestamp_ms, _ = view.latest_reports[observer].echoes[member.node[:PREFIX_BYTES]]
                adjusted[observer] = min(
                    until_s, member.heartbeat_sent_s(timestamp_ms) + self._config.silence_s
                )
        return {observer: until_s for observer, until_s in adjusted.items() if until_s > now_s}

    def _refutation_window_s(self, evidence_by_observer: dict[NodeId, Evidence]) -> float:
        """Return how long a quorum with this evidence must last before the member is declared dead."""
        kinds = set(evidence_by_observer.values())
        is_disputed = Evidence.STALLED in kinds and Evidence.CLOSED not in kinds
        return self._config.stalled_refute_s if is_disputed else self._config.refute_s

    def _has_quorum_lasted(self, member: Member, has_quorum: bool, window_s: float, now_s: float) -> bool:
        """Track the quorum against a member, and return whether it has lasted `window_s` without interruption."""
        if not has_quorum:
            self._quorum_since_s.pop(member.node, None)
            return False
        due_s = max(self._quorum_since_s.setdefault(member.node, now_s) + window_s, self._hold_until_s)
        if now_s >= due_s:
            del self._quorum_since_s[member.node]
            return True
        self._evaluate_by(due_s)
        return False

    def _evaluate_by(self, at_s: float) -> None:
        self.deadline_s = min(self.deadline_s, at_s)

    def _describe(
        self, member: Member, evidence_by_observer: dict[NodeId, Evidence], in_contact: Iterable[NodeId]
    ) -> str:
        """Describe the evidence against a member for operators.

        Example: `closed: a, c (the link closed and 10.0.0.1:7755 refuses connections)`.
        """
        parts = []
        for kind in Evidence:
            names = self._names(
                observer for observer, evidence in evidence_by_observer.items() if evidence is kind
            )
            if names:
                parts.append(f"{kind.name.lower()}: {names}")
        description = "; ".join(parts)
        if member.suspicion is not None:
            description = (
                f"{description} ({member.suspicion.reason})" if description else member.suspicion.reason
            )
        heard_by = self._names(in_contact)
        return "; ".join(part for part in (description, f"heard by {heard_by}" if heard_by else "") if part)

    def _names(self, observers: Iterable[NodeId]) -> str:
        members = self._table.members
        names = (self._config.name if o == self._me else members[o].record.name for o in observers)
        return ", ".join(sorted(names))

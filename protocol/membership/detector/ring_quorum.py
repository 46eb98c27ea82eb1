"""Failure detection for clusters that are too large for a full mesh.

The rules of quorum.py apply, but only a member's ring neighbors observe it. Their evidence is flooded to all nodes
as `FailureReports` (see ring_messages.py). A quorum is more than half of the observers, and at least two. Each node
computes the observers from its own member table. Tables can differ briefly, so reports from the second-nearest
member on a ring count as well.

A member that is itself reported as failed is not an observer, and the next member on the ring takes its place.
Otherwise a lost part of the cluster could never be declared dead, since most of its observers are lost with it. As
a result, both sides of a network partition have quorums, and the majority side must be identified by another
measure: the fraction of all members that are silent. Observers discover silent members step by step along the
rings, and lose track of some. When many are silent, decisions therefore wait until the fraction is stable, and it
must be well below one half. This wait does not apply if most of this node's failed dials are refused, which shows
that the network works. Decisions also wait after a partition ends, on both of its sides, because the reports that
were made during it are stale, and not all are refuted at once.

A member that is about to be reported by a quorum refutes the reports, as in SWIM. It publishes a newer record,
which spreads as fast as the reports did and invalidates them. A single report indicates a broken path between two
members, and other nodes ignore it.
"""

from math import inf

from ...config import Config
from ...core.effects import Send
from ...core.turn import Turn
from ...types import Instant, LinkId, NodeId
from ..record import Heartbeat
from ..ring_messages import FailureReports, RingReport
from ..table import GONE_STATES, Member, MemberState, MemberTable, ReportSet
from ..topology.dialer import Dialer
from .evidence import FAILURE_EVIDENCE, Evidence, HeartbeatReport
from .quorum import EMPTY_REPORT, KNOWN_EVIDENCE, ObserverView, QuorumDetector, StateChange

EMPTY_VIEW = ObserverView(frozenset(), {}, {})
OBSERVER_DEPTH = 2
"""How many of a member's nearest neighbors, in each direction on each ring, are accepted as its observers."""
GAP_PER_MEMBER_S = 0.0002
"""The delay before the next evaluation, per member just evaluated.

It leaves time for other work when hundreds of members fail at once.
"""

# Thresholds for the fraction of members that are silent. Above `SILENT_FEW`, a network partition may be starting. A
# change of at most `SILENT_STEP` counts as stable. From `SILENT_MAX` upward, no member is declared dead for silence
# alone.
SILENT_FEW = 1 / 8
SILENT_STEP = 1 / 32
SILENT_MAX = 0.45


class RingDetector(QuorumDetector):
    """The failure detector for large clusters.

    It indexes flooded reports, and re-evaluates only the affected members.
    """

    def __init__(self, config: Config, me: NodeId, dialer: Dialer, table: MemberTable) -> None:
        super().__init__(config, me, dialer, table)
        self._overlay = dialer.overlay
        self._ring_reports: dict[NodeId, dict[NodeId, RingReport]] = {}
        self._pending: set[NodeId] = set()
        self._changed_observers: set[NodeId] = set()
        """The members that may have gained or lost the role of observer since the last evaluation."""
        self._evaluate_after_s = self._publish_after_s = 0.0
        self._silent_fraction = 0.0
        """The fraction of members that were silent, as of its last significant change."""
        self._trust_silence_from_s = -inf
        """The time from which silence alone may again get a member declared dead."""
        self._dead_runs: dict[NodeId, int] = {}
        """For each dead member, the id of the run that was declared dead."""
        self._returned_s = -inf
        """When a partition may last have ended.

        That is when a dead member turned out to be alive without having restarted, or when the silence of many
        members ceased to suggest a partition.
        """
        self._deferred: set[NodeId] = set()
        """The members that were evaluated while silence did not count as proof of death.

        They are evaluated again once it does.
        """

    def request_evaluation(self) -> None:
        """Request an evaluation of member states after the minimum gap, so that bursts of changes are batched."""
        self._evaluate_by(self._evaluate_after_s)

    # Choosing observers

    def update_neighbors(self, now_s: float) -> bool:
        """Recompute this node's overlay neighbors if needed, and dial the new ones.

        Returns whether the overlay switched between mesh and rings, in which case the other detector takes over.
        """
        if not self._overlay.is_stale:
            return False
        was_mesh, before = self._overlay.is_mesh, self._overlay.observed
        for node in sorted(self._overlay.recompute(now_s)):
            member = self._table.members.get(node)
            if member is not None and self._dialer.active_link(node) is None:
                member.last_seen_s = max(member.last_seen_s, now_s)
            self._dialer.ensure_link(node, now_s, at_once=self._overlay.has_mass_failure)
        for node in before - self._overlay.observed:
            self._clear_suspicion(node)
        if self._overlay.is_mesh is was_mesh:
            return False
        self.take_over()
        return True

    def _clear_suspicion(self, node: NodeId) -> None:
        """Drop the local suspicion of a member that this node no longer observes. Peers' reports now decide."""
        member = self._table.members.get(node)
        if member is not None and member.suspicion is not None:
            member.suspicion = None
            self._pending.add(node)
            self.request_evaluation()

    def take_over(self) -> None:
        """Queue all members for evaluation, and drop suspicions of those that this node does not observe."""
        for member in self._table.members.values():
            if not self._overlay.observes(member.node):
                member.suspicion = None
        self._pending.update(self._table.members)
        self.request_evaluation()

    # Reports

    def is_known(self, author: NodeId, run: int, seq: int) -> bool:
        """Return whether this `FailureReports` message, or a later one from its author, was already received.

        A message that is not from the author's current run is obsolete, and also counts as known.
        """
        member, report_set = self._table.members.get(author), self._table.report_sets.get(author)
        is_other_run = member is None or member.run != run
        return is_other_run or (report_set is not None and (report_set.run, report_set.seq) >= (run, seq))

    def on_failure_reports(
        self,
        turn: Turn,
        link: LinkId,
        author: NodeId,
        run: int,
        seq: int,
        message: FailureReports,
        frame: bytes,
    ) -> None:
        """Store another observer's new, verified failure reports, and relay them on all other links."""
        self._replace_reports(author, ReportSet(run, seq, tuple(message.reports), frame))
        turn.emit(Send(tuple(other for other in self._dialer.links() if other != link), frame))

    def on_heartbeat(self, observer: NodeId, heartbeat: Heartbeat, now_s: float) -> list[bytes]:
        """Ignore the reports in a heartbeat, because its author also sends them as `FailureReports`."""
        return []

    def publish_reports(self, turn: Turn, run: int, incarnation: int, reports: list[HeartbeatReport]) -> bool:
        self._overlay.tick(turn.now.mono_s)
        self._dialer.close_unused_links(turn)
        if turn.now.mono_s >= self._publish_after_s:
            self._publish_if_changed(turn, run, reports)
        return self.must_refute(self._me, run, incarnation)

    def _publish_if_changed(self, turn: Turn, run: int, reports: list[HeartbeatReport]) -> None:
        current = []
        for report in reports:
            member = self._table.members[NodeId(report.subject)]
            current.append(RingReport(member.node, member.run, member.incarnation, report.evidence))
        report_set = self._table.report_sets.get(self._me, ReportSet(run, 0, (), b""))
        withdrawn = {report for report in report_set.reports if self._is_relevant(report)} - set(current)
        if withdrawn or set(current) - set(report_set.reports):
            self._publish_after_s = turn.now.mono_s + self._config.ring_report_delay_s
            self._replace_reports(self._me, ReportSet(run, report_set.seq + 1, tuple(current), b""))
            self.send_own_reports(turn, *self._dialer.links())

    def send_own_reports(self, turn: Turn, *links: LinkId) -> None:
        """Send this node's latest `FailureReports` message on `links`, if it has published any."""
        report_set = self._table.report_sets.get(self._me)
        if report_set is not None:
            turn.send(links, FailureReports(list(report_set.reports)), seq=report_set.seq)

    def purge(self, node: NodeId) -> None:
        """Discard the reports and detector state of a member that was purged from the member table."""
        self._replace_reports(node, ReportSet(0, 0, (), b""))
        del self._table.report_sets[node]
        self._pending.discard(node)
        self._deferred.discard(node)
        self._dead_runs.pop(node, None)
        self._changed_observers.discard(node)

    # Evaluation

    def clear_reports(self, subject: NodeId) -> None:
        self._pending.add(subject)
        self._changed_observers.add(subject)
        super().clear_reports(subject)

    def on_member_changed(self, node: NodeId) -> None:
        """Queue a member whose state or record changed for evaluation, along with the members it observes."""
        self._pending.add(node)
        self._changed_observers.add(node)
        self.request_evaluation()

    def must_refute(self, me: NodeId, run: int, incarnation: int) -> bool:
        """Return whether this node must publish a newer record to refute failure reports against itself.

        That is the case if one more report could complete a quorum, or if a reporter is considered dead or
        departed.
        """
        for reporter, report in self._ring_reports.get(me, {}).items():
            if (report.run, report.incarnation) == (run, incarnation) and self._is_gone(reporter):
                return True
        evidence = self._reporters(me, run, incarnation).values()
        reporters = sum(kind is not Evidence.STALLED for kind in evidence)
        return reporters >= 2 and reporters >= len(self._overlay.observers_of(me)) // 2

    def closed_by_others(self, now_s: float) -> list[Member]:
        members = self._overlay.subjects(self._table.members)
        unconfirmed = (m for m in members if m.suspicion is None or now_s < m.suspicion.valid_from_s)
        return [m for m in unconfirmed if Evidence.CLOSED in self._reporters_of(m).values()]

    def is_reported_failed(self, node: NodeId) -> bool:
        reports = self._ring_reports.get(node, {})
        return any(
            report.evidence in FAILURE_EVIDENCE for author, report in reports.items() if author != self._me
        )

    def heard_by_peers(self, members: list[Member], now: Instant) -> list[Member]:
        """Return those of `members` that can be assumed to be in contact with their observers.

        Observers report only failures. A member therefore counts as heard if it is alive or not reported as failed,
        and there has been enough time for a report to arrive.
        """
        links = [link for node, link in self._dialer.linked() if self._dialer.is_link_live(node, now.mono_s)]
        delay_s = self._config.unlinked_s
        if not any(now.mono_s >= link.since_s + delay_s for link in links):
            return []
        return [
            member
            for member in members
            if now.mono_s >= member.since_s + delay_s
            and (member.state is MemberState.ALIVE or not self.is_reported_failed(member.node))
        ]

    def evaluate(self, now_s: float) -> list[StateChange]:
        self._note_returns(now_s)
        self._queue_affected_neighbors()
        self._update_silence_trust(now_s)
        to_evaluate = self._pending | self._quorum_since_s.keys() | self._undecided_members()
        self._pending = set()
        self.deadline_s = inf
        self._evaluate_after_s = now_s + max(self._config.report_delay_s, GAP_PER_MEMBER_S * len(to_evaluate))
        changes = []
        for node in sorted(to_evaluate):
            member = self._table.members.get(node)
            if member is not None and member.state is not MemberState.LEFT:
                changes.append(self._evaluate_member(member, self._view_for(member), now_s))
        if now_s < self._trust_silence_from_s:
            self._deferred |= to_evaluate
            self._evaluate_by(self._trust_silence_from_s)
        return [change for change in changes if change.is_new]

    def _note_returns(self, now_s: float) -> None:
        for member in filter(None, map(self._table.members.get, self._changed_observers)):
            if member.state is MemberState.DEAD:
                self._dead_runs[member.node] = member.run
            elif self._dead_runs.pop(member.node, None) == member.run:
                self._returned_s = now_s

    def _update_silence_trust(self, now_s: float) -> None:
        silent = sum(map(self._is_silent, self._ring_reports)) / (self._overlay.live_count + 1)
        if silent <= SILENT_FEW or self._is_mostly_refused():
            if self._silent_fraction > SILENT_FEW:
                self._returned_s = now_s
            self._silent_fraction, self._trust_silence_from_s = 0.0, -inf
        elif silent >= SILENT_MAX:
            self._silent_fraction, self._trust_silence_from_s = silent, inf
        elif abs(silent - self._silent_fraction) > SILENT_STEP or self._trust_silence_from_s == inf:
            self._silent_fraction, self._trust_silence_from_s = silent, now_s + self._config.silent_stable_s
        self._trust_silence_from_s = max(
            self._trust_silence_from_s, self._returned_s + self._config.silent_stable_s
        )
        if now_s >= self._trust_silence_from_s:
            self._pending |= self._deferred
            self._deferred.clear()

    def _is_silence_conclusive(self, live: int, reporters: int, now_s: float) -> bool:
        return now_s >= self._trust_silence_from_s

    def _is_silent(self, node: NodeId) -> bool:
        """Return whether a member that should be running is reported as UNREACHABLE, and by none as CLOSED."""
        member = self._table.members.get(node)
        if member is None or member.state in GONE_STATES:
            return False
        kinds = {
            report.evidence
            for report in self._ring_reports[node].values()
            if (report.run, report.incarnation) == member.record_version
        }
        return Evidence.UNREACHABLE in kinds and Evidence.CLOSED not in kinds

    def _is_mostly_refused(self) -> bool:
        observed = self._overlay.subjects(self._table.members)
        suspicions = [
            member.suspicion
            for member in observed
            if member.suspicion is not None and member.state not in GONE_STATES
        ]
        return 2 * sum(suspicion.is_refused for suspicion in suspicions) > len(suspicions)

    def _evaluate_by(self, at_s: float) -> None:
        super()._evaluate_by(max(at_s, self._evaluate_after_s))

    def _queue_affected_neighbors(self) -> None:
        """Queue for evaluation the reported members whose set of observers may have changed."""
        self._changed_observers |= {
            node
            for node in self._pending
            if self._overlay.set_reported(node, is_reported=self._has_failure_reports(node))
        }
        for node in self._changed_observers:
            nearby = self._overlay.observed_by(node, OBSERVER_DEPTH)
            self._pending.update(other for other in nearby if self._ring_reports.get(other))
        self._changed_observers.clear()

    def _undecided_members(self) -> set[NodeId]:
        """Return the observed members that are neither alive and unsuspected, nor suspected and declared dead."""
        members = self._table.members
        return {
            node
            for node in self._overlay.observed & members.keys()
            if members[node].state
            is not (MemberState.ALIVE if members[node].suspicion is None else MemberState.DEAD)
        }

    def _is_linked(self, member: Member, now_s: float) -> bool:
        """Return whether there is a link to the member that is not silent.

        This node never suspects members that it does not observe, so for those it checks the time of the last
        received byte.
        """
        active = self._dialer.active_link(member.node)
        if active is None or self._overlay.observes(member.node):
            return active is not None
        silent_s = active.last_rx_s + self._config.silence_s
        if now_s < silent_s and self._ring_reports.get(member.node):
            self._pending.add(member.node)
            self._evaluate_by(silent_s)
        return now_s < silent_s

    def _replace_reports(self, author: NodeId, report_set: ReportSet) -> None:
        """Replace an author's failure reports with a newer set, and queue the affected members for evaluation."""
        before = self._table.report_sets.get(author)
        self._table.report_sets[author] = report_set
        self._table.note_change(author)
        old_reports = {report.subject: report for report in before.reports} if before is not None else {}
        new_reports = {report.subject: report for report in report_set.reports}
        is_same_run = before is not None and before.run == report_set.run
        for subject in old_reports.keys() | new_reports.keys():
            if is_same_run and old_reports.get(subject) == new_reports.get(subject):
                continue  # in a mass failure, each report set repeats most of the previous one
            reporters = self._ring_reports.setdefault(NodeId(subject), {})
            reporters.pop(author, None)
            if subject in new_reports:
                reporters[author] = new_reports[subject]
            elif not reporters:
                del self._ring_reports[NodeId(subject)]
            self._pending.add(NodeId(subject))
        self.request_evaluation()

    def _is_relevant(self, report: RingReport) -> bool:
        """Return whether a report still matters: its subject has no newer record, and is neither dead nor left."""
        member = self._table.members.get(NodeId(report.subject))
        order = (report.run, report.incarnation)
        return member is not None and member.record_version == order and member.state not in GONE_STATES

    def _view_for(self, member: Member) -> ObserverView:
        reporters = self._reporters_of(member)
        if len(reporters) + (member.suspicion is not None) < 2:
            return EMPTY_VIEW
        reports = {o: HeartbeatReport(member.node, member.run, kind, False) for o, kind in reporters.items()}
        return ObserverView(
            self._overlay.observers_of(member.node),
            dict.fromkeys(reporters, EMPTY_REPORT),
            {member.node: reports},
        )

    def _reporters_of(self, member: Member) -> dict[NodeId, Evidence]:
        return self._reporters(member.node, member.run, member.incarnation)

    def _reporters(self, subject: NodeId, run: int, incarnation: int) -> dict[NodeId, Evidence]:
        """Return the evidence of each eligible observer against the given run and incarnation of `subject`."""
        reports = self._ring_reports.get(subject)
        if not reports:
            return {}
        observers = self._overlay.observers_of(subject, OBSERVER_DEPTH)
        return {
            observer: KNOWN_EVIDENCE[report.evidence]
            for observer, report in reports.items()
            if (report.run, report.incarnation) == (run, incarnation)
            and observer in observers
            and self._has_current_reports(observer)
            and report.evidence in KNOWN_EVIDENCE
        }

    def _has_current_reports(self, observer: NodeId) -> bool:
        """Return whether an observer's latest reports are from its current run. A restart invalidates them."""
        member = self._table.members.get(observer)
        return member is not None and self._table.report_sets[observer].run == member.run

    def _is_gone(self, node: NodeId) -> bool:
        member = self._table.members.get(node)
        return member is not None and member.state in GONE_STATES

    def _has_failure_reports(self, node: NodeId) -> bool:
        """Return whether any node reports this member's latest record as CLOSED or UNREACHABLE."""
        member = self._table.members.get(node)
        return member is not None and any(
            (report.run, report.incarnation) == member.record_version and report.evidence in FAILURE_EVIDENCE
            for report in self._ring_reports.get(node, {}).values()
        )

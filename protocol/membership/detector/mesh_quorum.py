"""Failure detection in a full mesh, where each heartbeat carries all failure reports of its sender."""

from collections.abc import Sequence
from math import inf

import msgspec

from ...config import Config
from ...types import Instant, NodeId
from ..record import PREFIX_BYTES, Heartbeat, Pace
from ..relays.messages import Contact
from ..relays.routes import Routes
from ..table import GONE_STATES, Member, MemberState, MemberTable
from ..topology.dialer import Dialer
from .evidence import FAILURE_EVIDENCE, Evidence, HeartbeatReport
from .indirect import IndirectRules
from .quorum import (
    EMPTY_REPORT,
    EVALUATION_GAP_S,
    ObserverReport,
    ObserverView,
    QuorumDetector,
    ReportsBySubject,
    StateChange,
    is_larger_side,
)


class MeshDetector(QuorumDetector):
    """The failure detector for clusters of up to 64 members, in which every member observes every other."""

    def __init__(
        self, config: Config, me: NodeId, dialer: Dialer, table: MemberTable, routes: Routes
    ) -> None:
        super().__init__(config, me, dialer, table)
        self._routes, self.indirect = routes, IndirectRules(config, dialer, table, routes)
        self._evaluated_s = -inf
        self._latest_reports: dict[NodeId, ObserverReport] = {}
        self._reports_by_subject: ReportsBySubject = {}
        self._questioned_prefixes: list[bytes] | None = None
        """The id prefixes of members whose liveness is in question, or None for all members.

        Only their echoes in peers' heartbeats are checked for changes.
        """

    def on_heartbeat(self, observer: NodeId, heartbeat: Heartbeat, now_s: float) -> list[bytes]:
        before = self._latest_reports.get(observer, EMPTY_REPORT)
        is_partial = heartbeat.pace == Pace.QUIET
        latest = ObserverReport(
            heartbeat.reports,
            before.echoes if is_partial else heartbeat.echoes_by_prefix,
            before.valid_until_s if is_partial else now_s + self._config.silence_s,
            heartbeat.suspected,
            heartbeat.confirmed,
            is_quiet=before.is_quiet or bool(heartbeat.neighbors),
        )
        self._latest_reports[observer] = latest
        prefixes = self._questioned_prefixes
        if prefixes is None:
            prefixes = list(before.echoes | latest.echoes)
        regained, is_lost = [], False
        for prefix in prefixes:
            until_s, before_s = latest.contact_until_s(prefix), before.contact_until_s(prefix)
            is_lost = is_lost or until_s == -inf < before_s
            if until_s > now_s >= before_s:
                regained.append(prefix)
        reports_changed = latest.reports != before.reports  # false for most heartbeats
        if reports_changed:
            self._reindex_reports(observer, before.reports, latest.reports)
            for report in latest.reports:
                self.reported_s.setdefault(NodeId(report.subject), now_s)
        has_changed = (latest.suspected, latest.confirmed) != (before.suspected, before.confirmed)
        if regained or is_lost or reports_changed or has_changed:
            self.deadline_s = min(self.deadline_s, self._evaluated_s + EVALUATION_GAP_S)
        return regained

    def _reindex_reports(
        self, observer: NodeId, before: Sequence[HeartbeatReport], reports: Sequence[HeartbeatReport]
    ) -> None:
        """Replace an observer's previous failure reports with its new ones in the per-member index."""
        for report in before:
            reporters = self._reports_by_subject.get(NodeId(report.subject), {})
            if reporters.pop(observer, None) is not None and not reporters:
                del self._reports_by_subject[NodeId(report.subject)]
        for report in reports:
            self._reports_by_subject.setdefault(NodeId(report.subject), {})[observer] = report
        for subject in self.reported_s.keys() - self._reports_by_subject.keys():
            del self.reported_s[subject]

    def forget_observer(self, observer: NodeId) -> None:
        latest = self._latest_reports.pop(observer, None)
        if latest is not None:
            self._reindex_reports(observer, latest.reports, ())
            self.request_evaluation()

    def clear_reports(self, subject: NodeId) -> None:
        for observer in self._reports_by_subject.pop(subject, ()):
            latest = self._latest_reports[observer]
            rest = [report for report in latest.reports if report.subject != subject]
            self._latest_reports[observer] = msgspec.structs.replace(latest, reports=rest)
        self.reported_s.pop(subject, None)
        super().clear_reports(subject)

    def request_evaluation(self) -> None:
        self.deadline_s = -inf

    def closed_by_others(self, now_s: float) -> list[Member]:
        unconfirmed = [
            member for member in self._table.members.values() if self._can_learn_about(member, now_s)
        ]
        if not unconfirmed:
            return []
        view = self._observer_view(now_s)
        return [member for member in unconfirmed if Evidence.CLOSED in view.reports_on(member).values()]

    def _can_learn_about(self, member: Member, now_s: float) -> bool:
        if member.suspicion is None:
            return self._dialer.active_link(member.node) is None and self._routes.observes(member)
        return member.suspicion.evidence is not None and now_s < member.suspicion.valid_from_s

    def is_reported_failed(self, node: NodeId) -> bool:
        members = self._table.members
        return any(
            report.evidence in FAILURE_EVIDENCE
            and observer in members
            and members[observer].suspicion is None
            for observer, report in self._reports_by_subject.get(node, {}).items()
        )

    def heard_by_peers(self, members: list[Member], now: Instant) -> list[Member]:
        view = self._observer_view(now.mono_s)
        return [
            member
            for member in members
            if view.in_contact_with(member, now.mono_s)
            or Contact.LINKED in self._routes.contacts_with(member).values()
        ]

    def evaluate(self, now_s: float) -> list[StateChange]:
        self.deadline_s, self._evaluated_s = inf, now_s
        self._routes.refresh(now_s)
        view = self._observer_view(now_s)
        if self._routes.has_nat:
            return self._evaluate_with_nat(view, now_s)
        reported = {
            subject
            for subject, reports in self._reports_by_subject.items()
            if not view.latest_reports.keys().isdisjoint(reports)
        }
        self._questioned_prefixes, changes = [], []
        for member in self._table.members.values():
            if member.state is MemberState.ALIVE and member.suspicion is None and member.node not in reported:
                self._quorum_since_s.pop(member.node, None)
            elif member.state is not MemberState.LEFT:
                self._questioned_prefixes.append(member.node[:PREFIX_BYTES])
                changes.append(self._evaluate_member(member, view, now_s))
        return [change for change in changes if change.is_new]

    def on_local_pause(self, lag_s: float, now_s: float) -> None:
        self.indirect.on_local_pause(lag_s, now_s)
        super().on_local_pause(lag_s, now_s)

    def _evaluate_with_nat(self, view: ObserverView, now_s: float) -> list[StateChange]:
        self.indirect.begin_evaluation(now_s)
        self._questioned_prefixes, changes = [], []
        for member in self._table.members.values():
            if member.state is MemberState.LEFT:
                continue
            is_certain = member.node in self._dialer.overlay.routes or (
                member.suspicion is None and self._is_linked(member, now_s)
            )
            if not is_certain:
                self._questioned_prefixes.append(member.node[:PREFIX_BYTES])
            decided = self._evaluate_member(member, view, now_s)
            has_echo = not is_certain and bool(view.in_contact_with(member, now_s))
            changes.append(self.indirect.revise(decided, now_s, has_echo=has_echo))
        self._evaluate_by(self.indirect.deadline_s)
        return [change for change in changes if change.is_new]

    def _observer_view(self, now_s: float) -> ObserverView:
        members = self._table.members
        latest_reports = {
            observer: latest
            for observer, latest in self._latest_reports.items()
            if observer in members
            and members[observer].suspicion is None
            and members[observer].state not in GONE_STATES
        }
        declared_dead = {
            subject
            for subject, reports in self._reports_by_subject.items()
            if subject in members
            and any(
                report.is_dead and report.run == members[subject].run and o in latest_reports
                for o, report in reports.items()
            )
        }
        live = {
            member.node
            for member in members.values()
            if member.state not in GONE_STATES and not _is_presumed_dead(member, declared_dead, now_s)
        }
        return ObserverView(frozenset(live | {self._me}), latest_reports, self._reports_by_subject)

    def _is_silence_conclusive(self, live: int, reporters: int, now_s: float) -> bool:
        return is_larger_side(live, reporters)

    def _is_linked(self, member: Member, now_s: float) -> bool:
        return self._dialer.direct_link(member.node) is not None


def _is_presumed_dead(member: Member, declared_dead: set[NodeId], now_s: float) -> bool:
    if member.suspicion is None:
        return False
    return member.suspicion.confirmed_evidence(now_s) is Evidence.CLOSED or member.node in declared_dead

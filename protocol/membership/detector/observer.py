"""The local half of the failure detector: monitors links and dial results, and decides which members to suspect.

Members send heartbeats on their *links*, the TCP connections between them (membership/heartbeats/sender.py), so a
silent link is a reason for suspicion. A sign of life is a byte on a link, an answered probe or a new member record.
This module evaluates all other observations, and turns them into *evidence*: CLOSED if the member's process is gone,
STALLED if only its machine responds, and UNREACHABLE if nothing does. It never declares a member dead, because that
takes a quorum (quorum.py).

- A link breaks: the member is suspected and dialed at once. The result of the dial may be evidence (evidence.py).
- A link is silent: after `probe_after_s` the member is probed on a second connection, and again every
  `redial_stalled_s`. After `silence_s` it is suspected with evidence: STALLED if a probe has connected or the
  peer's kernel still acknowledges, otherwise UNREACHABLE. While that kernel acknowledges, the first probe waits for
  `probe_acknowledged_s`. The link stays open, because TCP may recover, which is the fastest refutation. It is
  closed when the peer is declared dead or after `silent_link_close_s`, and then dialing resumes.
- Probes are answered while the link stays silent: the link has failed and the member has not, so it is dialed
  again.

Bytes on a link clear a suspicion, but an answered dial does not. A member that answers dials and then sends nothing
is not stalled. Its network path works in one direction only, or for small packets only. It stays suspected without
evidence, so its state does not flap.

Evidence other than CLOSED has a grace period. It counts once the member has given no sign of life for `silence_s`,
plus `first_contact_s` if its current run has never been in contact. It counts at once if another observer reports
the member as CLOSED. CLOSED remains until there is a sign of life, because no other event at that address can bring
the run back.

A member's `dead_after_s` replaces `silence_s` in the grace period. So does this node's own, because the silence may
be an outage of its own link, unless a peer that it hears reports the member too.

A TCP proxy accepts and acknowledges on behalf of a dead member. If the member's last link or its address may have
one, STALLED therefore lasts only for `silent_link_close_s`. A connection to an address that is not the member's
shows nothing.

A node considers itself isolated (`is_isolated`) if it expects at least two other members, receives from none, and
finds more than half of them unreachable. It does not report them as unreachable. When contact resumes, it resets
its suspicions as after a start, so no member is blamed for the outage.

A node that was paused has observed nothing in that time. A timer that fires late reveals the pause. All members'
timeouts are extended by its length, and dials that timed out during it are ignored. A refused connection still
counts, because it came from the kernel.

A proxy changes the dialer's port, while most NAT routers keep it. Both ends therefore compare that port in the
handshake, to find out whether the link may have a proxy.
"""

from collections.abc import Callable
from math import inf

import msgspec

from ...config import Config
from ...core.effects import Dial, DialOutcome
from ...core.turn import Turn
from ...errors import CloseReason
from ...inputs import DialFailed
from ...limits import ADDRESSES_PROBED_MAX, FAILURE_REPORTS_MAX
from ...network_profile import slack_s
from ...types import NodeId
from ..relays.routes import Routes
from ..table import FAILED_PROBES_MIN, GONE_STATES, Member, MemberState, MemberTable
from ..topology.active_link import ActiveLink
from ..topology.dialer import Dialer
from .evidence import Evidence, HeartbeatReport, Suspicion, classify_dial_failure

TIMED_OUT = (DialOutcome.UNREACHABLE, DialOutcome.STALLED, DialOutcome.UNRESOLVED)
SILENT_ANSWERS_MAX = 4
"""How many dials a member may answer without sending anything on its link before redialing stops.

After that, it gets a new link only when the old one is closed.
"""
STALLED_PROBES_MIN = 4
"""The number of probes of a healthy member's address after which an unanswered handshake counts as a failure.

With fewer probes, the member may only be busy.
"""
STILL_ACKING_REASON = "the member's process sends nothing, but its machine still acknowledges TCP packets"


class Observer:
    """Maintains this node's suspicions of other members, and records their signs of life in the member table."""

    def __init__(
        self,
        config: Config,
        dialer: Dialer,
        table: MemberTable,
        routes: Routes,
        is_reported_failed: Callable[[NodeId], bool],
    ) -> None:
        self._config = config
        self._dialer = dialer
        self._table = table
        self._routes = routes
        self.deadline_s = inf
        """The time by which `check_links` must be called."""
        self.is_isolated = False
        self._last_input_s = inf
        self._resumed_s = -inf
        self._sent_reports: list[HeartbeatReport] = []
        self._proxied: set[NodeId] = set()
        """The peers whose last direct link may have led through a TCP proxy."""
        self._proxied_addresses: set[NodeId] = set()
        """The peers whose last connection dialed by this node, a link or a probe, may have led through a proxy."""
        self._is_reported_failed = is_reported_failed
        """Returns whether a peer that this node does not suspect reports a member as failed."""

    def start(self, now_s: float) -> None:
        """Start the silence timers of the members loaded from the store, which must prove to be alive again."""
        for member in self._dialer.overlay.subjects(self._table.members):
            member.last_seen_s = now_s
            if member.state is MemberState.SUSPECT:
                member.suspicion = Suspicion("the member was not reached since this node started")

    def compensate_pause(self, now_s: float, due_s: float = -inf) -> float:
        """Detect a pause of this process, and extend all members' timeouts by its length.

        Called for every input, with the time for which a timer was set. Returns the length of the pause in seconds,
        or 0 if it is negligible.
        """
        period_s = self._config.heartbeat_s
        lag_s = now_s - max(self._last_input_s + period_s, due_s) - 0.2 * period_s
        self._last_input_s = now_s
        if lag_s <= self._config.lag_credit_s:
            return 0.0
        self._resumed_s = now_s
        for _, active in self._dialer.linked():
            active.last_rx_s += lag_s
            active.heard_s += lag_s
        for member in self._table.members.values():
            member.last_seen_s += lag_s
            if member.suspicion is not None:
                member.suspicion = msgspec.structs.replace(
                    member.suspicion, valid_from_s=member.suspicion.valid_from_s + lag_s
                )
        return lag_s

    # Signs of life

    def on_record(self, member: Member, now_s: float, *, restarted: bool) -> None:
        """Treat a newer member record as a sign of life, whichever peer relayed it."""
        seen_s = now_s + slack_s(member.record.dead_after_s)
        member.last_seen_s, member.suspicion = seen_s if restarted else max(member.last_seen_s, seen_s), None
        member.excused_s = 0.0
        if restarted:
            member.had_contact = False
        elif member.state is MemberState.DEAD:
            member.refuted_s = now_s

    def note_path(self, node: NodeId, *, may_be_proxied: bool, is_link: bool, is_dialed: bool) -> None:
        """Record whether a new direct link or a probe may end at a TCP proxy instead of the peer's machine."""
        for peers, applies in ((self._proxied, is_link), (self._proxied_addresses, is_dialed)):
            if applies and may_be_proxied:
                peers &= {
                    peer for peer in peers if peer in self._table.members or self._dialer.active_link(peer)
                }
                peers.add(node)
            elif applies:
                peers.discard(node)

    def on_link_up(self, member: Member, dialled: str | None, now_s: float) -> None:
        self._note_dial_answered(member, now_s)
        self.note_reached(member, member.run, dialled)

    def on_bytes_received(self, member: Member | None, active: ActiveLink, until_s: float) -> None:
        """Record traffic on a link, as a sign of life until `until_s` of the member, if it is its current run."""
        active.last_rx_s, active.answered_probes = until_s, 0
        if member is not None and member.run == active.run:
            self._mark_alive(member, until_s)

    def on_heartbeat(self, member: Member, active: ActiveLink) -> None:
        """Record a member's heartbeat and update its minimum round-trip time.

        The minimum rises only slowly, so that a stall barely affects it.
        """
        member.last_heartbeat = (active.run, active.timestamp_ms, active.heartbeat_received_s)
        if active.rtt_ms is not None:
            member.rtt_ms = min(active.rtt_ms, (member.rtt_ms or active.rtt_ms) * 1.25 + 0.1)

    def on_probe_answered(self, turn: Turn, member: Member, run: int, address: str) -> None:
        """Handle a successful liveness probe, and redial the member if its link is missing or stays silent."""
        now_s = turn.now.mono_s
        had_evidence = member.suspicion is not None and member.suspicion.confirmed_evidence(now_s) is not None
        self.note_reached(member, run, address)
        active = self._dialer.active_link(member.node)
        is_silent = active is None or now_s - active.last_rx_s >= self._config.probe_after_s
        if run == member.run and is_silent:
            self._note_dial_answered(member, now_s)
        if active is None:
            self._dialer.ensure_link(member.node, now_s, at_once=True)
            return
        active.probe_started_s = None
        if active.via is not None:  # a direct link replaces the relayed one
            turn.emit(Dial(address, member.node, self._dialer.connect_timeout_s(member)))
        if not is_silent or active.via is not None:
            return
        active.answered_probes += 1
        if run != active.run or (
            member.silent_answers <= SILENT_ANSWERS_MAX and (active.answered_probes > 1 or had_evidence)
        ):
            active.answered_probes = 0
            turn.emit(Dial(address, member.node, self._dialer.connect_timeout_s(member)))

    def note_reached(self, member: Member, run: int, address: str | None) -> None:
        """Remember that the member's current run has answered at its advertised address, if both match."""
        if run == member.run and address == member.record.address:
            member.reached = (run, address)

    def probe_address(self, turn: Turn, member: Member) -> None:
        """Probe a linked member's advertised address, unless the member has already answered there.

        A later refused connection proves a crash only at an address that has answered before. Few probes run at a
        time, and they are delayed when many nodes start together. A small cluster probes immediately: with two
        nodes, one that is killed before the probe would never be declared dead.
        """
        active = self._dialer.active_link(member.node)
        endpoint = (member.run, member.record.address)
        if active is None or active.run != member.run or (member.reached == endpoint and active.via is None):
            return
        if turn.now.mono_s < member.next_probe_s or not self._dialer.is_warmed_up(active, turn.now.mono_s):
            return
        if (
            sum(other.probe_started_s is not None for _, other in self._dialer.linked())
            < ADDRESSES_PROBED_MAX
        ):
            member.next_probe_s = turn.now.mono_s + self._config.reprobe_s * 2**member.probe_attempts
            member.probe_attempts = min(member.probe_attempts + 1, 8)
            self._probe(turn, member, active)

    # Suspicions

    def on_link_lost(self, member: Member, close_reason: str, now_s: float) -> None:
        """Suspect a member whose link broke. A broken link is not evidence; the redial that follows may be."""
        if member.suspicion is None and self._dialer.overlay.observes(member.node):
            reason = f"the link broke ({close_reason}); reconnecting"
            member.suspicion = Suspicion(reason, suspect_from_s=now_s + self._config.relink_s)

    def on_dial_failed(self, turn: Turn, member: Member, failed: DialFailed) -> None:
        """Update the suspicion of a member after a failed dial or probe."""
        now_s = turn.now.mono_s
        if failed.probe and failed.outcome is DialOutcome.STALLED:
            member.port_seen_open = (member.run, failed.address)  # killed during the probe, or very busy
        active = self._dialer.active_link(member.node)
        since_s = self._dialer.dial_started_s(member.node)
        if failed.probe != (active is not None) or since_s is None:
            return  # the result is obsolete: a link came up or closed in the meantime
        if active is not None:
            active.probe_started_s, active.probe_due_s = None, now_s + self._config.redial_stalled_s
            self.deadline_s = min(self.deadline_s, active.probe_due_s)
        spans_local_pause = failed.outcome in TIMED_OUT and since_s < self._resumed_s
        was_seen_recently = active is not None and now_s < member.last_seen_s + self._config.probe_after_s
        has_moved = failed.address != member.record.address
        if spans_local_pause or has_moved or (active is not None and active.via is not None):
            return
        may_be_busy = failed.outcome is DialOutcome.STALLED and member.probe_attempts < STALLED_PROBES_MIN
        if not was_seen_recently:
            self._suspect(member, failed, now_s)
        elif active is not None and active.address is None and not may_be_busy:
            member.failed_probes += 1 if failed.outcome in TIMED_OUT else FAILED_PROBES_MIN

    def check_links(self, turn: Turn) -> bool:
        """Probe silent links and close timed-out ones. Return whether any member is newly suspected."""
        self.deadline_s = inf
        has_new = False
        for node, active in self._dialer.linked():
            member = self._table.members.get(node)
            if member is not None and active.timestamp_ms:
                self.probe_address(turn, member)
            if active.via is not None:
                continue  # its silence may be the relay's
            if turn.now.mono_s < active.last_rx_s + self._config.heartbeat_s:
                continue  # heartbeats/sender.py has a timer for when it is overdue
            if turn.now.mono_s >= self._close_s(member, active, turn.now.mono_s):
                turn.close_link(
                    active.link,
                    CloseReason.TIMEOUT,
                    f"nothing arrived within {self._config.silent_link_close_s:.0f} s",
                )
                continue
            if member is not None and member.run == active.run and self._dialer.overlay.observes(node):
                has_new |= self._check_link(turn, member, active)
        return has_new

    def _close_s(self, member: Member | None, active: ActiveLink, now_s: float) -> float:
        """Return when to close a silent link, or infinity to keep it open.

        A link to a member that cannot be dialed stays open while the member's kernel acknowledges data, unless it may
        lead through a proxy. Those acknowledgments are the only sign that the member is paused and not dead.
        """
        close_s = active.last_rx_s + self._config.silent_link_close_s
        if now_s < close_s or member is None or member.node in self._proxied:
            return close_s
        is_undialable = member.record.is_behind_nat or not member.is_dialable
        return inf if is_undialable and self._dialer.is_acknowledged(member.node, now_s) else close_s

    def confirm_evidence(self, member: Member, now_s: float) -> None:
        """End the grace period of the local evidence against a member that another observer reports as CLOSED."""
        suspicion = member.suspicion
        if suspicion is not None and suspicion.evidence is not None and now_s < suspicion.valid_from_s:
            member.suspicion = msgspec.structs.replace(suspicion, valid_from_s=now_s)

    def check_isolation(self, turn: Turn) -> None:
        """Update `is_isolated`, and reset suspicions when this node's isolation from the cluster ends.

        Called when suspicions have changed or the grace period of some evidence has elapsed.
        """
        is_isolated = self._appears_isolated(turn.now.mono_s)
        if is_isolated == self.is_isolated:
            return
        self.is_isolated = is_isolated
        turn.log("node.isolated" if is_isolated else "node.rejoined")
        for member in self._table.members.values():
            if (
                not is_isolated
                and member.suspicion is not None
                and member.suspicion.evidence is not Evidence.CLOSED
            ):
                member.had_contact = False
                if not member.record.is_behind_nat:  # it is dialed again, and gets the full time to answer
                    member.excused_s += turn.now.mono_s - member.last_seen_s
                    member.last_seen_s = turn.now.mono_s
                member.suspicion = Suspicion("the member was not reached since this node was isolated")

    def _appears_isolated(self, now_s: float) -> bool:
        """Return whether no observed member has a healthy link, and more than half of them are unreachable.

        At least two members must be expected. Dead, departed and CLOSED members are not counted.
        """
        evidence = []
        for member in self._dialer.overlay.subjects(self._table.members):
            if member.state in GONE_STATES:
                continue
            if member.suspicion is not None:
                evidence.append(member.suspicion.confirmed_evidence(now_s))
            elif self._dialer.active_link(member.node) is not None:
                return False
        expected = len(evidence) - evidence.count(Evidence.CLOSED)
        return expected >= 2 and 2 * evidence.count(Evidence.UNREACHABLE) > expected

    # Reports

    def has_urgent_reports(self, now_s: float) -> bool:
        """Return whether a new or withdrawn failure report must be sent before the next regular heartbeat.

        A STALLED report can normally wait, because it does not claim a failure. It is urgent if other observers
        report that member as failed, because it delays their decision to declare it dead.
        """
        sent = {(NodeId(report.subject), report.run, report.evidence) for report in self._sent_reports}
        changes = sent ^ {
            (NodeId(report.subject), report.run, report.evidence) for report in self._reports(now_s)
        }
        return any(
            kind != Evidence.STALLED or self._is_reported_failed(subject) for subject, _, kind in changes
        )

    def reports_to_send(self, now_s: float) -> list[HeartbeatReport]:
        """Return this node's current failure reports, and remember them as sent."""
        self._sent_reports = self._reports(now_s)
        return self._sent_reports

    def _reports(self, now_s: float) -> list[HeartbeatReport]:
        """Build reports from the confirmed evidence, starting with members that are not declared dead yet."""
        reports = []
        for member in self._dialer.overlay.subjects(self._table.members):
            evidence = member.suspicion.confirmed_evidence(now_s) if member.suspicion is not None else None
            if evidence is not None and not (self.is_isolated and evidence is Evidence.UNREACHABLE):
                reports.append(
                    HeartbeatReport(member.node, member.run, evidence, member.state is MemberState.DEAD)
                )
        return sorted(reports, key=lambda report: (report.is_dead, report.subject))[:FAILURE_REPORTS_MAX]

    def _mark_alive(self, member: Member, now_s: float) -> None:
        member.last_seen_s = now_s
        member.had_contact = True
        member.suspicion = None
        member.silent_answers = 0
        member.excused_s = 0.0

    def _note_dial_answered(self, member: Member, now_s: float) -> None:
        member.last_seen_s = max(member.last_seen_s, now_s + slack_s(member.record.dead_after_s))
        member.had_contact, member.excused_s = True, 0.0
        member.silent_answers += 1
        if member.suspicion is not None:
            reason = "the member accepts connections, but sends nothing on its link"
            member.suspicion = Suspicion(reason, suspect_from_s=now_s + self._config.relink_s)

    def _suspect(self, member: Member, failed: DialFailed, now_s: float) -> None:
        is_closed = member.suspicion is not None and member.suspicion.evidence is Evidence.CLOSED
        if is_closed or not (self._dialer.overlay.observes(member.node) and self._routes.observes(member)):
            return
        was_reached = (member.run, failed.address) in (member.reached, member.port_seen_open)
        is_foreign = member.is_dialable is False
        evidence, reason = classify_dial_failure(failed, was_reached=was_reached and not is_foreign)
        if evidence is Evidence.UNREACHABLE and member.record.is_behind_nat and not member.is_dialable:
            reason = "it has not connected, and cannot be dialed behind NAT"
        may_be_proxy = (member.node in self._proxied or member.node in self._proxied_addresses) and (
            now_s >= member.last_seen_s + self._config.silent_link_close_s
        )
        if evidence is Evidence.STALLED and (is_foreign or may_be_proxy):
            evidence, reason = Evidence.UNREACHABLE, f"{reason}; a proxy may have accepted the connection"
        if evidence is Evidence.UNREACHABLE and self._dialer.is_acknowledged(member.node, now_s):
            evidence, reason = Evidence.STALLED, f"{STILL_ACKING_REASON}; {reason}"
        if evidence is Evidence.STALLED and member.silent_answers:
            evidence = None
        grace_s = 0.0 if member.had_contact else self._config.first_contact_s
        due_s = member.last_seen_s + self._config.silence_s + grace_s
        own_s = 0.0 if self._is_reported_failed(member.node) else self._config.outage_s
        tolerated_s = member.last_seen_s + max(member.record.dead_after_s, own_s) + grace_s
        match evidence:
            case Evidence.CLOSED:
                valid_from_s = now_s
            case Evidence.UNREACHABLE:
                valid_from_s = max(due_s, tolerated_s)
            case Evidence.STALLED:
                valid_from_s = due_s
            case None:
                valid_from_s = inf
        # When many nodes start together, a first dial may time out. Do not show a new member as suspect during its
        # grace period.
        can_wait = failed.outcome in TIMED_OUT and not member.had_contact
        is_refused = failed.outcome is DialOutcome.REFUSED
        member.suspicion = Suspicion(reason, evidence, valid_from_s, due_s if can_wait else -inf, is_refused)

    def _check_link(self, turn: Turn, member: Member, active: ActiveLink) -> bool:
        config = self._config
        now_s = turn.now.mono_s
        node = member.node
        after_s = config.probe_after_s
        if now_s >= member.last_seen_s + after_s and self._dialer.is_acknowledged(member.node, now_s):
            after_s = config.probe_acknowledged_s
        probe_s = max(member.last_seen_s + after_s, active.probe_due_s)
        suspect_s = member.last_seen_s + config.silence_s
        if now_s >= probe_s and active.probe_started_s is None:
            self._probe(turn, member, active)
        stalled_s = member.last_seen_s + config.stalled_s
        was_unsuspected = member.suspicion is None
        if (
            was_unsuspected
            and now_s >= stalled_s
            and not member.silent_answers
            and self._dialer.is_acknowledged(node, now_s)
        ):
            member.suspicion = Suspicion(STILL_ACKING_REASON, Evidence.STALLED, now_s)
        elif was_unsuspected and now_s >= suspect_s:
            member.suspicion = Suspicion("the member has gone silent")
        if active.probe_started_s is None:
            self.deadline_s = min(self.deadline_s, probe_s)
        if member.suspicion is None:
            self.deadline_s = min(self.deadline_s, stalled_s if now_s < stalled_s else suspect_s)
        self.deadline_s = min(self.deadline_s, self._close_s(member, active, now_s))
        return was_unsuspected and member.suspicion is not None

    def _probe(self, turn: Turn, member: Member, active: ActiveLink) -> None:
        if active.probe_started_s is None:
            active.probe_started_s = turn.now.mono_s
            timeout_s = self._dialer.connect_timeout_s(member)
            turn.emit(Dial(member.record.address, member.node, timeout_s, probe=True))

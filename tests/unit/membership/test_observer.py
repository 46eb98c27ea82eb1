"""Tests of one node's own failure observations: probes, dial outcomes, and when they become evidence."""

from math import inf

import pytest
from msgspec.structs import replace

from peernode.protocol.core.effects import Dial, DialOutcome, Disconnect
from peernode.protocol.membership.detector.evidence import Evidence, Suspicion, TcpAckState
from peernode.protocol.membership.table import MemberState
from peernode.protocol.membership.topology.active_link import ActiveLink
from peernode.protocol.membership.topology.dialer import DialInFlight, ScheduledDial

from ..fixtures.detector import CONFIG, RUN, DetectorRig, node, turn_at

CLOSED, UNREACHABLE, STALLED = Evidence
SILENCE_S = CONFIG.silence_s


def unlinked(name: str = "x") -> DetectorRig:
    """Return a rig in which one member was last seen at 0 s, and has been unlinked and dialled since 0.1 s."""
    rig = DetectorRig("ax")
    rig.dialer.by_node[node(name)] = DialInFlight(0, 0.1)
    return rig


EVIDENCE_BY_OUTCOME = {
    # (dial outcome, address was reached before): (evidence, time from which it is valid)
    (DialOutcome.REFUSED, True): (CLOSED, 0.5),
    (DialOutcome.REFUSED, False): (UNREACHABLE, SILENCE_S),
    (DialOutcome.UNREACHABLE, True): (UNREACHABLE, SILENCE_S),
    (DialOutcome.UNREACHABLE, False): (UNREACHABLE, SILENCE_S),
    (DialOutcome.UNEXPECTED_PEER, True): (UNREACHABLE, SILENCE_S),
    (DialOutcome.SELF, True): (UNREACHABLE, SILENCE_S),
    (DialOutcome.STALLED, True): (STALLED, SILENCE_S),
    (DialOutcome.FAULT, True): (None, inf),
}


@pytest.mark.parametrize(("case", "found"), EVIDENCE_BY_OUTCOME.items(), ids=lambda case: str(case[0]))
def test_dial_outcome_determines_evidence(
    case: tuple[DialOutcome, bool], found: tuple[Evidence | None, float]
) -> None:
    """A refusal means `CLOSED` only where the member's run was reached before. A silent accept is `STALLED`."""
    rig = unlinked()
    outcome, was_reached = case
    if not was_reached:
        rig["x"].reached = None
    rig.fail_dial("x", outcome, now_s=0.5)

    suspicion = rig["x"].suspicion
    assert suspicion is not None
    assert (suspicion.evidence, suspicion.valid_from_s) == found


@pytest.mark.parametrize("outcome", [DialOutcome.UNREACHABLE, DialOutcome.REFUSED, DialOutcome.SELF])
@pytest.mark.parametrize("is_neighbor", [False, True])
def test_a_private_address_is_a_reason_only_in_its_network(outcome: DialOutcome, is_neighbor: bool) -> None:
    """A dial to a member behind NAT fails even while that runs, so its failure explains nothing."""
    rig = unlinked()
    rig["x"].record = replace(rig["x"].record, is_behind_nat=True)
    if not is_neighbor:
        rig["x"].reached = None
    rig.fail_dial("x", outcome, now_s=0.5)

    assert rig["x"].suspicion is not None
    assert ("x:1" in rig["x"].suspicion.reason) is is_neighbor


def test_an_address_where_another_run_was_reached_proves_nothing() -> None:
    """A refusal where only an earlier run was reached is not `CLOSED`: the member may have restarted elsewhere."""
    rig = unlinked()
    rig["x"].reached = (RUN - 1, "x:1")
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=0.5)

    assert rig["x"].suspicion is not None
    assert rig["x"].suspicion.evidence is UNREACHABLE


def test_never_contacted_member_gets_longer_grace_period() -> None:
    """A member that was never contacted gets more time: it may be starting, or dialling us from behind NAT."""
    rig = unlinked()
    rig["x"].had_contact = False
    rig.fail_dial("x", DialOutcome.UNREACHABLE, now_s=0.5)

    suspicion = rig["x"].suspicion
    assert suspicion is not None
    assert suspicion.valid_from_s == SILENCE_S + CONFIG.first_contact_s


@pytest.mark.parametrize(
    ("outcome", "said"), [(DialOutcome.UNREACHABLE, "alive"), (DialOutcome.REFUSED, "suspect")]
)
def test_a_newcomer_is_not_suspect_because_a_first_dial_took_too_long(
    outcome: DialOutcome, said: str
) -> None:
    """A first dial often times out when many nodes start together, so a new member keeps its grace period."""
    rig = DetectorRig("xy")
    rig["x"].had_contact = False
    rig.suspect("x", None)
    rig.fail_dial("x", outcome, now_s=0.6)
    assert rig.evaluate(0.7) == f"{said} alive"
    assert rig.evaluate(CONFIG.silence_s + CONFIG.first_contact_s) == "suspect alive"


def test_corroborated_evidence_skips_grace_period() -> None:
    """Local evidence becomes valid at once when another observer reports the member as `CLOSED`."""
    rig = unlinked()
    rig["x"].had_contact, rig["x"].reached = False, None
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=0.5)
    rig.observer.confirm_evidence(rig["x"], 0.6)

    assert rig["x"].suspicion is not None
    assert rig["x"].suspicion.confirmed_evidence(0.6) is UNREACHABLE


def test_corroboration_does_not_turn_suspicion_into_evidence() -> None:
    """A rejected handshake shows that a process is listening, so another observer's report adds no evidence."""
    rig = unlinked()
    rig.fail_dial("x", DialOutcome.FAULT, now_s=0.5)
    rig.observer.confirm_evidence(rig["x"], 0.6)

    assert rig["x"].suspicion is not None
    assert rig["x"].suspicion.confirmed_evidence(99.0) is None


def test_closed_evidence_survives_later_dial_outcomes() -> None:
    """A run that was found `CLOSED` stays so, even if another process later uses its address."""
    rig = unlinked()
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=0.5)
    closed = rig["x"].suspicion
    for outcome in (DialOutcome.STALLED, DialOutcome.UNREACHABLE, DialOutcome.UNEXPECTED_PEER):
        rig.fail_dial("x", outcome, now_s=5.0)

    assert rig["x"].suspicion == closed


def test_member_accepting_connections_is_no_longer_unreachable() -> None:
    """When a dial connects again, the failure report changes from `UNREACHABLE` to `STALLED`."""
    rig = unlinked()
    rig.fail_dial("x", DialOutcome.UNREACHABLE, now_s=2.0)
    assert [report.evidence for report in rig.observer.reports_to_send(2.0)] == [UNREACHABLE]
    rig.fail_dial("x", DialOutcome.STALLED, now_s=3.0)

    assert rig.observer.has_urgent_reports(3.0)
    assert [report.evidence for report in rig.observer.reports_to_send(3.0)] == [STALLED]


@pytest.mark.parametrize("is_threatened", [True, False])
def test_stall_report_is_urgent_only_if_member_may_be_declared_dead(is_threatened: bool) -> None:
    """A stall is reported immediately only if the report could delay a member from being declared dead.

    An overloaded node keeps detecting stalls, and reporting each at once would load the whole cluster.
    """
    rig = unlinked()
    rig.fail_dial("x", DialOutcome.STALLED, now_s=2.0)
    rig.is_reported_failed = is_threatened

    assert rig.observer.has_urgent_reports(2.0) is is_threatened


def test_dial_failure_at_outdated_address_is_ignored() -> None:
    """A failed dial to a member's previous address raises no suspicion."""
    rig = unlinked()
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=0.5, at="elsewhere:1")

    assert rig["x"].suspicion is None


def test_dial_failure_after_link_up_is_ignored() -> None:
    """A failed dial raises no suspicion if the peer has connected to us in the meantime."""
    rig = DetectorRig("ax")
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=9.0)

    assert rig["x"].suspicion is None


def test_a_silent_link_is_probed_when_heartbeats_are_overdue() -> None:
    """A silent member is probed once, and again only some time after that probe has finished."""
    rig = DetectorRig("x")
    early, due, again = (turn_at(s) for s in (CONFIG.probe_after_s - 0.01, CONFIG.probe_after_s, 0.9))
    for turn in (early, due, again):
        rig.observer.check_links(turn)

    assert early.effects == []
    assert due.effects == [Dial("x:1", node("x"), CONFIG.probe_s, probe=True)]
    assert again.effects == []
    rig.fail_dial("x", DialOutcome.STALLED, now_s=1.2, probe=True)
    assert rig.observer.deadline_s == CONFIG.stalled_s
    later = turn_at(1.2 + CONFIG.redial_stalled_s)
    rig.observer.check_links(later)
    assert later.effects == [Dial("x:1", node("x"), CONFIG.probe_s, probe=True)]


def test_tcp_acks_postpone_probes() -> None:
    """Probes wait while a silent member's kernel acknowledges our data, and start as soon as it stops.

    Such a member is short of CPU time, and probes would use up the rest.
    """
    rig = DetectorRig("x")
    rig.acks = TcpAckState(0.2, 0)
    quiet = turn_at(CONFIG.probe_acknowledged_s - 0.1)
    rig.observer.check_links(quiet)
    assert [effect for effect in quiet.effects if isinstance(effect, Dial)] == []
    rig.acks = TcpAckState(2.5, 3)
    rig.observer.check_links(quiet)
    assert len([effect for effect in quiet.effects if isinstance(effect, Dial)]) == 1


def test_a_probe_that_does_not_connect_makes_silence_evidence() -> None:
    """A failed probe becomes evidence only once the silence timeout has passed. The link stays open."""
    rig = DetectorRig("x")
    rig.observer.check_links(turn_at(CONFIG.probe_after_s))
    turn = rig.fail_dial("x", DialOutcome.UNREACHABLE, now_s=1.19, probe=True)

    suspicion = rig["x"].suspicion
    assert suspicion is not None
    assert (suspicion.confirmed_evidence(1.19), suspicion.confirmed_evidence(SILENCE_S)) == (
        None,
        UNREACHABLE,
    )
    assert turn.closed_links == {}


def test_silence_alone_is_no_evidence() -> None:
    """However long a member is silent, there is no evidence of failure while the probe is pending."""
    rig = DetectorRig("x")
    for now_s in (0.7, 1.2, 5.0):
        rig.observer.check_links(turn_at(now_s))

    suspicion = rig["x"].suspicion
    assert suspicion == Suspicion("the member has gone silent")
    assert suspicion.confirmed_evidence(99.0) is None


def test_silence_while_the_machine_acknowledges_is_a_stall() -> None:
    """TCP acknowledgements identify a stall exactly at `stalled_s`, before any probe has finished."""
    rig = DetectorRig("x")
    rig.acks = TcpAckState(0.25, 0)
    rig.observer.check_links(turn_at(CONFIG.stalled_s - 0.01))
    assert rig["x"].suspicion is None
    assert rig.observer.deadline_s == CONFIG.stalled_s
    rig.observer.check_links(turn_at(CONFIG.stalled_s))

    suspicion = rig["x"].suspicion
    assert suspicion is not None
    assert suspicion.confirmed_evidence(CONFIG.stalled_s) is STALLED


@pytest.mark.parametrize(
    ("acks", "found"),
    [
        (None, UNREACHABLE),
        (TcpAckState(1.0, 2), UNREACHABLE),
        (TcpAckState(0.2, 2), STALLED),
        (TcpAckState(1.0, 0), STALLED),
    ],
    ids=["unknown", "nothing for long", "lately", "nothing left to acknowledge"],
)
def test_tcp_acks_outweigh_unreachable_probe(acks: TcpAckState | None, found: Evidence) -> None:
    """A member whose kernel acknowledges our data is stalled, not unreachable, even if a probe fails.

    The probe may have met a full accept queue, packet loss or a private address.
    """
    rig = DetectorRig("x")
    rig.observer.check_links(turn_at(CONFIG.probe_after_s))
    rig.acks = acks
    rig.fail_dial("x", DialOutcome.UNREACHABLE, now_s=SILENCE_S, probe=True)

    assert rig["x"].suspicion is not None
    assert rig["x"].suspicion.confirmed_evidence(SILENCE_S) is found


def test_a_refused_connection_outweighs_acknowledgements() -> None:
    """A refused probe means `CLOSED` despite TCP acknowledgements, which a proxy may send for a dead process."""
    rig = DetectorRig("x")
    rig.observer.check_links(turn_at(CONFIG.probe_after_s))
    rig.acks = TcpAckState(0.2, 0)
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=0.8, probe=True)

    assert rig["x"].suspicion is not None
    assert rig["x"].suspicion.confirmed_evidence(0.8) is CLOSED


def test_failed_probe_of_active_member_is_ignored() -> None:
    """A member behind NAT fails every probe, so a failed probe means nothing while its link has traffic."""
    rig = DetectorRig("x")
    rig["x"].reached = None
    rig.observer.probe_address(turn_at(0.1), rig["x"])
    rig.fail_dial("x", DialOutcome.REFUSED, now_s=0.2, probe=True)

    assert rig["x"].suspicion is None


def test_an_answered_probe_is_a_sign_of_life() -> None:
    """A successful probe leaves no evidence. After a second one, a link that is still silent is redialled."""
    rig = DetectorRig("x")
    rig.observer.check_links(turn_at(1.2))
    first, second = turn_at(1.3), turn_at(2.1)
    rig.observer.on_probe_answered(first, rig["x"], RUN, "x:1")
    assert rig["x"].suspicion is not None
    assert rig["x"].suspicion.evidence is None
    assert first.effects == []
    rig.observer.check_links(turn_at(2.0))
    rig.observer.on_probe_answered(second, rig["x"], RUN, "x:1")

    assert second.effects == [Dial("x:1", node("x"), CONFIG.probe_s)]


def test_unreachable_member_that_answers_probe_is_dialled_immediately() -> None:
    """If there was evidence against a member's link, one successful probe is enough to dial a new link."""
    rig = DetectorRig("x")
    rig.observer.check_links(turn_at(0.7))
    rig.fail_dial("x", DialOutcome.UNREACHABLE, now_s=1.2, probe=True)
    turn = turn_at(2.0)
    rig.observer.on_probe_answered(turn, rig["x"], RUN, "x:1")

    assert turn.effects == [Dial("x:1", node("x"), CONFIG.probe_s)]


def test_long_silent_link_is_closed() -> None:
    """A silent link is closed after `silent_link_close_s`, the time allowed for a paused process to resume."""
    rig = DetectorRig("x")
    turn = turn_at(CONFIG.silent_link_close_s)
    rig.observer.check_links(turn)

    assert [type(effect) for effect in turn.effects] == [Disconnect]


@pytest.mark.parametrize(
    ("found", "is_isolated"),
    [
        ({"a": UNREACHABLE, "b": UNREACHABLE, "c": UNREACHABLE}, True),
        ({"a": UNREACHABLE, "b": UNREACHABLE, "c": STALLED}, True),
        ({"a": UNREACHABLE, "b": UNREACHABLE}, False),
        ({"a": UNREACHABLE, "b": STALLED, "c": STALLED}, False),
        ({"a": UNREACHABLE, "b": CLOSED, "c": CLOSED}, False),
        ({"a": UNREACHABLE, "b": UNREACHABLE, "c": CLOSED}, True),
    ],
)
def test_node_without_contact_considers_itself_isolated(
    found: dict[str, Evidence], is_isolated: bool
) -> None:
    """A node without any live link is isolated if it expects two or more members and most are unreachable.

    An isolated node sends no `UNREACHABLE` reports.
    """
    rig = DetectorRig("abc")
    for name, evidence in found.items():
        rig.suspect(name, evidence)
    rig.observer.check_isolation(turn_at(9.0))

    assert rig.observer.is_isolated is is_isolated
    reported = [report.evidence for report in rig.observer.reports_to_send(9.0)]
    assert reported == [it for it in found.values() if it is not UNREACHABLE or not is_isolated]


def test_grace_period_restarts_after_isolation() -> None:
    """After isolation, unreachable members get the same grace period as after a start. `CLOSED` is kept."""
    rig = DetectorRig("abcx")
    link = rig.dialer.by_node[node("a")]
    for name in "abc":
        rig.suspect(name, UNREACHABLE)
    rig.suspect("x", CLOSED)
    rig.observer.check_isolation(turn_at(9.0))
    rig.dialer.by_node[node("a")] = link
    assert isinstance(link, ActiveLink)
    rig.observer.on_bytes_received(rig["a"], link, 20.0)
    rig.observer.check_isolation(turn_at(20.0))
    rig.fail_dial("b", DialOutcome.UNREACHABLE, now_s=20.5)

    assert not rig.observer.is_isolated
    assert [report.evidence for report in rig.observer.reports_to_send(20.5)] == [CLOSED]
    late_s = 20.0 + SILENCE_S + CONFIG.first_contact_s
    assert [report.evidence for report in rig.observer.reports_to_send(late_s)] == [UNREACHABLE, CLOSED]


def test_local_pause_does_not_count_as_peer_silence() -> None:
    """No member is suspected for silence during the time in which this node was paused."""
    rig = DetectorRig("x")
    rig.observer.compensate_pause(0.3)
    lag_s = rig.observer.compensate_pause(5.3)
    turn = turn_at(5.3)
    rig.observer.check_links(turn)

    assert lag_s == pytest.approx(4.7)
    assert rig["x"].suspicion is None
    assert turn.effects == []


@pytest.mark.parametrize(
    ("outcome", "counts"), [(DialOutcome.UNREACHABLE, False), (DialOutcome.REFUSED, True)]
)
def test_dial_timeouts_during_local_pause_are_ignored(outcome: DialOutcome, counts: bool) -> None:
    """A dial timeout during a local pause is ignored. A refusal comes from the remote kernel and still counts."""
    rig = unlinked()
    rig.observer.compensate_pause(0.2)
    rig.observer.compensate_pause(9.0)
    rig.fail_dial("x", outcome, now_s=9.0)

    assert (rig["x"].suspicion is not None) is counts


def test_members_are_suspect_after_restart_until_reached() -> None:
    """After a restart, members are suspect until reached. Those that were dead or had left keep their state."""
    rig = DetectorRig("xyz")
    for name, state in zip("xyz", (MemberState.SUSPECT, MemberState.DEAD, MemberState.LEFT), strict=True):
        rig.dialer.by_node[node(name)] = ScheduledDial(0.0)
        rig[name].state = state
    rig.observer.start(3.0)

    assert rig.evaluate(3.0) == "suspect dead left"
    assert rig["x"].reason == "the member was not reached since this node started"


def test_rtt_outlier_barely_affects_probe_timeout() -> None:
    """The probe timeout follows the recent minimum round-trip time, which rises only slowly."""
    rig = DetectorRig("x")
    up = rig.dialer.active_link(node("x"))
    assert up is not None
    for rtt_ms in (10.0, 5000.0):
        up.rtt_ms = rtt_ms
        rig.observer.on_heartbeat(rig["x"], up)

    assert rig["x"].rtt_ms == pytest.approx(12.6)
    assert rig.dialer.connect_timeout_s(rig["x"]) == CONFIG.probe_s
    for rtt_ms, timeout_s in ((200.0, 0.8), (5000.0, CONFIG.connect_timeout_max_s)):
        rig["x"].rtt_ms = rtt_ms
        assert rig.dialer.connect_timeout_s(rig["x"]) == timeout_s


def test_dead_redial_interval_scales_with_cluster_size() -> None:
    """Each of n nodes redials a dead member about every n seconds, up to a maximum interval."""
    rig = DetectorRig("x")
    for dialling, least_s, most_s in ((1, 0.75, 1.25), (4, 3.0, 5.0), (1000, 22.5, 37.5)):
        rig.dialer.by_node[node("x")] = DialInFlight(3, 0.0)
        rig.dialer.schedule_dead_redial(node("x"), 0.0, dialling)
        contact = rig.dialer.by_node[node("x")]
        assert isinstance(contact, ScheduledDial)
        assert least_s <= contact.dial_s <= most_s

"""Mutants of the failure detector, each listed with the scenario and the invariant that must catch it."""

from math import inf
from typing import Any

import msgspec
import pytest

from peernode.protocol.core.effects import DialOutcome
from peernode.protocol.membership.detector import mesh_quorum, quorum
from peernode.protocol.membership.detector.evidence import REFUSED_AFTER_CONTACT, Evidence, Suspicion
from peernode.protocol.membership.detector.mesh_quorum import MeshDetector
from peernode.protocol.membership.detector.observer import Observer
from peernode.protocol.membership.detector.quorum import ObserverView
from peernode.protocol.membership.topology.dialer import Dialer
from peernode.protocol.recovery.write_gate import next_identity

from ..mutation import caught_by, mutants_of
from .mutation import drill
from .scenarios import membership, stalls


@caught_by(drill(membership.split_in_half, 4), "V2")
def majority_excludes_subject(patch):
    """The suspected member is left out of the cluster size when a majority is computed."""
    patch.setattr(mesh_quorum, "is_larger_side", lambda live, accusers: True)


@caught_by(drill(membership.partitioned, 5), "V2")
def half_is_a_quorum(patch):
    """The reports of half of the observers suffice."""
    majority_excludes_subject(patch)
    patch.setattr(quorum, "is_quorum", lambda live, accusers, own: accusers >= live / 2)


@caught_by(drill(membership.partitioned, 3), "V2")
def one_report_is_a_quorum(patch):
    """The report of one observer suffices."""
    majority_excludes_subject(patch)
    patch.setattr(quorum, "is_quorum", lambda live, accusers, own: accusers >= 1)


@caught_by(drill(membership.lost_power, 2), "V2")
def silence_kills_when_alone(patch):
    """In a two-node cluster, one node declares the other dead on silence alone."""
    majority_excludes_subject(patch)
    original = quorum.is_quorum
    patch.setattr(quorum, "is_quorum", lambda live, *rest: live == 1 or original(live, *rest))


@caught_by(drill(stalls.paused, 3), "V2")
def any_failed_dial_counts_as_refused(patch):
    """Every failed dial is evidence of a crash."""
    patch.setattr(
        "peernode.protocol.membership.detector.evidence.EVIDENCE_BY_OUTCOME",
        dict.fromkeys(DialOutcome, REFUSED_AFTER_CONTACT),
    )


@caught_by(drill(membership.refuses_where_never_reached, 3), "V2")
def refused_anywhere_counts(patch):
    """A refused connection counts as a crash, even at an address where the member was never reached."""
    original = Observer._suspect

    def doubt(self: Observer, member: Any, failed: Any, now_s: float) -> None:
        member.reached = (member.run, failed.address)
        original(self, member, failed, now_s)

    patch.setattr(Observer, "_suspect", doubt)


@caught_by(drill(stalls.paused, 3), "V2")
def silence_kills(patch):
    """A silent link counts as evidence that the member is unreachable, whatever a probe finds."""
    original = Observer._check_link

    def watch(self: Observer, turn: Any, member: Any, up: Any) -> bool:
        is_new = original(self, turn, member, up)
        if member.suspicion is not None:
            member.suspicion = Suspicion(member.suspicion.reason, Evidence.UNREACHABLE, -inf)
        return is_new

    patch.setattr(Observer, "_check_link", watch)


@caught_by(drill(stalls.paused, 3), "V2")
def stall_counts_as_failure(patch):
    """A stalled process counts towards a failure quorum, like an unreachable host."""
    majority_excludes_subject(patch)
    original = quorum.is_quorum
    patch.setattr(quorum, "is_quorum", lambda live, accusers, own: original(live, live, own))


@caught_by(drill(stalls.paused_behind_nat, 3), "V4")
def tcp_acks_are_ignored(patch):
    """TCP acknowledgements do not count as evidence that a member's host is reachable."""
    patch.setattr(Dialer, "is_acknowledged", lambda self, node, now_s: False)


@caught_by(drill(stalls.paused_and_cut_off, 5), "V2")
def stall_does_not_delay_quorum(patch):
    """A member reported as stalled gets no more time to refute than any other."""
    patch.setattr(MeshDetector, "_refutation_window_s", lambda self, against: self._config.refute_s)


@caught_by(drill(stalls.paused_and_cut_off, 5), "V1")
def stall_blocks_quorum_forever(patch):
    """A member reported as stalled is never declared dead, though a proxy may be accepting its connections."""
    original = MeshDetector._refutation_window_s
    patch.setattr(
        MeshDetector, "_refutation_window_s", lambda *args: inf if original(*args) > 1 else original(*args)
    )


@caught_by(drill(membership.links_reset, 3), "V4")
def no_reconnect_grace(patch):
    """A member is suspected as soon as its link closes."""
    patch.setattr("peernode.protocol.config.Config.relink_s", 0.0, raising=True)


@caught_by(drill(membership.links_carry_nothing, 3), "V4")
def handshake_counts_as_traffic(patch):
    """A member that responds to dials counts as alive, even if its links deliver nothing."""
    patch.setattr(Observer, "_note_dial_answered", Observer._mark_alive)


@caught_by(drill(stalls.paused, 3), "V4")
def connecting_is_a_sign_of_life(patch):
    """A TCP connect marks a member alive, although the kernel also accepts it for a paused process."""
    original = Observer.on_dial_failed

    def dial_failed(self: Observer, turn: Any, member: Any, failed: Any) -> None:
        original(self, turn, member, failed)
        if failed.outcome is DialOutcome.STALLED:
            self._mark_alive(member, turn.now.mono_s)

    patch.setattr(Observer, "on_dial_failed", dial_failed)


@caught_by(drill(stalls.paused_and_missed_by_one, 4), "V2")
def hearsay_counts(patch):
    """A node that suspects a member adopts a peer's failure report as its own evidence, and repeats it."""
    original = MeshDetector.on_heartbeat

    def hear(self: MeshDetector, observer: Any, beat: Any, now_s: float) -> Any:
        for report in beat.reports:
            member = self._table.members.get(report.subject)
            if (
                member is not None
                and member.suspicion is not None
                and report.evidence == Evidence.UNREACHABLE
            ):
                member.suspicion = Suspicion("so they say", Evidence.UNREACHABLE, -inf)
        return original(self, observer, beat, now_s)

    patch.setattr(MeshDetector, "on_heartbeat", hear)


@caught_by(drill(membership.restarted_with_a_late_clock, 3), "V3")
def run_id_is_start_time(patch):
    """The run id is just the wall-clock start time, so it decreases if the clock was set back."""

    def next_run(store: Any, wall_ms: int, *rest: Any) -> Any:
        identity, rows = next_identity(store, wall_ms, *rest)
        return msgspec.structs.replace(identity, run=wall_ms), rows

    patch.setattr("tests.sim.cluster.simulation.next_identity", next_run)


@caught_by(drill(membership.refuted, 3), "V2")
def no_refute_window(patch):
    """A quorum of reports takes effect before the member can refute them."""
    patch.setattr(MeshDetector, "_has_quorum_lasted", lambda self, member, has_quorum, *_: has_quorum)


@caught_by(drill(membership.refuted, 3), "I9")
def refutation_is_ignored(patch):
    """Once a quorum has reported a member, it is declared dead even if it refutes the reports in time."""
    original = MeshDetector._evaluate_member

    def rule(self: MeshDetector, member: Any, bench: Any, now_s: float) -> Any:
        change = original(self, member, bench, now_s)
        self.__dict__.setdefault("doomed", {}).setdefault(member.node, inf)
        if member.node in self._quorum_since_s:
            self.__dict__["doomed"][member.node] = self._quorum_since_s[member.node] + self._config.refute_s
        if now_s >= self.__dict__["doomed"][member.node]:
            return msgspec.structs.replace(change, state=quorum.MemberState.DEAD)
        self._evaluate_by(self.__dict__["doomed"][member.node])
        return change

    patch.setattr(MeshDetector, "_evaluate_member", rule)
    patch.setattr(MeshDetector, "evaluate", evaluate_all)


def evaluate_all(self: MeshDetector, now_s: float) -> Any:
    self.deadline_s = inf
    bench = self._observer_view(now_s)
    return [r for m in self._table.members.values() if (r := self._evaluate_member(m, bench, now_s)).is_new]


@caught_by(drill(membership.reported_before, 4), "V2")
def reports_never_expire(patch):
    """A failure report counts forever, even after its observer withdraws it or falls silent."""
    original = MeshDetector.on_heartbeat

    def hear(self: MeshDetector, observer: Any, beat: Any, now_s: float) -> Any:
        before = self._latest_reports.get(observer, quorum.EMPTY_REPORT).reports
        reported_again = {report.subject for report in beat.reports}
        kept = [report for report in before if report.subject not in reported_again]
        beat = msgspec.structs.replace(beat, reports=[*kept, *beat.reports], confirmed=[])
        return original(self, observer, beat, now_s)

    def bench(self: MeshDetector, now_s: float) -> ObserverView:
        return msgspec.structs.replace(original_view(self, now_s), latest_reports=dict(self._latest_reports))

    original_view = MeshDetector._observer_view
    patch.setattr(MeshDetector, "on_heartbeat", hear)
    patch.setattr(MeshDetector, "forget_observer", lambda self, observer: None)
    patch.setattr(MeshDetector, "_observer_view", bench)


@caught_by(drill(membership.lost_power_one_by_one, 5), "V1")
def dead_observers_vote(patch):
    """Dead observers are included when the size of a quorum is computed."""
    patch.setattr(mesh_quorum, "GONE_STATES", (quorum.MemberState.LEFT,))
    patch.setattr(mesh_quorum, "_is_presumed_dead", lambda member, declared_dead, now_s: False)


@caught_by(drill(membership.killed_together, 5), "V1")
def crashed_observers_vote(patch):
    """Observers that refuse connections, but are not yet declared dead, count towards the quorum size."""
    patch.setattr(mesh_quorum, "_is_presumed_dead", lambda member, declared_dead, now_s: False)


@caught_by(drill(membership.partitioned, 5), "V2")
def silent_observers_do_not_vote(patch):
    """Only observers whose heartbeats arrive count towards the quorum size."""
    original = MeshDetector._observer_view

    def bench(self: MeshDetector, now_s: float) -> ObserverView:
        bench = original(self, now_s)
        return msgspec.structs.replace(bench, live=frozenset({*bench.latest_reports, self._me}))

    patch.setattr(MeshDetector, "_observer_view", bench)


@caught_by(drill(membership.heard_by_one, 5), "I9")
def heartbeat_echoes_are_ignored(patch):
    """Another observer's recent contact with a member does not count in its favour."""
    patch.setattr(ObserverView, "in_contact_with", lambda self, accused, now_s: {})


@caught_by(drill(membership.newcomer_hears_of_the_dead, 5), "V1")
def deaths_are_not_reported(patch):
    """Reports omit that a member was declared dead, so a new node waits for the votes of dead members."""
    original = Observer._reports
    lower = lambda report: msgspec.structs.replace(report, is_dead=False)  # noqa: E731
    patch.setattr(
        Observer, "_reports", lambda self, now_s: [lower(report) for report in original(self, now_s)]
    )


@caught_by(drill(membership.killed_just_joined, 3), "V1")
def closed_report_does_not_end_grace(patch):
    """A node that never reached a member waits out its grace period, though a peer reports the crash."""
    patch.setattr(Observer, "confirm_evidence", lambda self, member, now_s: None)


@caught_by(drill(stalls.paused, 3), "V4")
def own_pause_goes_unnoticed(patch):
    """A process does not notice that it was paused, and suspects its peers for the silence."""
    patch.setattr(Observer, "compensate_pause", lambda self, *_: 0.0)


@caught_by(drill(membership.killed, 3), "V1")
def reports_wait_for_the_next_beat(patch):
    """Failure reports are sent only with every tenth heartbeat, instead of immediately."""
    original = Observer.reports_to_send
    counts: dict[int, int] = {}

    def tell(self: Observer, now_s: float) -> Any:
        counts[id(self)] = counts.get(id(self), 0) + 1
        return original(self, now_s) if counts[id(self)] % 10 == 0 else []

    patch.setattr(Observer, "reports_to_send", tell)
    patch.setattr(Observer, "has_urgent_reports", lambda self, *_: False)


@caught_by(drill(membership.left, 3), "V4")
def link_undoes_graceful_leave(patch):
    """Members that have left are evaluated like any other."""
    patch.setattr(MeshDetector, "evaluate", evaluate_all)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each failure detector mutant violates its invariant."""
    mutant.assert_caught()

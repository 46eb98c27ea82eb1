"""Tests of each rule of `QuorumDetector` in isolation."""

import pytest

from peernode.protocol.membership.detector.evidence import Evidence, Suspicion
from peernode.protocol.membership.detector.quorum import is_quorum
from peernode.protocol.membership.table import MemberState

from ..fixtures.detector import CONFIG, RUN, DetectorRig, heartbeat_with, node

CLOSED, UNREACHABLE, STALLED = Evidence
WINDOW_S = CONFIG.refute_s
FRESH_S = CONFIG.silence_s

QUORUMS = {
    # live observers, including this node: failure reports required
    2: 2,
    3: 2,
    4: 3,
    5: 3,
    6: 4,
    7: 4,
    63: 32,
}


@pytest.mark.parametrize(("live", "needed"), QUORUMS.items())
def test_a_quorum_is_a_strict_majority_and_at_least_two(live: int, needed: int) -> None:
    """Among several observers, neither half of them nor a single one is a quorum, whatever the local evidence."""
    sufficient = [reporters for reporters in range(live + 1) if is_quorum(live, reporters, CLOSED)]
    assert sufficient == list(range(needed, live + 1))


@pytest.mark.parametrize(("own", "kills"), [(CLOSED, True), (UNREACHABLE, False), (None, False)])
def test_sole_observer_needs_closed_evidence(own: Evidence | None, kills: bool) -> None:
    """A sole observer declares a member dead on a refused connection, but never on silence."""
    assert is_quorum(1, 1 if own else 0, own) is kills


def test_dead_when_the_quorum_has_stood_for_the_refute_window() -> None:
    """A member is declared dead exactly at the end of the refute window, which is the detector's deadline."""
    rig = DetectorRig("abx")
    rig.suspect("x", CLOSED)
    rig.report("a", "x", now_s=1.0)

    assert rig.evaluate(1.0) == "alive alive suspect"
    assert rig.detector.deadline_s == 1.0 + WINDOW_S
    assert rig.evaluate(1.0 + WINDOW_S / 2) == "alive alive suspect"
    assert rig.evaluate(1.0 + WINDOW_S) == "alive alive dead"


def test_withdrawn_report_restarts_refute_window() -> None:
    """Each heartbeat replaces its sender's failure reports. Repeating a withdrawn report restarts the window."""
    rig = DetectorRig("abx")
    rig.suspect("x", CLOSED)
    rig.report("a", "x", now_s=1.0)
    rig.evaluate(1.0)
    rig.report("a", "", now_s=1.1)
    rig.evaluate(1.1)
    rig.report("a", "x", now_s=1.2)

    assert rig.evaluate(1.0 + WINDOW_S) == "alive alive suspect"
    assert rig.evaluate(1.2 + WINDOW_S) == "alive alive dead"


def test_newer_record_in_refute_window_keeps_member_alive() -> None:
    """A member's newer record invalidates earlier failure reports until they are repeated."""
    rig = DetectorRig("abx")
    rig.suspect("x", UNREACHABLE)
    rig.report("a", "x", now_s=1.0)
    rig.evaluate(1.0)
    rig.detector.clear_reports(node("x"))
    rig["x"].suspicion = None

    assert rig.evaluate(9.0) == "alive alive alive"


def test_linked_member_is_alive_despite_reports() -> None:
    """Traffic on a direct link outweighs any number of failure reports."""
    rig = DetectorRig("abcx")
    for observer in "abc":
        rig.report(observer, "x", evidence=CLOSED)

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "alive alive alive alive"


def test_one_observer_receiving_heartbeats_vetoes_death() -> None:
    """An observer that received a member's heartbeat blocks its death for `silence_s` after that heartbeat."""
    rig = DetectorRig("abcx")
    rig.suspect("x", UNREACHABLE)
    rig.report("a", "x", now_s=5.0)
    rig.report("b", "x", now_s=5.0)
    rig.report("c", "", now_s=5.0, echoed="x", held_ms=200)
    stale_s = 5.0 + FRESH_S - 0.2

    rig.evaluate(5.0)
    assert rig.detector.deadline_s == pytest.approx(stale_s)
    assert rig.evaluate(stale_s - 0.01) == "alive alive alive suspect"
    assert rig["x"].reason == "unreachable: a, b, me (so it seems); heard by c"
    rig.evaluate(stale_s)
    assert rig.evaluate(stale_s + WINDOW_S) == "alive alive alive dead"


IGNORED_REPORTS = {
    "about another run": {"run": RUN - 1},
    "of a kind that this build does not know": {"evidence": 9},
}


@pytest.mark.parametrize("report", IGNORED_REPORTS.values(), ids=IGNORED_REPORTS.keys())
def test_reports_that_do_not_count(report: dict[str, int]) -> None:
    """A report about another run, or with unknown evidence, is ignored, so one of two observers is no quorum."""
    rig = DetectorRig("ax")
    rig.suspect("x", UNREACHABLE)
    rig.report("a", "x", **report)  # type: ignore[arg-type]

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "alive suspect"


def test_member_does_not_vote_on_itself() -> None:
    """A suspected member is not one of its own observers, and its reports and echoes of itself are ignored."""
    rig = DetectorRig("ax")
    rig.suspect("x", CLOSED)
    rig.report("x", "x")
    rig.report("a", "x")

    rig.evaluate(0.0)
    assert rig.evaluate(WINDOW_S) == "alive dead"
    assert rig["x"].reason == "closed: me; unreachable: a (so it seems)"


def test_reports_of_unlinked_observer_are_discarded() -> None:
    """An unlinked observer's reports are dropped. It still counts as live, so the quorum does not shrink."""
    rig = DetectorRig("abx")
    rig.suspect("x", UNREACHABLE)
    rig.report("a", "x")
    rig.report("b", "")
    rig.suspect("a", None)

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "suspect alive suspect"


def test_minority_partition_has_no_quorum() -> None:
    """Two of five nodes cannot declare the others dead, because unreachable members still count as observers."""
    rig = DetectorRig("acde")
    for name in "cde":
        rig.suspect(name, UNREACHABLE)
        rig.report("a", "cde")

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "alive suspect suspect suspect"


def test_majority_partition_has_quorum() -> None:
    """Three of five nodes can declare a member dead. Two cannot, even after the first death leaves four."""
    rig = DetectorRig("abxy")
    for name in "xy":
        rig.suspect(name, UNREACHABLE)
    rig.report("a", "xy")
    rig.report("b", "x")

    rig.evaluate(0.0)
    assert rig.evaluate(WINDOW_S) == "alive alive dead suspect"
    assert rig.evaluate(2 * WINDOW_S) == "alive alive dead suspect"
    rig.report("b", "xy")
    rig.evaluate(2 * WINDOW_S)
    assert rig.evaluate(4 * WINDOW_S) == "alive alive dead dead"


def test_closed_members_do_not_count_as_observers() -> None:
    """When three of five nodes are killed together, the two survivors declare them dead without their votes."""
    rig = DetectorRig("axyz")
    for name in "xyz":
        rig.suspect(name, CLOSED)
    rig.report("a", "xyz", evidence=CLOSED)

    rig.evaluate(0.0)
    assert rig.evaluate(WINDOW_S) == "alive dead dead dead"


@pytest.mark.parametrize(
    ("doubted", "states"), [("xyz", "alive dead dead dead"), ("z", "alive alive alive suspect")]
)
def test_members_declared_dead_by_peer_do_not_count_as_observers(doubted: str, states: str) -> None:
    """A member that a peer has declared dead stops counting as an observer, if this node suspects it too."""
    rig = DetectorRig("axyz")
    for name in doubted:
        rig.suspect(name, UNREACHABLE)
    rig.report("a", "xyz", is_dead=True)

    rig.evaluate(0.0)
    assert rig.evaluate(WINDOW_S) == states


def test_last_survivor_declares_only_closed_members_dead() -> None:
    """When all other observers are dead, a node follows the rules of a two-node cluster."""
    rig = DetectorRig("xyz")
    for name in "xy":
        rig[name].state = MemberState.DEAD
        rig.suspect(name, CLOSED)
    rig.suspect("z", UNREACHABLE)

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "dead dead suspect"
    rig.suspect("z", CLOSED)
    rig.evaluate(9.0)
    assert rig.evaluate(9.0 + WINDOW_S) == "dead dead dead"


def test_dead_stays_dead_when_the_reports_end() -> None:
    """Only a sign of life revives a dead member. Withdrawn reports change neither its state nor the reason."""
    rig = DetectorRig("ax")
    rig.suspect("x", CLOSED)
    rig.report("a", "x", evidence=CLOSED)
    rig.evaluate(0.0)
    rig.evaluate(WINDOW_S)
    rig.report("a", "", now_s=5.0)

    assert rig.evaluate(5.0) == "alive dead"
    assert rig["x"].reason == "closed: a, me (so it seems)"


def test_dead_member_seen_by_peer_is_suspect_until_linked() -> None:
    """If a partition first heals between two other nodes, a dead member becomes suspect, and alive once linked."""
    rig = DetectorRig("ax")
    rig.suspect("x", UNREACHABLE)
    rig["x"].state = MemberState.DEAD

    newly = rig.detector.on_heartbeat(node("a"), heartbeat_with([], [(node("x")[:8], 1, 100)]), 5.0)
    assert newly == [node("x")[:8]]
    assert rig.evaluate(5.0) == "alive suspect"
    rig["x"].suspicion = None
    rig.dialer.by_node[node("x")] = rig.dialer.by_node[node("a")]
    assert rig.evaluate(5.1) == "alive alive"


def test_leave_is_final_for_its_run() -> None:
    """Neither failure reports nor a lingering link change the state `left`."""
    rig = DetectorRig("abx")
    rig["x"].state = MemberState.LEFT
    rig.report("a", "x", evidence=CLOSED)
    rig.report("b", "x", evidence=CLOSED)

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "alive alive left"


def test_suspicion_without_evidence_never_leads_to_death() -> None:
    """A broken or silent link without further evidence only makes a member suspect."""
    rig = DetectorRig("abx")
    rig.suspect("x", None, "silent for 1.2 s")

    rig.evaluate(0.0)
    assert rig.evaluate(9.0) == "alive alive suspect"
    assert rig["x"].reason == "silent for 1.2 s"


def test_stall_reports_do_not_count_towards_quorum() -> None:
    """Stall reports never make a member dead, however many there are and however long they last."""
    rig = DetectorRig("abx")
    rig.suspect("x", STALLED, "no answer")
    rig.report("a", "x", evidence=STALLED)
    rig.report("b", "x", evidence=UNREACHABLE)

    rig.evaluate(0.0)
    assert rig.evaluate(99.0) == "alive alive stalled"
    assert rig["x"].reason == "unreachable: b; stalled: a, me (no answer)"


def test_unreachable_member_is_stalled_if_peers_report_stall() -> None:
    """A node adopts a peer's stall report about a member that it cannot reach.

    If any peer still receives the member's heartbeats, only our path is broken, and the member is suspect.
    """
    rig = DetectorRig("abx")
    rig.suspect("x", UNREACHABLE)
    rig.report("a", "x", evidence=STALLED)
    assert rig.evaluate(0.0) == "alive alive stalled"
    rig.report("b", "", echoed="x")
    assert rig.evaluate(0.1) == "alive alive suspect"


@pytest.mark.parametrize(
    ("others", "window_s", "shown"),
    [(UNREACHABLE, CONFIG.stalled_refute_s, "stalled"), (CLOSED, WINDOW_S, "suspect")],
)
def test_stall_report_delays_death_for_limited_time(others: Evidence, window_s: float, shown: str) -> None:
    """One stall report can delay a member's death, but cannot overrule a quorum.

    The member's machine may be partitioned from the other observers, and a dying process also looks stalled.
    """
    rig = DetectorRig("abcx")
    rig.suspect("x", others)
    rig.report("a", "x", evidence=others)
    rig.report("b", "x", evidence=others)
    rig.report("c", "x", evidence=STALLED)

    rig.evaluate(0.0)
    assert rig.evaluate(window_s - 0.01) == f"alive alive alive {shown}"
    assert rig.evaluate(window_s) == "alive alive alive dead"


def test_evidence_counts_after_its_grace_period() -> None:
    """The detector sets its deadline to the time at which pending evidence becomes valid."""
    rig = DetectorRig("ax")
    rig.report("a", "x")
    rig.suspect("x", UNREACHABLE)
    rig["x"].suspicion = Suspicion("not reached", UNREACHABLE, valid_from_s=3.0)

    assert rig.evaluate(1.0) == "alive suspect"
    assert rig.detector.deadline_s == 3.0
    rig.evaluate(3.0)
    assert rig.evaluate(3.0 + WINDOW_S) == "alive dead"


def test_local_pause_postpones_declaring_death() -> None:
    """After a long local pause, stored reports are outdated, so the node first reads its queued messages."""
    rig = DetectorRig("ax")
    rig.suspect("x", CLOSED)
    rig.report("a", "x", evidence=CLOSED)
    rig.evaluate(0.0)
    rig.detector.on_local_pause(5.0, now_s=5.3)

    assert rig.evaluate(5.3) == "alive suspect"
    assert rig.detector.deadline_s == 5.3 + CONFIG.lag_hold_s
    assert rig.evaluate(5.3 + CONFIG.lag_hold_s) == "alive dead"


def test_the_reason_names_the_reporters_by_their_kind_of_evidence() -> None:
    """The human-readable reason groups reporters by evidence, and ends with this node's own observation."""
    rig = DetectorRig("abcx")
    rig.suspect("x", CLOSED, "the link closed and 10.0.0.1:7755 refuses connections")
    rig.report("b", "x", evidence=CLOSED)
    rig.report("a", "x")

    rig.evaluate(0.0)
    assert rig["x"].reason == (
        "closed: b, me; unreachable: a (the link closed and 10.0.0.1:7755 refuses connections)"
    )


@pytest.mark.parametrize(
    ("evidence", "outcome"), [(CLOSED, "dead"), (UNREACHABLE, "suspect")], ids=["closed", "unreachable"]
)
def test_stale_echo_vetoes_unreachable_but_not_closed(evidence: Evidence, outcome: str) -> None:
    """A lagging observer's echo of an old heartbeat blocks a quorum for `UNREACHABLE`, but not for `CLOSED`.

    The heartbeat predates the last one that this node received, so it is no new sign of life.
    """
    rig = DetectorRig("abcx")
    rig["x"].last_heartbeat = (RUN, 9_000, 5.0)
    rig.suspect("x", evidence)
    for reporter in "ab":
        rig.report(reporter, "x", evidence=evidence, now_s=5.1)
    rig.report("c", "", echoed="x", timestamp_ms=8_000 - int(1000 * FRESH_S), now_s=5.1)

    rig.evaluate(5.1)
    assert rig.evaluate(5.1 + WINDOW_S) == f"alive alive alive {outcome}"


def test_recent_echo_vetoes_even_closed_quorum() -> None:
    """An echo of a recent heartbeat blocks even `CLOSED` reports, which a rejecting firewall can also cause."""
    rig = DetectorRig("abcx")
    rig["x"].last_heartbeat = (RUN, 9_000, 5.0)
    rig.suspect("x", CLOSED)
    for reporter in "ab":
        rig.report(reporter, "x", evidence=CLOSED, now_s=5.1)
    rig.report("c", "", echoed="x", timestamp_ms=9_000, now_s=5.1)

    rig.evaluate(5.1)
    assert rig.evaluate(5.1 + WINDOW_S) == "alive alive alive suspect"
    assert rig.evaluate(5.0 + FRESH_S + 2 * WINDOW_S) == "alive alive alive suspect"
    assert rig.evaluate(5.0 + FRESH_S + 3 * WINDOW_S) == "alive alive alive dead"

"""Tests of clusters too large for a full mesh: overlay links, failure detection and member table sync."""

from random import Random

import pytest
from msgspec.structs import replace

from peernode.protocol.config import Config
from peernode.protocol.core.effects import Send
from peernode.protocol.core.turn import Outgoing, Turn
from peernode.protocol.limits import NEEDED_LINKS_MAX, TABLE_PUSH_MAX
from peernode.protocol.membership.detector.evidence import Evidence, Suspicion
from peernode.protocol.membership.detector.ring_quorum import RingDetector
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.membership.ring_messages import FailureReports, PageEnd, RingReport, TableDigest
from peernode.protocol.membership.table import Member, MemberState, MemberTable
from peernode.protocol.membership.table_sync import TableSync
from peernode.protocol.membership.topology.active_link import ActiveLink
from peernode.protocol.membership.topology.dialer import Dialer, DialInFlight, ScheduledDial
from peernode.protocol.types import CommitNumber, Instant, LinkId, NodeId

ME, RUN = NodeId(b"me" * 16), 7
OTHERS = [NodeId(bytes([number]) * 32) for number in range(1, 101)]
NO_NODES: frozenset[NodeId] = frozenset()


def turn_at(now_s: float) -> Turn:
    return Turn(Instant(now_s, 0), CommitNumber(1))


class LargeCluster:
    """The membership components of a node that knows 100 other members, without a network."""

    def __init__(self) -> None:
        self.config = Config("me", "me:1")
        self.dialer = Dialer(self.config, ME, Random(1))
        self.overlay = self.dialer.overlay
        self.table = MemberTable(lambda: (ME, RUN, 0))
        for node in OTHERS:
            record = MemberRecord("other", "other:1", "0", 1, 2, 0, False, [], [], [], bytes(16), True)
            self.table.add(Member(node, RUN, 0, record, b"x" * 2000, MemberState.ALIVE, "announced", 0))
            self.overlay.update_member(self.table.members[node])
        self.detector = RingDetector(self.config, ME, self.dialer, self.table)
        self.detector.update_neighbors(0.0)
        self.report_seqs = dict.fromkeys(OTHERS, 0)

    def mark_dead(self, *nodes: NodeId) -> None:
        for node in nodes:
            self.table.members[node].state = MemberState.DEAD
            self.overlay.update_member(self.table.members[node])

    def report_closed(self, subject: NodeId, *reporters: NodeId, incarnation: int = 0) -> None:
        self.report([RingReport(subject, RUN, incarnation, Evidence.CLOSED)], *reporters)

    def report(self, reports: list[RingReport], *reporters: NodeId) -> None:
        """Deliver `reports` from each reporter, in place of its earlier ones."""
        for reporter in reporters:
            self.report_seqs[reporter] += 1
            message = FailureReports(reports)
            self.detector.on_failure_reports(
                turn_at(0.0), LinkId(1), reporter, RUN, self.report_seqs[reporter], message, b"word"
            )

    def refute(self, *nodes: NodeId) -> None:
        for node in nodes:
            self.table.members[node].incarnation += 1
            self.detector.on_member_changed(node)

    def state_of(self, node: NodeId, now_s: float) -> MemberState:
        """Run the failure detector at `now_s`, and return the state of `node`."""
        for change in self.detector.evaluate(now_s):
            change.member.state = change.state
        return self.table.members[node].state


@pytest.fixture
def large() -> LargeCluster:
    return LargeCluster()


def unobserved_member(large: LargeCluster) -> NodeId:
    """Return a member that this node does not observe."""
    return next(node for node in OTHERS if not large.overlay.observes(node))


def test_links_are_kept_to_neighbours_only(large: LargeCluster) -> None:
    """A node links to at most 8 of 100 members, and observes exactly those."""
    linked = {node for node in OTHERS if large.overlay.should_link(node)}
    assert linked == large.overlay.neighbors == large.overlay.observed
    assert 4 <= len(linked) <= 8


def test_a_cluster_about_the_size_of_a_mesh_does_not_flap(large: LargeCluster) -> None:
    """A cluster returns to a full mesh only after being small for 30 s, but leaves it as soon as it grows."""
    large.mark_dead(*OTHERS[63:])
    large.overlay.recompute(100.0)
    assert not large.overlay.is_mesh
    large.overlay.tick(129.0)
    large.overlay.recompute(129.0)
    assert not large.overlay.is_mesh
    large.overlay.tick(130.0)
    assert large.overlay.recompute(130.0) == frozenset(OTHERS[:63])
    assert large.overlay.is_mesh
    large.table.members[OTHERS[99]].state = MemberState.ALIVE
    large.overlay.update_member(large.table.members[OTHERS[99]])
    large.overlay.recompute(131.0)
    assert not large.overlay.is_mesh


def test_lost_neighbour_is_replaced_by_next_on_ring(large: LargeCluster) -> None:
    """A lost neighbour is replaced at once, long before it is declared dead, and is still observed."""
    lost = min(large.overlay.neighbors)
    large.overlay.avoid(lost, 0.0)
    assert large.overlay.recompute(0.0)
    assert lost not in large.overlay.neighbors
    assert large.overlay.observes(lost)
    large.overlay.mark_reached(lost)
    large.overlay.recompute(0.0)
    assert lost in large.overlay.neighbors


@pytest.mark.parametrize("is_mesh", [True, False])
def test_retry_yields_to_the_lower_id_only_in_a_mesh(large: LargeCluster, *, is_mesh: bool) -> None:
    """A retry waits for a new peer to dial first only in a mesh. A replacement neighbour has no reason to dial."""
    peer = unobserved_member(large)
    assert peer < ME
    large.overlay.is_mesh = is_mesh
    large.dialer.by_node[peer] = DialInFlight(0, 0.0)
    backoff_max_s = large.config.redial_min_s
    large.dialer.schedule_redial(peer, 0.0, backoff_max_s, had_contact=False)
    retry = large.dialer.by_node[peer]
    assert isinstance(retry, ScheduledDial)
    assert (retry.dial_s > backoff_max_s) is is_mesh


def test_mass_failure_widens_the_neighbourhood(large: LargeCluster) -> None:
    """After losing several neighbours, a node tries two members in each direction of each ring, at most 16."""
    for lost in sorted(large.overlay.neighbors)[:4]:
        large.overlay.avoid(lost, 0.0)
    large.overlay.recompute(0.0)
    assert large.overlay.has_mass_failure
    assert 8 < len(large.overlay.neighbors) <= 16


def test_on_demand_links_are_bounded_and_expire(large: LargeCluster) -> None:
    """The 65th link to a non-neighbour evicts the least recently used. Each expires after an idle minute."""
    spare = [node for node in OTHERS if node not in large.overlay.neighbors][: NEEDED_LINKS_MAX + 1]
    for node in spare:
        large.overlay.mark_needed(node, 1.0)
    assert [node for node in spare if large.overlay.should_link(node)] == spare[1:]
    large.overlay.mark_needed(spare[1], 50.0)
    large.overlay.tick(61.0)
    assert [node for node in spare if large.overlay.should_link(node)] == [spare[1]]


def test_pinned_links_neither_expire_nor_evict_others(large: LargeCluster) -> None:
    """Any number of pinned links stay open beside the temporary ones. An unpinned link becomes temporary."""
    temporary, *pinned = spare = [node for node in OTHERS if node not in large.overlay.neighbors]
    assert len(pinned) > NEEDED_LINKS_MAX
    large.overlay.pin("shards", frozenset(pinned), 0.0)
    for node in spare:
        large.overlay.mark_needed(node, 1.0)
    assert large.overlay.should_link(temporary)
    large.overlay.pin("shards", frozenset(pinned[1:]), 50.0)
    large.overlay.tick(61.0)
    assert [node for node in spare if large.overlay.should_link(node)] == pinned
    large.overlay.tick(110.0)
    assert [node for node in spare if large.overlay.should_link(node)] == pinned[1:]


def test_half_of_the_observers_is_not_a_quorum(large: LargeCluster) -> None:
    """A member is declared dead once more than half of its observers report it and the refute window passes."""
    subject = unobserved_member(large)
    observers = sorted(large.overlay.observers_of(subject))
    half = len(observers) // 2
    large.report_closed(subject, *observers[:half])
    assert [large.state_of(subject, now_s) for now_s in (0.0, 5.0)] == [
        MemberState.SUSPECT,
        MemberState.SUSPECT,
    ]
    large.report_closed(subject, observers[half])
    assert [large.state_of(subject, now_s) for now_s in (5.0, 5.1, 5.2)] == [
        MemberState.SUSPECT,
        MemberState.SUSPECT,
        MemberState.DEAD,
    ]


def test_silent_link_does_not_keep_reported_member_alive(large: LargeCluster) -> None:
    """A direct link to a member overrides failure reports only while data arrives on it."""
    subject = unobserved_member(large)
    large.dialer.by_node[subject] = ActiveLink(LinkId(9), RUN, None, 0.0, 0.0)
    large.report_closed(subject, *sorted(large.overlay.observers_of(subject)))
    assert [large.state_of(subject, now_s) for now_s in (1.1, 1.2, 1.4)] == [
        MemberState.ALIVE,
        MemberState.SUSPECT,
        MemberState.DEAD,
    ]


def test_reports_of_non_observers_are_ignored(large: LargeCluster) -> None:
    """No number of failure reports counts if their authors are not observers of the member."""
    subject = unobserved_member(large)
    non_observers = set(OTHERS) - large.overlay.observers_of(subject, 2) - {subject}
    large.report_closed(subject, *sorted(non_observers))
    assert [large.state_of(subject, now_s) for now_s in (0.0, 5.0)] == [MemberState.ALIVE, MemberState.ALIVE]


def test_observer_restart_invalidates_its_reports(large: LargeCluster) -> None:
    """Failure reports from an observer's earlier run do not count."""
    subject = unobserved_member(large)
    observers = sorted(large.overlay.observers_of(subject))
    large.report_closed(subject, *observers)
    for observer in observers[1:]:
        large.table.members[observer].run += 1
    assert [large.state_of(subject, now_s) for now_s in (0.0, 5.0)] == [MemberState.ALIVE, MemberState.ALIVE]


def test_newer_record_invalidates_reports(large: LargeCluster) -> None:
    """A member's new incarnation overrides all failure reports about the previous one."""
    subject = unobserved_member(large)
    large.report_closed(subject, *sorted(large.overlay.observers_of(subject)))
    assert large.state_of(subject, 0.0) is MemberState.SUSPECT
    large.refute(subject)
    assert large.state_of(subject, 5.0) is MemberState.ALIVE


def partition(large: LargeCluster, size: int) -> list[NodeId]:
    """Report `size` members as unreachable, and return them. The observers of the first two stay on this side."""
    unobserved = [node for node in OTHERS if not large.overlay.observes(node)]
    observers = large.overlay.observers_of(unobserved[0]) | large.overlay.observers_of(unobserved[1])
    other_side = [*unobserved[:2], *(node for node in unobserved[2:] if node not in observers)][:size]
    assert len(other_side) == size
    reports = [RingReport(node, RUN, 0, Evidence.UNREACHABLE) for node in other_side]
    large.report(reports, *sorted(set(OTHERS) - set(other_side)))
    return other_side


@pytest.mark.parametrize(
    ("size", "refutations"),
    [(60, {30.0: 58}), (60, {25.1: 30, 30.0: 28}), (30, {2.0: 28}), (14, {2.0: 2})],
    ids=["smaller side", "in two steps", "larger side", "just above the threshold"],
)
def test_last_members_have_time_to_refute_after_a_partition(
    large: LargeCluster, size: int, refutations: dict[float, int]
) -> None:
    """When a partition heals, each side gives the last members 5 s to refute the reports against them."""
    late, crashed, *prompt = partition(large, size)
    assert large.state_of(late, 0.0) is MemberState.SUSPECT
    for healed_s, count in refutations.items():
        assert large.state_of(late, healed_s - 0.5) is MemberState.SUSPECT
        large.refute(*(prompt.pop() for _ in range(count)))
        assert large.state_of(late, healed_s) is MemberState.SUSPECT
    assert {large.state_of(late, healed_s + it) for it in (0.1, 1.0, 4.5, 4.9)} == {MemberState.SUSPECT}
    large.refute(late)
    assert large.state_of(crashed, healed_s + 5.0) is MemberState.SUSPECT
    assert large.state_of(crashed, healed_s + 5.3) is MemberState.DEAD
    assert large.state_of(late, healed_s + 5.3) is MemberState.ALIVE


def test_one_refused_dial_does_not_cut_short_the_healing_of_a_partition(large: LargeCluster) -> None:
    """A node whose links have recovered, except that to a crashed neighbor, still waits for the refutations."""
    late, *_ = partition(large, 60)
    assert large.state_of(late, 0.0) is MemberState.SUSPECT
    crashed = large.table.members[min(large.overlay.observed)]
    crashed.suspicion = Suspicion("refused", Evidence.CLOSED, 0.0, is_refused=True)
    assert {large.state_of(late, now_s) for now_s in (30.0, 30.3, 34.9)} == {MemberState.SUSPECT}


def test_earlier_reports_of_new_observer_count_immediately(large: LargeCluster) -> None:
    """A stored report counts without being resent once its author replaces observers that were reported down."""
    subject = unobserved_member(large)
    nearer = large.overlay.observers_of(subject, 2)
    reporters = sorted(large.overlay.observers_of(subject, 4) - nearer)
    large.report_closed(subject, *reporters)
    assert large.state_of(subject, 0.0) is MemberState.ALIVE
    non_observers = sorted(set(OTHERS) - nearer - {subject, *reporters})
    for node, non_observer in zip(sorted(nearer), non_observers, strict=False):
        large.report_closed(node, non_observer)
    assert [large.state_of(subject, now_s) for now_s in (1.0, 1.2)] == [MemberState.SUSPECT, MemberState.DEAD]


def test_suspicion_is_cleared_when_member_is_no_longer_observed(large: LargeCluster) -> None:
    """When a neighbour returns, the member that replaced it does not stay suspect forever."""
    neighbour, *_ = before = sorted(large.overlay.neighbors)
    large.mark_dead(neighbour)
    large.detector.update_neighbors(0.0)
    (replacement, *_) = sorted(large.overlay.neighbors - set(before))
    large.table.members[replacement].suspicion = Suspicion("not reached", Evidence.UNREACHABLE, 0.0)
    assert large.state_of(replacement, 1.0) is MemberState.SUSPECT
    large.table.members[neighbour].state = MemberState.ALIVE
    large.overlay.update_member(large.table.members[neighbour])
    large.detector.update_neighbors(2.0)
    assert not large.overlay.observes(replacement)
    assert large.state_of(replacement, 2.0) is MemberState.ALIVE


def test_reported_node_refutes_before_quorum(large: LargeCluster) -> None:
    """A node refutes failure reports before they reach a quorum, but ignores a single broken path.

    It does refute a single report from a member that it considers dead, as happens after a partition.
    """
    observers = sorted(large.overlay.observers_of(ME))
    large.report_closed(ME, observers[0])
    assert not large.detector.must_refute(ME, RUN, 0)
    large.report_closed(ME, *observers[1 : len(observers) // 2])
    assert large.detector.must_refute(ME, RUN, 0)
    assert not large.detector.must_refute(ME, RUN, 1)
    large.report_closed(ME, observers[0], incarnation=1)
    large.mark_dead(observers[0])
    assert large.detector.must_refute(ME, RUN, 1)


def test_table_sync_is_paginated(large: LargeCluster) -> None:
    """A table of 100 large records is sent in pages, each record exactly once."""
    table_sync = TableSync(large.config, large.table, large.overlay, lambda _, __: None)
    link, after, records, pages = LinkId(1), b"", 0, 0
    while True:
        turn = turn_at(0.0)
        table_sync.on_table_digest(turn, link, TableDigest(bytes(2048), after, is_response=True))
        records += sum(isinstance(effect, Send) for effect in turn.effects)
        pages += 1
        ends = [e.payload for e in turn.effects if isinstance(e, Outgoing) and isinstance(e.payload, PageEnd)]
        if not ends:
            break
        after = ends[0].last
    assert (records, pages) == (100, 2)


@pytest.mark.parametrize(("members", "sent"), [(TABLE_PUSH_MAX, TABLE_PUSH_MAX), (TABLE_PUSH_MAX + 1, 1)])
def test_mesh_does_not_push_large_table(large: LargeCluster, members: int, sent: int) -> None:
    """A small cluster may remember many departed members. Pushing them all would fill the link's send queue."""
    large.overlay.is_mesh = True
    first = large.table.members[OTHERS[0]]
    for number in range(len(OTHERS), members):
        large.table.add(replace(first, node=NodeId(b"%032d" % number)))
    table_sync = TableSync(large.config, large.table, large.overlay, lambda _, __: None)
    turn = turn_at(0.0)
    table_sync.start(turn, LinkId(1))
    assert len(turn.effects) == sent


def test_equal_tables_exchange_nothing(large: LargeCluster) -> None:
    """A `TableDigest` that matches the local member table gets no response."""
    table_sync = TableSync(large.config, large.table, large.overlay, lambda _, __: None)
    turn = turn_at(0.0)
    table_sync.on_table_digest(
        turn, LinkId(1), TableDigest(large.table.bucket_hashes(), b"", is_response=False)
    )
    assert turn.effects == []

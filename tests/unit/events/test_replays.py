"""Tests of the events that a node gets from its peers after its start, or after a partition."""

import pytest

from peernode.protocol.features.events.messages import (
    EventBody,
    ReplayRequest,
    ReplayResponse,
)
from peernode.protocol.wire.fields import COUNTER_MAX

from ..fixtures.node import Peer, Rig, payloads
from .subscriptions import BIG, OVERFLOW_COUNT, events, linked, read_seqs, subscribe


def test_events_from_before_join_are_only_replayed() -> None:
    """Events from before a node joined reach only subscribers that request a replay."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = Rig().start()
    live, replaying = subscribe(rig), subscribe(rig, replay=True)
    (request,) = payloads(rig.join(ann), ReplayRequest)
    rig.receive(ann, bob.signed_record(), ann.envelope(events(8)))
    assert read_seqs(live) == read_seqs(replaying) == []

    past = [
        (bob.node_id, bob.run, 2, EventBody("t", b"")),
        *((ann.node_id, ann.run, n, EventBody("t", b"")) for n in (6, 7)),
    ]
    evicted = [(ann.node_id, ann.run, 5), (bob.node_id, bob.run, 1)]
    rig.receive(ann, ann.envelope(ReplayResponse(evicted, past, 0)))
    assert request == ReplayRequest([(rig.keys.node_id, 1, 0)], 0)
    assert (read_seqs(live), read_seqs(replaying)) == ([8], [2, 6, 7, 8])


def test_history_from_several_peers_is_not_delivered_as_live() -> None:
    """When a second peer fills a gap in the history, a live subscriber sees neither old events nor a loss."""
    ann, bob, cat = Peer("ann"), Peer("bob"), Peer("cat")
    rig = Rig().start()
    reader = subscribe(rig)
    rig.join(ann)
    rig.join(bob)

    def past(*numbers: int) -> ReplayResponse:
        return ReplayResponse(
            [], [(cat.node_id, cat.run, number, EventBody("t", b"")) for number in numbers], 0
        )

    rig.receive(ann, cat.signed_record(), ann.envelope(past(1, 2, 5, 6)))
    rig.receive(bob, bob.envelope(past(3, 4)))
    rig.join(cat)
    rig.receive(cat, cat.envelope(events(7)))
    assert read_seqs(reader) == [7]


def test_events_received_during_join_are_not_reported_lost() -> None:
    """A joining node delivers the live events that it has received, even if its peer has already evicted them."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = Rig().start()
    reader = subscribe(rig)
    for peer in (ann, bob):
        rig.join(peer)
    rig.receive(bob, bob.envelope(events(5, 6), seq=1))
    rig.receive(ann, ann.envelope(ReplayResponse([(bob.node_id, bob.run, 8)], [], 0)))
    rig.receive(bob, bob.envelope(events(11), seq=2))
    rig.wait(3)
    assert read_seqs(reader) == [5, 6, 7, 8, 9, 10, 11]


def test_nodes_starting_together_do_not_deliver_history_as_live() -> None:
    """Old events stay history even if the first peer to respond is also new and has none. New ones are delivered."""
    ann, bob = Peer("ann", run=11), Peer("bob", run=5)
    rig = Rig(run=10).start()
    reader = subscribe(rig)
    rig.join(ann)
    rig.receive(ann, ann.envelope(ReplayResponse([], [], 0)))
    rig.join(bob)
    past = [(bob.node_id, bob.run, number, EventBody("t", b"")) for number in (6, 7)]
    rig.receive(bob, bob.envelope(ReplayResponse([(bob.node_id, bob.run, 5)], past, 0)))
    rig.receive(bob, bob.envelope(events(8)))
    assert read_seqs(reader) == [8]


@pytest.mark.parametrize(("evicted_seq", "seqs", "expected"), [(0, [1], [1]), (2, [3], ["lost 2", 3])])
def test_events_after_the_publishers_own_replay_are_new(
    evicted_seq: int, seqs: list[int], expected: list[int | str]
) -> None:
    """A node that has just started misses events of an older publisher, and gets them from another peer."""
    ann, bob = Peer("ann", run=5), Peer("bob", run=5)
    rig = Rig(run=10).start()
    rig.join(bob)
    rig.receive(bob, bob.envelope(ReplayResponse([], [], 0)))
    reader = subscribe(rig)
    rig.join(ann)
    missed = [(bob.node_id, bob.run, number, EventBody("t", b"")) for number in seqs]
    rig.receive(ann, ann.envelope(ReplayResponse([(bob.node_id, bob.run, evicted_seq)], missed, 0)))
    rig.wait(10)
    assert read_seqs(reader) == expected


@pytest.mark.parametrize(
    ("ages_ms", "expected"),
    [
        ([90_000, 80_000, 70_000], []),
        ([90_000, 70_000, 50_000], [7]),
        ([None, 50_000, None], [6, 7]),
        ([50_000, 40_000, 30_000], ["lost 1", 6, 7]),
        ([], []),
    ],
)
def test_a_node_that_starts_offline_delivers_the_events_since_its_start(ages_ms, expected) -> None:
    """A minute after its start, its first peer replays events 6 and 7 of a third node, and has evicted 5."""
    ann, bob = Peer("ann", run=5), Peer("bob", run=5)
    rig = Rig(run=10).start()
    reader = subscribe(rig)
    rig.wait(60)
    rig.join(ann)
    missed = [(bob.node_id, bob.run, number, EventBody("t", b"")) for number in (6, 7)]
    response = ReplayResponse([(bob.node_id, bob.run, 5)], missed, 0, ages_ms)
    rig.receive(ann, bob.signed_record(), ann.envelope(response))
    rig.wait(10)
    assert read_seqs(reader) == expected


def test_a_replay_passes_on_the_ages_of_events() -> None:
    """The time that an event has spent on this node is added, and an unknown or the greatest age stays as it is."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    replayed = [(ann.node_id, ann.run, number, EventBody("t", b"")) for number in (1, 2, 3)]
    rig.receive(ann, ann.envelope(ReplayResponse([], replayed, 0, [COUNTER_MAX, None, 7000])))
    rig.receive(ann, ann.envelope(events(4)))
    rig.wait(0.5)
    (response,) = payloads(rig.receive(bob, bob.envelope(ReplayRequest([]))), ReplayResponse)
    assert response.ages_ms == [None, COUNTER_MAX, None, 7500, 500]


def test_a_replay_states_the_age_of_the_last_evicted_event() -> None:
    """A node that started before that event can then report a loss."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    for number in range(1, OVERFLOW_COUNT + 1):
        rig.receive(ann, ann.envelope(events(number, size=BIG)))
        rig.wait(0.5 if number == 1 else 0)
    (response,) = payloads(rig.receive(bob, bob.envelope(ReplayRequest([]))), ReplayResponse)
    assert (response.evicted_seqs, response.ages_ms) == ([(ann.node_id, ann.run, 1)], [500, 0])


@pytest.mark.parametrize("age_ms", [1000, 90_000])
def test_the_age_of_an_event_that_never_arrived_is_passed_on(age_ms) -> None:
    """Whether or not this node has missed the event, a peer that started earlier may have."""
    ann, bob = Peer("ann", run=5), Peer("bob", run=5)
    rig = Rig(run=10).start()
    rig.wait(60)
    rig.join(ann)
    rig.receive(ann, ann.envelope(ReplayResponse([(ann.node_id, ann.run, 5)], [], 0, [age_ms])))
    rig.wait(10)
    rig.join(bob)
    (response,) = payloads(rig.receive(bob, bob.envelope(ReplayRequest([]))), ReplayResponse)
    assert (response.evicted_seqs, response.ages_ms) == ([(ann.node_id, ann.run, 5)], [age_ms + 10_000])


@pytest.mark.parametrize(("is_replayed", "expected"), [(True, [2, 3]), (False, ["lost 1", 3])])
def test_a_peer_that_lacks_a_stream_does_not_decide_where_it_starts(is_replayed, expected) -> None:
    """Event 1 predates the node, and event 3 overtakes event 2."""
    ann, bob = Peer("ann", run=5), Peer("bob", run=5)
    rig = Rig(run=10).start()
    reader = subscribe(rig)
    for peer in (ann, bob):
        rig.join(peer)
    rig.receive(bob, bob.envelope(events(3)))
    rig.receive(ann, ann.envelope(ReplayResponse([], [], 0)))
    rig.wait(2.5)
    if is_replayed:
        missed = [(bob.node_id, bob.run, number, EventBody("t", b"")) for number in (1, 2)]
        rig.receive(
            bob, bob.envelope(ReplayResponse([(bob.node_id, bob.run, 0)], missed, 0, [None, 9000, 2000]))
        )
    rig.wait(10)
    assert read_seqs(reader) == expected


def test_a_node_that_starts_offline_hands_out_no_replayed_request() -> None:
    """The request was made since the start, but its timeout may have passed. Subscribers still see it."""
    ann = Peer("ann", run=5)
    rig = Rig(run=10).start()
    responder, reader = subscribe(rig, is_responder=True), subscribe(rig)
    rig.wait(60)
    rig.join(ann)
    request = ann.node_id, ann.run, 1, EventBody("t", b"", is_request=True)
    rig.receive(ann, ann.envelope(ReplayResponse([], [request], 0, [30_000])))
    assert (read_seqs(responder), read_seqs(reader)) == ([], [1])


def test_missed_events_are_delivered_after_partition_heals() -> None:
    """An established node requests the events that it missed from each newly linked peer, page by page."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann)
    reader = subscribe(rig)
    rig.join(bob)
    missed = [(bob.node_id, bob.run, number, EventBody("t", b"")) for number in (1, 2, 3)]
    (more,) = payloads(rig.receive(bob, bob.envelope(ReplayResponse([], missed[:2], 17))), ReplayRequest)
    rig.receive(bob, bob.envelope(ReplayResponse([], missed[2:], 0)))

    assert isinstance(more, ReplayRequest)
    assert (more.after, (bob.node_id, bob.run, 2) in more.streams) == (17, True)
    assert read_seqs(reader) == [1, 2, 3]


def test_replay_returns_events_the_peer_lacks() -> None:
    """A replay returns the buffered events after the peer's cursors, in pages, and reports what was evicted."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    rig.receive(ann, ann.envelope(events(1, 5, size=BIG // 2)))
    cursors = [(ann.node_id, ann.run, 1)]
    (first,) = payloads(rig.receive(bob, bob.envelope(ReplayRequest(cursors))), ReplayResponse)
    assert isinstance(first, ReplayResponse)
    (rest,) = payloads(rig.receive(bob, bob.envelope(ReplayRequest(cursors, first.next))), ReplayResponse)

    assert isinstance(rest, ReplayResponse)
    assert first.evicted_seqs == [(ann.node_id, ann.run, 0)]
    assert [[event[2] for event in page.events] for page in (first, rest)] == [[2, 3], [4, 5]]
    assert (first.next > 0, rest.next, rest.evicted_seqs) == (True, 0, [])

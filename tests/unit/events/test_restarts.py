"""Tests of the events of a publisher that restarts several times."""

import pytest

from peernode.client.answers import Notice
from peernode.client.transport.resume_state import EventResumeState
from peernode.frontends.http.streams import PublisherCursors
from peernode.limits import HTTP_HEAD_BYTES_MAX
from peernode.protocol.features.events.messages import EventBody, ReplayRequest, ReplayResponse
from peernode.protocol.features.events.replay_buffer import RUNS_PER_AUTHOR
from peernode.protocol.limits import EVENT_OLD_RUNS_MAX

from ..fixtures.node import Peer, payloads
from .subscriptions import BIG, OVERFLOW_COUNT, events, linked, read_seqs, subscribe

TOO_MANY = range(100, 110 + EVENT_OLD_RUNS_MAX)


def replay(rig, peer, runs, age_ms=0):
    """Let a peer replay one event of each of its runs."""
    missed = [(peer.node_id, run, 1, EventBody("t", b"")) for run in runs]
    rig.receive(peer, peer.envelope(ReplayResponse([], missed, 0, [age_ms] * len(missed))))


def replayed_runs(rig, requester, author):
    (response,) = payloads(rig.receive(requester, requester.envelope(ReplayRequest([]))), ReplayResponse)
    return [run for node, run, _, _ in response.events if node == author.node_id]


def event_of(run):
    return {"topic": "t", "data": b"", "id": "", "origin": "ann", "run": run, "seq": 1}


def python_position(heard, runs):
    """Return the position of a Python subscriber that began at `heard`, and read one event of each of Ann's runs."""
    client = EventResumeState("*", False, None)
    client.on_subscribed({"heard": heard})
    for run in runs:
        client.on_notification(Notice("event", event_of(run)))
    return client.places


def http_position(heard, runs):
    """Return the position of an HTTP subscriber that began at `heard`, and read one event of each of Ann's runs."""
    cursors = PublisherCursors()
    cursors.advance(heard)
    for run in runs:
        list(cursors.format_event("event", event_of(run)))
    return PublisherCursors().resume(cursors.token)


def test_the_id_of_an_http_event_covers_the_events_that_were_passed_over():
    """A notification lists the events that predate the node. They count as read, and the list is not sent."""
    cursors, passed_over = PublisherCursors(), ("bob", 5, 7)
    (message,) = cursors.format_event("event", event_of(10) | {"heard": [passed_over]})
    fields = dict(line.split(": ", 1) for line in message.decode().strip().splitlines())
    assert passed_over in PublisherCursors().resume(fields["id"])
    assert "heard" not in fields["data"]


def test_events_of_old_runs_arrive_after_those_of_new_ones():
    """A subscriber gets the events of all runs, in whichever order peers replay them."""
    ann = Peer("ann")
    rig = linked(ann)
    reader = subscribe(rig)
    replay(rig, ann, [40, 30, 10, 20])
    assert read_seqs(reader) == [1] * 4


def test_old_runs_are_replayed():
    """A peer is sent the events of a publisher that has restarted several times since."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann)
    rig.link(bob)
    rig.receive(bob, bob.signed_record())
    replay(rig, ann, [10, 20, 30, 40])
    assert replayed_runs(rig, bob, ann) == [10, 20, 30, 40]


def test_a_forgotten_run_is_not_delivered_again():
    """The number of tracked runs is bounded, and a repeated replay causes no duplicates."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    replay(rig, ann, TOO_MANY)
    replay(rig, bob, TOO_MANY)
    reader = subscribe(rig)
    replay(rig, ann, TOO_MANY)
    replay(rig, bob, reversed(TOO_MANY))
    assert read_seqs(reader) == []
    assert len(rig.node.queries.event_heads) == 1 + 2 * 2 + EVENT_OLD_RUNS_MAX


def catch_up(rig, source, peer):
    """Pass `rig` the replay with which `source` answers its position, as if it came from `peer`."""
    request = ReplayRequest([(*stream, head) for stream, head in rig.node.queries.event_heads.items()])
    (response,) = payloads(source.receive(peer, peer.envelope(request)), ReplayResponse)
    rig.receive(peer, peer.envelope(response))


@pytest.mark.parametrize(
    ("seen", "age_ms", "lost"), [(0, 0, 1), (3, 0, 1), (8, 0, 0), (len(TOO_MANY), 0, 0), (0, 60_000, 0)]
)
def test_a_forgotten_run_is_reported_once_to_those_who_missed_it(seen, age_ms, lost):
    """The first eight runs are forgotten. They are no loss for a node that has seen them, or has started later."""
    ann = Peer("ann")
    source, rig = linked(ann), linked(ann)
    replay(source, ann, TOO_MANY, age_ms)
    replay(rig, ann, TOO_MANY[:seen])
    reader = subscribe(rig)
    catch_up(rig, source, ann)
    assert [it for it in read_seqs(reader) if it != 1] == ["lost 1"] * lost
    catch_up(rig, source, ann)
    assert read_seqs(reader) == []


@pytest.mark.parametrize(("read", "lost"), [([0], 1), ([100], 1), ([0, 107], 0), ([108, 109], 0)])
def test_a_forgotten_run_is_reported_after_a_restart_of_the_subscribers_node(read, lost):
    """Runs up to 107 are forgotten. They are no loss for a subscriber that has passed them, or has begun later."""
    ann = Peer("ann")
    source, restarted = linked(ann), linked(ann)
    replay(source, ann, TOO_MANY, age_ms=60_000)
    catch_up(restarted, source, ann)
    reader = subscribe(restarted, received={(ann.node_id, run): 1 for run in read})
    assert [it for it in read_seqs(reader) if it != 1] == ["lost 1"] * lost


@pytest.mark.parametrize("is_evicted_first", [False, True])
def test_a_run_that_is_forgotten_and_evicted_is_reported(is_evicted_first):
    """The subscriber has read all runs but the earliest."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    later = TOO_MANY[: EVENT_OLD_RUNS_MAX + RUNS_PER_AUTHOR]
    replay(rig, ann, [10] if is_evicted_first else [10, *later])
    for seq in range(1, OVERFLOW_COUNT + 1):
        rig.receive(bob, bob.envelope(events(seq, size=BIG)))
    replay(rig, ann, later)
    position = {(ann.node_id, 0): 0, **rig.node.queries.event_heads}
    assert read_seqs(subscribe(rig, received=position)) == ["lost 1"]


def test_the_id_of_an_http_event_fits_into_a_header():
    """Many publishers have restarted often. The id keeps their latest runs."""
    cursors, publishers = PublisherCursors(), [f"warehouse-{number}" for number in range(40)]
    runs = range(1 << 40, (1 << 40) + 40)
    for run in runs:
        for origin in publishers:
            list(cursors.format_event("event", event_of(run) | {"origin": origin}))
    assert len(cursors.token) < HTTP_HEAD_BYTES_MAX
    latest = {(origin, run, 1) for origin in publishers for run in runs[-10:]}
    assert latest <= set(PublisherCursors().resume(cursors.token))


@pytest.mark.parametrize("lost", [0, 3])
def test_an_http_notice_of_loss_has_an_id(lost):
    """A stream that resumes from it is not told again. Without a loss, only the id is sent."""
    (message,) = PublisherCursors().format_event("lagged", {"lost": lost, "heard": [("ann", 10, 3)]})
    fields = dict(line.split(": ", 1) for line in message.decode().strip().splitlines())
    assert PublisherCursors().resume(fields["id"]) == [("ann", 0, 0), ("ann", 10, 3)]
    assert ("data" in fields) == bool(lost)


@pytest.mark.parametrize("doubts", [(True, True), (True, False), (False, True)])
def test_a_loss_is_uncertain_only_if_all_its_parts_are(doubts):
    """The Python client adds up the notices that precede an event."""
    client = EventResumeState("*", False, None)
    client.on_subscribed({"heard": []})
    for is_uncertain in doubts:
        client.on_notification(Notice("lagged", {"lost": 1} | ({"uncertain": True} if is_uncertain else {})))
    client.on_notification(Notice("lagged", {"lost": 0}))
    assert client.on_notification(Notice("event", event_of(20))).lost == 2
    assert client.is_loss_uncertain == all(doubts)


def test_a_saved_position_passes_a_loss_only_when_the_application_knows_of_it():
    """The Python client reports a loss with the next event."""
    client = EventResumeState("*", False, None)
    client.on_subscribed({"heard": [("ann", 10, 1)]})
    client.on_notification(Notice("lagged", {"lost": 2, "heard": [("ann", 10, 3)]}))
    assert client.places == [("ann", 10, 1)]
    assert client.on_notification(Notice("event", event_of(20))).lost == 2
    assert client.places == [("ann", 10, 3), ("ann", 20, 1)]


def test_a_late_run_that_finds_no_room_is_reported_once():
    """Bob has restarted often on this side of a partition, after Ann's restarts on the other."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    replay(rig, bob, TOO_MANY)
    reader = subscribe(rig)
    replay(rig, ann, [30, 20, 10])
    replay(rig, ann, [30, 20, 10])
    assert read_seqs(reader) == [1, 1, "lost 1"]


def test_a_run_with_a_gap_is_settled_before_it_is_forgotten():
    """The events that waited behind the gap are delivered, and the missing ones are counted."""
    ann = Peer("ann")
    rig = linked(ann)
    reader = subscribe(rig)
    received = [(ann.node_id, 10, seq, EventBody("t", b"")) for seq in (1, 3, 6)]
    rig.receive(ann, ann.envelope(ReplayResponse([], received, 0, [0] * 3)))
    replay(rig, ann, TOO_MANY)
    assert [it for it in read_seqs(reader) if it != 1] == ["lost 1", 3, "lost 2", 6]


@pytest.mark.parametrize("position_after", [python_position, http_position])
def test_a_position_does_not_grow_with_restarts(position_after):
    """It still lists every run that a daemon tracks. An HTTP client has to send it in a header."""
    size = len(position_after([], range(1, 100)))
    assert len(position_after([], range(1, 200))) == size > EVENT_OLD_RUNS_MAX + RUNS_PER_AUTHOR


def test_a_long_run_is_kept_if_it_has_just_ended():
    """Ann has run since before all of Bob's restarts."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    replay(rig, bob, TOO_MANY)
    replay(rig, ann, [10, 900, 1000])
    assert replayed_runs(rig, bob, ann) == [10, 900, 1000]


def test_a_resumed_subscription_gets_no_events_from_before_its_start():
    """The buffer still has events of forgotten runs, which the subscriber's position cannot list."""
    ann = Peer("ann")
    rig = linked(ann)
    replay(rig, ann, TOO_MANY)
    position = dict(rig.node.queries.event_heads)
    rig.receive(ann, ann.envelope(events(1, 2)))
    assert read_seqs(subscribe(rig, received=position)) == [1, 2]


def test_a_resumed_subscription_gets_the_forgotten_runs_that_it_has_missed():
    """Buffered events after its position arrive, even if the node no longer tracks their runs."""
    ann = Peer("ann")
    rig = linked(ann)
    replay(rig, ann, [10])
    position = dict(rig.node.queries.event_heads)
    replay(rig, ann, TOO_MANY)
    assert read_seqs(subscribe(rig, received=position)) == [1] * len(TOO_MANY)


def test_old_runs_from_before_the_start_are_history_however_late_they_arrive():
    """A first peer of version 0.5 supplies only the last two runs."""
    ann = Peer("ann")
    rig = linked(ann)
    replay(rig, ann, [30, 40])
    rig.wait(2.5)
    reader = subscribe(rig)
    replay(rig, ann, [10, 20], age_ms=60_000)
    assert read_seqs(reader) == []
    assert read_seqs(subscribe(rig, replay=True)) == [1] * 4


@pytest.mark.parametrize("position_after", [python_position, http_position])
@pytest.mark.parametrize("is_replay", [False, True])
@pytest.mark.parametrize("runs", [[1, 2, 3, 4, 5, 6], [6, 1, 2, 3, 4, 5], [3, 4, 5, 6, 1, 2], TOO_MANY])
def test_a_client_resumes_without_duplicates(runs, is_replay, position_after):
    """That holds in any order of runs, and for more runs than it remembers."""
    ann = Peer("ann")
    rig = linked(ann)
    replay(rig, ann, runs)
    position = {(ann.node_id, run): seq for _, run, seq in position_after([], runs)}
    rig.receive(ann, ann.envelope(events(1, 2)))
    assert read_seqs(subscribe(rig, received=position, replay=is_replay)) == [1, 2]


def test_a_client_of_the_last_release_resumes_without_duplicates():
    """It lists only the last four runs of a publisher."""
    ann = Peer("ann")
    rig = linked(ann)
    replay(rig, ann, range(1, 7))
    rig.receive(ann, ann.envelope(events(1, 2)))
    assert read_seqs(subscribe(rig, received={(ann.node_id, run): 1 for run in range(3, 7)})) == [1, 2]


@pytest.mark.parametrize("position_after", [python_position, http_position])
@pytest.mark.parametrize("before", [[], [1]])
@pytest.mark.parametrize("read", [[4], [4, 5], range(4, 12)])
def test_a_resumed_subscription_gets_earlier_runs_that_arrive_late(position_after, before, read):
    """After a partition, the subscriber disconnects between the events of later runs and those of earlier ones."""
    ann = Peer("ann")
    rig = linked(ann)
    replay(rig, ann, [*before, *read, 2, 3])
    position = position_after([("ann", run, 1) for run in before], read)
    assert read_seqs(subscribe(rig, received={(ann.node_id, run): seq for _, run, seq in position})) == [1, 1]


def test_the_runs_of_a_namesake_hide_no_events():
    """A client lists runs by name, so each is attributed to both nodes of that name."""
    ann, namesake = Peer("ann", run=5), Peer("bob")
    rig = linked(ann, namesake)
    replay(rig, namesake, [10, 20])
    reader = subscribe(rig, received={(it.node_id, run): 1 for it in (ann, namesake) for run in (10, 20)})
    rig.receive(ann, ann.envelope(events(1, 2)))
    assert read_seqs(reader) == [1, 2]

"""Tests of the event bus: per-publisher ordering, deduplication, replay and loss notifications."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.core.effects import NewEvents
from peernode.protocol.errors import RequestError
from peernode.protocol.features.events.bus import Publish, PublishLocal
from peernode.protocol.features.events.messages import (
    EventAck,
    EventBatch,
    EventBody,
    ReplayRequest,
    ReplayResponse,
)
from peernode.protocol.features.events.replay_buffer import BufferedEvent
from peernode.protocol.limits import (
    EVENT_OVERHEAD_BYTES,
    REORDER_BUFFER_BYTES_MAX,
    TOPIC_CHARS_MAX,
)
from peernode.protocol.outcomes import Published

from ..fixtures.node import Peer, Rig, effects_of, outcomes, payloads, sent_messages
from .subscriptions import BIG, OVERFLOW_COUNT, events, linked, read_seqs, subscribe

# Ordering and deduplication


@given(st.permutations(range(1, 8)), st.lists(st.integers(1, 7), max_size=5))
def test_events_are_delivered_in_order_despite_reordering(order: list[int], again: list[int]) -> None:
    """A subscriber gets each event once, in publication order, even if messages are reordered or duplicated."""
    ann = Peer("ann")
    rig = linked(ann)
    reader = subscribe(rig)
    for seq, number in enumerate([*order, *again], 1):
        rig.receive(ann, ann.envelope(events(2 * number - 1, 2), seq=seq))

    assert read_seqs(reader) == list(range(1, 15))


def test_events_of_restarted_publisher_are_delivered() -> None:
    """Sequence numbers restart with each run of a publisher, and are not mistaken for duplicates."""
    before, after = Peer("ann", run=1_000), Peer("ann", run=2_000)
    rig = linked(before)
    reader = subscribe(rig)
    rig.receive(before, before.envelope(events(1, 3)))
    rig.drop_link(before)
    rig.join(after)
    rig.receive(after, after.envelope(events(1, 2)))

    assert read_seqs(reader) == [1, 2, 3, 1, 2]


def test_publishers_do_not_wait_for_each_other() -> None:
    """A gap in one publisher's events does not delay those of another."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    reader = subscribe(rig)
    rig.receive(ann, ann.envelope(events(2)))
    rig.receive(bob, bob.envelope(events(1)))

    assert read_seqs(reader) == [1]


# Missing events


def test_missing_event_is_requested() -> None:
    """After a second, a missing event is requested from its author, whose replay closes the gap."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(bob, ann)
    reader = subscribe(rig)
    rig.receive(ann, ann.envelope(events(1)), ann.envelope(events(3)))
    early = payloads(rig.wait(0.9), ReplayRequest)
    (request,) = payloads(rig.wait(0.2), ReplayRequest)
    missing = [(ann.node_id, ann.run, 2, EventBody("t", b"2"))]
    rig.receive(ann, ann.envelope(ReplayResponse([(ann.node_id, ann.run, 0)], missing, 0)))

    assert early == []
    assert isinstance(request, ReplayRequest)
    assert (ann.node_id, ann.run, 1) in request.streams
    assert read_seqs(reader) == [1, 2, 3]


def test_events_evicted_by_author_are_reported_lost() -> None:
    """A subscriber is notified of the number of lost events at the position of the gap."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(bob, ann)
    reader = subscribe(rig)
    rig.receive(ann, ann.envelope(events(1)), ann.envelope(events(4)))
    rig.wait(1.1)
    before = read_seqs(reader)
    rig.receive(ann, ann.envelope(ReplayResponse([(ann.node_id, ann.run, 3)], [], 0)))

    assert (before, read_seqs(reader)) == ([1], ["lost 2", 4])
    assert rig.node.components.events.reorder_buffer.lost == 2


def test_replay_response_does_not_skip_newer_gap() -> None:
    """A replay response does not mark later events as lost, because they may still be in transit."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    reader = subscribe(rig)
    rig.receive(ann, ann.envelope(events(2)))
    rig.wait(1.1)
    rig.receive(ann, ann.envelope(events(1)))
    rig.receive(bob, ann.envelope(events(4), seq=9))
    rig.receive(ann, ann.envelope(ReplayResponse([], [], 0)), ann.envelope(events(3)))
    assert read_seqs(reader) == [1, 2, 3, 4]


def test_replay_is_retried_before_event_is_reported_lost() -> None:
    """A missing event is requested repeatedly, since its holder may be paused, and skipped after some seconds."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    reader = subscribe(rig)
    rig.receive(ann, ann.envelope(events(2)))
    requests = payloads(rig.wait(4.5), ReplayRequest)
    before = read_seqs(reader)
    rig.wait(1.5)

    assert len(requests) >= 4
    assert (before, read_seqs(reader)) == ([], ["lost 1", 2])


def test_gap_is_skipped_when_reorder_buffer_is_full() -> None:
    """A gap is skipped at once when the events after it exceed the reorder buffer's memory limit."""
    ann = Peer("ann")
    rig = linked(ann)
    reader = subscribe(rig)
    count = REORDER_BUFFER_BYTES_MAX // (BIG + EVENT_OVERHEAD_BYTES)
    for number in range(2, 2 + count):
        rig.receive(ann, ann.envelope(events(number, size=BIG)))
    before = read_seqs(reader)
    rig.receive(ann, ann.envelope(events(2 + count, size=BIG)))

    assert before == []
    assert read_seqs(reader)[0] == "lost 1"


# Subscribers


def test_slow_subscriber_catches_up_without_blocking_others() -> None:
    """A fast and a slow subscriber both get all events that are still in the replay buffer."""
    ann = Peer("ann")
    rig = linked(ann)
    quick, slow = subscribe(rig), subscribe(rig)
    quickly, slowly = [], []
    for number in range(1, 7):
        rig.receive(ann, ann.envelope(events(number)))
        quickly += read_seqs(quick)
        slowly += read_seqs(slow, count=number % 2)

    assert quickly == [1, 2, 3, 4, 5, 6]
    assert slowly + read_seqs(slow) == quickly


def test_lagging_subscriber_is_notified_of_lost_events() -> None:
    """The loss count of a lagging subscriber includes only evicted events of its own topic."""
    ann = Peer("ann")
    rig = linked(ann)
    slow = subscribe(rig, "wanted")
    rig.receive(ann, ann.envelope(events(1, 3, topic="wanted")), ann.envelope(events(4, 5, topic="other")))
    for number in range(9, 9 + OVERFLOW_COUNT):
        rig.receive(ann, ann.envelope(events(number, size=BIG, topic="other")))
    rig.receive(ann, ann.envelope(events(9 + OVERFLOW_COUNT, topic="wanted")))

    assert read_seqs(slow) == ["lost 3", 9 + OVERFLOW_COUNT]


def test_new_subscriber_can_replay_recent_events() -> None:
    """A subscriber can start with all buffered events, the last two matching ones, or only new ones."""
    ann = Peer("ann")
    rig = linked(ann)
    rig.receive(ann, ann.envelope(events(1, 3)), ann.envelope(events(4, topic="other")))
    replaying, live, two = subscribe(rig, replay=True), subscribe(rig), subscribe(rig, "t", replay=True)
    two.rewind_to_last(2)
    rig.receive(ann, ann.envelope(events(5)))

    assert (read_seqs(replaying), read_seqs(live), read_seqs(two)) == ([1, 2, 3, 4, 5], [5], [2, 3, 5])


def test_subscriber_resumes_from_its_cursor() -> None:
    """A resumed subscriber gets its unread events and a loss count. A fresh replay reports no earlier losses."""
    ann = Peer("ann")
    rig = linked(ann)
    rig.receive(ann, ann.envelope(events(1, 6)))
    for number in range(7, 7 + OVERFLOW_COUNT):
        rig.receive(ann, ann.envelope(events(number, size=BIG)))
    stream = (ann.node_id, ann.run)

    assert read_seqs(subscribe(rig, received={stream: 3})) == ["lost 4", *range(8, 7 + OVERFLOW_COUNT)]
    assert read_seqs(subscribe(rig, received={stream: 5 + OVERFLOW_COUNT})) == [6 + OVERFLOW_COUNT]
    assert read_seqs(subscribe(rig, replay=True, received={stream: 3})) == [
        "lost 4",
        *range(8, 7 + OVERFLOW_COUNT),
    ]
    assert read_seqs(subscribe(rig, replay=True, received={})) == [*range(8, 7 + OVERFLOW_COUNT)]


def test_closed_subscriber_leaves_no_state() -> None:
    """Closing a subscriber removes its cursor, and closing it twice is harmless."""
    rig = linked()
    reader = subscribe(rig)
    reader.close()
    reader.close()
    assert rig.node.components.events.replay_buffer.cursors == {}


# Publishing


def test_events_of_one_turn_share_a_signature() -> None:
    """The events of one turn are numbered consecutively, sent in one message, and delivered locally too."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    reader = subscribe(rig)
    effects = rig.handle(*(Publish(None, "t", bytes([n]), acks=0) for n in range(3)))

    ((links, payload),) = sent_messages(effects)
    assert sorted(links) == sorted(rig.links.values())
    assert payload == EventBatch(1, [EventBody("t", bytes([n])) for n in range(3)])
    assert outcomes(effects) == [Published(1), Published(2), Published(3)]
    assert (len(effects_of(effects, NewEvents)), read_seqs(reader)) == (1, [1, 2, 3])


def test_large_batch_uses_several_frames() -> None:
    """Frame packing allows for topics that take four bytes per character."""
    rig = linked(Peer("ann"))
    topic = "\U0001f600" * TOPIC_CHARS_MAX
    effects = rig.handle(*(Publish(None, topic, b"", acks=0) for _ in range(1100)))
    assert len(payloads(effects, EventBatch)) > 1


def test_standalone_publish_needs_no_ack() -> None:
    """A node without peers completes a publish at once, and replays the event to peers that join later."""
    rig, ann = Rig().start(), Peer("ann")
    assert outcomes(rig.handle(Publish(None, "t", b"x"))) == [Published(1)]
    rig.join(ann)
    (response,) = payloads(rig.receive(ann, ann.envelope(ReplayRequest([]))), ReplayResponse)
    assert response == ReplayResponse(
        [(rig.keys.node_id, 1, 0)], [(rig.keys.node_id, 1, 1, EventBody("t", b"x"))], 0, [None, 0]
    )


def test_publish_completes_on_one_ack() -> None:
    """A message of events names one peer to acknowledge it, and each publish completes on that peer's ack."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    effects = rig.handle(Publish(None, "t", b"1"), Publish(None, "t", b"2"))
    (message,) = payloads(effects, EventBatch)
    assert isinstance(message, EventBatch)
    assert (outcomes(effects), message.ack_from) == ([], ann.node_id)
    assert outcomes(rig.receive(ann, ann.envelope(EventAck(1)))) == [Published(1)]
    assert outcomes(rig.receive(ann, ann.envelope(EventAck(2)))) == [Published(2)]


def test_designated_peer_acknowledges_immediately() -> None:
    """Only the designated peer acknowledges events, with the highest sequence number that it has without a gap."""
    ann = Peer("ann")
    rig = linked(ann)
    me = rig.keys.node_id
    together = (
        ann.envelope(events(1, ack_from=me)),
        ann.envelope(events(2, ack_from=me)),
        ann.envelope(events(4, ack_from=me)),
    )
    assert payloads(rig.receive(ann, *together), EventAck) == [EventAck(2)]
    assert payloads(rig.receive(ann, ann.envelope(events(5, ack_from=b"x" * 32))), EventAck) == []
    assert payloads(rig.receive(ann, ann.envelope(EventAck(5, is_request=True))), EventAck) == [EventAck(2)]


def test_ack_request_fails_over_to_next_peer() -> None:
    """An unresponsive peer delays a publish only briefly, until another peer is asked to acknowledge it."""
    ann, bob = Peer("ann"), Peer("bob")
    rig = linked(ann, bob)
    rig.handle(Publish(None, "t", b""))
    requests = [
        (links, payload) for links, payload in sent_messages(rig.wait(0.15)) if isinstance(payload, EventAck)
    ]
    assert requests == [((rig.links["bob"],), EventAck(1, is_request=True))]
    assert outcomes(rig.receive(bob, bob.envelope(EventAck(1)))) == [Published(1)]


def test_publish_without_ack_times_out() -> None:
    """The timeout error explains that the event is kept, because publishing it again would duplicate it."""
    ann = Peer("ann")
    rig = linked(ann)
    rig.handle(Publish(None, "t", b""))
    (outcome,) = outcomes(rig.wait(4.2))
    assert isinstance(outcome, RequestError)
    assert (outcome.code, "the event is kept" in outcome.hint) == ("timeout", True)
    (response,) = payloads(rig.receive(ann, ann.envelope(ReplayRequest([]))), ReplayResponse)
    assert isinstance(response, ReplayResponse)
    assert [event[2] for event in response.events] == [1]


def test_publish_completes_when_last_peer_disconnects() -> None:
    """A pending publish succeeds once no peers remain, as it would on a standalone node."""
    ann = Peer("ann")
    rig = linked(ann)
    rig.handle(Publish(None, "t", b""))
    assert outcomes(rig.drop_link(ann)) == [Published(1)]


@pytest.mark.parametrize(
    ("topic", "size", "code"),
    [
        ("", 0, "invalid"),
        ("two\nlines", 0, "invalid"),
        ("t" * (TOPIC_CHARS_MAX + 1), 0, "invalid"),
        ("peernode.member.dead", 0, "not_allowed"),
        ("t", BIG + 1, "too_large"),
    ],
)
def test_invalid_publish_is_rejected(topic: str, size: int, code: str) -> None:
    """An invalid publish consumes no sequence number and sends no message."""
    rig = linked(Peer("ann"))
    (effect,) = rig.handle(Publish(None, topic, bytes(size)))
    (outcome,) = outcomes([effect])
    assert isinstance(outcome, RequestError)
    assert outcome.code == code


def test_local_event_is_not_sent_to_peers() -> None:
    """An event from `PublishLocal` reaches only the node's own subscribers."""
    rig = linked(Peer("ann"))
    reader = subscribe(rig)
    effects = rig.handle(PublishLocal("peernode.member.dead", b"ann"))
    assert (sent_messages(effects), read_seqs(reader)) == ([], [0])
    assert reader.peek() is None


def test_delivered_event_matches_published_event() -> None:
    """A delivered event carries its author, run, sequence number, topic and data."""
    ann = Peer("ann")
    rig = linked(ann)
    reader = subscribe(rig)
    rig.receive(ann, ann.envelope(EventBatch(1, [EventBody("user.created", b"\x00\xff")])))
    body = EventBody("user.created", b"\x00\xff")
    assert reader.peek() == BufferedEvent(ann.node_id, ann.run, 1, body, published_s=rig.now.mono_s)

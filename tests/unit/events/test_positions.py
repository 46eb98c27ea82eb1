"""Tests of what a cursor reports about the events of other topics that it has passed."""

from peernode.protocol.features.events.messages import EventBody
from peernode.protocol.features.events.replay_buffer import BufferedEvent, EventCursor, ReplayBuffer
from peernode.protocol.types import NodeId

ANN = (NodeId(b"a" * 32), 10)
BOB = (NodeId(b"b" * 32), 20)


def add(buffer, stream, seq, topic="other"):
    buffer.add(BufferedEvent(*stream, seq, EventBody(topic, b"")))


def cursor_of(buffer, **options):
    return EventCursor(
        buffer, lambda event: event.body.topic == "news", prefix=b"news", tracks_position=True, **options
    )


def test_a_position_stops_before_an_unread_event():
    """It covers what the cursor skipped while idle, and what lies between its events."""
    buffer = ReplayBuffer()
    cursor = cursor_of(buffer)
    assert cursor.peek() is None
    add(buffer, BOB, 1)
    add(buffer, ANN, 1, "news")
    add(buffer, BOB, 2)
    add(buffer, ANN, 2, "news")
    add(buffer, BOB, 3)
    cursor.catch_up()
    assert (cursor.peek().seq, cursor.skipped) == (1, {BOB: 1})
    cursor.advance()
    assert (cursor.peek().seq, cursor.skipped) == (2, {BOB: 2})


def test_a_position_lists_only_what_has_changed():
    """A subscriber is therefore sent nothing while nothing is published."""
    buffer = ReplayBuffer()
    add(buffer, ANN, 1)
    cursor = cursor_of(buffer)
    assert cursor.peek() is None
    add(buffer, BOB, 1)
    cursor.catch_up()
    assert cursor.skipped == {BOB: 1}
    cursor.skipped.clear()
    cursor.catch_up()
    assert cursor.skipped == {}


def test_a_position_does_not_go_back_on_a_node_that_is_behind():
    """A client of version 0.6 takes the `heard` of an event without comparing it."""
    buffer = ReplayBuffer()
    add(buffer, ANN, 1)
    cursor = cursor_of(buffer, received=lambda _: {ANN[1]: 5})
    assert cursor.peek() is None
    add(buffer, ANN, 2)
    cursor.catch_up()
    assert cursor.skipped == {}


def test_a_position_covers_a_run_that_the_node_stops_tracking():
    """The cursor is idle at that time."""
    buffer = ReplayBuffer()
    cursor = cursor_of(buffer)
    assert cursor.peek() is None
    add(buffer, ANN, 1)
    buffer.untrack(ANN)
    assert (cursor.skipped, buffer.heads_since(0)) == ({ANN: 1}, {})

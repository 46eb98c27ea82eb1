"""Linked nodes with subscriptions, and the events that they deliver."""

from peernode.protocol.features.events.messages import (
    EventBatch,
    EventBody,
    ReplayResponse,
)
from peernode.protocol.features.events.replay_buffer import EventCursor, StreamId
from peernode.protocol.limits import (
    EVENT_OVERHEAD_BYTES,
    REPLAY_BUFFER_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.types import NodeId

from ..fixtures.node import Peer, Rig

BIG = VALUE_BYTES_MAX
OVERFLOW_COUNT = REPLAY_BUFFER_BYTES_MAX // (BIG + EVENT_OVERHEAD_BYTES) + 1
"""The number of maximum-size events that evicts all earlier events, and the first of these, from the buffer."""


def linked(*peers: Peer) -> Rig:
    """Return a node that is linked to `peers` and has learned from them that there are no earlier events."""
    rig = Rig().start()
    for peer in peers:
        rig.join(peer)
    for peer in peers:
        rig.receive(peer, peer.envelope(ReplayResponse([], [], 0)))
    return rig


def events(first: int, count: int = 1, size: int = 0, topic: str = "t", ack_from: bytes = b"") -> EventBatch:
    """Return a message with `count` consecutive events. The data of each is its sequence number."""
    sent = [EventBody(topic, str(number).encode().ljust(size)) for number in range(first, first + count)]
    return EventBatch(first, sent, ack_from)


def subscribe(
    rig: Rig, topic: str = "", received: dict[StreamId, int] | None = None, **options: object
) -> EventCursor:
    """Return a subscriber to `topic`, or to all topics if it is empty."""

    def runs_of(node: NodeId) -> dict[int, int]:
        return {run: seq for (author, run), seq in sorted((received or {}).items()) if author == node}

    return EventCursor(
        rig.node.components.events.replay_buffer,
        lambda event: topic in ("", event.body.topic),
        received=None if received is None else runs_of,
        **options,  # type: ignore[arg-type]
    )


def read_seqs(reader: EventCursor, count: int = 1000) -> list[int | str]:
    """Read up to `count` events and return their sequence numbers, with an item like `lost 3` for each gap."""
    seqs: list[int | str] = []
    for _ in range(count):
        event = reader.peek()
        if reader.lost:
            seqs.append(f"lost {reader.lost}")
            reader.lost = 0
        if event is None:
            break
        seqs.append(event.seq)
        reader.advance()
    return seqs

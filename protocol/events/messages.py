"""The messages of the event bus."""

from __future__ import annotations

from typing import Annotated

import msgspec

from ..limits import CLOSE_TEXT_CHARS_MAX, EVENT_OVERHEAD_BYTES, GOSSIP_STREAMS_MAX, TOPIC_CHARS_MAX
from ..types import Payload
from ..versions import EVENT_HEADS_SINCE, EVENTS_SINCE
from ..wire.fields import Counter, Head, Id32, ValueBytes
from ..wire.registry import MessageRoute, MessageStream

StreamHeads = Annotated[list[Head], msgspec.Meta(max_length=GOSSIP_STREAMS_MAX)]


class EventBody(Payload, frozen=True):
    """The topic and data of one event. Topics that start with `peernode.` are local, and invalid on the wire."""

    topic: Annotated[str, msgspec.Meta(min_length=1, max_length=TOPIC_CHARS_MAX, pattern=r"^(?!peernode\.)")]
    data: ValueBytes
    is_request: bool = False
    """Whether the publisher expects replies."""

    @property
    def size(self) -> int:
        """The approximate memory that the event takes, in bytes."""
        return EVENT_OVERHEAD_BYTES + len(self.topic.encode()) + len(self.data)


class EventBatch(Payload, frozen=True):
    """Events that one node published in one turn, numbered consecutively from `first_seq` within its run.

    `ack_from` is the id of the linked member that must respond immediately with an `EventAck`, or empty for none.
    """

    first_seq: Annotated[int, msgspec.Meta(ge=1, le=(1 << 62) - 1)]
    events: Annotated[list[EventBody], msgspec.Meta(min_length=1)]
    ack_from: Annotated[bytes, msgspec.Meta(max_length=32)] = b""


class EventAck(Payload, frozen=True):
    """Acknowledges that the sender has all of the receiver's events up to `seq`.

    With `is_request`, it instead asks the receiver to acknowledge the sender's events.
    """

    seq: Counter
    is_request: bool = False


class ReplayRequest(Payload, frozen=True):
    """Requests all events that the sender lacks. `streams` lists the last (author, run, seq) that it has of each.

    `after` is the pagination cursor: 0 at first, then the `next` of the previous response.
    """

    streams: StreamHeads
    after: Counter = 0


class ReplayResponse(Payload, frozen=True):
    """One page of the response to a `ReplayRequest`. `next` is 0 in the last page.

    The first page has `evicted_seqs`: for each stream in which the requester lacks events, the sequence number up
    to which the sender no longer has any.
    """

    evicted_seqs: StreamHeads
    events: list[tuple[Id32, Counter, Counter, EventBody]]
    next: Counter


class EventHeads(Payload, frozen=True):
    """Announces events that the sender has received by replay, as the last (author, run, seq) of each stream."""

    streams: StreamHeads


class EventReply(Payload, frozen=True):
    """One subscriber's reply to the request event that the receiver published as (`run`, `seq`).

    `reply_count` is the total number of replies that the sender will send. If it is 0, this message only reports
    that there are none. If `data` is None, the subscriber failed and `error` describes the failure.
    """

    run: Counter
    seq: Counter
    reply_count: Counter
    data: ValueBytes | None
    error: Annotated[str, msgspec.Meta(max_length=CLOSE_TEXT_CHARS_MAX)]


class RelayedEventReply(EventReply, frozen=True):
    """An `EventReply` that travels by gossip, because the sender has no link to `requester`."""

    requester: Id32


ROUTES = (
    MessageRoute(60, EventAck, MessageStream.LINK, since=EVENTS_SINCE),
    MessageRoute(61, ReplayRequest, MessageStream.LINK, since=EVENTS_SINCE),
    MessageRoute(62, ReplayResponse, MessageStream.LINK, since=EVENTS_SINCE, bulk=True),
    MessageRoute(63, EventReply, MessageStream.LINK, since=EVENTS_SINCE, bulk=True),
    MessageRoute(64, EventHeads, MessageStream.LINK, since=EVENT_HEADS_SINCE),
    MessageRoute(1000, EventBatch, MessageStream.GOSSIP, since=EVENTS_SINCE, bulk=True),
    MessageRoute(1001, RelayedEventReply, MessageStream.GOSSIP, since=EVENTS_SINCE, bulk=True),
)

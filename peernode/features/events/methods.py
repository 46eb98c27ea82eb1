"""Event methods: cluster-wide publish/subscribe with topic patterns, and responders. See also requests.py.

A subscription is a cursor into the node's buffer of recent events (`protocol/features/events/replay_buffer.py`). The
cursor advances only while the client's send buffer has space. A slow client therefore catches up later, and receives
a `lagged` notification only if events were lost before it read them, or if it has asked for `positions`.

A node can crash at any time, so a client that resumes must already know which events of other topics it has passed.
It would otherwise be told that they were lost, once no node has them. Each event carries that part of the position,
and `PositionUpdates` sends it to the subscribers whose topics are quiet.
"""

from base64 import b64decode, b64encode
from functools import partial
from math import inf
from typing import Annotated, Literal, TypedDict

import msgspec
import trio

from peernode.protocol.core.effects import NewEvents, Shutdown
from peernode.protocol.errors import DECODE_ERRORS, Outcome, RequestError
from peernode.protocol.features.events.bus import INTERNAL_TOPIC_PREFIX, Publish, Unsubscribe
from peernode.protocol.features.events.messages import Bid
from peernode.protocol.features.events.replay_buffer import BufferedEvent, EventCursor
from peernode.protocol.features.events.request_reply import RESERVED_TOPIC_PREFIX, Respond
from peernode.protocol.inputs import ACKS_WAIT_MS
from peernode.protocol.invalidation import Glob
from peernode.protocol.limits import KEY_BYTES_MAX, TTL_MS_MAX
from peernode.protocol.outcomes import Done, Published
from peernode.protocol.types import NodeId, node_text, parse_node_id
from peernode.protocol.wire.fields import Id32

from ...api.access.reserved_topics import BRIDGE_TOPICS, DAEMON_TOPIC_ERROR, DAEMON_TOPICS
from ...api.api import Api, FeatureState
from ...api.display_names import name_of
from ...api.rpc_types import EmptyResponse, Params, Responder, SubscribeResponse
from ...api.subscriptions import PARSED_BYTES_PER_BYTE, NotificationSink, Subscription
from .limits import EVENTS_AT_ONCE_MAX, POSITION_DELAY_S, POSITION_LAG_BYTES_MAX
from .positions import ResumePosition, StreamCursor, named_cursors, start_time_cursors

BID_DECODER = msgspec.msgpack.Decoder(tuple[Id32, Bid])


class EventSubscribers:
    """The subscriptions to events, with their positions in the replay buffer."""

    def __init__(self) -> None:
        self.event_subscriptions: dict[Subscription, EventCursor] = {}
        """The reader of each event subscription, which tracks its position in the replay buffer."""
        self.event_readers: dict[EventCursor, Subscription] = {}
        """The inverse of `event_subscriptions`."""


class PositionUpdates:
    """Sends positions to the subscribers that have asked for them. Only a new event starts its timer."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self.readers: dict[EventCursor, Subscription] = {}
        self.due: set[EventCursor] = set()
        """The readers that are sent their position as soon as their send buffer has space."""
        self._is_scheduled = False
        self._sent_at_bytes = 0
        """The replay buffer's `added_bytes` at the last update."""

    def on_new_events(self) -> None:
        if not self.readers:
            return
        if self._api.node.replay_buffer.added_bytes - self._sent_at_bytes >= POSITION_LAG_BYTES_MAX:
            self.send()
        elif not self._is_scheduled:
            self._is_scheduled = True
            self._api.runtime.start_task(self._send_later)

    def send(self) -> None:
        """Send each subscriber the part of its position that it lacks, if any."""
        self._sent_at_bytes = self._api.node.replay_buffer.added_bytes
        self.due.update(self.readers)
        for reader, subscription in list(self.readers.items()):
            send_events(self._api, subscription, reader)

    async def _send_later(self) -> None:
        await trio.sleep(POSITION_DELAY_S)
        self._is_scheduled = False
        self.send()


EVENT_SUBSCRIBERS = FeatureState(lambda _: EventSubscribers())
POSITION_UPDATES = FeatureState(PositionUpdates)


class EventPublish(Params, frozen=True):
    topic: bytes
    data: bytes
    acks: Literal[0, 1] = 1


class EventSubscribe(Params, frozen=True):
    """Parameters of `event.subscribe`.

    `replay=True` starts at the oldest buffered event, and `replay=N` starts with the last N matching events.
    `resume` starts after the given cursors. With `answers`, the client receives only requests, and replies to each
    with `event.reply`. With `permits` as well, it calls `event.permit` before it starts a request that has
    `needs_permit`, and replies to that with `event.answer`. With `positions`, the client is also told which events of
    other topics it has passed: with the next event, or in a `lagged` notification whose `lost` is 0.
    """

    pattern: bytes
    replay: bool | Annotated[int, msgspec.Meta(ge=0)] = False
    resume: list[StreamCursor] | None = None
    answers: bool = False
    permits: bool = False
    positions: bool = False


class EventRequest(Params, frozen=True):
    """Parameters of `event.request`. `want` is the number of replies to wait for, or None for all.

    `to`, `tags` or `all` selects the members that receive the request, and `batch` is how many of them run it at a
    time. With `stream`, the response comes at once, and each member's result follows as a notification. With
    `skip_away`, absent members are not waited for, and do not prevent the next batch from starting.
    """

    topic: bytes
    data: bytes = b""
    timeout_ms: Annotated[int, msgspec.Meta(ge=1, le=TTL_MS_MAX)] = ACKS_WAIT_MS
    want: Annotated[int, msgspec.Meta(ge=1)] | None = None
    to: list[str] | None = None
    tags: dict[str, str] | None = None
    all: bool = False
    batch: Annotated[int, msgspec.Meta(ge=1)] | None = None
    stream: bool = False
    skip_away: bool = False


class BidParams(Params, frozen=True):
    """The parameters that `event.permit` and `event.answer` share.

    `request` is the id that was delivered with a request that needs a permit. It stays valid on a new connection.
    """

    request: str


class EventReplyParams(Params, frozen=True):
    """Parameters of `event.reply`.

    `request` is the request id that was delivered with the event. `error` reports a failure instead of `data`.
    """

    request: str
    data: bytes = b""
    error: str | None = None


class PublishResponse(TypedDict):
    id: str


class EventSubscribeResponse(SubscribeResponse):
    """Response to `event.subscribe`. `heard` holds each publisher's stream position at that moment."""

    heard: list[StreamCursor]


def publish(api: Api, params: EventPublish, respond: Responder[PublishResponse]) -> None:
    """Publish an event and respond with its id, `ORIGIN-RUN-SEQ`."""
    if params.topic in DAEMON_TOPICS:
        respond(DAEMON_TOPIC_ERROR)
        return

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, Published):
            respond({"id": f"{api.node.config.name}-{api.node.identity.run}-{outcome.seq}"})
        else:
            respond(outcome)

    api.dispatch(Publish(on_outcome, decode_topic(params.topic), params.data, params.acks))


def decode_topic(topic: bytes) -> str:
    """Decode a topic as UTF-8. Invalid bytes become unprintable surrogates, which the core rejects."""
    return topic.decode(errors="surrogateescape")


def subscribe(
    api: Api, params: EventSubscribe, respond: Responder[EventSubscribeResponse], sink: NotificationSink
) -> None:
    """Subscribe the client to the events whose topic matches a pattern.

    Each is sent as an `event` notification: {subscription, topic, data, origin, run, seq}.
    """
    if not 0 < len(params.pattern) <= KEY_BYTES_MAX:
        respond(RequestError("invalid", f"a pattern must be 1 to {KEY_BYTES_MAX} bytes long"))
    elif params.answers and names_daemon_topic(Glob(params.pattern)):
        respond(DAEMON_TOPIC_ERROR)
    else:
        start_subscription(api, params, respond, sink)


def names_daemon_topic(glob: Glob) -> bool:
    return glob.prefix.startswith(INTERNAL_TOPIC_PREFIX.encode()) and any(map(glob.matches, DAEMON_TOPICS))


def answer_requests(api: Api, topic: str, sink: NotificationSink) -> None:
    """Subscribe the daemon itself to the requests on one of its own topics."""
    start_subscription(api, EventSubscribe(topic.encode(), answers=True), lambda _: None, sink)


def start_subscription(
    api: Api, params: EventSubscribe, respond: Responder[EventSubscribeResponse], sink: NotificationSink
) -> None:
    subscription = sink.subscribe(
        PARSED_BYTES_PER_BYTE * (len(params.pattern) + 8 * len(params.resume or ()))
    )
    if isinstance(subscription, RequestError):
        respond(subscription)
        return
    subscribers = EVENT_SUBSCRIBERS.get(api)
    reader = subscribers.event_subscriptions[subscription] = create_reader(api, params)
    subscribers.event_readers[reader] = subscription
    heard = named_cursors(api, api.node.event_heads)
    if reader.tracks_position:
        POSITION_UPDATES.get(api).readers[reader] = subscription
        POSITION_UPDATES.get(api).due.add(reader)
        if params.resume is not None or not params.replay:
            heard += start_time_cursors(api)
    subscription.on_drained = partial(send_events, api, subscription, reader)
    subscription.on_close = partial(unsubscribe, api, subscription)
    respond({"subscription": subscription.id, "heard": heard})
    if reader.takes_permits:
        sink.notify("responding", {"subscription": subscription.id}, always=True)
    send_events(api, subscription, reader)


def create_reader(api: Api, params: EventSubscribe) -> EventCursor:
    """Create the replay buffer reader for a new subscription, with its topic filter and start position."""
    glob = Glob(params.pattern)
    # Reserved topics require their literal prefix in the pattern, so that `*` does not match them.
    includes_node_events = glob.prefix.startswith(RESERVED_TOPIC_PREFIX.encode())
    reserved = (INTERNAL_TOPIC_PREFIX.encode(), *BRIDGE_TOPICS)
    hidden = tuple(prefix for prefix in reserved if not glob.prefix.startswith(prefix))

    def matches(event: BufferedEvent) -> bool:
        topic = event.body.topic.encode()
        is_of_client = event.seq > 0 or event.offer_seq > 0
        return (is_of_client or includes_node_events) and not topic.startswith(hidden) and glob.matches(topic)

    position = None if params.resume is None else ResumePosition(api, params.resume)
    replay_buffer = api.node.replay_buffer
    reader = EventCursor(
        replay_buffer,
        matches,
        replay=bool(params.replay),
        received=position.received if position else None,
        since_s=position.since_s if position else -inf,
        tracks_position=params.positions and not params.answers,
        is_responder=params.answers,
        takes_permits=params.answers and params.permits and not glob.prefix.startswith(BRIDGE_TOPICS),
        prefix=glob.prefix,
        is_selective=params.pattern != b"*",
    )
    if not isinstance(params.replay, bool):
        reader.rewind_to_last(params.replay)
    return reader


def unsubscribe(api: Api, subscription: Subscription) -> None:
    subscribers = EVENT_SUBSCRIBERS.get(api)
    reader = subscribers.event_subscriptions.pop(subscription)
    del subscribers.event_readers[reader]
    POSITION_UPDATES.get(api).readers.pop(reader, None)
    POSITION_UPDATES.get(api).due.discard(reader)
    reader.close()
    if reader.is_responder:
        api.dispatch(Unsubscribe(reader))


def reply(
    api: Api, params: EventReplyParams, respond: Responder[EmptyResponse], sink: NotificationSink
) -> None:
    """Reply to a request event that was delivered to one of this connection's subscriptions."""
    try:
        subscription_id, node, run, seq = params.request.partition(".")[0].split("-")
        subscription, request = sink.find(int(subscription_id)), (parse_node_id(node), int(run), int(seq))
    except ValueError:
        respond(RequestError("invalid", f"{params.request!r} is not a valid request id"))
        return

    def on_outcome(outcome: Outcome) -> None:
        respond({} if isinstance(outcome, Done) else outcome)

    reader = (
        EVENT_SUBSCRIBERS.get(api).event_subscriptions.get(subscription) if subscription is not None else None
    )
    data = params.data if params.error is None else None
    api.dispatch(Respond(on_outcome, reader, request, data, params.error or ""))


def send_events(api: Api, subscription: Subscription, reader: EventCursor) -> None:
    """Send a batch of buffered events to a subscriber, stopping early if its send buffer fills up.

    The subscription calls this function again when the send buffer has drained.
    """
    for _ in range(EVENTS_AT_ONCE_MAX):
        event = reader.peek()
        if reader.lost:
            doubt = {} if reader.is_loss_certain else {"uncertain": True}
            heard = named_cursors(api, reader.skipped)
            if not subscription.try_notify("lagged", lost=reader.lost, heard=heard, **doubt):
                return
            reader.lost = 0
            reader.is_loss_certain = False
            reader.skipped.clear()
        if event is None:
            send_position_if_due(api, subscription, reader)
            return
        payload = event_view(api, event)
        if reader.is_responder:
            payload["request"] = f"{subscription.id}-{node_text(event.node)}-{event.run}-{event.seq}"
        elif reader.skipped:
            payload["heard"] = named_cursors(api, reader.skipped)
        if (bid := api.node.bid_of(event, reader) if reader.takes_permits else None) is not None:
            encoded = b64encode(msgspec.msgpack.encode((event.node, bid))).decode()
            payload |= {"request": f"{payload['request']}.{encoded}", "needs_permit": True}
        is_due = bid is not None or not reader.takes_permits
        if is_due and not subscription.try_notify("event", **payload):
            return
        reader.skipped.clear()
        reader.advance()


def send_position_if_due(api: Api, subscription: Subscription, reader: EventCursor) -> None:
    """Tell a subscriber that has read all its events which others it has passed since its last notification."""
    due = POSITION_UPDATES.get(api).due
    if reader not in due:
        return
    reader.catch_up()
    heard = named_cursors(api, reader.skipped)
    if not heard or subscription.try_notify("lagged", lost=0, heard=heard):
        reader.skipped.clear()
        due.discard(reader)


def parse_bid(request_id: str) -> tuple[NodeId, Bid] | None:
    """Return the requester and the bid in the id of a request that needs a permit, or None if it is invalid."""
    try:
        requester, bid = BID_DECODER.decode(b64decode(request_id.partition(".")[2]))
    except (ValueError, *DECODE_ERRORS):
        return None
    return NodeId(requester), bid


def event_view(api: Api, event: BufferedEvent) -> dict[str, object]:
    return {
        "topic": event.body.topic,
        "data": event.body.data,
        "origin": name_of(api, event.node),
        "run": event.run,
        "seq": event.seq,
    }


def register_listeners(api: Api) -> None:
    """Start delivering newly arrived events to subscribed clients."""

    def on_new_events(_: NewEvents) -> None:
        for reader in list(api.node.replay_buffer.active):
            if (subscription := EVENT_SUBSCRIBERS.get(api).event_readers.get(reader)) is not None:
                send_events(api, subscription, reader)
        POSITION_UPDATES.get(api).on_new_events()

    api.runtime.subscribe(NewEvents, on_new_events)
    api.runtime.subscribe(Shutdown, lambda _: POSITION_UPDATES.get(api).send())

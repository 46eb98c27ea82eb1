"""The pub/sub broker, which publishes Redis messages as cluster events and delivers them to local subscribers."""

from collections import deque
from collections.abc import Callable, Container, Mapping
from functools import partial
from typing import NamedTuple, Protocol, Self

import trio

from peernode.protocol.core.effects import MemberChanged, NewEvents
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.inputs import WaitUntilDurable
from peernode.protocol.limits import EVENT_OVERHEAD_BYTES, KEY_BYTES_MAX
from peernode.protocol.types import NodeId

from ...api.access.reserved_topics import SUBSCRIBERS_TOPIC
from ...limits import CLIENTS_BYTES_MAX, SUBSCRIBED_PATTERNS_BYTES_MAX
from .context import RequestContext
from .globs import PatternTable, RedisGlob, compile_glob
from .interfaces import ClientConnection, DeferredReply
from .request_budget import RequestStopped
from .resp.encoder import CommandError, array, bulk
from .subscriber_counts import RemoteSubscribers
from .topics import (
    CHANNEL,
    PATTERN,
    PREFIXES,
    SHARD,
    ChannelKey,
    channel_of,
    check_message,
    topic_of,
)

SUBSCRIPTIONS_MAX = 100_000
"""The maximum total number of subscriptions of all clients of this node."""
SUBSCRIPTION_BYTES = 500
"""The memory of a subscription, besides its name."""
TOPIC_PREFIXES = (*PREFIXES, SUBSCRIBERS_TOPIC)
PENDING_BYTES_MAX = 16 << 20
"""The maximum total size of published messages that wait for a commit.

A script or transaction that publishes more is stopped.
"""
CONFIRM_EVERY_BYTES = 64 * 1024
"""Each time this many bytes have been published, another node is asked to acknowledge them."""
UNCONFIRMED_BYTES_MAX = 1 << 20
"""Publishers are blocked while more than this many published bytes are unacknowledged.

The replay buffer from which other nodes catch up is larger than this limit.
"""


class PendingMessage(NamedTuple):
    """A message that waits for a commit."""

    topic: str
    body: bytes

    @property
    def size(self) -> int:
        return EVENT_OVERHEAD_BYTES + len(self.body)


class Subscriber(Protocol):
    """The interface that `PubSubBroker` requires of a client. Implemented by `RedisSession`."""

    connection: ClientConnection
    protocol: int
    is_atomic: bool
    subscriptions: set[ChannelKey]
    shard_subscriptions: int

    def add_cleanup(self, cleanup: Callable[[Self], None]) -> None: ...
    def push(self, message: bytes) -> None: ...
    def defer_reply(self) -> DeferredReply: ...


class PubSubBroker:
    """Tracks the subscriptions of this node's Redis clients, and publishes and delivers their messages."""

    def __init__(
        self, context: RequestContext, sessions: Mapping[int, Subscriber], nursery: trio.Nursery
    ) -> None:
        self._context, self._api = context, context.api
        self._sessions = sessions
        self.local: dict[ChannelKey, dict[Subscriber, int]] = {}
        """For each channel or pattern, the local subscribers, each with the position in the event replay buffer
        from which it receives messages.
        """
        self.patterns = PatternTable()
        self._pattern_bytes = 0
        self.remote = RemoteSubscribers(context.api, self._local_counts, nursery)
        self._subscription_count = 0
        self._pending: list[PendingMessage] = []
        """The messages to publish once the writes that precede them are durable."""
        self._pending_bytes = 0
        self._sent_bytes = self._ack_requested_bytes = self._confirmed_bytes = 0
        """Cumulative bytes published: in total, up to the last acknowledgement requested, and up to the last one
        received.
        """
        self._blocked_publishers: deque[tuple[DeferredReply, bytes]] = deque()
        """The publishers blocked by flow control, each with the reply to send when it is unblocked."""
        self._reader = EventCursor(
            context.api.node.replay_buffer, lambda event: event.body.topic.startswith(TOPIC_PREFIXES)
        )
        runtime = context.api.runtime
        runtime.subscribe(NewEvents, self._on_new_events)
        runtime.subscribe(MemberChanged, self.remote.on_member_changed)

    def close(self) -> None:
        self._reader.close()
        self._api.runtime.unsubscribe(NewEvents, self._on_new_events)
        self._api.runtime.unsubscribe(MemberChanged, self.remote.on_member_changed)

    def _local_counts(self) -> dict[ChannelKey, int]:
        return {channel: len(sessions) for channel, sessions in self.local.items()}

    def subscriber_count(self, channel: ChannelKey, others: Container[NodeId] | None = None) -> int:
        """Return the number of subscribers to a channel or pattern on this node and on `others`, by default all."""
        return len(self.local.get(channel, ())) + self.remote.count(channel, others)

    def subscribed_names(self, kind: str, *, is_local: bool) -> list[bytes]:
        """Return the channels or patterns of one `kind` that have subscribers on any node, or on this one."""
        names = [name for channel_kind, name in self.local if channel_kind == kind]
        return names if is_local else list(dict.fromkeys([*names, *self.remote.subscribed_names(kind)]))

    # Subscriptions

    def subscribe(self, session: Subscriber, channel: ChannelKey) -> None:
        """Subscribe a client to a channel or pattern. Raises `CommandError` if a limit is exceeded."""
        self._context.budget.checkpoint(channel[1])
        if channel in session.subscriptions:
            return
        if self._subscription_count >= SUBSCRIPTIONS_MAX:
            raise CommandError(
                f"ERR the clients of this node have {SUBSCRIPTIONS_MAX} subscriptions, which is the limit"
            )
        if channel[0] != PATTERN:
            topic_of(channel)
        elif len(channel[1]) > KEY_BYTES_MAX:
            raise CommandError(f"ERR a pattern can have at most {KEY_BYTES_MAX} bytes")
        elif (
            channel not in self.local
            and self._pattern_bytes + len(channel[1]) > SUBSCRIBED_PATTERNS_BYTES_MAX
        ):
            raise CommandError(
                f"ERR the subscribed patterns of this node can total at most {SUBSCRIBED_PATTERNS_BYTES_MAX} "
                "bytes"
            )
        self._add(session, channel, compile_glob(channel[1]) if channel[0] == PATTERN else None)
        self._context.budget.on_stop(partial(self._remove, session, channel))

    def unsubscribe(self, session: Subscriber, channel: ChannelKey) -> None:
        if channel in session.subscriptions:
            glob = self.patterns[channel[1]] if channel[0] == PATTERN else None
            self._remove(session, channel)
            self._context.budget.on_stop(partial(self._add, session, channel, glob))

    def _add(self, session: Subscriber, channel: ChannelKey, glob: RedisGlob | None) -> None:
        if glob is not None and channel not in self.local:
            self.patterns[channel[1]] = glob
            self._pattern_bytes += len(channel[1])
        session.add_cleanup(self.unsubscribe_all)
        session.subscriptions.add(channel)
        session.shard_subscriptions += channel[0] == SHARD
        self._subscription_count += 1
        session.connection.count_memory(SUBSCRIPTION_BYTES + len(channel[1]))
        self.local.setdefault(channel, {})[session] = self._api.node.replay_buffer.end
        self.remote.mark_changed(channel)

    def _remove(self, session: Subscriber, channel: ChannelKey) -> None:
        session.subscriptions.discard(channel)
        session.shard_subscriptions -= channel[0] == SHARD
        self._subscription_count -= 1
        session.connection.count_memory(-SUBSCRIPTION_BYTES - len(channel[1]))
        del self.local[channel][session]
        if not self.local[channel]:
            del self.local[channel]
            if channel[0] == PATTERN:
                del self.patterns[channel[1]]
                self._pattern_bytes -= len(channel[1])
        self.remote.mark_changed(channel)

    def unsubscribe_all(self, session: Subscriber) -> None:
        for number, channel in enumerate(list(session.subscriptions), 1):
            if number % 1000 == 0:
                self._context.budget.keep_alive()
            self._remove(session, channel)

    # Messages

    def publish(self, channel: ChannelKey, message: bytes) -> int:
        """Publish a message to the cluster, and return the number of subscribers on all nodes.

        Raises `CommandError` if the channel name or the message is too long.
        """
        topic = topic_of(channel)
        check_message(message)
        count = self.subscriber_count(channel)
        if channel[0] == CHANNEL and (self.patterns or self.remote.patterns):
            count += self._count_by_patterns(channel[1])
        context = self._context
        if (
            self._pending
            or self._api.store.queries.has_staged
            or context.budget.is_active
            or context.is_deciding
        ):
            self._publish_after_commit(topic, message)
        else:
            self._publish_now(topic, message)
        return count

    def _count_by_patterns(self, channel: bytes) -> int:
        patterns = {*self.patterns.matching(channel), *self.remote.patterns.matching(channel)}
        return sum(self.subscriber_count((PATTERN, pattern)) for pattern in patterns)

    def _publish_after_commit(self, topic: str, message: bytes) -> None:
        """Queue a message until the current commit ends. Drop it if its script or transaction is stopped.

        Raises `RequestStopped` if the queue is full.
        """
        if self._context.budget.is_active and self._pending_bytes > PENDING_BYTES_MAX:
            raise RequestStopped(
                f"more than {PENDING_BYTES_MAX >> 20} MiB of messages are queued; publish less at a time"
            )
        queue = [] if self._context.is_deciding else self._pending
        if not queue:
            self._api.dispatch(WaitUntilDurable(partial(self._release, queue)))
        queue.append(PendingMessage(topic, message))
        self._pending_bytes += queue[-1].size
        self._context.budget.on_stop(partial(self._discard_last, queue))

    def _discard_last(self, queue: list[PendingMessage]) -> None:
        self._pending_bytes -= queue.pop().size

    def _release(self, queue: list[PendingMessage], outcome: Outcome) -> None:
        """Publish queued messages, unless they announce a decision that may not last."""
        is_plain = queue is self._pending
        if is_plain:
            self._pending = []
        for message in queue:
            self._pending_bytes -= message.size
            if is_plain or not isinstance(outcome, RequestError):
                self._publish_now(message.topic, message.body)

    def _publish_now(self, topic: str, message: bytes) -> None:
        self._sent_bytes += EVENT_OVERHEAD_BYTES + len(message)
        sent_bytes = self._sent_bytes
        requests_ack = self._sent_bytes - self._ack_requested_bytes >= CONFIRM_EVERY_BYTES
        if requests_ack:
            self._ack_requested_bytes = sent_bytes

        def on_published(outcome: Outcome) -> None:
            if isinstance(outcome, RequestError) and outcome.code != "timeout":
                self._context.log.repeated("redis.not_published", why=outcome.message)
            if requests_ack:
                self._confirmed_bytes = max(self._confirmed_bytes, sent_bytes)
                self._unblock_publishers()

        self._api.dispatch(Publish(on_published, topic, message, int(requests_ack)))

    @property
    def _is_congested(self) -> bool:
        return self._sent_bytes - self._confirmed_bytes > UNCONFIRMED_BYTES_MAX

    def throttle_reply(self, session: Subscriber, reply: bytes) -> bytes | DeferredReply:
        """Return a publisher's reply, or defer it while too many published bytes are unacknowledged."""
        if session.is_atomic or not self._is_congested:
            return reply
        deferred = session.defer_reply()
        self._blocked_publishers.append((deferred, reply))
        return deferred

    def _unblock_publishers(self) -> None:
        while self._blocked_publishers and not self._is_congested:
            deferred, reply = self._blocked_publishers.popleft()
            deferred.send(reply)

    def _on_new_events(self, _: NewEvents) -> None:
        while (event := self._reader.peek()) is not None or self._reader.lost:
            if self._reader.lost and self.local:
                self._context.log.repeated("redis.messages_lost", count=str(self._reader.lost))
            self._reader.lost = 0
            if event is None:
                break
            if event.body.topic == SUBSCRIBERS_TOPIC:
                self.remote.on_announcement(event)
            elif event.body.topic.startswith(tuple(PREFIXES)):
                self.deliver(channel_of(event.body.topic), event.body.data, self._reader.index)
            self._reader.advance()
        if self._context.buffers.unsent_bytes > CLIENTS_BYTES_MAX:
            self._disconnect_slowest()

    def _disconnect_slowest(self) -> None:
        """Disconnect subscribers, largest backlog first, until their total unsent output is within the limit."""
        backlogs = {
            subscriber.connection: subscriber.connection.unsent_bytes
            for subscriber in self._sessions.values()
            if subscriber.subscriptions
        }
        while backlogs and sum(backlogs.values()) > CLIENTS_BYTES_MAX:
            slowest = max(backlogs, key=backlogs.__getitem__)
            self._context.log.event(
                "redis.client_cut",
                reason="subscribers have too many unread messages, and this client is the furthest behind",
            )
            slowest.close()
            del backlogs[slowest]

    def deliver(self, channel: ChannelKey, message: bytes, position: int | None = None) -> None:
        """Send a message to this node's subscribers of `channel` and of matching patterns.

        `position` is the message's position in the event replay buffer. If it is given, clients that subscribed
        later are skipped.
        """
        name, data = bulk(channel[1]), bulk(message)
        if channel in self.local:
            message_type = b"smessage" if channel[0] == SHARD else b"message"
            self._send(self.local[channel], position, [bulk(message_type), name, data])
        if channel[0] == CHANNEL:
            for pattern in self.patterns.matching(channel[1]):
                items = [bulk(b"pmessage"), bulk(pattern), name, data]
                self._send(self.local[PATTERN, pattern], position, items)

    def _send(self, sessions: dict[Subscriber, int], position: int | None, items: list[bytes]) -> None:
        if all(session.connection.is_overrun for session in sessions):
            return
        message = array(items)
        pushed = b">" + message[1:]
        for session, since in sessions.items():
            if position is None or since <= position:
                session.push(message if session.protocol == 2 else pushed)

"""Shares subscriber counts between nodes, so that PUBLISH and PUBSUB NUMSUB count those of all live nodes.

Each node announces changed counts in a cluster event, and announces all of its counts when a member becomes alive.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Annotated

import msgspec
import trio

from peernode.protocol.core.effects import MemberChanged
from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.replay_buffer import BufferedEvent
from peernode.protocol.membership.table import GONE_STATES, MemberState
from peernode.protocol.types import NodeId

from ...api.access.reserved_topics import SUBSCRIBERS_TOPIC
from ...api.api import Api
from .globs import PatternTable, compile_glob
from .topics import PATTERN, ChannelKey

ANNOUNCED_CHANNELS_MAX = 50_000
"""The maximum number of channels per node whose subscriber counts are shared.

Further channels still get their messages, but other nodes do not count their subscribers.
"""
CHANNELS_PER_EVENT_MAX = 500
"""The maximum number of channels in one announcement event, given that a name has up to 256 characters."""
ANNOUNCE_INTERVAL_S = 0.02
"""The minimum interval between announcements of subscriber counts. Changes within the interval are batched."""

COUNTED_STATES = (MemberState.ALIVE, MemberState.STALLED)

ChannelCount = tuple[
    str, Annotated[bytes, msgspec.Meta(max_length=1024)], Annotated[int, msgspec.Meta(ge=0, le=1 << 32)]
]


class SubscriberAnnouncement(msgspec.Struct, frozen=True, array_like=True):
    """The event payload in which a node announces its subscriber count per channel.

    `is_snapshot` means that the sender's earlier counts must be discarded. `requests_snapshot` means that the
    sender has just started and needs all counts of the other nodes.
    """

    is_snapshot: bool
    counts: Annotated[list[ChannelCount], msgspec.Meta(max_length=CHANNELS_PER_EVENT_MAX)]
    requests_snapshot: bool = False


_decoder = msgspec.msgpack.Decoder(SubscriberAnnouncement)


class RemoteSubscribers:
    """Tracks the subscriber counts that other nodes announce, and announces those of this node.

    `local_counts()` returns the number of local subscribers for each channel or pattern.
    """

    def __init__(
        self, api: Api, local_counts: Callable[[], Mapping[ChannelKey, int]], nursery: trio.Nursery
    ) -> None:
        self._api = api
        self._local_counts = local_counts
        self._nursery = nursery
        self._counts: dict[ChannelKey, dict[NodeId, int]] = {}
        self._channels_by_node: dict[NodeId, dict[ChannelKey, None]] = {}
        self._runs: dict[NodeId, int] = {}
        """For each node, the run (the ID of one process start) that announced its counts.

        Counts from an earlier run are ignored.
        """
        self.patterns = PatternTable()
        self._changed: dict[ChannelKey, None] = {}
        self._snapshot_due = self._requests_snapshot = True
        self._is_scheduled = False
        self._next_announce_s = 0.0
        self._schedule_announcement()

    def count(self, channel: ChannelKey, nodes: Container[NodeId] | None = None) -> int:
        """Return the number of subscribers to a channel or pattern on the other live nodes, or those in `nodes`."""
        if not (counts := self._counts.get(channel)):
            return 0
        return sum(
            count
            for node, count in counts.items()
            if self._is_alive(node) and (nodes is None or node in nodes)
        )

    def subscribed_names(self, kind: str) -> Iterable[bytes]:
        """Return the names of the channels or patterns of one `kind` that have subscribers on other live nodes."""
        return [channel[1] for channel in self._counts if channel[0] == kind and self.count(channel)]

    def _is_alive(self, node: NodeId) -> bool:
        member = self._api.node.member(node)
        return member is not None and member.state in COUNTED_STATES and member.run == self._runs.get(node)

    # Incoming announcements

    def on_announcement(self, event: BufferedEvent) -> None:
        if event.node == self._api.node.node_id or event.run < self._runs.get(event.node, 0):
            return
        try:
            announcement = _decoder.decode(event.body.data)
        except DECODE_ERRORS:
            return
        if announcement.is_snapshot or self._runs.get(event.node) != event.run:
            self._forget(event.node)
        self._runs[event.node] = event.run
        if announcement.requests_snapshot:
            self._snapshot_due = True
            self._schedule_announcement()
        channels = self._channels_by_node.setdefault(event.node, {})
        for kind, name, count in announcement.counts:
            self._set_count(event.node, channels, (kind, name), count)

    def _set_count(
        self, node: NodeId, channels: dict[ChannelKey, None], channel: ChannelKey, count: int
    ) -> None:
        if count and (channel in channels or len(channels) < ANNOUNCED_CHANNELS_MAX):
            channels[channel] = None
            self._counts.setdefault(channel, {})[node] = count
            if channel[0] == PATTERN and channel[1] not in self.patterns:
                self.patterns[channel[1]] = compile_glob(channel[1])
        elif channel in channels:
            del channels[channel], self._counts[channel][node]
            if not self._counts[channel]:
                del self._counts[channel]
                if channel[0] == PATTERN:
                    del self.patterns[channel[1]]

    def _forget(self, node: NodeId) -> None:
        channels = self._channels_by_node.pop(node, {})
        for channel in list(channels):
            self._set_count(node, channels, channel, 0)

    def on_member_changed(self, change: MemberChanged) -> None:
        """Announce all local counts when a member becomes alive, and drop the counts of a departed member.

        A new member has no counts yet, and a member that was unreachable may have missed updates.
        """
        if change.state == MemberState.ALIVE:
            self._snapshot_due = True
            self._schedule_announcement()
        elif change.state in GONE_STATES:
            self._forget(change.node)

    # Outgoing announcements

    def mark_changed(self, channel: ChannelKey) -> None:
        """Schedule an announcement because the number of local subscribers to `channel` has changed."""
        self._changed[channel] = None
        self._schedule_announcement()

    def _schedule_announcement(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._nursery.start_soon(self._announce)

    async def _announce(self) -> None:
        await trio.sleep_until(self._next_announce_s)
        self._is_scheduled, self._next_announce_s = False, trio.current_time() + ANNOUNCE_INTERVAL_S
        local_counts, is_snapshot = self._local_counts(), self._snapshot_due
        changed = list(local_counts if is_snapshot else self._changed)
        self._changed = {}
        self._snapshot_due = False
        with self._api.runtime.batch:
            for first in range(0, min(len(changed), ANNOUNCED_CHANNELS_MAX), CHANNELS_PER_EVENT_MAX) or [0]:
                batch = changed[first : first + CHANNELS_PER_EVENT_MAX]
                announcement = SubscriberAnnouncement(
                    is_snapshot and not first,
                    [(*channel, local_counts.get(channel, 0)) for channel in batch],
                    self._requests_snapshot,
                )
                self._requests_snapshot = False
                self._api.dispatch(
                    Publish(lambda _: None, SUBSCRIBERS_TOPIC, msgspec.msgpack.encode(announcement), 0)
                )

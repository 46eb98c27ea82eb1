"""Tests of how a node counts the Redis subscribers of other nodes."""

from types import SimpleNamespace

import msgspec
import trio

from peernode.frontends.redis.subscriber_counts import RemoteSubscribers, SubscriberAnnouncement
from peernode.protocol.features.events.messages import EventBody
from peernode.protocol.features.events.replay_buffer import BufferedEvent

from ...unit.events.subscriptions import linked
from ...unit.fixtures.node import Peer


def test_a_late_announcement_of_an_earlier_process_is_ignored():
    """After a partition, a replay can bring it after the announcement of the current process."""
    ann, channel = Peer("ann"), ("channel", b"news")

    async def count():
        async with trio.open_nursery() as nursery:
            remote = RemoteSubscribers(SimpleNamespace(node=linked(ann).node.queries), dict, nursery)
            nursery.cancel_scope.cancel()
        for run, subscribers in ((ann.run, 2), (ann.run - 1, 5)):
            data = msgspec.msgpack.encode(SubscriberAnnouncement(True, [(*channel, subscribers)]))
            remote.on_announcement(BufferedEvent(ann.node_id, run, 1, EventBody("t", data)))
        return remote.count(channel)

    assert trio.run(count) == 2

"""Tests that subscribers to unrelated keys or topics add no cost to writes and events, and miss nothing."""

from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.config import CacheSizes
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.replay_buffer import EventCursor, EventGap
from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, define
from peernode.protocol.prefix_index import PrefixIndex

from .fixtures.node import Rig

short_keys = st.lists(st.sampled_from(b"ab\xff"), max_size=3).map(bytes)
pairs = st.tuples(short_keys, st.integers(0, 2))


@given(st.sets(pairs), st.sets(pairs), short_keys)
def test_the_index_finds_what_a_linear_search_finds(added, removed, key):
    """`PrefixIndex` returns each matching item exactly once, even after removals."""
    index = PrefixIndex()
    for pair in added:
        index.add(pair[0], pair)
    for pair in removed:
        index.discard(pair[0], pair)
    left = sorted(added - removed)
    assert sorted(index.matching(key)) == [it for it in left if key.startswith(it[0])]
    assert sorted(index.overlapping(key)) == [
        it for it in left if key.startswith(it[0]) or it[0].startswith(key)
    ]


def put(rig, key, keyspace=DEFAULT_KEYSPACE, ttl_ms=None):
    rig.handle(Put(None, keyspace, key, b"v", ttl_ms))
    rig.commit()


def watch(rig, prefix):
    watcher = rig.node.queries.root_store.watcher(
        define(DEFAULT_KEYSPACE).id, prefix, None, list_existing=False
    )
    assert read(watcher) == []
    return watcher


def read(watcher):
    changes = []
    while (batch := watcher.peek()) is not None:
        watcher.advance(batch)
        changes += [(kind, entry.key) for kind, entry in batch.changes]
    return changes


def test_an_idle_watcher_never_falls_behind():
    """An idle watcher misses no change to its keys, even after more unrelated writes than the feed retains."""
    rig = Rig().start()
    rig.node.components.replica.memory.node.sizes = CacheSizes(changes_bytes=5000)
    rig.wait(1)
    idle, busy = watch(rig, b"a/"), watch(rig, b"")
    for number in range(30):
        put(rig, b"b/%d" % number)
        put(rig, b"a/%d" % number, "other")
        read(busy)
        assert not rig.node.queries.root_store.change_feed.active
    put(rig, b"a/k")
    put(rig, b"a/k", ttl_ms=100)
    assert read(idle) == read(busy) == [("put", b"a/k")] * 2
    rig.wait(1)
    assert read(idle) == read(busy) == [("expire", b"a/k")]
    assert idle.cursor == busy.cursor


def test_an_idle_watcher_learns_the_heads_that_it_skipped():
    """An idle watcher's cursor includes unrelated writes, or a watch resumed from it would start too early."""
    rig = Rig().start()
    put(rig, b"a/k", ttl_ms=500)
    rig.wait(0.1)
    idle, busy = watch(rig, b"a/"), watch(rig, b"")
    put(rig, b"b/k")
    rig.wait(1)
    assert read(idle) == read(busy)[1:] == [("expire", b"a/k")]
    assert idle.cursor == busy.cursor


def test_an_idle_reader_is_woken_by_its_topic_and_by_lost_events():
    """The topics of lost events are unknown, so every subscriber is notified of a loss."""
    rig = Rig().start()
    replay_buffer = rig.node.queries.replay_buffer
    reader = EventCursor(replay_buffer, lambda event: event.body.topic.startswith("a/"), prefix=b"a/")
    assert reader.peek() is None
    rig.handle(Publish(None, "b/1", b"", 0))
    assert not replay_buffer.active
    rig.handle(Publish(None, "a/1", b"", 0))
    assert reader.peek().body.topic == "a/1"
    reader.advance()
    assert reader.peek() is None
    replay_buffer.add(EventGap(rig.keys.node_id, 9, 1, 3))
    assert (reader.peek(), reader.lost) == (None, 3)

"""The memory limits of a node apply to all its stores together."""

import tracemalloc

import pytest

from peernode.protocol.config import CacheSizes
from peernode.protocol.core.memory import NodeMemory, StoreMemory
from peernode.protocol.kv import idempotency

from .lone_node import LoneNode


@pytest.fixture
def node():
    return LoneNode()


def test_a_busy_feed_evicts_the_changes_of_an_idle_one(node):
    """Either shard can use the whole limit, and a replica does not otherwise keep the values of its last commit."""
    node.rig.node.components.replica.memory.node.sizes = CacheSizes(changes_bytes=35_000)
    replicas = node.create(2)
    feeds = [it.components.change_feed for it in replicas]
    for replica, expected in zip(replicas, ([3, 0], [0, 3]), strict=True):
        replica.components.change_feed.register(node)
        for _ in range(4):
            node.put(replica, bytes(10_000))
        assert [it.next_index - it.first_index for it in feeds] == expected
        assert not replica.components.replica.committed_entries


def test_the_oldest_request_id_of_the_node_is_evicted(node, monkeypatch):
    """It is also deleted from the disk of an idle shard, and the remaining ids still make retries idempotent."""
    monkeypatch.setattr(idempotency, "REQUEST_ITEMS_KEPT_MAX", 3)
    idle, busy = node.create(2)
    node.put(idle, request_id=bytes(16))
    node.cluster.advance(0.1)
    for number in (1, 2, 3, 1, 2, 3):
        node.put(busy, request_id=bytes([number]) * 16)
    node.cluster.until(lambda: not idle.components.store.records(idempotency.REQUEST_RECORD))
    assert (
        busy.components.store.get(busy.shard[0], b"k").seq
        - idle.components.store.get(idle.shard[0], b"k").seq
        == 2
    )


def test_stores_share_the_collection_cache_but_no_views(node):
    """A view is never served to another store, and a closed store's views are released."""
    one, other = (it.components for it in node.create(2))
    root = node.rig.node.components.collection_cache
    assert one.collection_cache.view((1, b"k"), 0) is not other.collection_cache.view((1, b"k"), 0)
    assert root.used_bytes > 0
    other.replica.memory.close()
    assert root.used_bytes == 0


def test_a_full_queue_leaves_other_stores_their_share():
    """One store can use the whole limit. The others then get an equal share, and more once it is closed."""
    node = NodeMemory()
    stores, queues = [StoreMemory(node) for _ in range(4)], [[], []]
    quotas = [store.quota("reads", 100, queue.__len__) for store, queue in zip(stores, queues, strict=False)]

    def fill(index):
        while quotas[index].has_room():
            queues[index].append(None)
        return len(queues[index])

    assert (fill(0), fill(1)) == (100, 25)
    stores[0].close()
    assert fill(1) == 100


def test_an_idle_replica_is_small(node):
    """An empty replica takes less than 128 KiB. Run with `-s` to see the measurement."""
    tracemalloc.start()
    try:
        replicas = node.create(32)
        node.cluster.advance(1)
        size = tracemalloc.get_traced_memory()[0] // len(replicas)
    finally:
        tracemalloc.stop()
    print(f"{size} bytes per idle replica")
    assert size < 128 << 10

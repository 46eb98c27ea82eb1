"""Tests that the core keeps to the sizes in its `Config`, and that they count real memory."""

import gc
import tracemalloc
from collections.abc import Callable

import pytest

from peernode.protocol.config import CacheSizes
from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.limits import VALUE_BYTES_MAX

from .fixtures.node import Peer, Rig
from .kv.batches import batch
from .kv.write_requests import linked, put_many, staged, versions


def freed_bytes(fill: Callable[[], None], clear: Callable[[], None]) -> int:
    """Return how much of the memory that `fill` allocates is released by `clear`."""
    gc.freeze()  # the collections below need not visit what earlier tests have cached
    tracemalloc.start()
    try:
        fill()
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        clear()
        gc.collect()
        return before - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("keys_per_commit", [1, 50])
def test_the_change_feed_takes_what_it_counts(keys_per_commit: int) -> None:
    """Small entries take no more memory than the limit, although their objects are larger than their data."""
    rig = Rig(caches=CacheSizes(changes_bytes=(limit := 100_000))).start()
    feed = rig.node.components.change_feed
    feed.register(rig)

    def fill() -> None:
        for _ in range(400 // keys_per_commit):
            rig.handle(
                *(Put(None, DEFAULT_KEYSPACE, b"key:%09d" % it, bytes(100)) for it in range(keys_per_commit))
            )
            rig.commit()

    assert limit / 2 < freed_bytes(fill, lambda: feed.unregister(rig)) < limit * 1.1


def test_a_small_feed_shows_a_large_commit() -> None:
    """A reader that keeps up misses nothing, and the next commit restores the limit."""
    rig = Rig(caches=CacheSizes(changes_bytes=5000)).start()
    feed = rig.node.components.change_feed
    feed.register(rig)
    for count in (100, 1):
        index = feed.next_index
        rig.handle(*(Put(None, DEFAULT_KEYSPACE, b"%d" % it, b"v") for it in range(count)))
        rig.commit()
        assert (feed.first_index, len(feed.at(index).entries)) == (index, count)


def test_results_of_batches_are_small_and_still_answer_retries() -> None:
    """A bulk load keeps its whole retry window in a small part of the memory that its entries took."""
    rig, keys = linked(), [b"key:%09d" % it for it in range(500)]
    write = put_many(*keys, request_id=bytes(16))
    first = versions(rig.handle(write) + rig.commit())
    retried = rig.handle(write)
    assert (staged(retried), versions(retried)) == ([], first)

    def fill() -> None:
        for number in range(1, 3):
            rig.handle(put_many(*keys, request_id=bytes([number]) * 16))
            rig.commit()

    assert freed_bytes(fill, rig.node.components.key_writer.idempotency_cache._release) < 1000 * 40


def test_a_small_backlog_for_peers_refuses_no_client() -> None:
    """Batches are left to anti-entropy early, while clients keep the whole queue."""
    rig, peer = Rig(caches=CacheSizes(pushed_bytes=2 * VALUE_BYTES_MAX)).start(), Peer("b")
    rig.join(peer)
    rig.wait(0.1)
    for seq in range(1, 6):
        rig.receive(peer, peer.envelope(batch(seq)))
    assert len(rig.staged) == 2
    assert not rig.node.components.replica.is_backlogged

"""Tests of near cache invalidation: the order of the daemon's messages, and how a client applies them."""

from typing import Any

import msgpack
import pytest

from peernode.client.near_cache import NearCache, cache_key, tracked_get
from peernode.client.transport.rpc import RpcClientState
from peernode.system.boot_clock import boot_time_s

from ...e2e.harness.daemons import Daemons
from ...e2e.harness.patched_daemon import patched
from .raw_client import RawClient, request

FULL_KEY = ("default", b"k")
READ = {"key": "k", "track": True}
STALE = [2, "kv.stale", [{"keyspace": "default", "key": b"k"}]]
GET_RESULT = {"value": b"1", "version": "v", "tracked": True}


def receive_summaries(client: RawClient, count: int) -> list[Any]:
    """Return the next messages: notifications unchanged, and responses as (request id, is tracked)."""
    return [summarize(client.receive()) for _ in range(count)]


def summarize(message: list[Any] | None) -> Any:
    assert message is not None
    if message[0] == 2:
        return message
    return message[1], (message[2] or message[3]).get("tracked", False)


@pytest.mark.long(except_for=["disk"])
@pytest.mark.parametrize("durability", ["disk", "memory"])
def test_invalidation_precedes_the_write_response(daemons: Daemons, durability: str) -> None:
    """A tracked read yields one invalidation, which precedes the response to the write that caused it.

    This also holds for a missing key, and for a write that does not wait for the disk.
    """
    one = daemons("a").start()
    write = {"key": "k", "value": "1", "durability": durability}
    with RawClient(one.directory / "sock") as client:
        client.send(request("kv.get", READ, 1) + request("kv.put", write, 2) + request("kv.put", write, 3))
        assert receive_summaries(client, 4) == [(1, True), STALE, (2, False), (3, False)]
        # A read of a key that is not durable yet waits, and would then see the delete.
        client.send(request("kv.get", {"key": "k"}, 0))
        assert receive_summaries(client, 1) == [(0, False)]
        client.send(request("kv.get", READ, 4) + request("kv.delete", {"key": "k"}, 5))
        assert receive_summaries(client, 3) == [(4, True), STALE, (5, False)]


@pytest.mark.long
def test_slow_reader_gets_a_full_invalidation(daemons: Daemons) -> None:
    """If a client's notification buffer is full, the daemon invalidates the client's whole cache."""
    one = daemons("a").start(prefix=patched(NO_NOTIFICATION_BUFFER))
    with RawClient(one.directory / "sock") as client:
        client.send(request("kv.get", READ, 1) + request("kv.put", {"key": "k", "value": "1"}, 2))
        assert receive_summaries(client, 3) == [(1, True), [2, "kv.stale", [{}]], (2, False)]


NO_NOTIFICATION_BUFFER = """
from peernode.frontends.socket import connection
connection.CLIENT_NOTIFICATION_BYTES_MAX = 0
from peernode.frontends import poll_loop
poll_loop.CLIENTS_BATCH_S = 60  # a pause must not put the two requests into separate batches
"""


def test_reads_that_cannot_be_tracked(daemons: Daemons) -> None:
    """Reads of a primary keyspace, or with `after` or `max_lag_ms`, are answered but not marked as tracked."""
    one = daemons("a").start()
    with RawClient(one.directory / "sock") as client:
        client.ask("keyspace.create", {"name": "led", "policy": "primary"})
        for more in ({"keyspace": "led"}, {"after": ""}, {"max_lag_ms": 5}):
            assert summarize(client.ask("kv.get", READ | more)) == (1, False)


@pytest.mark.parametrize("is_late", [False, True])
def test_response_is_cached_unless_an_invalidation_follows(is_late: bool) -> None:
    """A value stays cached if the invalidation precedes it but not if it follows, even within one chunk."""
    near = NearCache(1 << 20, serves_stale=False)
    calls = RpcClientState(near=near)
    wanted = tracked_get(FULL_KEY)
    messages = [[1, calls.queue(wanted.method, wanted.params), None, GET_RESULT], STALE]
    calls.feed(b"".join(msgpack.packb(it) for it in (messages[::-1] if is_late else messages)))
    assert (near.find(FULL_KEY, boot_time_s()) is not None) == is_late


def test_reconnect_marks_cached_values_stale() -> None:
    """After a reconnect, cached values are no longer hits, but remain a fallback if the daemon is down."""
    near = NearCache(1 << 20, serves_stale=True)
    calls, wanted = RpcClientState(near=near), tracked_get(FULL_KEY)
    calls.feed(msgpack.packb([1, calls.queue(wanted.method, wanted.params), None, GET_RESULT]))
    assert near.find(FULL_KEY, boot_time_s()) is not None
    RpcClientState(near=near)
    assert near.find(FULL_KEY, boot_time_s()) is None
    assert near.find_stale(FULL_KEY, boot_time_s()) is not None


def test_uncacheable_key_has_no_cache_key() -> None:
    """str and bytes map to the same cache key. Other types and invalid Unicode bypass the near cache."""
    assert cache_key("k", None) == cache_key(b"k", "default") == FULL_KEY
    assert [cache_key(key, None) for key in (bytearray(b"k"), "\ud800")] == [None, None]  # type: ignore[arg-type]


@pytest.mark.parametrize("size", [True, -1])
def test_invalid_cache_size_is_rejected(size: int) -> None:
    """A near cache size of True or -1 is an error, because it would silently disable caching."""
    with pytest.raises(ValueError, match="a number of bytes"):
        NearCache(size, serves_stale=False)

"""Tests that the largest responses on the local socket and over HTTP are paged or rejected."""

import socket
from contextlib import ExitStack

import pytest

from peernode.client.errors import PeernodeError
from peernode.limits import HTTP_LARGE_RESPONSES_MAX

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.patched_daemon import ONE_GIB, patched
from ..http.http_client import HttpClient

pytestmark = pytest.mark.fresh_interpreter

LARGE = b"\x01" * 250_000
"""A large value in which each byte takes six bytes in JSON."""


def test_reads_of_many_large_values_are_paged_or_refused(daemons: Daemons) -> None:
    """An oversized local read is paged. A quorum read cannot be paged, so it fails, even for repeated keys."""
    with daemons("a").start(prefix=patched(ONE_GIB)).connect(60) as client:
        client.create_keyspace("voted", "coordinated")
        keys = [b"a", b"b", b"c"]
        for key in keys:
            client.call("kv.put", keyspace="voted", key=key, value=LARGE)
        assert client.call("kv.mget", keyspace="voted", keys=[b"a"] * 1000)["next"] == 2
        assert len(client.call("kv.mget", keyspace="voted", keys=keys[:2], level="quorum")["items"]) == 2
        for wanted in (keys, [b"a"] * 1000):
            with pytest.raises(PeernodeError, match="the snapshot has more than"):
                client.call("kv.mget", keyspace="voted", keys=wanted, level="quorum")


def test_a_slow_glob_empties_the_cache_instead_of_searching_it(daemons: Daemons) -> None:
    """Invalidating an expensive glob clears the whole cache, because matching each key would block the daemon."""
    with daemons("a").start().connect(60) as client:
        client.call_many(("cache.put", {"key": b"%1000d" % number, "value": b""}) for number in range(1000))
        client.cache_invalidate(pattern="*" + "?" * 700 + "x*")
        assert client.cache_stats()["emptied"] == 1


def test_http_clients_that_do_not_read_cannot_use_up_the_memory(daemons: Daemons) -> None:
    """The number of unread large HTTP responses is limited. Single values are still served at the limit."""
    web = HttpClient(daemons("a")).start(prefix=patched(ONE_GIB))
    for key in "ab":
        web.ask("PUT", f"/v1/kv/{key}", LARGE)
    with ExitStack() as stack:
        for _ in range(HTTP_LARGE_RESPONSES_MAX):
            idle = stack.enter_context(socket.create_connection(("127.0.0.1", web.port), 60))
            idle.sendall(b"GET /v1/kv HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert idle.recv(12) == b"HTTP/1.1 200"
        assert (web.get("/v1/kv").status, web.get("/v1/kv/a").body) == (429, LARGE)
    wait_until(lambda: web.get("/v1/kv").status == 200, what="room for a large response")

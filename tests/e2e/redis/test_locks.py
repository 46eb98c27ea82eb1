"""Tests of the cluster-wide locks that `--redis-locks` enables."""

import json
from contextlib import closing
from http.client import HTTPConnection

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons
from .lock_scripts import RELEASE
from .resp import RespClient
from .servers import free_port

NIL = b"$-1\r\n"


def test_a_lock_has_one_holder_on_all_nodes(daemons: Daemons) -> None:
    """A lock is exclusive, only its holder can release it, and it outlives the node that granted it."""
    ports = [free_port() for _ in range(3)]
    nodes = [daemons(f"n{number}") for number in range(3)]
    for node, port in zip(nodes, ports, strict=True):
        seed = () if node is nodes[0] else ("--seed", nodes[0].address)
        node.start("--redis", f"127.0.0.1:{port}", "--redis-locks", "lock:*", *seed)
    daemons.await_links()
    with RespClient(ports[0]) as one, RespClient(ports[1]) as other:
        assert one("SET", "lock:a", "one", "NX", "PX", "60000") == b"+OK\r\n"
        assert other("SET", "lock:a", "other", "NX", "PX", "60000") == NIL
        assert other("GET", "lock:a") == b"$3\r\none\r\n"
        assert other("EVAL", RELEASE, 1, "lock:a", "other") == b":0\r\n"
        first_fence = int(one("PEERNODE", "FENCE", "lock:a")[1:])
        assert one("EVAL", RELEASE, 1, "lock:a", "one") == b":1\r\n"
        assert one("SET", "lock:a", "again", "NX", "PX", "60000") == b"+OK\r\n"
        assert int(other("PEERNODE", "FENCE", "lock:a")[1:]) > first_fence
        assert one("EVAL", RELEASE, 1, "lock:a", "again") == b":1\r\n"
        assert one("SET", "lock:a", "last", "NX", "PX", "1000") == b"+OK\r\n"
        nodes[0].kill()
        assert other("SET", "lock:a", "other", "NX", "PX", "60000") in (NIL, b"+OK\r\n")
        wait_until(
            lambda: other("GET", "lock:a") == b"$5\r\nother\r\n" or try_acquire(other),
            what="the lock to be free",
        )


def test_a_lock_reads_as_held_until_it_can_be_taken_over(daemons: Daemons) -> None:
    """Once any read has shown an expired lock as absent, the next attempt to acquire it succeeds."""
    port, http_port = free_port(), free_port()
    options = ("--redis", f"127.0.0.1:{port}", "--redis-locks", "lock:*", "--http", f"127.0.0.1:{http_port}")
    daemons("n1").start(*options)

    def is_unlisted() -> bool:
        with closing(HTTPConnection("127.0.0.1", http_port)) as connection:
            connection.request("GET", "/v1/locks")
            return not json.load(connection.getresponse())["items"]

    with RespClient(port) as client:
        absence_checks = {
            "GET": lambda: client("GET", "lock:a") == NIL,
            "PTTL": lambda: client("PTTL", "lock:a") == b":-2\r\n",
            "EVAL": lambda: client("EVAL", "return redis.call('exists', KEYS[1])", 1, "lock:a") == b":0\r\n",
            "HTTP": is_unlisted,
        }
        assert client("SET", "lock:a", "first", "NX", "PX", "400") == b"+OK\r\n"
        for name, is_absent in absence_checks.items():
            wait_until(is_absent, what="the end of the lease")
            assert client("SET", "lock:a", name, "NX", "PX", "400") == b"+OK\r\n", name


def try_acquire(client: RespClient) -> bool:
    return client("SET", "lock:a", "other", "NX", "PX", "60000") == b"+OK\r\n"


def test_unsupported_commands_on_lock_keys_are_rejected(daemons: Daemons) -> None:
    """Setting a lock without a TTL, or mixing it with other keys, fails but leaves the connection usable."""
    port = free_port()
    daemons("n1").start("--redis", f"127.0.0.1:{port}", "--redis-locks", "lock:*")
    with RespClient(port) as client:
        for request in (
            ("SET", "lock:a", "x"),
            ("SET", "lock:a", "x", "NX"),
            ("SET", "lock:a", "x", "NX", "PX", "1"),
            ("SETNX", "lock:a", "x"),
            ("MGET", "lock:a", "b"),
            ("EVAL", "return redis.call('set', KEYS[1], 'x')", "1", "lock:a"),
        ):
            assert client(*request).startswith(b"-ERR "), request
        assert client("SET", "other", "x") == b"+OK\r\n"


@pytest.mark.fast
def test_scripts_can_only_acquire_extend_and_release_locks(daemons: Daemons) -> None:
    """Any Lua script can acquire, extend and release a lock, but cannot do anything else with it."""
    port = free_port()
    daemons("n1").start("--redis", f"127.0.0.1:{port}", "--redis-locks", "lock:*")
    take = "if redis.call('setnx', KEYS[1], ARGV[1]) == 1 then return redis.call('expire', KEYS[1], 50) end"
    extend = """local left = redis.call('pttl', KEYS[1])
        if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], left + 50000) end"""
    with RespClient(port) as client:
        assert [client("EVAL", take, 1, "lock:a", owner) for owner in ("one", "other")] == [b":1\r\n", NIL]
        assert [client("EVAL", extend, 1, "lock:a", owner) for owner in ("other", "one")] == [NIL, b":1\r\n"]
        assert (50 < int(client("TTL", "lock:a")[1:]) <= 100, client("DBSIZE")) == (True, b":0\r\n")
        for thief in ("'set', KEYS[1], 'thief', 'px', 5000", "'set', 'elsewhere', 1", "'persist', KEYS[1]"):
            assert b"this key is a lock" in client("EVAL", f"return redis.call({thief})", 1, "lock:a")
        assert b"this key is a lock" in client("EVAL", "return redis.call('del', 'lock:a')", 0)
        assert [client("EVAL", RELEASE, 1, "lock:a", "one") for _ in range(2)] == [b":1\r\n", b":0\r\n"]

"""Tests of change notifications for Redis clients: CLIENT TRACKING and keyspace events."""

from pathlib import Path

import pytest

from ..harness.daemons import Daemons
from .pubsub_steps import Step, play
from .resp import RespClient, encode
from .servers import free_port, real_redis

TRACKED: list[Step] = [
    (0, ("CLIENT", "TRACKINGINFO"), 1),
    (0, ("CLIENT", "GETREDIR"), 1),
    (0, ("CLIENT", "CACHING", "YES"), 1),
    (0, ("CLIENT", "TRACKING", "MAYBE"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "PREFIX", "a"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "OPTIN", "OPTOUT"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "BCAST", "OPTIN"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "a", "PREFIX", "ab"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "REDIRECT", "99999"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "NOSUCH"), 1),
    (0, ("CLIENT", "TRACKING", "ON"), 1),
    (0, ("CLIENT", "TRACKINGINFO"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "BCAST"), 1),
    (0, ("CLIENT", "CACHING", "YES"), 1),
    (0, ("GET", "k"), 1),
    (1, ("SET", "other", "1"), 1),
    (1, ("SET", "k", "1"), 1),
    (0, ("PING",), 2),
    (1, ("SET", "k", "2"), 1),
    (0, ("MGET", "k", "l"), 1),
    (1, ("DEL", "k"), 1),
    (1, ("INCR", "l"), 1),
    (0, ("PING",), 3),
    (0, ("GET", "k"), 1),
    (0, ("SET", "k", "mine"), 2),
    (0, ("CLIENT", "TRACKING", "OFF"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "NOLOOP", "OPTIN"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "OPTOUT"), 1),
    (0, ("CLIENT", "CACHING", "NO"), 1),
    (0, ("GET", "k"), 1),
    (0, ("CLIENT", "CACHING", "YES"), 1),
    (0, ("CLIENT", "TRACKINGINFO"), 1),
    (0, ("GET", "l"), 1),
    (0, ("SET", "l", "mine"), 1),
    (0, ("CLIENT", "CACHING", "YES"), 1),
    (0, ("GET", "l"), 1),
    (1, ("SET", "k", "3"), 1),
    (1, ("SET", "l", "3"), 1),
    (0, ("PING",), 2),
    (0, ("CLIENT", "TRACKING", "OFF"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "user:", "PREFIX", "post:", "NOLOOP"), 1),
    (0, ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "user:1"), 1),
    (0, ("CLIENT", "TRACKINGINFO"), 1),
    (0, ("SET", "user:1", "mine"), 1),
    (1, ("SET", "user:2", "x"), 1),
    (0, ("PING",), 2),
    (1, ("MSET", "user:3", "x", "post:3", "x"), 1),
    (0, ("PING",), 3),
    (1, ("SET", "nobody", "x"), 1),
    (1, ("MSET", "post:1", "x", "x", "x"), 1),
    (0, ("PING",), 2),
    (0, ("CLIENT", "TRACKING", "OFF"), 1),
    (0, ("CLIENT", "TRACKING", "ON"), 1),
    (0, ("GET", "k"), 1),
    (1, ("FLUSHDB",), 1),
    (0, ("PING",), 2),
]

NOTIFIED: list[Step] = [
    (1, ("CONFIG", "SET", "notify-keyspace-events", "Q"), 1),
    (1, ("CONFIG", "SET", "slowlog-max-len", "100"), 1),
    (1, ("CONFIG", "SET", "notify-keyspace-events", "Exg"), 1),
    (1, ("CONFIG", "GET", "notify-keyspace-events"), 1),
    (1, ("CONFIG", "SET", "notify-keyspace-events", "KEA"), 1),
    (1, ("CONFIG", "GET", "notify-keyspace-events"), 1),
    (0, ("PSUBSCRIBE", "__key*__:*"), 1),
    (1, ("SET", "k", "v"), 1),
    (0, (), 2),
    (1, ("SET", "k", "v", "EX", "100"), 1),
    (0, (), 4),
    (1, ("EXPIRE", "k", "50"), 1),
    (0, (), 2),
    (1, ("PERSIST", "k"), 1),
    (0, (), 2),
    (1, ("APPEND", "k", "w"), 1),
    (0, (), 2),
    (1, ("RENAME", "k", "l"), 1),
    (0, (), 4),
    (1, ("INCRBY", "n", "2"), 1),
    (0, (), 2),
    (1, ("INCR", "n"), 1),
    (0, (), 2),
    (1, ("DEL", "n", "nothing"), 1),
    (0, (), 2),
    (1, ("SET", "short", "v", "PX", "50"), 1),
    (0, (), 6),
    (1, ("CONFIG", "SET", "notify-keyspace-events", "K$"), 1),
    (1, ("SET", "k", "v", "EX", "100"), 1),
    (0, (), 1),
    (1, ("CONFIG", "SET", "notify-keyspace-events", ""), 1),
    (1, ("SET", "k", "v"), 1),
    (0, ("PING",), 1),
]


@pytest.mark.parametrize(
    ("steps", "protocol"),
    [(TRACKED, 3), (NOTIFIED, 2), (NOTIFIED, 3)],
    ids=["tracking-3", "events-2", "events-3"],
)
def test_change_notifications_match_redis(
    daemons: Daemons, tmp_path: Path, steps: list[Step], protocol: int
) -> None:
    """Invalidations and keyspace events have the same bytes and order as in Redis."""
    port = free_port()
    daemons("n1").start("--redis", f"127.0.0.1:{port}")
    with real_redis(tmp_path) as theirs:
        assert play(port, protocol, steps) == play(theirs, protocol, steps)


@pytest.mark.fast
def test_invalidations_are_redirected_to_another_connection(daemons: Daemons) -> None:
    """With REDIRECT, a RESP2 client receives invalidations on a separate, subscribed connection."""
    port = free_port()
    daemons("n1").start("--redis", f"127.0.0.1:{port}")
    with RespClient(port) as cache, RespClient(port) as listener:
        number = listener("CLIENT", "ID")[1:-2]
        listener("SUBSCRIBE", "__redis__:invalidate")
        assert cache("CLIENT", "TRACKING", "ON", "REDIRECT", number) == b"+OK\r\n"
        cache.ask(("GET", "k"), ("SET", "k", "1"))
        messages = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\nk\r\n"
        assert listener.answer() == messages


def test_clients_are_notified_of_remote_changes(daemons: Daemons) -> None:
    """Writes, deletes and expiries from another node reach tracking clients and keyspace event subscribers."""
    ports = free_port(), free_port()
    first = daemons("n1").start("--redis", f"127.0.0.1:{ports[0]}")
    daemons("n2").start("--redis", f"127.0.0.1:{ports[1]}", "--seed", first.address)
    with RespClient(ports[0]) as writer, RespClient(ports[1]) as cache, RespClient(ports[1]) as listener:
        cache("HELLO", "3")
        cache("CLIENT", "TRACKING", "ON")
        listener("CONFIG", "SET", "notify-keyspace-events", "Egx$")
        listener("PSUBSCRIBE", "__keyevent@0__:*")
        for request in (("SET", "k", "1"), ("DEL", "k"), ("SET", "k", "2", "EX", "3600")):
            cache("GET", "k")
            writer(*request)
            assert cache.answer() == b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n"

        def next_event() -> str:
            return listener.answer().split(b"\r\n")[6].decode().partition(":")[2]

        assert [next_event() for _ in range(4)] == ["set", "del", "set", "expire"]
        writer("PEXPIRE", "k", "100")
        assert list(iter(next_event, "expired")) in (
            ["expire"],
            [],
        )  # the new TTL may have elapsed by the time it arrives


BITS: list[Step] = [
    (0, ("CLIENT", "TRACKING", "ON", "NOLOOP"), 1),
    (0, ("GET", "b"), 1),
    (0, ("SETBIT", "b", "1", "1"), 1),
    (0, ("CONFIG", "SET", "notify-keyspace-events", "EA"), 1),
    (0, ("SUBSCRIBE", "__keyevent@0__:setbit"), 1),
    (1, ("SETBIT", "c", "1", "1"), 1),
    (0, ("PING",), 2),
]


def test_setbit_is_a_write(daemons: Daemons, tmp_path: Path) -> None:
    """SETBIT publishes a `setbit` event, and with NOLOOP sends no invalidation to the writer."""
    port = free_port()
    daemons("n1").start("--redis", f"127.0.0.1:{port}")
    with real_redis(tmp_path) as theirs:
        assert play(port, 3, BITS) == play(theirs, 3, BITS)


def test_events_for_new_moved_and_copied_keys_match_redis(redis: RespClient, port: int, real: int) -> None:
    """Creating, moving and copying keys publishes the same events as in Redis, including in the target database.

    Those of MOVE also have the same order.
    """

    last = encode(("pmessage", "__keyevent@*", "__keyevent@0__:set", "end"))

    def events_from(at: int) -> list[bytes]:
        with RespClient(at) as client, RespClient(at) as listener:
            client("CONFIG", "SET", "notify-keyspace-events", "EAn")
            listener("PSUBSCRIBE", "__keyevent@*")
            for request in (
                "SET a 1",
                "SET a 2",
                "COPY a b DB 1",
                "MOVE a 2",
                "SADD s x",
                "SPOP s",
                "SET end 1",
            ):
                client(*request.split())
            messages = list(iter(listener.answer, last))
            client("CONFIG", "SET", "notify-keyspace-events", "")
            return sorted(messages) + [it for it in messages if b":move_" in it]

    assert events_from(port) == events_from(real)

"""The keyspace notifications and invalidations of counters, whose increments do not write the key itself."""

from collections.abc import Iterator

import pytest

from ..harness.daemons import daemons_in
from .resp import RespClient, split_array
from .servers import free_port, real_redis


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with daemons_in(tmp_path_factory.mktemp("events")) as daemons:
        port = free_port()
        daemons("a").start("--redis", f"127.0.0.1:{port}")
        yield port


@pytest.fixture(scope="module")
def redis_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with real_redis(tmp_path_factory.mktemp("redis")) as port:
        yield port


def events_of_transaction(port: int, commands: str) -> list[bytes]:
    """Create the counter `k`, run the commands in one commit, and return all notifications."""
    with RespClient(port) as client, RespClient(port) as listener:
        client("FLUSHALL")
        client("CONFIG", "SET", "notify-keyspace-events", "KAn")
        listener("PSUBSCRIBE", "*")
        client("INCR", "k")
        client.ask(("MULTI",), *(it.split() for it in commands.split(",")), ("EXEC",))
        client("SET", "end", "")
        events = []
        while not (message := split_array(listener.answer()))[2].endswith(b":end\r\n"):
            events.append(message[3].split()[1])
        return events


@pytest.mark.parametrize(
    "commands",
    [
        "INCR k, DECR k, INCRBY k 0",
        "INCR k, SET k 5, INCR k",
        "INCR k, DEL k, INCR k, INCR k",
        "INCR k, EXPIRE k 900, INCR k",
        "EXPIRE k 900, PERSIST k",
        "EXPIRE k 900, GETEX k PERSIST",
        "EXPIRE k 900, SET k 5 KEEPTTL, SET k text KEEPTTL",
    ],
)
def test_notifications_match_redis(port: int, redis_port: int, commands: str) -> None:
    """Each write to a counter has the notifications that it has in Redis, also if they share a commit."""
    assert events_of_transaction(port, commands) == events_of_transaction(redis_port, commands)


def test_noloop_covers_increments(port: int) -> None:
    """A client that tracks keys with NOLOOP gets no invalidation for its own increments."""
    with RespClient(port) as client, RespClient(port) as other:
        client("HELLO", 3)
        client("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "tracked:", "NOLOOP")
        assert [client("INCR", "tracked:own") for _ in range(2)] == [b":1\r\n", b":2\r\n"]
        other("INCR", "tracked:other")
        assert client.answer().endswith(b"tracked:other\r\n")

"""Tests of behaviour that is affected by storing a collection as many rows.

They cover scans, limits, rollback, WATCH, keyspace events and client tracking.
"""

from collections.abc import Iterator

import pytest

from peernode.frontends.redis.database import MEMBERS_PER_WRITE
from peernode.protocol.collections.layout import HEADER_MAGIC
from peernode.protocol.limits import COMMAND_ROWS_MAX

from ...waiting import wait_until
from ..harness.daemons import daemons_in
from ..harness.patched_daemon import patched
from .resp import RespClient, encode, split_array
from .servers import free_port


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int]]:
    with daemons_in(tmp_path_factory.mktemp("pair")) as daemons:
        first, second = free_port(), free_port()
        a = daemons("a").start("--redis", str(first))
        daemons("b").start("--redis", str(second), "--seed", a.address)
        yield first, second


@pytest.fixture
def pair(ports: tuple[int, int]) -> Iterator[tuple[RespClient, RespClient]]:
    """A client of each node."""
    with RespClient(ports[0]) as a, RespClient(ports[1]) as b:
        wait_until(lambda: b("EXISTS", "ready") == b":0\r\n")
        yield a, b


def strings(reply: bytes) -> list[str]:
    return [part.split(b"\r\n")[1].decode() for part in split_array(reply)]


def replicate(node: RespClient, *commands: str) -> None:
    for command in commands:
        assert node.ask(command.split(), ("WAIT", 1, 20_000))[1] == b":1\r\n"


def test_a_scan_returns_each_lasting_member_once(pair):
    """SSCAN returns exactly once each member that exists throughout the scan.

    Other members are added and removed meanwhile, and the pages are read from two nodes alternately.
    """
    a, _ = pair
    lasting = [f"lasting{number}" for number in range(700)]
    replicate(a, f"SADD scanned {' '.join(lasting)}")
    cursor, pages = 0, []
    while cursor or not pages:
        following, page = split_array(pair[len(pages) % 2]("SSCAN", "scanned", cursor, "MATCH", "lasting*"))
        cursor = int(following.split()[1])
        assert cursor < 2**53
        pages.append(strings(page))
        a.ask(("SADD", "scanned", len(pages)), ("SREM", "scanned", len(pages) - 2))
    assert len(pages) > 10
    assert sorted(name for page in pages for name in page) == sorted(lasting)


def test_a_stopped_script_leaves_a_collection_unchanged(redis):
    """Stopping a script rolls back its changes to both the rows and the index of a collection."""
    redis.ask(("ZADD", "z", 1, "a", 2, "b"), ("ZCARD", "z"))
    script = """redis.call('zpopmin', 'z') redis.call('zadd', 'z', 0, 'c') redis.call('expire', 'z', 100)
        redis.call('zunionstore', 'copy', 1, 'z') while true do redis.call('ping') end"""
    assert b"has changed nothing" in redis("EVAL", script, 1, "z")
    assert strings(redis("ZRANGE", "z", 0, -1)) == ["a", "b"]
    assert redis.ask(("TTL", "z"), ("EXISTS", "copy")) == [b":-1\r\n", b":0\r\n"]


@pytest.mark.fast
def test_a_refused_write_changes_nothing_and_fails_no_other_command(redis):
    """A rejected write changes nothing, and other writes in the same commit succeed.

    The oversized member comes after the write's first batch of members.
    """
    fields = [part for number in range(MEMBERS_PER_WRITE + 1) for part in (number, "v")]
    before, large, many, reserved, after = redis.ask(
        ("SET", "before", 1),
        ("HSET", "h", *fields, "n" * 200_000, "v" * 200_000),
        ("SADD", "s", *range(COMMAND_ROWS_MAX + 1)),
        ("SET", "reserved", HEADER_MAGIC + b"\x01"),
        ("SADD", "after", 1),
    )
    assert (before, after) == (b"+OK\r\n", b":1\r\n")
    assert large.startswith(b"-ERR") and b"at most 20000 members" in many and b"mark a collection" in reserved
    assert strings(redis("KEYS", "*")) == ["after", "before"]


@pytest.mark.fast
def test_a_renamed_hash_keeps_its_order_and_its_deadlines(redis):
    """RENAME preserves a hash's field order and its key and field TTLs, and fully replaces the target set."""
    names = [f"f{number}" for number in range(MEMBERS_PER_WRITE + 1)]
    redis.ask(
        ("HSET", "old", *(part for name in names for part in (name, "v"))),
        ("HEXPIREAT", "old", 4_000_000_000, "FIELDS", 1, "f1"),
        ("EXPIREAT", "old", 4_100_000_000),
        ("SADD", "new", "replaced"),
        ("RENAME", "old", "new"),
    )
    assert strings(redis("HKEYS", "new")) == names
    assert redis("HEXPIRETIME", "new", "FIELDS", 2, "f0", "f1") == b"*2\r\n:-1\r\n:4000000000\r\n"
    assert redis.ask(("EXPIRETIME", "new"), ("EXISTS", "old")) == [b":4100000000\r\n", b":0\r\n"]


@pytest.mark.parametrize("change", ["HSET {} f 2", "HSET {} new 1", "HDEL {} f", "EXPIRE {} 100", "DEL {}"])
def test_watch_sees_a_change_on_either_node(pair, change):
    """A change to a watched hash on either node aborts the transaction. A write to another hash does not."""
    a, _ = pair
    for number, writer in enumerate(pair):
        key = f"watched{number}{change.replace(' ', '')}"
        replicate(a, f"HSET {key} f 1 g 1")
        for command, reply in ((f"HSET other{key} f 1", b"*0\r\n"), (change.format(key), b"*-1\r\n")):
            a("WATCH", key)
            replicate(writer, command)
            assert a.ask(("MULTI",), ("EXEC",))[1] == reply, command


EVENTS = {
    "HSET h a 1 b 2": "hset",
    "HDEL h a": "hdel",
    "EXPIRE h 100": "expire",
    "HSET h c 3": "hset",
    "PERSIST h": "persist",
    "DEL h": "del",
    "SADD s a b": "sadd",
    "SREM s missing": "",
    "SREM s a b": "srem del",
    "ZADD z 1 a 2 b": "zadd",
    "ZREM z a": "zrem",
    "PEXPIRE z 3000": "expire expired",
    "ZADD z 1 a": "zadd",
    "SET z text": "set",
}
"""Commands, and the events that Redis publishes for them."""


@pytest.mark.parametrize("writer", [0, 1])
def test_events_are_the_same_for_local_and_remote_writes(pair, ports, writer):
    """Local and remote writes to collections publish the same keyspace events as in Redis.

    Internal writes, which update a collection's header or clean up after an expiry, publish none.
    """
    client = pair[writer]
    with RespClient(ports[0]) as listener:
        listener.ask(
            ("CONFIG", "SET", "notify-keyspace-events", "KA"), ("PSUBSCRIBE", f"__keyspace@{writer + 1}__:*")
        )
        client("SELECT", writer + 1)
        for command, events in EVENTS.items():
            replicate(client, command)
            assert [strings(listener.answer())[3] for _ in events.split()] == events.split(), command
    pair[0]("CONFIG", "SET", "notify-keyspace-events", "")


def test_tracking_client_is_notified_of_remote_member_writes(pair):
    """A tracking client gets an invalidation for a remote write to a set, but with NOLOOP not for its own."""
    a, b = pair
    a.ask(("HELLO", 3), ("CLIENT", "TRACKING", "ON", "NOLOOP"), ("SADD", "tracked", 1), ("SCARD", "tracked"))
    replicate(a, "SADD tracked 2")
    assert a("SCARD", "tracked") == b":2\r\n"
    b("SADD", "tracked", 3)
    assert a.answer() == b">2\r\n$10\r\ninvalidate\r\n*1\r\n$7\r\ntracked\r\n"


SLOW_WORK = """
import os, time
from peernode.protocol.collections.queries import CollectionQueries
def load_slowly(*arguments, load=CollectionQueries.load):
    if not os.path.exists({served!r}):
        time.sleep(0.2)
    return load(*arguments)
CollectionQueries.load = load_slowly

from peernode.frontends.redis.commands import zsets
def remove_slowly(*arguments, remove=zsets.remove_in_slices):
    yield next(work := remove(*arguments))
    while not os.path.exists({served!r}):
        yield time.sleep(0.02)
    return (yield from work)
zsets.remove_in_slices = remove_slowly
"""
"""Slows loading an index, and holds a removal after its first slice, until the file `served` exists.

Otherwise either can outrun a commit.
"""


@pytest.mark.long
def test_a_large_sorted_set_is_loaded_and_removed_while_others_are_served(daemons, tmp_path):
    """Loading or emptying a large sorted set does not block other clients.

    Another client's write, although sent later, is visible to the commands that follow the long one.
    """
    port, count = free_port(), COMMAND_ROWS_MAX + 1000
    node = daemons("large").start("--redis", str(port))
    with RespClient(port, 120) as client:
        for first in range(0, count, 1000):
            client("ZADD", "z", *(part for number in range(first, first + 1000) for part in (number, number)))
    node.terminate()
    served = tmp_path / "served"
    node.start("--redis", str(port), prefix=patched(SLOW_WORK.format(served=str(served))))
    with RespClient(port, 120) as client, RespClient(port, 120) as other:

        def in_turns(*commands: tuple[str | int, ...]) -> bytes:
            served.unlink(missing_ok=True)
            client.sock.sendall(b"".join(map(encode, [("SET", "turn", "mine"), *commands, ("GET", "turn")])))
            client.answer()
            other("SET", "turn", "other")
            served.touch()
            *_, reply, turn = [client.answer() for _ in range(len(commands) + 1)]
            assert turn == b"$5\r\nother\r\n"
            return reply

        assert in_turns(("MULTI",), ("ZRANK", "z", count - 1), ("EXEC",)) == b"*1\r\n:%d\r\n" % (count - 1)
        removal = ("ZREMRANGEBYSCORE", "z", 1, "+inf")
        assert b"at most 20000 members" in client.ask(("MULTI",), removal, ("EXEC",))[2]
        assert b"at most 20000 members" in client("RENAME", "z", "y")
        assert in_turns(removal) == b":%d\r\n" % (count - 1)
        assert strings(client("ZRANGE", "z", 0, -1)) == ["0"]

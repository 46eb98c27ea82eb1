"""Tests of hash commands against Redis, and of concurrent changes to hashes and sets on two nodes."""

from pathlib import Path
from random import Random

import pytest

from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.collections.packed import PackedField, decode, encode

from ...waiting import wait_until
from ..harness.daemons import Daemons, cut
from .resp import RespClient
from .servers import free_port, real_redis

KEYS, NAMES = ("h", "i", "text"), ("a", "b", "c", "")
VALUES = ("1", "-5", "0.5", "x", "", "9223372036854775807")
TEMPLATES = """
    HSET k n v, HSET k n v n v, HSET k n, HSET k n v n, HMSET k n v n v, HMSET k n v n, HSETNX k n v, HGET k
    n, HMGET k n n n, HDEL k n, HDEL k n n n, HGETALL k, HKEYS k, HVALS k, HLEN k, HEXISTS k n, HSTRLEN k n,
    HINCRBY k n v, HINCRBYFLOAT k n v, HSCAN k 0, HSCAN k 0 MATCH [ab] COUNT 5, HSCAN k x, HSCAN k 0 COUNT,
    HSCAN k 0 COUNT 0, TYPE k, GET k, SET text 1, DEL k, RENAME h i, COPY h i REPLACE, APPEND h x, EXPIRE k
    100, PERSIST k
"""
"""Requests: `k` stands for a key, `n` for the name of a field, `v` for a value."""


def draw(rng: Random) -> list[str]:
    placeholders = {"k": KEYS, "n": NAMES, "v": VALUES}
    return [rng.choice(placeholders.get(word, (word,))) for word in rng.choice(TEMPLATES.split(",")).split()]


@pytest.mark.parametrize("protocol", [2, 3])
def test_hash_replies_match_redis(daemons: Daemons, tmp_path: Path, protocol: int) -> None:
    """Random sequences of hash commands get the same replies as from Redis, byte for byte."""
    port, rng = free_port(), Random(protocol)
    daemons("n1").start("--redis", f"127.0.0.1:{port}")
    with real_redis(tmp_path) as theirs, RespClient(port) as node, RespClient(theirs) as redis:
        for server in (node, redis):
            server("HELLO", protocol)
        for _ in range(60):
            requests = [draw(rng) for _ in range(50)]
            assert list(zip(requests, node.ask(*requests), strict=True)) == list(
                zip(requests, redis.ask(*requests), strict=True)
            )


def test_concurrent_field_writes_all_survive(daemons: Daemons) -> None:
    """The last write to each hash field wins, even if the writes were made during a partition."""
    ports = free_port(), free_port()
    first, second = daemons("n1"), daemons("n2")
    first.faults.write_text("{}")
    second.faults.write_text("{}")
    first.start("--redis", f"127.0.0.1:{ports[0]}")
    second.start("--redis", f"127.0.0.1:{ports[1]}", "--seed", first.address)
    with RespClient(ports[0]) as one, RespClient(ports[1]) as other:
        one("HSET", "user", "name", "Ada", "old", "1")
        wait_until(lambda: other("HLEN", "user") == b":2\r\n", what="the hash to come")
        cut(first, second)
        cut(second, first)
        one("HSET", "user", "visits", "3")
        other("HSET", "user", "mail", "ada@example.org")
        other("HDEL", "user", "old")
        cut(first)
        cut(second)
        expected = {b"name", b"visits", b"mail"}
        for node in (one, other):
            wait_until(
                lambda node=node: set(node("HKEYS", "user").split(b"\r\n")[2::2]) == expected,
                what="all fields",
            )


def test_concurrently_added_members_all_survive(daemons: Daemons) -> None:
    """Members added concurrently to a set or sorted set all survive.

    A removed member is not resurrected, even after many later removals.
    """
    ports, nodes = (free_port(), free_port()), (daemons("n1"), daemons("n2"))
    for node, port in zip(nodes, ports, strict=True):
        node.faults.write_text("{}")
        node.start("--redis", str(port), *(() if node is nodes[0] else ("--seed", nodes[0].address)))
    with RespClient(ports[0]) as one, RespClient(ports[1]) as other:
        one.ask(("SADD", "tag", "old", "kept"), ("ZADD", "due", 1, "old", 2, "kept"))
        wait_until(lambda: other("ZCARD", "due") == b":2\r\n")
        cut(*nodes), cut(*reversed(nodes))
        one.ask(("SADD", "tag", "mine"), ("ZADD", "due", 3, "mine"))
        other.ask(
            ("SADD", "tag", "yours"),
            ("SREM", "tag", "old"),
            ("ZADD", "due", 0, "yours"),
            ("ZREM", "due", "old"),
        )
        cut(nodes[0]), cut(nodes[1])

        def agree(client: RespClient) -> bool:
            tag, due = (
                it.split(b"\r\n")[2::2] for it in client.ask(("SMEMBERS", "tag"), ("ZRANGE", "due", 0, -1))
            )
            return (sorted(tag), due) == ([b"kept", b"mine", b"yours"], [b"yours", b"kept", b"mine"])

        wait_until(lambda: agree(one) and agree(other))
        other.ask(("SREM", "tag", "mine"), ("WAIT", 1, 5000))
        many = range(2000)
        other.ask(("SADD", "tag", *many), ("SREM", "tag", *many), ("WAIT", 1, 5000))
        one.ask(("SET", "last", 1), ("WAIT", 1, 5000))
        assert [it("SCARD", "tag") for it in (one, other)] == [b":2\r\n"] * 2


FIELD_TTL_CASES = """
    HSET h a 1 b 2 c 3                          :3
    HEXPIREAT h 4000000000 FIELDS 2 a z         :1 :-2
    HEXPIREAT h 4000000001 NX FIELDS 3 a b b    :0 :1 :0
    HPEXPIREAT h 4000000000001 GT FIELDS 3 a b c  :1 :0 :0
    HINCRBY h a 1                               :2
    HEXPIRETIME h FIELDS 4 a b c z              :4000000001 :4000000001 :-1 :-2
    HSET h a 1                                  :0
    HPERSIST h FIELDS 3 a b b                   :-1 :1 :-1
    HEXPIRE h 0 FIELDS 2 a a                    :2 :-2
    HTTL nothing FIELDS 1 a                     :-2
    HEXPIRE h -1 FIELDS 1 b                     -ERR invalid expire time, must be >= 0
    HTTL h FIELDS 2 b                           -ERR The `numfields` parameter must match the number of arguments
"""
"""Requests that use field TTLs, each with the reply of Redis 7.4.7."""


def test_field_ttl_replies_match_redis(redis: RespClient) -> None:
    """Field TTL commands match recorded replies. The installed Redis may be too old to support them."""
    for line in FIELD_TTL_CASES.strip().splitlines():
        request, _, answer = line.strip().partition("  ")
        reply = [word for word in redis(*request.split()).decode().split() if not word.startswith("*")]
        assert reply == answer.split(), request


@pytest.mark.fast
def test_fields_expire_everywhere_and_the_last_one_removes_the_key(two: tuple[int, int]) -> None:
    """Hash fields expire on every node, and the key disappears with its last field.

    A field without a TTL keeps the key alive, even if it was added when all other fields had one.
    """
    with RespClient(two[0]) as first, RespClient(two[1]) as second:
        for key in ("ends", "stays"):
            first.ask(("HSET", key, "a", 1, "b", 2), ("HPEXPIRE", key, 3_600_000, "FIELDS", 2, "a", "b"))
        first("HSET", "stays", "c", 3)
        assert first("TTL", "stays") == b":-1\r\n"
        first.ask(*(("HPEXPIRE", key, 200, "FIELDS", 2, "a", "b") for key in ("ends", "stays")))
        wait_until(lambda: second("HKEYS", "stays") == b"*1\r\n$1\r\nc\r\n")
        wait_until(lambda: second("KEYS", "*") == b"*1\r\n$5\r\nstays\r\n")
        assert second("HSETNX", "stays", "a", 5) == b":1\r\n"
        assert second("HTTL", "stays", "FIELDS", 1, "a") == b"*1\r\n:-1\r\n"


def test_packed_hash_encoding_is_stable() -> None:
    """The encoding of packed hash fields is stable. Fields without a TTL use the format of released nodes."""
    fields = {b"a": PackedField(1, b"x"), b"b": PackedField(2, None), b"c": PackedField(3, b"y", 4)}
    stored = bytes.fromhex("ff68617368a91d83 83 c40161 9201c40178 c40162 9202c0 c40163 9303c4017904")
    assert encode(CollectionKind.HASH, fields) == stored
    assert decode(stored) == fields

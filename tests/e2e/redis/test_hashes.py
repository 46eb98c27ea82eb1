"""Hashes as Redis answers them; hashes and sets that are changed on two nodes at once."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from peernode.faces.redis.fields import DELETED_MAX

from ...waiting import wait_until
from ..daemons import Daemons, cut
from .resp import Raw
from .servers import free_port, real_redis

KEYS, NAMES = ("h", "i", "text"), ("a", "b", "c", "")
VALUES = ("1", "-5", "0.5", "x", "", "9223372036854775807")
SHAPES = """
    HSET k n v, HSET k n v n v, HSET k n, HSET k n v n, HMSET k n v n v, HMSET k n v n, HSETNX k n v, HGET k
    n, HMGET k n n n, HDEL k n, HDEL k n n n, HGETALL k, HKEYS k, HVALS k, HLEN k, HEXISTS k n, HSTRLEN k n,
    HINCRBY k n v, HINCRBYFLOAT k n v, HSCAN k 0, HSCAN k 0 MATCH [ab] COUNT 5, HSCAN k x, HSCAN k 0 COUNT,
    HSCAN k 0 COUNT 0, TYPE k, GET k, SET text 1, DEL k, RENAME h i, COPY h i REPLACE, APPEND h x, EXPIRE k
    100, PERSIST k
"""
"""Requests: `k` stands for a key, `n` for the name of a field, `v` for a value."""


def draw(chance: Random) -> list[str]:
    places = {"k": KEYS, "n": NAMES, "v": VALUES}
    return [chance.choice(places.get(word, (word,))) for word in chance.choice(SHAPES.split(",")).split()]


@pytest.mark.parametrize("protocol", [2, 3])
def test_hashes_are_answered_as_by_redis(daemons: Daemons, tmp_path: Path, protocol: int) -> None:
    """Any commands on hashes, in any order, have the answers of Redis, byte for byte."""
    port, chance = free_port(), Random(protocol)
    daemons("n1").start("--redis", f"127.0.0.1:{port}")
    with real_redis(tmp_path) as theirs, Raw(port) as node, Raw(theirs) as redis:
        for server in (node, redis):
            server("HELLO", protocol)
        for _ in range(60):
            requests = [draw(chance) for _ in range(50)]
            assert list(zip(requests, node.ask(*requests), strict=True)) == list(
                zip(requests, redis.ask(*requests), strict=True)
            )


def test_fields_written_on_two_nodes_at_once_all_stay(daemons: Daemons) -> None:
    """Of each field the last write stays, also where the nodes did not hear each other."""
    ports = free_port(), free_port()
    first, second = daemons("n1"), daemons("n2")
    first.faults.write_text("{}")
    second.faults.write_text("{}")
    first.start("--redis", f"127.0.0.1:{ports[0]}")
    second.start("--redis", f"127.0.0.1:{ports[1]}", "--seed", first.address)
    with Raw(ports[0]) as one, Raw(ports[1]) as other:
        one("HSET", "user", "name", "Ada", "old", "1")
        wait_until(lambda: other("HLEN", "user") == b":2\r\n", what="the hash to come")
        cut(first, second)
        cut(second, first)
        one("HSET", "user", "visits", "3")
        other("HSET", "user", "mail", "ada@example.org")
        other("HDEL", "user", "old")
        cut(first)
        cut(second)
        wanted = {b"name", b"visits", b"mail"}
        for node in (one, other):
            wait_until(
                lambda node=node: set(node("HKEYS", "user").split(b"\r\n")[2::2]) == wanted, what="all fields"
            )


def test_members_added_on_two_nodes_at_once_all_stay(daemons: Daemons) -> None:
    """Of sets and sorted sets alike; and what one has removed stays away, also behind many others."""
    ports, nodes = (free_port(), free_port()), (daemons("n1"), daemons("n2"))
    for node, port in zip(nodes, ports, strict=True):
        node.faults.write_text("{}")
        node.start("--redis", str(port), *(() if node is nodes[0] else ("--seed", nodes[0].address)))
    with Raw(ports[0]) as one, Raw(ports[1]) as other:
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

        def agree(client: Raw) -> bool:
            tag, due = (
                it.split(b"\r\n")[2::2] for it in client.ask(("SMEMBERS", "tag"), ("ZRANGE", "due", 0, -1))
            )
            return (sorted(tag), due) == ([b"kept", b"mine", b"yours"], [b"yours", b"kept", b"mine"])

        wait_until(lambda: agree(one) and agree(other))
        other.ask(("SREM", "tag", "mine"), ("WAIT", 1, 5000))
        many = range(2 * DELETED_MAX)
        other.ask(("SADD", "tag", *many), ("SREM", "tag", *many), ("WAIT", 1, 5000))
        one.ask(("SET", "last", 1), ("WAIT", 1, 5000))
        assert [it("SCARD", "tag") for it in (one, other)] == [b":2\r\n"] * 2

"""Tests of collections in a mixed-version cluster, where each collection is still stored as one value."""

from __future__ import annotations

from collections.abc import Iterator
from time import monotonic

import pytest

from ...release import SCHEMA_5
from ...release.released import released, released_code
from ...waiting import wait_until
from ..harness.daemons import daemons_in
from .resp import RespClient, split_array
from .servers import free_port


@pytest.fixture(scope="module")
def nodes(tmp_path_factory) -> Iterator[list[RespClient]]:
    """Connections to two nodes with the current code, and to the older node that created their cluster."""
    with daemons_in(tmp_path_factory.mktemp("mixed")) as daemons:
        ports, old = [free_port() for _ in range(3)], daemons("old")
        with released(released_code(SCHEMA_5, tmp_path_factory)):
            old.start("--redis", str(ports[2]))
        for name, port in zip("ab", ports, strict=False):
            daemons(name).start("--redis", str(port), "--seed", old.address)
        daemons.await_links()
        with RespClient(ports[0]) as a, RespClient(ports[1]) as b, RespClient(ports[2]) as c:
            yield [a, b, c]


def replicate(node: RespClient, *commands: str) -> None:
    replies = node.ask(*(command.split() for command in commands), ("WAIT", 2, 20_000))
    assert replies[-1] == b":2\r\n"
    assert not any(reply.startswith(b"-") for reply in replies), replies


def names(node: RespClient, *command: str) -> set[str]:
    return {part.split(b"\r\n")[1].decode() for part in split_array(node(*command))}


@pytest.mark.long
def test_interleaved_adds_all_survive(nodes):
    """When two nodes each add 400 members to one set, a few milliseconds apart, all 800 survive."""
    a, b, _ = nodes
    for number in range(400):
        for node, name in ((a, "a"), (b, "b")):
            node.sock.sendall(f"SADD both {name}{number}\r\n".encode())
        assert (a.answer(), b.answer()) == (b":1\r\n", b":1\r\n")
    wait_until(lambda: [node("SCARD", "both") for node in nodes] == [b":800\r\n"] * 3, what="800 members")


@pytest.mark.parametrize(
    "ending",
    ["DEL {0}", "PEXPIRE {0} 1", "RENAME {0} elsewhere", "SET {0} text, DEL {0}"],
)
def test_fields_of_a_removed_hash_are_not_resurrected(nodes, ending):
    """The node that wrote the old fields does not add them to a hash that another node creates afterwards."""
    a, b, _ = nodes
    key = ending.replace(" ", "").replace(",", "")
    replicate(a, f"HSET {key} user anna admin yes")
    replicate(a, *ending.format(key).split(","))
    wait_until(lambda: b("HEXISTS", key, "user") == b":0\r\n")
    replicate(b, f"HSET {key} cart 1")
    replicate(a, "SET barrier 1")
    assert [names(node, "HKEYS", key) for node in nodes] == [{"cart"}] * 3


def test_a_replacement_on_another_node_holds(nodes):
    """A node does not re-add its members to a set replaced elsewhere, once heartbeats rule out concurrency."""
    a, b, _ = nodes
    replicate(a, "SADD replaced old", "SADD source new")
    written_s = monotonic()
    wait_until(lambda: monotonic() > written_s + 3, what="a few heartbeats")
    replicate(b, "SUNIONSTORE replaced source")
    replicate(a, "SET barrier 1")
    assert [names(node, "SMEMBERS", "replaced") for node in nodes] == [{"new"}] * 3


@pytest.mark.long
def test_removed_members_do_not_use_up_the_size_limit(nodes):
    """A sorted set with one member accepts any number of successive large members."""
    for number in range(300):
        job = f"{number:01000}"
        assert (
            nodes[0].ask(("ZADD", "jobs", number, job), ("ZREM", "jobs", f"{number - 1:01000}"))[0]
            == b":1\r\n"
        )
    assert nodes[0]("ZCARD", "jobs") == b":1\r\n"

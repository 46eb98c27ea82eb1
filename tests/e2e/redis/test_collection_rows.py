"""Two-node scenarios in which a collection must neither lose a member nor resurrect a removed one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ...waiting import wait_until
from ..harness.daemons import cut, daemons_in
from .resp import RespClient, split_array
from .servers import free_port


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Two daemons that can be partitioned, and their Redis ports."""
    with daemons_in(tmp_path_factory.mktemp("pair")) as daemons:
        ports, nodes = (free_port(), free_port()), (daemons("a"), daemons("b"))
        for node, port in zip(nodes, ports, strict=True):
            node.faults.write_text("{}")
            node.start("--redis", str(port), *(() if node is nodes[0] else ("--seed", nodes[0].address)))
        yield nodes, ports


@pytest.fixture
def pair(cluster) -> Iterator[tuple[RespClient, RespClient]]:
    """A client of each node."""
    _, ports = cluster
    with RespClient(ports[0]) as a, RespClient(ports[1]) as b:
        wait_until(lambda: b("EXISTS", "ready") == b":0\r\n")
        yield a, b


def run(node: RespClient, *commands: str) -> None:
    replies = node.ask(*(command.split() for command in commands))
    assert not any(reply.startswith(b"-") for reply in replies), replies


def sync(pair: tuple[RespClient, RespClient]) -> None:
    """Wait until each node has the other's writes, and any writes that those caused."""
    for node in pair * 2:
        assert node.ask(("SET", "barrier", 1), ("WAIT", 1, 50_000))[1] == b":1\r\n"


@contextmanager
def partitioned(cluster, pair: tuple[RespClient, RespClient]) -> Iterator[None]:
    (first, second), _ = cluster
    sync(pair)
    cut(first, second), cut(second, first)
    try:
        yield
    finally:
        cut(first), cut(second)
    sync(pair)


def on_both(pair: tuple[RespClient, RespClient], command: str) -> list[str]:
    first, second = (
        sorted(it.split(b"\r\n")[1].decode() for it in split_array(node(*command.split()))) for node in pair
    )
    assert first == second
    return first


def test_interleaved_adds_all_survive(pair):
    """When two connected nodes each add 400 members to one set, all 800 survive."""
    for number in range(400):
        for node, name in zip(pair, "ab", strict=True):
            node.sock.sendall(f"SADD both {name}{number}\r\n".encode())
        assert [node.answer() for node in pair] == [b":1\r\n"] * 2
    sync(pair)
    assert len(on_both(pair, "SMEMBERS both")) == 800


@pytest.mark.parametrize(
    "ending", ["DEL {0}", "PEXPIRE {0} 1", "RENAME {0} elsewhere", "SET {0} text,DEL {0}"]
)
def test_fields_of_a_removed_hash_are_not_resurrected(pair, ending):
    """A hash recreated on another node has none of the fields of the removed hash, nor its TTL."""
    a, b = pair
    key = ending.replace(" ", "").replace(",", "")
    run(a, f"HSET {key} user anna admin yes")
    sync(pair)
    run(a, *ending.format(key).split(","))
    sync(pair)
    wait_until(lambda: b("EXISTS", key) == b":0\r\n")
    run(b, f"HSET {key} cart 1")
    sync(pair)
    assert on_both(pair, f"HKEYS {key}") == ["cart"]
    assert [node("TTL", key) for node in pair] == [b":-1\r\n"] * 2


@pytest.mark.parametrize("command", ["SUNIONSTORE {0} {0}2", "RENAME {0}2 {0}", "COPY {0}2 {0} REPLACE"])
def test_members_of_a_replaced_set_do_not_return(pair, command):
    """Replacing a set immediately after another node wrote it leaves none of the old members."""
    a, b = pair
    key = command.split()[0]
    run(a, f"SADD {key} old")
    sync(pair)
    run(b, f"SADD {key}2 new", command.format(key))
    sync(pair)
    assert on_both(pair, f"SMEMBERS {key}") == ["new"]


def test_removed_members_do_not_use_up_a_size_limit(pair):
    """A sorted set with one member accepts any number of successive large members."""
    for number in range(300):
        run(pair[0], f"ZADD jobs {number} {number:01000}", f"ZREM jobs {number - 1:01000}")
    sync(pair)
    assert on_both(pair, "ZRANGE jobs 0 -1") == [f"{299:01000}"]


def test_the_expiry_of_a_field_deletes_no_other_field(cluster, pair):
    """When the only field that a node has of a hash expires, a field added concurrently elsewhere survives."""
    a, b = pair
    run(a, "HSET tokens short 1")
    with partitioned(cluster, pair):
        run(b, "HSET tokens lasting 1")
        run(a, "HPEXPIRE tokens 20 FIELDS 1 short")
        wait_until(lambda: a("EXISTS", "tokens") == b":0\r\n")
    assert on_both(pair, "HKEYS tokens") == ["lasting"]

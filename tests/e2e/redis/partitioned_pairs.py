"""Two nodes with Redis ports that can be partitioned and synchronized."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ...waiting import wait_until
from ..harness.daemons import cut, daemons_in
from .resp import RespClient, split_array
from .servers import free_port


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Two daemons that can be partitioned and decide their own conditions, and their Redis ports."""
    with daemons_in(tmp_path_factory.mktemp("pair")) as daemons:
        ports, nodes = (free_port(), free_port()), (daemons("a"), daemons("b"))
        for node, port in zip(nodes, ports, strict=True):
            node.faults.write_text("{}")
            seeds = () if node is nodes[0] else ("--seed", nodes[0].address)
            node.start("--redis", str(port), "--conditions", "local", *seeds)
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

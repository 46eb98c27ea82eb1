"""Clusters of real daemons converge without losing writes after partitions, crashes and downtime.

tests/sim/daemon/test_three_daemons.py checks in virtual time how soon they converge.
"""

import random
from typing import Any

import pytest

from ...waiting import wait_until
from ..harness.clusters import Cluster, WriteLoad, dead, digests, states, value


def test_five_nodes_read_what_each_wrote(cluster: Cluster) -> None:
    """Every node reads every other node's write, and all have equal digests and member lists."""
    cluster.up(5)
    names = [f"n{number}" for number in range(1, 6)]
    nodes = cluster.clients(*names)
    for name, node in zip(names, nodes, strict=True):
        node.put(f"from {name}", name)
        for other in nodes:
            wait_until(lambda o=other, n=name: value(o, f"from {n}") == n.encode())

    wait_until(lambda: len(digests(nodes)) == 1)
    all_alive = {(name, "alive") for name in names}
    wait_until(lambda: all(set(states(node).items()) == all_alive for node in nodes))


@pytest.mark.long
def test_gossip_routes_around_a_broken_link(cluster: Cluster) -> None:
    """If two nodes cannot reach each other, the third relays their writes, and none is declared dead."""
    cluster.up(3)
    nodes = cluster.clients("n1", "n2", "n3")
    cluster.cut("n1", "n2")
    for number in range(10):
        nodes[0].put("k", str(number))
        wait_until(lambda n=number: value(nodes[1], "k") == str(n).encode())
        assert dead(nodes) == []
    wait_until(lambda: "suspect" in states(nodes[0]).values() or "suspect" in states(nodes[1]).values())
    nodes[1].put("k", "back")
    wait_until(lambda: value(nodes[0], "k") == b"back")
    assert dead(nodes) == []


@pytest.mark.long
def test_healed_partition_converges(cluster: Cluster) -> None:
    """Both sides of a 2-3 partition write. After healing, all nodes have equal data and are alive."""
    cluster.up(5)
    names = [f"n{number}" for number in range(1, 6)]
    nodes = cluster.clients(*names)
    cluster.partition([["n1", "n2"], ["n3", "n4", "n5"]])
    for number in range(20):
        nodes[0].put(f"two/{number}", "v")
        nodes[3].put(f"three/{number}", "v")
    wait_until(lambda: states(nodes[4])["n1"] != "alive")
    wait_until(lambda: len(digests(nodes[:2])) == len(digests(nodes[2:])) == 1)
    assert len(digests(nodes)) == 2

    cluster.heal()

    wait_until(lambda: len(digests(nodes)) == 1)
    wait_until(lambda: all(set(states(node).values()) == {"alive"} for node in nodes))


def test_no_acknowledged_write_is_missing_after_kills(cluster: Cluster, request: Any) -> None:
    """No acknowledged write is lost while random nodes are repeatedly killed and restarted under load."""
    names = ["n1", "n2", "n3"]
    cluster.up(3)
    rng = random.Random(request.config.getoption("--kill-seed"))
    with WriteLoad(cluster, names) as load:
        for _ in range(request.config.getoption("--kill-rounds")):
            before = len(load.acknowledged)
            wait_until(lambda b=before: len(load.acknowledged) > b + 30, what="writes to be acknowledged")
            victim = rng.choice(names)
            cluster.kill([victim])
            cluster.restart([victim])

    nodes = cluster.clients(*names)
    wait_until(lambda: len(digests(nodes)) == 1)
    for node in nodes:
        stored = {item.key: item.value for item in node.scan()}
        assert {key: stored.get(key) for key in load.acknowledged} == load.acknowledged


@pytest.mark.long
def test_returning_node_receives_little_more_than_the_changes(cluster: Cluster) -> None:
    """A node that missed changes to 1,000 of 20,000 keys receives at most 1.5 times their size.

    The test needs this many changes: if both ends dial simultaneously, one link is dropped and one chunk is sent
    twice.
    """
    cluster.up(3)
    nodes = cluster.clients("n1", "n2")
    content = bytes(1000)
    for first in range(0, 20_000, 500):
        items = [{"key": f"k{first + n}", "value": content} for n in range(500)]
        nodes[0].call("kv.mput", items=items)
    (away,) = cluster.clients("n3")
    wait_until(lambda: len(digests([*nodes, away])) == 1)
    cluster.kill(["n3"])
    changed = [f"k{n * 20}" for n in range(1000)]
    for first in range(0, 1000, 100):
        items = [
            {"key": key, "value": bytes(reversed(range(256))) * 4} for key in changed[first : first + 100]
        ]
        nodes[1].call("kv.mput", items=items)

    cluster.restart(["n3"])

    (back,) = cluster.clients("n3")
    wait_until(lambda: len(digests([*nodes, back])) == 1)
    entries = sum(len(key) + 1024 for key in changed)
    assert back.status()["received_bytes"] <= 1.5 * entries

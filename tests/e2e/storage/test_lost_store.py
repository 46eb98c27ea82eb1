"""A daemon that has lost its database and cannot reach any member that still has the cluster's data."""

from collections.abc import Callable
from typing import Any

import pytest

from peernode import Cluster, connect_sync
from peernode.client import Client, PeernodeError

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, cut
from .lost_stores import founder_and_member, lose_store

REQUESTS: dict[str, Callable[[Client], Any]] = {
    "put": lambda node: node.put("k", "guessed", keyspace="bank"),
    "put many": lambda node: node.put_many([("k", "guessed")], keyspace="bank"),
    "delete": lambda node: node.delete("k", keyspace="bank"),
    "transaction": lambda node: node.commit(
        {"writes": [{"keyspace": "bank", "key": "k", "value": "guessed"}]}
    ),
    "quorum read": lambda node: node.get("k", keyspace="bank", level="quorum"),
    "snapshot": lambda node: node.snapshot(["k"], keyspace="bank"),
    "lock": lambda node: node.acquire("leader"),
    "create": lambda node: node.create_keyspace("bank", "coordinated"),
    "get": lambda node: node.get("other"),
    "get many": lambda node: list(node.get_many(["k", "other"])),
    "list": lambda node: list(node.scan()),
    "keyspaces": lambda node: node.keyspaces(),
    "conflicts": lambda node: list(node.conflicts()),
    "watch": lambda node: node.watch(),
    "put if absent": lambda node: node.put("other", "guessed", if_absent=True),
    "delete anywhere": lambda node: node.delete("other"),
    "touch": lambda node: node.touch("other", 60),
    "count": lambda node: node.incr("other"),
}


def request_outcomes(node: Client) -> dict[str, str]:
    """Send each of `REQUESTS`, and return its error code or result by name."""
    outcomes = {}
    for name, operation in REQUESTS.items():
        try:
            outcomes[name] = f"answered: {operation(node)}"
        except PeernodeError as error:
            outcomes[name] = error.code
    return outcomes


def test_founder_without_store_rejects_requests_until_synced(daemons: Daemons) -> None:
    """A founder that lost its database rejects requests that depend on existing data until it has synced.

    That holds across restarts. It finds its peers again although it has no seeds.
    """
    a, b = founder_and_member(daemons)
    lose_store(a)
    cut(a, b)
    cut(b, a)
    for _ in range(2):
        a.start()
        with a.connect() as client:
            client.put("k", "v")
            assert request_outcomes(client) == dict.fromkeys(REQUESTS, "unavailable")
            reason, loss = (it for it in client.health()["reasons"] if "conditional requests" not in it)
            assert "commits are gone from the store" in loss
            assert reason.endswith("if all others are permanently gone, run: peernode sync skip")
        a.kill()

    a.start()
    for daemon in (a, b):
        cut(daemon)
    with a.connect() as client:
        wait_until(lambda: client.health()["healthy"], what="a to know what there is")
        item = client.get("k", keyspace="bank", level="quorum")
        assert item is not None and item.value == b"before"
        client.put("k", "after", keyspace="bank")


def test_unsynced_node_never_reports_empty_results(daemons: Daemons) -> None:
    """Before a node has synced, commands fail, a watcher waits, and a multi-node client fails over."""
    a, b = founder_and_member(daemons)
    with a.connect() as node:
        node.put("backends/1", "here", acks=1)
    with connect_sync(a.directory / "sock", reconnect_s=60) as node, node.watch("backends/") as changes:
        assert changes.hear(DEADLINE_S).key == b"backends/1"
        lose_store(a)
        cut(a, b)
        cut(b, a)
        a.start()
        for command in (["ls"], ["backup", "-"], ["kv", "export", "-"], ["watch", "--", "echo", "ran"]):
            result = daemons.command("--node", "a", *command)
            assert (result.returncode, result.stdout) == (5, ""), command
            assert "peernode sync skip" in result.stderr
        assert changes.hear(0.5) is None
        with Cluster([str(daemon.directory / "sock") for daemon in (a, b)]) as both:
            assert [both.get("backends/1").value for _ in range(4)] == [b"here"] * 4
            assert [len(list(both.scan("backends/"))) for _ in range(4)] == [1] * 4
        for daemon in (a, b):
            cut(daemon)
        with b.connect() as other:
            other.put("backends/2", "too")
        assert changes.hear(DEADLINE_S).key == b"backends/2"


@pytest.mark.long
def test_data_dir_without_peer_list_is_assumed_to_have_peers(daemons: Daemons) -> None:
    """A node without a database or `others` file, as an older version leaves it, waits for its peers.

    That holds across restarts. The peers find the node at its previous address.
    """
    a, b = founder_and_member(daemons)
    lose_store(a)
    (a.directory / "others").unlink()
    cut(a, b)
    cut(b, a)
    for _ in range(2):
        a.start(listen=a.address)
        with a.connect() as client:
            assert request_outcomes(client) == dict.fromkeys(REQUESTS, "unavailable")
        a.kill()
    a.start(listen=a.address)
    for daemon in (a, b):
        cut(daemon)
    with a.connect() as client:
        wait_until(lambda: client.health()["healthy"], what="a to know what there is")
        item = client.get("k", keyspace="bank", level="quorum")
        assert item is not None and item.value == b"before"


def test_sync_skip_ends_the_wait_for_peers(daemons: Daemons) -> None:
    """After `sync skip`, a node that lost its database continues with its own data, even after a restart."""
    a, b = founder_and_member(daemons)
    lose_store(a)
    b.kill()
    a.start()
    with a.connect() as client:
        with pytest.raises(PeernodeError, match=r"has not yet received (the )?keyspaces"):
            client.put("k", "v", keyspace="notes")
        assert daemons.command("sync", "skip", "--node", "a").returncode == 0
        client.put("k", "v", keyspace="notes")
    wait_until(lambda: (a.directory / "others").read_text() == "", what="a to forget where b was")
    a.kill()
    a.start()
    with a.connect() as client:
        client.put("k", "v", keyspace="more notes")


def test_node_that_never_had_peers_does_not_wait(daemons: Daemons) -> None:
    """A single-node cluster that has lost its database accepts requests immediately."""
    a = daemons("a").start()
    wait_until((a.directory / "others").exists)
    lose_store(a)
    a.start()
    with a.connect() as client:
        client.put("k", "v", keyspace="notes")
        client.create_keyspace("bank", "coordinated")


def test_two_nodes_without_stores_do_not_complete_each_others_sync(daemons: Daemons) -> None:
    """Two nodes that lost their databases keep waiting until a member that still has the data returns."""
    a, b = founder_and_member(daemons)
    c = daemons("c").start("--seed", a.address)
    for daemon in (a, c):
        others = daemon.directory / "others"
        wait_until(lambda it=others: it.exists() and len(it.read_text().split()) == 2)  # type: ignore[misc]
    b.kill()
    for daemon in (a, c):
        lose_store(daemon)
    c.launch(listen=c.address)
    a.start(listen=a.address)
    with a.connect() as client:
        wait_until(lambda: client.status()["links"] == 1, what="a and c to be linked")
        with pytest.raises(PeernodeError, match=r"has not yet received (the )?keyspaces"):
            client.put("k", "guessed", keyspace="bank")
        b.start(listen=b.address)
        wait_until(lambda: client.health()["healthy"], what="a to know what there is")
        assert [found["name"] for found in client.keyspaces()] == ["bank"]


@pytest.mark.long(except_for=["True"])
@pytest.mark.parametrize("tells", [True, False])
def test_founder_with_lost_store_does_not_abandon_its_cluster(daemons: Daemons, tells: bool) -> None:
    """A founder that lost its database looks unused, but keeps its cluster key and joins no other cluster."""
    a, b = founder_and_member(daemons)
    other = daemons("other", cluster="elsewhere").start()
    lose_store(a)
    if not tells:
        (a.directory / "others").unlink()
    b.kill()
    with other.connect() as client:
        ticket = client.call("ticket.create")["ticket"]
    for _ in range(2):
        a.start("--ticket", ticket)
        with a.connect() as client, pytest.raises(PeernodeError, match="a cluster of its own"):
            client.call("cluster.join", ticket=ticket)
        a.kill()
    assert (a.directory / "cluster.key").exists()
    assert cluster_of(a) == cluster_of(b) != cluster_of(other)


def cluster_of(daemon: Daemon) -> str:
    return daemon.ready.split(" cluster ")[1].split()[0]

"""Tests of `TemporaryCluster` in the test's own process. They share one keeper, as the fixtures do."""

import os
import re
import signal
import socket
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from peernode import Closed, PeernodeError, TimedOut
from peernode.sandbox.process import DetachedProcess
from peernode.system.daemon_registry import running
from peernode.testing import TemporaryCluster
from peernode.testing.keeper import Keeper
from peernode.testing.temporary_cluster import LOG_TAIL_BYTES, LOG_TAIL_LINES

from ...waiting import DEADLINE_S, wait_until

BRIEFLY = timedelta(milliseconds=50)


@pytest.fixture(scope="module")
def keeper() -> Iterator[Keeper]:
    made = Keeper()
    yield made
    made.close()


@pytest.fixture
def nodes(keeper: Keeper) -> Iterator[TemporaryCluster]:
    with TemporaryCluster(redis=True, keeper=keeper) as cluster:
        yield cluster


def host_and_port(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)


@pytest.mark.fast
def test_a_node_catches_up_after_a_crash(nodes: TemporaryCluster) -> None:
    """A killed node keeps its data, client and addresses, and has the others' writes after `wait_converged`."""
    client, address = nodes.client("n3"), nodes.address("n3", "redis")
    client.put("before", "1")
    nodes.kill("n3")
    nodes.client().put("during", "2")
    nodes.wait_converged(DEADLINE_S)
    nodes.restart("n3")
    nodes.wait_converged(DEADLINE_S)
    assert [item.value for item in client.get_many(["before", "during"])] == [b"1", b"2"]
    with socket.create_connection(host_and_port(address), DEADLINE_S) as redis:
        redis.sendall(b"PING\r\n")
        assert redis.recv(100) == b"+PONG\r\n"


def test_every_kind_of_keyspace_converges(nodes: TemporaryCluster) -> None:
    """After a partition, `wait_converged` also covers coordinated and sharded keyspaces."""
    first = nodes.client()
    first.create_keyspace("bank", "coordinated")
    first.create_keyspace("spread", shards=4, replicas=3)
    nodes.wait_until(lambda: [first.put(f"key{number}", "old", keyspace="spread") for number in range(20)])
    nodes.wait_converged(DEADLINE_S)
    nodes.partition(["n3"])
    nodes.wait_until(lambda: nodes.state("n3") == "dead", DEADLINE_S)
    for keyspace in ("bank", "spread"):
        first.put_many({f"key{number}": "new" for number in range(20)}, keyspace=keyspace)
    nodes.heal()
    nodes.wait_converged(DEADLINE_S)
    for keyspace in ("bank", "spread"):
        assert [item.value for item in nodes.client("n3").scan(keyspace=keyspace)] == [b"new"] * 20


def test_a_restart_does_not_end_a_partition(nodes: TemporaryCluster) -> None:
    """A node that restarts behind a cut makes no connection across it, in either direction."""
    nodes.partition(["n3"])
    nodes.client().put("key", "value")
    nodes.kill("n3")
    nodes.restart("n3")
    nodes.wait_until(lambda: nodes.state("n3") == "dead", DEADLINE_S)
    nodes.wait_until(lambda: nodes.state("n1", seen_by="n3") == "suspect", DEADLINE_S)
    assert nodes.client("n3").get("key") is None


def test_a_paused_node_stalls(nodes: TemporaryCluster) -> None:
    """A paused node is `stalled`, is left out of `wait_converged`, and cannot be put behind a cut that would leak."""
    nodes.pause("n2")
    nodes.wait_until(lambda: nodes.state("n2") == "stalled", DEADLINE_S)
    nodes.client().put("key", "value")
    nodes.wait_converged(DEADLINE_S)
    with pytest.raises(PeernodeError, match="n2 is paused") as refused:
        nodes.partition(["n3"])
    assert refused.value.hint.endswith('resume("n2")')
    nodes.resume("n2")
    nodes.wait_converged(DEADLINE_S)
    assert nodes.client("n2").get("key").value == b"value"


def test_reset_forgets_everything_but_the_addresses(nodes: TemporaryCluster) -> None:
    """`reset` removes data and faults, revives all nodes, and leaves clients working."""
    client, address = nodes.client(), nodes.address("n1", "redis")
    client.put("key", "value")
    nodes.partition(["n1"])
    nodes.pause("n2")
    nodes.kill("n3")
    nodes.reset()
    nodes.wait_converged(DEADLINE_S)
    assert (client.get("key"), nodes.state("n3"), nodes.address("n1", "redis")) == (None, "alive", address)


def test_ports_stay_reserved_while_a_node_is_down(nodes: TemporaryCluster) -> None:
    """No other program is given the ports of a killed node, and they refuse connections."""
    peer_address = nodes.client("n2").members()[0]["address"]
    nodes.kill("n2")
    for address in map(host_and_port, (peer_address, nodes.address("n2", "redis"))):
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(address)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)


def test_mistakes_name_their_remedy(nodes: TemporaryCluster) -> None:
    """Each wrong call raises an error with its cause and a remedy in Python, and not a shell command."""

    async def asynchronous() -> bool:
        return False

    nodes.kill("n3")
    mistakes: list[tuple[Callable[[], object], str]] = [
        (lambda: nodes.client("n4"), "no node n4 .* nodes are n1, n2, n3"),
        (lambda: nodes.kill("n4"), "no node n4 .* nodes are n1, n2, n3"),
        (lambda: nodes.state("n4"), "no node n4 .* nodes are n1, n2, n3"),
        (lambda: nodes.partition(["n1,n2"]), "no node n1,n2 .* nodes are n1, n2, n3"),
        (lambda: nodes.kill(["n1", "n2"]), r'not the name of a node.*kill\("n1", "n2"\)'),
        (lambda: nodes.partition("n1", "n2"), r'must be a list of names.*partition\(\["n3"\]\)'),
        (lambda: nodes.partition(), r'one group.*partition\(\["n1", "n2"\], \["n3"\]\)'),
        (lambda: nodes.partition(["n1"], ["n1"]), "n1 is named twice"),
        (lambda: nodes.pause("n3"), r'n3 is dead.*restart\("n3"\)'),
        (lambda: nodes.address("n1", "http"), "n1 has no http port.*http=True"),
        (lambda: nodes.address("n1", "pid"), "use socket, redis or http"),
        (lambda: nodes.wait_until(True), "must be a function.*lambda"),
        (lambda: nodes.wait_until(lambda: asynchronous()), "must not be asynchronous.*blocking client"),
        (lambda: TemporaryCluster(0), "at least one node"),
    ]
    for mistake, expected in mistakes:
        with pytest.raises(PeernodeError) as raised:
            mistake()
        assert re.search(expected, f"{raised.value.message} {raised.value.hint}")


def test_a_timeout_says_what_was_awaited(nodes: TemporaryCluster) -> None:
    """A wait that expires names its goal, and the error that kept the condition false."""
    nodes.kill("n3")
    with pytest.raises(TimedOut, match=r"waited 0.05 s for the condition to hold: .*n3/sock"):
        nodes.wait_until(nodes.client("n3").members, BRIEFLY)
    with pytest.raises(PeernodeError, match="nowhere") as raised:
        nodes.wait_until(lambda: nodes.client().call("nowhere"))
    assert not isinstance(raised.value, TimedOut)
    nodes.partition(["n1"])
    with pytest.raises(TimedOut, match=r"heal\(\) to end the partition between n1 and n2"):
        nodes.wait_converged(BRIEFLY)


def test_closing(keeper: Keeper) -> None:
    """A client that a test has closed is replaced. A closed cluster refuses calls, and starts no more nodes."""
    with TemporaryCluster(1, keeper=keeper) as cluster:
        with cluster.client() as client:
            client.put("key", "value")
        client = cluster.client()
        assert client.get("key").value == b"value"
    cluster.close()
    for call in (client.members, cluster.reset, cluster.client, cluster.heal):
        with pytest.raises(Closed):
            call()
    assert running(keeper.home) == []


def test_the_end_of_a_log_is_bounded(keeper: Keeper) -> None:
    """The tail of a log is limited in lines and in bytes, and `log` has all of it."""
    with TemporaryCluster(1, keeper=keeper) as cluster:
        log = Path(cluster.address()).with_name("daemon.log")
        for addition in ("line\n" * 1000, "x" * 100_000):
            with log.open("a") as file:
                file.write(addition)
            tail = cluster.log_tails()["n1"]
            assert 0 < len(tail) <= LOG_TAIL_BYTES
            assert len(tail.splitlines()) <= LOG_TAIL_LINES
        assert "daemon.started" in cluster.log()


def test_a_failed_start_shows_the_log(keeper: Keeper) -> None:
    """If a node cannot start, the error has its log, and the nodes that did start are gone."""
    taken = ("127.0.0.1", keeper.frontend_port("n2", "redis", ()))
    with (
        socket.create_server(taken),
        pytest.raises(PeernodeError, match="n2 exited during startup") as raised,
    ):
        TemporaryCluster(2, redis=True, keeper=keeper)
    assert any(note.startswith("The log of n2") and "in use" in note for note in raised.value.__notes__)
    assert running(keeper.home) == []


def test_a_killed_keeper_is_replaced(keeper: Keeper) -> None:
    """If the process that forks the nodes is killed, one call fails, its nodes end, and the next call works."""
    with TemporaryCluster(2, keeper=keeper) as cluster:
        first = running(keeper.home)[0]
        parent = int(Path(f"/proc/{first.pid}/stat").read_text().rpartition(")")[2].split()[1])
        os.kill(parent, signal.SIGKILL)
        with pytest.raises(PeernodeError, match="the process that starts the nodes has ended"):
            cluster.restart("n2")
        wait_until(lambda: not DetachedProcess(first.pid, first.started).is_alive, what="n1 to end")
        cluster.reset()
        assert cluster.state("n2") == "alive"

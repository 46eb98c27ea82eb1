"""Tests of `Cluster`, the client for several daemons: load balancing, failover and retries."""

import os
import signal
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anyio
import pytest

from peernode import Cluster, NoDaemon, NoNode, NotFound, PeernodeError
from peernode.client.calls.requests import RpcRequest, get
from peernode.pool import health_monitor
from peernode.pool.route import Balance, NodeRouter, RoutedCall

from ...soak.session_consistency import run_session
from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, cut, daemons_in
from ..harness.ordering import await_keyspaces


@pytest.fixture(scope="module")
def trio_of_daemons(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    with daemons_in(tmp_path_factory.mktemp("pool")) as daemons:
        yield daemons.start("abc")


@pytest.fixture
def patient_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep clients from avoiding a node whose health probe is slow because the machine is busy."""
    for name in ("DEGRADED_S", "TIMEOUT_S"):
        monkeypatch.setattr(health_monitor, name, DEADLINE_S)


def sockets(daemons: list[Daemon]) -> list[str]:
    return [str(daemon.directory / "sock") for daemon in daemons]


def count_responders(cluster: Cluster, times: int) -> Counter[str]:
    return Counter(cluster.status()["name"] for _ in range(times))


@pytest.mark.usefixtures("patient_probes")
def test_calls_are_balanced_round_robin_or_by_weight(trio_of_daemons: list[Daemon]) -> None:
    """Calls are distributed round-robin or by weight, and nodes can be added and removed at any time."""
    paths = sockets(trio_of_daemons)
    with Cluster(paths[:2]) as cluster:
        assert count_responders(cluster, 10) == {"a": 5, "b": 5}
        cluster.add(paths[2])
        cluster.remove(paths[0])
        assert count_responders(cluster, 10) == {"b": 5, "c": 5}
    with Cluster(dict(zip(paths, (3, 2, 1), strict=True)), balance="weighted") as cluster:
        assert count_responders(cluster, 600) == {"a": 300, "b": 200, "c": 100}


def test_a_program_reads_its_own_writes(trio_of_daemons: list[Daemon]) -> None:
    """A client sees its own writes and deletes, whichever nodes serve its calls."""
    with Cluster(sockets(trio_of_daemons)) as cluster:
        for number in range(100):
            cluster.put("own", str(number))
            assert cluster.get("own").value == str(number).encode()
        cluster.delete("own")
        assert [cluster.get("own") for _ in range(3)] == [None] * 3


def test_paused_node_gets_no_calls(trio_of_daemons: list[Daemon]) -> None:
    """Reads fail over from a paused node, which is used again as soon as it resumes."""
    paused = trio_of_daemons[1]
    with Cluster(sockets(trio_of_daemons), timeout_s=2) as cluster:
        wait_until(lambda: count_responders(cluster, 3).keys() == {"a", "b", "c"})
        os.kill(paused.pid, signal.SIGSTOP)
        try:
            wait_until(
                lambda: (
                    count_responders(cluster, 6).keys() == {"a", "c"} and cluster.nodes[1].health == "down"
                )
            )
        finally:
            os.kill(paused.pid, signal.SIGCONT)
        wait_until(lambda: "b" in count_responders(cluster, 3))


def test_calls_wait_for_the_last_node_while_it_is_paused(daemons: Daemons) -> None:
    """If the only remaining node is paused, calls wait for it, as with a single-node client."""
    a, b = daemons.start("ab")
    with Cluster(sockets([a, b]), timeout_s=30) as cluster, ThreadPoolExecutor(8) as threads:
        a.kill()
        os.kill(b.pid, signal.SIGSTOP)
        try:
            wait_until(lambda: [it.health for it in cluster.nodes] == ["down", "down"])
            calls = [threads.submit(cluster.put, f"k{number}", "v") for number in range(8)]
            wait_until(lambda: cluster.nodes[1].in_flight == 8 or any(it.done() for it in calls))
        finally:
            os.kill(b.pid, signal.SIGCONT)
        assert all(it.result() for it in calls)


def test_only_node_is_used_immediately_after_its_restart(daemons: Daemons) -> None:
    """The only node is used immediately after its restart, regardless of its recorded health and failures."""
    a = daemons("a").start()
    with Cluster(sockets([a])) as cluster:
        a.kill()
        for _ in range(10):
            with pytest.raises((NoDaemon, NoNode)):
                cluster.get("k")
        a.start()
        assert cluster.put("k", "v")


@pytest.mark.usefixtures("patient_probes")
def test_watch_starts_on_a_live_node(trio_of_daemons: list[Daemon]) -> None:
    """A watch starts on a live node, even before the client has noticed that another node is down."""
    with Cluster(sockets(trio_of_daemons)) as cluster:
        cluster.put("begun", "v", acks=2)
        assert count_responders(cluster, 3).keys() == {"a", "b", "c"}
        trio_of_daemons[1].kill()
        for _ in range(3):
            with cluster.watch("begun") as changes:
                assert [it.value for it in changes.initial()] == [b"v"]

    async def watch() -> None:
        async with Cluster(sockets(trio_of_daemons)) as node, node.watch("begun") as changes:
            assert [it.value for it in await changes.initial()] == [b"v"]

    for _ in range(3):
        anyio.run(watch)
    trio_of_daemons[1].start()


def test_calls_fail_when_no_node_is_available(trio_of_daemons: list[Daemon], daemons: Daemons) -> None:
    """Calls fail immediately with `NoNode` once all nodes are known to be down, possibly from the first call."""
    gone = daemons("gone").start()
    gone.kill()
    with Cluster(sockets([gone])) as cluster:
        with pytest.raises((NoDaemon, NoNode)):
            cluster.get("k")
        wait_until(lambda: cluster.nodes[0].health == "down")
        with pytest.raises(NoNode, match="no node is available"):
            cluster.get("k")


@pytest.mark.anyio
@pytest.mark.usefixtures("patient_probes")
async def test_tasks_share_a_cluster(trio_of_daemons: list[Daemon]) -> None:
    """Under asyncio and trio, calls are spread over all nodes, while a subscription stays on one node."""
    responders: Counter[str] = Counter()
    async with Cluster(sockets(trio_of_daemons), balance="least_in_flight") as node:

        async def ask(number: int) -> None:
            await node.put(f"task/{number}", b"v")
            assert (await node.get(f"task/{number}")).value == b"v"
            responders[(await node.status())["name"]] += 1

        async with anyio.create_task_group() as tasks, node.subscribe("news") as events:
            for number in range(30):
                tasks.start_soon(ask, number)
            await node.publish("news", "heard")
            with anyio.fail_after(DEADLINE_S):
                assert (await anext(events)).data == b"heard"
    assert responders.keys() == {"a", "b", "c"}


@pytest.mark.long
@pytest.mark.timeout(600)  # the faults go by the clock, so a slow machine meets more of them for each call
def test_session_consistency_holds_under_faults(trio_of_daemons: list[Daemon]) -> None:
    """A client sees the effects of all its own operations while nodes are killed and paused."""
    wait_until(lambda: all(it.state_of(name) == "alive" for it in trio_of_daemons for name in "abc"))
    program = run_session(trio_of_daemons, calls=2000, seed=1)
    assert program.unanswered.total() < 100


@pytest.mark.anyio
async def test_concurrent_tasks_read_their_own_writes(trio_of_daemons: list[Daemon]) -> None:
    """Concurrent tasks each read their own writes, because the session tokens of their responses are merged."""
    async with Cluster(sockets(trio_of_daemons)) as node:

        async def exercise(key: str) -> None:
            for _ in range(10):
                await node.put(key, "100")
                assert await node.incr(key) == 101
                assert await node.delete(key)
                assert await node.get(key) is None

        async with anyio.create_task_group() as tasks:
            for number in range(10):
                tasks.start_soon(exercise, f"each/{number}")


def test_client_stays_on_its_side_of_a_partition(daemons: Daemons) -> None:
    """During a partition, a client avoids nodes that cannot have its writes, and no call fails."""
    a, b, c = daemons.start("abc", may_be_cut=True)
    with Cluster(sockets([a, b, c])) as cluster:
        cluster.put("k", "0", acks=2)
        for one, others in ((a, [c]), (b, [c]), (c, [a, b])):
            cut(one, *others)
        for number in range(20):
            cluster.put("k", str(number))
            assert cluster.incr("k") == number + 1
            assert list(cluster.conflicts("k")) == []
        for one in (a, b, c):
            cut(one)
    with c.connect() as node:
        wait_until(lambda: node.get("k").value == b"20")


WRITE = RpcRequest("kv.put", {"key": "k", "value": "v"})
READ = get("k", None, None)


@pytest.mark.fast
@pytest.mark.parametrize(
    ("request_", "was_sent", "asks_again"), [(READ, True, True), (WRITE, False, True), (WRITE, True, False)]
)
def test_only_safe_requests_are_retried_on_another_node(
    request_: RpcRequest[Any], was_sent: bool, asks_again: bool
) -> None:
    """A failed request is retried on another node at most once, and never if it is a write that was sent."""
    call = RoutedCall(NodeRouter({"a": 1, "b": 1, "c": 1}, "round_robin", lambda _: "healthy"), request_)

    def fail() -> None:
        with call.attempt():
            if was_sent:
                call.on_sent()
            raise NoDaemon("it hung up")

    if asks_again:
        fail()
    with pytest.raises(NoDaemon):
        fail()


@pytest.mark.fast
@pytest.mark.parametrize("balance", ["round_robin", "weighted", "least_in_flight"])
def test_error_response_does_not_open_the_circuit(balance: Balance) -> None:
    """An error response such as `NotFound` does not count against the node's circuit breaker."""
    route = NodeRouter({"a": 1}, balance, lambda _: "healthy")
    for _ in range(10):
        call = RoutedCall(route, READ)
        with call.attempt():
            call.on_response(NotFound("no such key"))
        with pytest.raises(PeernodeError):
            call.result()
    assert route.states()[0].circuit == "closed"


@pytest.mark.fast
@pytest.mark.parametrize("trouble", ["down", "behind", "open"])
def test_node_is_avoided_from_the_next_call_on(trouble: str) -> None:
    """A node gets no call once it is down, behind or failing. The others share evenly, until it has recovered."""
    troubled: set[str] = set()
    route = NodeRouter(
        dict.fromkeys("abc", 1),
        "round_robin",
        lambda node: "down" if trouble == "down" and node in troubled else "healthy",
        lambda node: trouble == "behind" and node in troubled,
    )

    def choices() -> str:
        return "".join(sorted(route.choose() for _ in range(6)))

    assert choices() == "aabbcc"
    troubled.add("a")
    while trouble == "open" and "a" in route.available_nodes():
        call = RoutedCall(route, READ)
        with call.attempt() as node:
            if node == "a":
                raise NoDaemon("it hung up")
    assert choices() == "bbbccc"
    troubled.clear()
    route.reset_breaker("a")
    assert choices() == "aabbcc"


def test_watch_fails_over_to_another_node(trio_of_daemons: list[Daemon]) -> None:
    """Blocking and async watches fail over when their node dies, without missing a change."""
    paths = dict(zip(sockets(trio_of_daemons), trio_of_daemons, strict=True))
    down: list[Daemon] = []

    def leave(path: str, key: str) -> None:
        """Kill the daemon with the socket `path`, then write `key` on another node."""
        down.append(paths[path])
        down[-1].kill()
        with next(daemon for daemon in paths.values() if daemon is not down[-1]).connect() as other:
            other.put(key, key)

    async def watch() -> None:
        async with Cluster(list(paths)) as node, node.watch("moved/task") as changes:
            assert await changes.initial() == []
            leave(str(changes._subscription.path), "moved/task")
            async for change in changes:
                assert change.value == b"moved/task"
                return

    with Cluster(list(paths)) as cluster, cluster.watch("moved/thread") as changes:
        assert changes.initial() == []
        leave(str(changes._subscription.path), "moved/thread")
        assert wait_until(lambda: changes.hear(1)).value == b"moved/thread"
    down[0].start()
    anyio.run(watch)
    down[1].start()


def test_transaction_starts_on_a_live_node(trio_of_daemons: list[Daemon]) -> None:
    """A transaction starts on a live node, even before the client has noticed that another node is down."""
    a, b, c = trio_of_daemons
    wait_until(lambda: all(it.state_of(name) == "alive" for it in trio_of_daemons for name in "abc"))
    with a.connect() as node:
        node.create_keyspace("bank", "coordinated", voters=["a", "b", "c"])
    await_keyspaces(trio_of_daemons, "bank")
    with Cluster(sockets(trio_of_daemons)) as cluster:
        for number in range(3):
            with cluster.transaction("bank") as transaction:
                transaction.put("k", str(number))
        b.kill()
        for number in range(6):
            with cluster.transaction("bank") as transaction:
                transaction.put("k", str(number))
        with c.connect() as node:
            assert [item and item.value for item in node.snapshot(["k"], keyspace="bank")] == [b"5"]
    b.start()

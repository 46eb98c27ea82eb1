"""Tests that three complete daemons work in the simulation, and that a seed determines the trace."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from peernode.protocol.inputs import Put
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from .simulation import Host, Simulation, simulate

ROOT = Path(__file__).parents[3]
PRINT_TRACE = """
import sys
from pathlib import Path
from tests.sim.daemon.simulation import simulate
from tests.sim.daemon.test_three_daemons import life_of_a_cluster
print(simulate(7, Path(sys.argv[1]), life_of_a_cluster))
"""


async def life_of_a_cluster(simulation: Simulation) -> None:
    """Take three nodes through join, write, crash, restart, a cut and healed link, and a graceful leave."""
    a, b, c = (simulation.host(name, skew_ms=skew) for name, skew in (("a", 0), ("b", 40), ("c", -40)))
    await a.start()
    ticket = await a.ticket(uses=2)
    await b.start(ticket)
    await c.start(ticket)
    await wait_until_alive(simulation, a, b, c)
    for host in (a, b, c):
        await host.put(b"from " + host.name.encode(), b"v")
    assert await wait_until_converged(simulation, 3, a, b, c) < 1
    await simulation.until(lambda: a.has_reached(c) and b.has_reached(c), "c to be reached at its address")

    await c.kill()
    await simulation.until(lambda: a.state_of(c) == b.state_of(c) == "dead", "c to be dead")
    await a.put(b"while c was away", b"v")
    await c.start()
    await wait_until_alive(simulation, a, b, c)
    await wait_until_converged(simulation, 4, a, b, c)

    simulation.network.cut(a.ip, b.ip)
    await simulation.until(lambda: a.state_of(b) == b.state_of(a) == "suspect", "a and b to miss each other")
    await a.put(b"during the cut", b"v")
    assert await wait_until_converged(simulation, 5, a, b, c) < 1, "gossip goes through c"
    assert c.state_of(a) == c.state_of(b) == "alive"
    simulation.network.heal()
    await wait_until_alive(simulation, a, b, c)
    await wait_until_converged(simulation, 5, a, b, c)

    await b.stop()
    await simulation.until(lambda: a.state_of(b) == c.state_of(b) == "left", "b to have left")


async def partition_scenario(simulation: Simulation) -> None:
    """Isolate one of three nodes, then heal the partition and wait until all are alive and converged.

    The majority declares the isolated node dead. The isolated node only suspects the other two.
    """
    a, b, c = (simulation.host(name) for name in "abc")
    await a.start()
    ticket = await a.ticket(uses=2)
    await b.start(ticket)
    await c.start(ticket)
    await wait_until_alive(simulation, a, b, c)

    simulation.network.cut(a.ip, b.ip)
    simulation.network.cut(a.ip, c.ip)
    took_s = await simulation.until(lambda: b.state_of(a) == c.state_of(a) == "dead", "a to be dead")
    assert took_s < 1.7
    await trio.sleep(15)
    assert [a.state_of(b), a.state_of(c), b.state_of(c), c.state_of(b)] == [
        "suspect",
        "suspect",
        "alive",
        "alive",
    ]
    assert [host.runtime.core.components.membership.is_isolated for host in (a, b, c)] == [True, False, False]
    await a.put(b"written by one", b"v")
    await b.put(b"written by two", b"v")
    simulation.network.heal()
    took_s = await wait_until_alive(simulation, a, b, c)
    assert took_s + await wait_until_converged(simulation, 2, a, b, c) < 3


async def input_batch_scenario(simulation: Simulation) -> None:
    host = simulation.host("a")
    await host.start()
    await host.put(b"first", b"v")
    runtime, responses = host.runtime, list[object]()
    before = runtime.core._after_commit.staged
    with runtime.batch:
        for key in (b"a", b"b"):
            runtime.dispatch(Put(responses.append, DEFAULT_KEYSPACE, key, b"v"))
    await simulation.until(lambda: len(responses) == 2, "both to be answered")
    assert runtime.core._after_commit.staged == before + 1


async def wait_until_alive(simulation: Simulation, *hosts: Host) -> float:
    def condition() -> bool:
        return all(one.state_of(other) == "alive" for one in hosts for other in hosts if one is not other)

    return await simulation.until(condition, "all to see all alive")


async def wait_until_converged(simulation: Simulation, keys: int, *hosts: Host) -> float:
    def condition() -> bool:
        digests = {(host.digest, host.runtime.core.components.replica.digests.durable.keys) for host in hosts}
        return len(digests) == 1 and digests.pop()[1] == keys

    return await simulation.until(condition, f"{keys} equal keys everywhere")


@pytest.mark.parametrize("seed", range(3))
def test_cluster_lifecycle_in_virtual_time(seed: int, tmp_path: Path) -> None:
    """With real TLS and SQLite but a simulated network and clock, a cluster behaves as on real machines."""
    assert simulate(seed, tmp_path, life_of_a_cluster)


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.fast), 1])
def test_partition_heals_in_virtual_time(seed: int, tmp_path: Path) -> None:
    """Only the majority declares the other side dead, and does so in time. Neither side loses a write."""
    assert simulate(seed, tmp_path, partition_scenario)


def test_input_batch_is_stored_in_one_commit(tmp_path: Path) -> None:
    """Requests that arrive together share one commit, and therefore one fsync."""
    assert simulate(1, tmp_path, input_batch_scenario)


@pytest.mark.long
def test_the_same_seed_gives_the_same_trace(tmp_path: Path) -> None:
    """Two processes with different hash seeds produce identical network traffic and logs."""
    traces = {trace_with_hash_seed(seed, tmp_path / seed) for seed in ("1", "2")}
    assert len(traces) == 1


def trace_with_hash_seed(hash_seed: str, directory: Path) -> str:
    directory.mkdir()
    done = subprocess.run(
        [sys.executable, "-c", PRINT_TRACE, str(directory)],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout

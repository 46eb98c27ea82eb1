"""Compares the cost of a test that uses `peernode_client` with a cold start of the daemon, in alternating rounds.

    .venv/bin/python -m tests.bench.fixture_cost

A test is what the fixture does, with one write and one read. Its CPU time is that of the node and of this process.
"""

import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median

from peernode.system.daemon_registry import running
from peernode.testing import TemporaryCluster
from peernode.testing.keeper import Keeper

from ..e2e.harness.daemons import environment
from .servers import cpu_s

ROUNDS = 20


def cold_start() -> tuple[float, float]:
    """Return the wall time and the CPU time until a new daemon is ready."""
    command = [sys.executable, "-P", "-m", "peernode", "run", "--name", "cold", "--listen", "127.0.0.1:0"]
    with tempfile.TemporaryDirectory() as home:
        began_s = time.monotonic()
        with subprocess.Popen(
            command, env=environment(Path(home)), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as daemon:
            assert daemon.stdout is not None and daemon.stdout.readline().startswith(b"ready ")
            cost = time.monotonic() - began_s, cpu_s(daemon.pid)
            daemon.kill()
    return cost


def one_test(keeper: Keeper) -> tuple[float, float]:
    """Return the wall time and the CPU time of a test, with its setup and teardown."""
    began_s, own_s = time.monotonic(), time.process_time()
    with TemporaryCluster(1, keeper=keeper) as cluster:
        cluster.client().put("key", "value")
        cluster.client().get("key")
        node_s = cpu_s(running(keeper.home)[0].pid)
    return time.monotonic() - began_s, node_s + time.process_time() - own_s


def main() -> None:
    with closing(Keeper()) as keeper:
        keeper.open()
        rounds = [(cold_start(), one_test(keeper)) for _ in range(ROUNDS)]
    for index, name in enumerate(("wall", "CPU")):
        cold_s, test_s = (median(costs[index] for costs in side) for side in zip(*rounds, strict=True))
        ratio = median(test[index] / cold[index] for cold, test in rounds)
        print(f"{name}: cold start {cold_s * 1000:.0f} ms, test {test_s * 1000:.0f} ms, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()

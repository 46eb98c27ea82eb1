"""Measures what each node pays for a write made anywhere in the cluster, with and without sharding.

    python -m tests.bench.sharding --nodes 3 6 12

All daemons share one machine, so this reports their CPU time and not throughput. Each node receives equal bursts,
whatever the size of the cluster. The clusters run side by side and take turns, so that changes in the speed of the
machine affect all of them. The CPU time that idle daemons use in the same period, mostly for heartbeats, is
subtracted. Requires Linux.
"""

import argparse
import socket
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from random import Random
from statistics import median
from threading import Event
from typing import NamedTuple

import msgpack

from peernode.protocol.keyspaces.placement import Placement

from ..e2e.harness.daemons import Daemon, Daemons, daemons_in
from ..waiting import DEADLINE_S, wait_until
from .results import median_and_range

SHARDED, UNSHARDED = "big", "default"
PLACEMENT = Placement(shards=24, replicas=3)
KEYS, VALUE = 9_000, b"v" * 200
CPU_RATIO_MAX, DISK_SHARE_MAX = 0.4, 1 / 3
"""The targets for 12 nodes: CPU time per routed write relative to 3 nodes, and the fullest disk's share."""


class Workload(NamedTuple):
    """Each node receives `bursts` bursts of `size` writes. If `is_routed`, it is the primary of all their keys."""

    keyspace: str
    size: int
    bursts: int
    is_routed: bool = False


class Cost(NamedTuple):
    """What the average node spends on one write."""

    cpu_us: float
    cpu_with_idle_us: float
    disk_kb: float


TITLES = ("CPU per node and write, us", "The same, including idle CPU", "Written per node and write, KB")
ROUTED = "Bursts, routed"
WORKLOADS = {
    "Bursts, not sharded": Workload(UNSHARDED, 50, 4),
    ROUTED: Workload(SHARDED, 50, 12, is_routed=True),
    "Bursts, any node": Workload(SHARDED, 50, 4),
    "Single, not sharded": Workload(UNSHARDED, 1, 12),
    "Single, routed": Workload(SHARDED, 1, 12, is_routed=True),
}


def start_daemons(daemons: Daemons, size: int) -> list[Daemon]:
    """Start a cluster. Each daemon has its own session, as under `cluster up`, and so is scheduled separately."""
    seed = daemons("n0").start(prefix=("setsid",))
    for number in range(1, size):
        daemons(f"n{number}").launch("--seed", seed.address, prefix=("setsid",))
    for daemon in daemons.all:
        daemon.await_ready()
    daemons.await_links()
    return daemons.all


class MeasuredCluster:
    """A cluster that has the same keys in a sharded keyspace and in an ordinary one."""

    def __init__(self, daemons: Daemons, size: int, stack: ExitStack) -> None:
        self._daemons, self._rng = start_daemons(daemons, size), Random(1)
        self.failed_writes = 0
        self._idle_ns_per_s = 0.0
        self._clients = [stack.enter_context(it.connect()) for it in self._daemons]
        self._sockets = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in self._daemons]
        for daemon, connection in zip(self._daemons, self._sockets, strict=True):
            connection.settimeout(DEADLINE_S)
            connection.connect(str(daemon.directory / "sock"))
        self._keys = [b"user:%012d" % number for number in self._rng.sample(range(1 << 38), KEYS)]
        primaries = self._create_keyspace()
        self._routed = [
            [key for key in self._keys if primaries[PLACEMENT.shard_of(key)] == it.name]
            for it in self._daemons
        ]

    def _create_keyspace(self) -> list[str]:
        """Create the sharded keyspace, and return the name of each shard's preferred primary."""
        self._clients[0].create_keyspace(SHARDED, shards=PLACEMENT.shards, replicas=PLACEMENT.replicas)
        for client in self._clients:
            wait_until(lambda c=client: (it := c.keyspace(SHARDED)["placement"]) and it["state"] == "ok")
        return [shard["assigned"][0] for shard in self._clients[0].keyspace(SHARDED)["placement"]["map"]]

    def load(self, keyspace: str) -> int:
        """Write all keys, and return the largest number of bytes by which a node's database has grown."""
        before = self._status("used_bytes")
        for start in range(0, max(map(len, self._routed)), 250):
            self._write(keyspace, [keys[start : start + 250] for keys in self._routed])
        field, copies = ("shard_keys", PLACEMENT.replicas) if keyspace == SHARDED else ("keys", len(before))
        wait_until(lambda: sum(self._status(field)) == KEYS * copies, what="all copies")
        return max(new - old for new, old in zip(self._status("used_bytes"), before, strict=True))

    def measure_idle(self) -> None:
        """Measure the idle CPU use that `measure` subtracts. The quietest of three seconds counts."""
        rates = []
        for _ in range(3):
            cpu_ns, began_s = self._cpu_ns(), time.monotonic()
            Event().wait(1.0)
            rates.append((self._cpu_ns() - cpu_ns) / (time.monotonic() - began_s))
        self._idle_ns_per_s = min(rates)

    def measure(self, workload: Workload) -> Cost:
        cpu_ns, disk_bytes, began_s = self._cpu_ns(), self._disk_bytes(), time.monotonic()
        choices = self._routed if workload.is_routed else [self._keys] * len(self._daemons)
        for _ in range(workload.bursts):
            self._write(workload.keyspace, [self._rng.sample(keys, workload.size) for keys in choices])
            self._await_idle()
        divisor = 1000 * workload.bursts * workload.size * len(self._daemons) ** 2
        used_ns, idle_ns = self._cpu_ns() - cpu_ns, self._idle_ns_per_s * (time.monotonic() - began_s)
        return Cost(
            (used_ns - idle_ns) / divisor, used_ns / divisor, (self._disk_bytes() - disk_bytes) / divisor
        )

    def _write(self, keyspace: str, keys_by_node: list[list[bytes]]) -> None:
        for connection, keys in zip(self._sockets, keys_by_node, strict=True):
            puts = ({"keyspace": keyspace, "key": key, "value": VALUE} for key in keys)
            connection.sendall(b"".join(msgpack.packb([0, n, "kv.put", [it]]) for n, it in enumerate(puts)))
        for connection, keys in zip(self._sockets, keys_by_node, strict=True):
            with connection.makefile("rb", buffering=0) as stream:
                responses = msgpack.Unpacker(stream)
                for _ in keys:
                    _, _, error, _ = next(responses)
                    assert error is None or error["code"] in ("unavailable", "unknown_outcome"), error
                    self.failed_writes += error is not None

    def _await_idle(self) -> None:
        """Wait until the average daemon uses less than 5% of a core, so that the cost of replication is included."""

        def is_idle() -> bool:
            before_ns = self._cpu_ns()
            Event().wait(0.03)
            return self._cpu_ns() - before_ns < 0.05 * 0.03e9 * len(self._daemons)

        wait_until(is_idle, what="idle daemons")

    def _status(self, field: str) -> list[int]:
        return [client.call("node.status")[field] for client in self._clients]

    def _cpu_ns(self) -> int:
        """Return the CPU time of all daemons. The clock ids are those that `clock_getcpuclockid` returns."""
        return sum(time.clock_gettime_ns(~it.pid << 3 | 2) for it in self._daemons)

    def _disk_bytes(self) -> int:
        counters = (Path(f"/proc/{it.pid}/io").read_text() for it in self._daemons)
        return sum(int(text.partition("write_bytes:")[2].split()[0]) for text in counters)


def print_table(title: str, sizes: list[int], rows: dict[str, list[str]]) -> None:
    print(f"\n| {title} | {' | '.join(f'{size} nodes' for size in sizes)} |\n|---|{'--:|' * len(sizes)}")
    for label, cells in rows.items():
        print(f"| {label} | {' | '.join(cells)} |")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.sharding", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 6, 12], choices=range(3, 25), metavar="N")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    sizes, clusters, stored = options.nodes, {}, {}
    costs: dict[tuple[str, int], list[Cost]] = defaultdict(list)
    with ExitStack() as stack:
        for size in sizes:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            clusters[size] = MeasuredCluster(stack.enter_context(daemons_in(home)), size, stack)
            stored |= {(it, size): clusters[size].load(it) / 1e6 for it in (UNSHARDED, SHARDED)}
        for _ in range(options.rounds):
            for cluster in clusters.values():
                cluster.measure_idle()
            for name, size in product(WORKLOADS, sizes):
                costs[name, size].append(clusters[size].measure(WORKLOADS[name]))
    for index, title in enumerate(TITLES):
        cells = {key: median_and_range([cost[index] for cost in rounds]) for key, rounds in costs.items()}
        print_table(title, sizes, {name: [cells[name, size] for size in sizes] for name in WORKLOADS})
    labels = {"Not sharded": UNSHARDED, "Sharded": SHARDED}
    print_table(
        "Fullest disk, MB",
        sizes,
        {label: [f"{stored[it, n]:.2f}" for n in sizes] for label, it in labels.items()},
    )
    if failed := sum(cluster.failed_writes for cluster in clusters.values()):
        print(f"\n{failed} forwarded writes timed out, so the figures for any node are unreliable")
    if not {3, 12} <= {*sizes}:
        return 0
    ratios = [
        large.cpu_us / small.cpu_us for large, small in zip(costs[ROUTED, 12], costs[ROUTED, 3], strict=True)
    ]
    share = stored[SHARDED, 12] / stored[UNSHARDED, 12]
    print(
        f"\nCPU for routed bursts, 12 nodes against 3: {median_and_range(ratios)} (target: {CPU_RATIO_MAX})"
    )
    print(f"The fullest disk's share at 12 nodes: {share:.2f} (target: {DISK_SHARE_MAX:.2f})")
    return 0 if median(ratios) <= CPU_RATIO_MAX and share <= DISK_SHARE_MAX else 1


if __name__ == "__main__":
    sys.exit(main())

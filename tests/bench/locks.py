"""Compares lock operations, and writes with a distant voter, with plain coordinated writes on three voters."""

import json
from contextlib import ExitStack, closing
from itertools import cycle
from statistics import median

from .coordinated import LATENCY_SAMPLES, PeernodeVoters, sample_latencies_ms, voters
from .driver import Connection, DrivenConnection, LoadDriver
from .measurements import Bench, interleaved
from .results import Table
from .servers import Peernode, cpu_s

FAR_MS = 50
"""The delay of all data to and from the third voter, in each direction."""


def locks(bench: Bench) -> list[Table]:
    """Measure one client's writes and lock operations, and its writes while one voter is far away."""
    with ExitStack() as stack:
        kinds = [it for it in bench.kinds if isinstance(it, Peernode)]
        clusters = [stack.enter_context(voters(bench.directory(), it, has_faults=True)) for it in kinds]
        table = Table("Locks and distant voters, three nodes", "", servers=[it.name for it in kinds])
        for one in clusters:
            measure(one, locking(one))  # the first lock creates the keyspace
        for one in interleaved(clusters, bench.rounds, table.rows.values()):
            write_ms, write_cpu_ms = measure(one, one.single(0))
            lock_ms, lock_cpu_ms = measure(one, locking(one))
            delay_third_voter(one, FAR_MS)
            far_ms, _ = measure(one, one.single(0))
            delay_third_voter(one, 0)
            measure(one, one.single(0))  # lets the third voter catch up
            for label, target, value in (
                ("write, p50 ms", "", write_ms),
                ("... CPU of all voters, ms", "", write_cpu_ms),
                ("lock acquire or release, p50 ms", "", lock_ms),
                ("... CPU, against a write", "1.1 at most", lock_cpu_ms / write_cpu_ms),
                (f"write with a voter {FAR_MS} ms away, p50, against none", "2 at most", far_ms / write_ms),
            ):
                table.row(label, target).add("", one.name, value)
        return [table]


def locking(cluster: PeernodeVoters) -> Connection:
    """Open a connection that acquires and releases one lock in turn."""
    requests = [cluster.wire.request(f"lock.{it}", name=b"job") for it in ("acquire", "release")]
    return Connection(cluster.nodes[0].path, requests[0], cycle(it.payload for it in requests), 1)


def measure(cluster: PeernodeVoters, connection: DrivenConnection) -> tuple[float, float]:
    """Return the median latency of a connection's requests, and the CPU time of all voters for each, in ms."""
    with closing(LoadDriver([connection])) as driver:
        before_s = sum(cpu_s(it.pid) for it in cluster.nodes)
        latency_ms = median(sample_latencies_ms(driver))
        return latency_ms, (sum(cpu_s(it.pid) for it in cluster.nodes) - before_s) * 1000 / LATENCY_SAMPLES


def delay_third_voter(cluster: PeernodeVoters, late_ms: int) -> None:
    *near, far = cluster.nodes
    for node in cluster.nodes:
        peers = [it.address for it in (near if node is far else [far]) if late_ms]
        node.faults.write_text(json.dumps({"late_ms": dict.fromkeys(peers, late_ms)}))
        with node.connect() as client:
            client.call("faults.reload")

"""Measures failure detection times on real daemons: `python -m tests.bench.detection`.

Every observer contributes a sample in every round, and no round is discarded. A state change that an observer never
reports counts as missed. Declaring a live node dead counts as a false death. The targets are the project's own, and
are not asserted.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Event, Thread

from peernode.client import Client

from ..waiting import wait_until
from .__main__ import load_average
from .observed_cluster import COLUMNS, ObservedCluster, add_latency_row, observed_cluster
from .results import Table
from .serf import compare_with_serf
from .traffic import PROFILES

LOAD_BYTES_PER_S = 10_000_000
LOAD_VALUES, LOAD_VALUE_BYTES = 10, 50_000
"""The number and size of the values in one background write. Keys are reused, so the store stays small."""


@dataclass(frozen=True)
class Plan:
    """The parameters of the failure detection benchmark.

    `sizes` and `rounds` apply to the kill measurement. The slower measurements use `size` nodes and a quarter of
    the rounds.
    """

    sizes: tuple[int, ...] = (3, 5, 10)
    rounds: int = 20
    size: int = 5
    loads: tuple[bool, ...] = (False, True)
    pause_s: float = 8.0
    block_s: float = 5.0

    @property
    def slow_rounds(self) -> int:
        return max(1, self.rounds // 4)


def kill(plan: Plan, table: Table) -> None:
    """Measure how long each surviving node takes to declare a node dead after kill -9."""
    for size in plan.sizes:
        took_s: list[float | None] = []
        with observed_cluster(size) as cluster:
            for victim in cluster.victims(plan.rounds):
                killed_s = cluster.kill(victim)
                took_s += cluster.detection_s(cluster.others(victim), victim, ("dead",), killed_s)
            label = f"kill -9, n={size}: declared dead"
            add_latency_row(table, label, "p50 300, p99 500", took_s)
            add_totals(table, label, cluster)


def pause(plan: Plan, table: Table) -> None:
    """Measure the detection of a node paused by SIGSTOP, whose kernel keeps responding."""

    def stop(cluster: ObservedCluster, victim: str) -> tuple[float, float]:
        stopped_s = cluster.signal(victim, signal.SIGSTOP)
        Event().wait(plan.pause_s)
        return stopped_s, cluster.signal(victim, signal.SIGCONT)

    measure_stall(plan, table, f"SIGSTOP for {plan.pause_s:g} s", stop)


def block(plan: Plan, table: Table) -> None:
    """Measure the detection of a node whose event loop is blocked (peernode/runtime/fault_injection.py)."""

    def stop(cluster: ObservedCluster, victim: str) -> tuple[float, float]:
        file = Path(
            next(n["data_dir"] for n in cluster.cluster.nodes() if n["name"] == victim), "faults.json"
        )
        file.write_text(json.dumps({"blocks_s": plan.block_s}))
        with cluster.cluster.connect(victim, timeout_s=plan.block_s + 30) as client:
            blocked_s = time.monotonic()
            client.call("faults.reload")
        file.write_text("{}")
        # Not the time of the response, since peers may see the recovery earlier.
        return blocked_s, blocked_s + plan.block_s

    measure_stall(plan, table, f"event loop blocked for {plan.block_s:g} s", stop)


def measure_stall(
    plan: Plan, table: Table, what: str, stop: Callable[[ObservedCluster, str], tuple[float, float]]
) -> None:
    """Measure how soon a stall and its end are detected. `stop` causes it and returns its start and end times."""
    for is_loaded in plan.loads:
        noticed_s: list[float | None] = []
        recovered_s: list[float | None] = []
        size = 3 if is_loaded else plan.size
        with observed_cluster(size) as cluster:
            for victim in cluster.victims(plan.slow_rounds):
                others = cluster.others(victim)
                with background_writes(cluster, others[0], is_loaded):
                    stopped_s, resumed_s = stop(cluster, victim)
                    noticed_s += cluster.detection_s(others, victim, ("stalled",), stopped_s)
                    recovered_s += cluster.detection_s(others, victim, ("alive",), resumed_s)
            case = f"{what}, n={size}, {'10 MB/s towards it' if is_loaded else 'idle'}"
            add_latency_row(table, f"{case}: shown as stalled", "p50 1200, worst 2000", noticed_s)
            add_totals(table, f"{case}: shown as stalled", cluster)
            add_latency_row(table, f"{case}: alive again", "worst 500", recovered_s)


@contextmanager
def background_writes(cluster: ObservedCluster, writer: str, is_enabled: bool) -> Iterator[None]:
    """If enabled, write `LOAD_BYTES_PER_S` of replicated data through the node `writer` during the block."""
    if not is_enabled:
        yield
        return
    stop, written = Event(), [0]

    def write(client: Client) -> None:
        began_s = time.monotonic()
        while not stop.wait(max(0.0, began_s + written[0] / LOAD_BYTES_PER_S - time.monotonic())):
            client.put_many((f"load/{n}", os.urandom(LOAD_VALUE_BYTES)) for n in range(LOAD_VALUES))
            written[0] += LOAD_VALUES * LOAD_VALUE_BYTES

    with cluster.cluster.connect(writer, timeout_s=30) as client:
        thread = Thread(target=write, args=(client,))
        began_s = time.monotonic()
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            print_progress(
                f"  {written[0] / (time.monotonic() - began_s) / 1e6:.1f} MB/s were written meanwhile"
            )


def cut(plan: Plan, table: Table) -> None:
    """Measure detection and recovery when all packets of a node are silently dropped, as by a pulled cable."""
    dead_s: list[float | None] = []
    isolated_s: list[float | None] = []
    reconverged_s: list[float | None] = []
    with observed_cluster(plan.size) as cluster:
        for victim in cluster.victims(plan.slow_rounds):
            others = cluster.others(victim)
            cluster.expect_death(victim)
            cut_s = time.monotonic()
            cluster.cluster.partition([[victim], others])
            isolated_s.append(time_to_isolated_s(cluster, victim, cut_s))
            dead_s += cluster.detection_s(others, victim, ("dead",), cut_s)
            healed_s = time.monotonic()
            cluster.cluster.heal()
            reconverged_s.append(cluster.all_alive_s(healed_s))
        case = f"cut off without a reset, n={plan.size}"
        add_latency_row(table, f"{case}: declared dead", "p50 1700", dead_s)
        add_totals(table, f"{case}: declared dead", cluster)
        add_latency_row(table, f"{case}: says `isolated` itself", "", isolated_s)
        add_latency_row(table, f"{case}: one view after healing", "worst 3000", reconverged_s)


def time_to_isolated_s(cluster: ObservedCluster, victim: str, since_s: float) -> float | None:
    """Poll `victim` until it reports `isolated`. Return the seconds since `since_s`, or None on timeout."""
    with cluster.cluster.connect(victim) as client:
        try:
            wait_until(lambda: client.status()["state"] == "isolated", 3)
        except AssertionError:
            return None
    return time.monotonic() - since_s


def halve(plan: Plan, table: Table) -> None:
    """Partition a two-node cluster. Neither may declare the other dead, and both accept writes and converge."""
    suspect_s: list[float | None] = []
    reconverged_s: list[float | None] = []
    with observed_cluster(2) as cluster:
        for number, victim in enumerate(cluster.victims(plan.slow_rounds)):
            (other,) = cluster.others(victim)
            cut_s = time.monotonic()
            cluster.cluster.cut(victim, other)
            for one, two in ((victim, other), (other, victim)):
                suspect_s += cluster.detection_s([one], two, ("suspect",), cut_s)
                with cluster.cluster.connect(one) as client:
                    client.put(f"{number}/{one}", "written meanwhile")
            healed_s = time.monotonic()
            cluster.cluster.heal()
            reconverged_s.append(cluster.all_alive_s(healed_s))
            wait_until(partial(is_round_replicated, cluster, number))
        add_latency_row(table, "cut in two, n=2: each suspects the other, and takes writes", "", suspect_s)
        add_totals(table, "cut in two, n=2: each suspects the other, and takes writes", cluster)
        add_latency_row(table, "cut in two, n=2: one view after healing", "worst 3000", reconverged_s)


def is_round_replicated(cluster: ObservedCluster, number: int) -> bool:
    """Return whether every node has all keys that were written in round `number`."""
    for name in cluster.names:
        with cluster.cluster.connect(name) as client:
            if not all(client.get_many(f"{number}/{writer}" for writer in cluster.names)):
                return False
    return True


def add_totals(table: Table, label: str, cluster: ObservedCluster) -> None:
    """Add a cluster's count of false deaths and its maximum event loop lag to a table row."""
    row = table.row(label)
    row.add("false deaths", "", cluster.false_deaths())
    row.add("loop lag ms", "", cluster.lag_ms)


MEASURES = {"kill": kill, "pause": pause, "block": block, "cut": cut, "halve": halve}
SERF = "serf"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.detection", description=__doc__)
    parser.add_argument(
        "--only", nargs="+", choices=[*MEASURES, SERF, *PROFILES], help="run only these measurements"
    )
    parser.add_argument(
        "--nodes",
        type=int,
        nargs="+",
        default=[3, 5, 10],
        help="cluster sizes for the kill measurement (3 5 10)",
    )
    parser.add_argument(
        "--rounds", type=int, default=20, help="rounds of the kill measurement (20); slow ones run a quarter"
    )
    parser.add_argument(
        "--idle", type=float, default=60.0, help="seconds over which idle costs are measured (60)"
    )
    options = parser.parse_args()
    # Exit through the cleanup code, which stops the daemons.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    selected = options.only or [*MEASURES, SERF]
    plan = Plan(tuple(options.nodes), options.rounds)
    table = Table("Noticing", *COLUMNS, servers=[""])
    print(load_average("before"), flush=True)
    with tempfile.TemporaryDirectory(prefix="pn-") as home:
        os.environ["PEERNODE_HOME"] = home
        for name in [name for name in MEASURES if name in selected]:
            print_progress(f"{name} ...")
            MEASURES[name](plan, table)
        if table.rows:
            print(table.markdown([]), flush=True)
        traffic = Table("Idle traffic of profiles, MB a day, n=10", "", servers=["peernode"])
        for name in [name for name in PROFILES if name in selected]:
            print_progress(f"{name} ...")
            (directory := Path(home, name)).mkdir()
            PROFILES[name](directory, options.idle, traffic)
        if traffic.rows:
            print(traffic.markdown([]), flush=True)
        if SERF in selected:
            print_progress(f"{SERF} ...")
            print(compare_with_serf(Path(home), plan.rounds, idle_s=options.idle).markdown([]))
    print(load_average("after"))


def print_progress(text: str) -> None:
    print(f"detection: {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()

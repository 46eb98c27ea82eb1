"""Measures how fast `peernode files` copies a directory of large files to one other node, next to Syncthing.

Each copy uses new processes that are connected and idle. The time runs from the moment at which the directory is
moved into the sender's directory until every file has its name on the receiver. The contents are compared afterwards.
A further copy measures the latency of small writes, so that they do not slow the copies that are timed.
"""

import argparse
import filecmp
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from peernode.client import Client
from tests.bench.bridges import seconds_until
from tests.bench.large_files import syncthing
from tests.bench.servers import cpu_s
from tests.e2e.bridges.running import Bridges, pause_for, repeating
from tests.e2e.harness.clusters import Cluster
from tests.waiting import wait_until

ROLES = {"n1": "sender", "n2": "receiver"}
SETTLE_S = 2.0
IDLE_SAMPLING_S = 5.0
SET_PAUSE_S = 0.005
SUSPICION = re.compile(r" member\.(?:suspect|stalled|dead) ")


class Pair(NamedTuple):
    """Two directories, and the processes that keep them equal, by description."""

    source: Path
    target: Path
    pids: dict[str, int]
    scan: Callable[[], None] = lambda: None


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.large_files", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of all files together")
    parser.add_argument("--files", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3, help="timed copies with each program")
    parser.add_argument("--only", choices=("peernode", "syncthing", "latency"))
    parser.add_argument("--dir", type=Path, help="use the disk of this directory; needs four times the size")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    programs = {"peernode": time_peernode, "syncthing": time_syncthing}
    if syncthing.PROGRAM is None:
        print("syncthing is not installed, so there is no comparison")
        del programs["syncthing"]
    print(
        f"{options.megabytes} MB in {options.files} files; load {os.getloadavg()[0]:.1f}; Python {sys.version}"
    )
    with tempfile.TemporaryDirectory(dir=options.dir) as directory:
        tree = Path(directory, "tree").resolve()
        write_tree(tree, options.files, options.megabytes * 10**6 // options.files)
        rounds = [
            {name: measure(tree) for name, measure in programs.items() if options.only in (None, name)}
            for _ in range(options.rounds)
        ]
        if options.only in (None, "latency"):
            report_latency(tree)
    if ratios := [it["peernode"] / it["syncthing"] for it in rounds if len(it) == 2]:
        print(
            f"peernode takes {median(ratios):.2f} of Syncthing's time ({min(ratios):.2f} to {max(ratios):.2f})"
        )


def write_tree(tree: Path, count: int, file_bytes: int) -> None:
    """Write files of random bytes, which can be neither compressed nor deduplicated."""
    tree.mkdir()
    for number in range(count):
        with (tree / f"{number}.bin").open("wb") as file:
            for offset in range(0, file_bytes, 1 << 20):
                file.write(os.urandom(min(1 << 20, file_bytes - offset)))


def time_peernode(tree: Path) -> float:
    with two_nodes(tree.parent) as (_, pair):
        return copy("peernode", tree, pair)


def time_syncthing(tree: Path) -> float:
    with (
        tempfile.TemporaryDirectory(dir=tree.parent) as home,
        syncthing.two_devices(Path(home)) as (sender, receiver),
    ):
        pids = {"sender": sender.process.pid, "receiver": receiver.process.pid}
        pair = Pair(sender.directory, receiver.directory, pids, sender.scan)
        warm_up(pair)
        return copy(f"Syncthing {sender.version()}", tree, pair)


def report_latency(tree: Path) -> None:
    """Print the latency of a small durable `set` on each node, when idle and during a copy."""
    with two_nodes(tree.parent) as (cluster, pair):
        clients = cluster.clients(*ROLES)
        idle_ms, busy_ms = [[] for _ in clients], [[] for _ in clients]
        with timing_sets(clients, idle_ms):
            pause_for(IDLE_SAMPLING_S)
        copy("peernode, with small writes", tree, pair, timing_sets(clients, busy_ms))
        for role, idle, busy in zip(ROLES.values(), idle_ms, busy_ms, strict=True):
            print(f"  `set` on the {role}: the p99 is {p99(busy) / p99(idle):.1f} times its idle value")
            for name, it in (("idle", idle), ("during the copy", busy)):
                print(
                    f"    {name}: p50 {median(it):.1f}, p99 {p99(it):.1f}, max {max(it):.1f} ms of {len(it)}"
                )


def timing_sets(clients: list[Client], samples_ms: list[list[float]]) -> AbstractContextManager[None]:
    """Write to each client in the background, and append the latencies to its list in `samples_ms`."""

    def time_set(index: int) -> None:
        began_s = time.perf_counter()
        clients[index].put(f"small/{index}", "value")
        samples_ms[index].append(1000 * (time.perf_counter() - began_s))

    return repeating(*(partial(time_set, it) for it in range(len(clients))), pause_s=SET_PAUSE_S)


def p99(samples: list[float]) -> float:
    return sorted(samples)[len(samples) * 99 // 100]


@contextmanager
def two_nodes(parent: Path) -> Iterator[tuple[Cluster, Pair]]:
    """Run two daemons, each with a `files` bridge. After the block, print how often one suspected the other."""
    with tempfile.TemporaryDirectory(dir=parent) as home:
        os.environ["PEERNODE_HOME"] = home
        cluster = Cluster()
        try:
            cluster.up(len(ROLES))
            with closing(Bridges(cluster, Path(home, "directories"))) as bridges:
                pids = {f"{ROLES[it['name']]}'s daemon": it["pid"] for it in cluster.nodes()}
                for node, role in ROLES.items():
                    pids[f"{role}'s bridge"] = bridges.start(
                        node, "files", bridges.directory / node
                    ).process.pid
                pair = Pair(*(bridges.directory / node for node in ROLES), pids)
                warm_up(pair)
                yield cluster, pair
            print(
                f"  suspicions: {sum(len(SUSPICION.findall(it.read_text())) for it in cluster.logs().values())}"
            )
        finally:
            cluster.end()


def warm_up(pair: Pair) -> None:
    """Send one small file, which shows that the two sides are connected, and let them and the disk become idle."""
    (pair.source / "first").write_text("first")
    pair.scan()
    wait_until((pair.target / "first").exists, what="a small file to arrive")
    os.sync()
    pause_for(SETTLE_S)


def copy(title: str, tree: Path, pair: Pair, meanwhile: AbstractContextManager[None] | None = None) -> float:
    """Have `tree` copied, print the time and what each process used, and return the time in seconds."""
    names = [it.name for it in tree.iterdir()]
    source, target = pair.source / tree.name, pair.target / tree.name
    missing = list(names)

    def has_arrived() -> bool:
        while missing and (target / missing[-1]).exists():
            missing.pop()
        return not missing

    idle = {pid: (reset_peak_mib(pid), cpu_s(pid)) for pid in pair.pids.values()}
    with meanwhile or nullcontext():
        began_s = time.monotonic()
        tree.rename(source)
        pair.scan()
        seconds_until(has_arrived, 0.01)
        took_s = time.monotonic() - began_s
    print(f"{title}: {took_s:.2f} s")
    for name, pid in pair.pids.items():
        idle_mib, before_s = idle[pid]
        memory = f"peak memory {peak_mib(pid) - idle_mib:.0f} MiB above the idle {idle_mib:.0f} MiB"
        print(f"  {name}: {cpu_s(pid) - before_s:.1f} s of CPU, {memory}")
    equal, different, unreadable = filecmp.cmpfiles(source, target, names, shallow=False)
    assert equal == names, f"these copies are wrong: {different + unreadable}"
    source.rename(tree)
    return took_s


def peak_mib(pid: int) -> float:
    """Return the highest resident size of a process. The kernel tracks it, so no short peak is missed."""
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def reset_peak_mib(pid: int) -> float:
    """Reset the peak to the current resident size, and return that."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak_mib(pid)


if __name__ == "__main__":
    main()

"""Measures the CPU time and the peak memory of a node that joins a cluster with many keys, and of its donor."""

import argparse
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

from tests.e2e.harness.patched_daemon import patched
from tests.waiting import wait_until

from .protocols import key_of, value_of
from .servers import Node, Peernode, cpu_s, kinds, resident_mib

JOIN_S = 1800.0
QUIET_S = 2.0
QUIET_CPU_SHARE = 0.2
"""The donor has finished the work that follows the writes when it uses less than this share of a core."""
NO_SNAPSHOTS = patched(
    "from functools import partial\n"
    "from peernode.daemon import serve\n"
    "serve.Config = partial(serve.Config, snapshot_keys_min=0)"
)


class JoinCost(NamedTuple):
    """What one join took. The joiner's time includes its start."""

    elapsed_s: float
    joiner_cpu_s: float
    donor_cpu_s: float
    joiner_mib: float
    """The joiner's peak resident memory, minus that of an idle node without keys."""
    donor_mib: float
    """The donor's peak resident memory, minus what it had before the join."""


COLUMNS = (
    "time, s",
    "joiner CPU, s",
    "donor CPU, s",
    "joiner peak over idle, MiB",
    "donor peak over idle, MiB",
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.join", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="number of keys")
    parser.add_argument(
        "--rounds", type=int, default=1, help="joins for each checkout; the median is printed"
    )
    parser.add_argument(
        "--sorted", action="store_true", help="write the keys in ascending order, not at random"
    )
    parser.add_argument("--no-snapshots", action="store_true", help="join by an ordinary sync session")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also measure this checkout")
    parser.add_argument("--dir", type=Path, help="where to put the data directories")
    options = parser.parse_args()
    if options.no_snapshots and options.against:
        parser.error("--no-snapshots applies only to this checkout")
    numbers = list(range(options.keys))
    if not options.sorted:
        Random(0).shuffle(numbers)
    print(f"| {options.keys:,} keys | {' | '.join(COLUMNS)} |\n|{'---|' * (len(COLUMNS) + 1)}")
    costs = []
    for kind in kinds(options.against and options.against.resolve()):
        if isinstance(kind, Peernode):
            with tempfile.TemporaryDirectory(prefix="pn-", dir=options.dir) as home:
                costs.append(
                    measure(
                        kind,
                        Path(home),
                        numbers,
                        options.rounds,
                        NO_SNAPSHOTS if options.no_snapshots else (),
                    )
                )
            print(f"| {kind.name} | {' | '.join(f'{it:.1f}' for it in costs[-1])} |", flush=True)
    if options.against:
        print(f"\nRatio of the joiners' CPU times: {costs[0].joiner_cpu_s / costs[1].joiner_cpu_s:.2f}")


def measure(kind: Peernode, home: Path, numbers: list[int], rounds: int, prefix: tuple[str, ...]) -> JoinCost:
    """Write the keys with these numbers to one node, and return the median cost of joining it."""
    donor = Node(home, "donor")
    with ExitStack() as stack:
        stack.callback(kind.stop, donor)
        donor.start(prefix=kind.prefix)
        idle_mib = resident_mib(donor.pid)
        with donor.connect() as client:
            client.put_many((key_of(it), value_of(it)) for it in numbers)
        wait_until(lambda: is_quiet(donor), JOIN_S, "the donor to become idle")
        costs = [join(kind, donor, Node(home, f"joiner{it}"), idle_mib, prefix) for it in range(rounds)]
    return JoinCost(*map(median, zip(*costs, strict=True)))


def join(kind: Peernode, donor: Node, joiner: Node, idle_mib: float, prefix: tuple[str, ...]) -> JoinCost:
    Path(f"/proc/{donor.pid}/clear_refs").write_text("5")  # resets the peak: see proc_pid_clear_refs(5)
    donor_s, donor_mib, began_s = cpu_s(donor.pid), resident_mib(donor.pid), time.monotonic()
    try:
        joiner.launch("--seed", donor.address, prefix=prefix or kind.prefix)
        wait_until(lambda: has_synced(joiner), JOIN_S, "the first sync")
        times_s = time.monotonic() - began_s, cpu_s(joiner.pid), cpu_s(donor.pid) - donor_s
        with donor.connect() as there, joiner.connect() as here:
            assert here.status()["digest"] == there.status()["digest"], "the joiner's data differs"
        for node, other in ((donor, joiner), (joiner, donor)):
            if f"member.suspect member={other.name} " in node.log.read_text():
                print(f"warning: {node.name} suspected {other.name} during the join", file=sys.stderr)
        return JoinCost(*times_s, peak_mib(joiner) - idle_mib, peak_mib(donor) - donor_mib)
    finally:
        kind.stop(joiner)
        shutil.rmtree(joiner.directory, ignore_errors=True)


def has_synced(node: Node) -> bool:
    log = node.log.read_text()
    assert node.process is not None and node.process.poll() is None, log
    return "sync.complete" in log


def is_quiet(node: Node) -> bool:
    before_s, until_s = cpu_s(node.pid), time.monotonic() + QUIET_S
    wait_until(lambda: time.monotonic() >= until_s)
    return cpu_s(node.pid) - before_s < QUIET_S * QUIET_CPU_SHARE


def peak_mib(node: Node) -> float:
    return int(Path(f"/proc/{node.pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024


if __name__ == "__main__":
    main()

"""Measures whether locks and deleted keys leave anything behind in keyspaces with voters, on real daemons.

    python -m tests.soak.voted_purge [--cycles 30000]

A cycle acquires and releases a lock with a new name, and writes and deletes a new key under `coordinated` and
`primary`. One of three voters is away for the whole run, and must not bring back the keys deleted meanwhile.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from ..bench.servers import resident_mib
from ..e2e.harness.daemons import daemons_in
from ..waiting import wait_until
from .store_growth import MB, tombstone_gc_prefix

POLICIES = "coordinated", "primary"
LIVE, DOOMED = ({f"{name}{number}" for number in range(10)} for name in ("live", "doomed"))
CLIENTS = 16
GROWTH_MAX = 1.25
"""The factor by which a size may grow after the first third."""


def keys_of(node, keyspace):
    return {it.key.decode() for it in node.scan(keyspace=keyspace)}


def timed_ms(action, *args):
    began_s = time.monotonic()
    action(*args)
    return (time.monotonic() - began_s) * 1000


def cycle(node, kind, name):
    if kind == "lock":
        node.call("lock.release", name=name, fence=node.call("lock.acquire", name=name)["fence"])
    else:
        node.put(name, "v", keyspace=kind)
        node.delete(name, keyspace=kind)


def run_cycles(daemon, numbers):
    """Run cycles from several clients, and return the median time of each kind."""

    def run(share):
        with daemon.connect() as node:
            return [
                {it: timed_ms(cycle, node, it, b"passing%d" % n) for it in ("lock", *POLICIES)} for n in share
            ]

    with ThreadPoolExecutor(CLIENTS) as pool:
        times = [
            it for share in pool.map(run, (numbers[it::CLIENTS] for it in range(CLIENTS))) for it in share
        ]
    return {f"{kind} cycle ms": median(it[kind] for it in times) for kind in times[0]}


def soak(daemons, cycles, prefix):
    """Print the measurements of each third, and return the names of the sizes that have kept growing."""
    first = daemons("n1").start(prefix=prefix)
    _, away = (daemons(name).start("--seed", first.address, prefix=prefix) for name in ("n2", "n3"))
    daemons.await_links()
    thirds = []
    with first.connect() as node:
        cycle(node, "lock", b"first")
        for policy in POLICIES:
            node.create_keyspace(policy, policy)
            for key in LIVE | DOOMED:
                node.put(key, "v", keyspace=policy)
        with away.connect() as other:
            wait_until(
                lambda: all(keys_of(other, it) == LIVE | DOOMED for it in POLICIES), what="the first keys"
            )
        away.kill()
        for policy in POLICIES:
            for key in DOOMED:
                node.delete(key, keyspace=policy)
        for third in range(3):
            times = run_cycles(first, range(third * cycles // 3, (third + 1) * cycles // 3))
            times |= {
                f"{it} listing ms": median(timed_ms(keys_of, node, it) for _ in range(21)) for it in POLICIES
            }
            sizes = {
                "store MB": (first.directory / "store.sqlite").stat().st_size / MB,
                "memory MiB": resident_mib(first.pid),
            }
            print(
                f"third {third + 1}:",
                ", ".join(f"{name} {it:.2f}" for name, it in (sizes | times).items()),
                flush=True,
            )
            thirds.append(sizes)
        with away.start("--seed", first.address, prefix=prefix).connect() as other:
            wait_until(
                lambda: all(keys_of(at, it) == LIVE for it in POLICIES for at in (other, node)),
                what="equal keys",
            )
    print("the absent member has returned, and has brought nothing back")
    return [name for name, size in thirds[2].items() if size > GROWTH_MAX * thirds[0][name]]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.voted_purge", description=__doc__)
    parser.add_argument("--cycles", type=int, default=30_000)
    parser.add_argument("--kept", type=int, default=500)
    parser.add_argument("--age-s", type=float, default=3.0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="purge-") as directory, daemons_in(Path(directory)) as daemons:
        growing = soak(daemons, options.cycles, tombstone_gc_prefix(options.kept, options.age_s))
    print(f"still growing: {', '.join(growing)}" if growing else "all sizes are level")
    return bool(growing)


if __name__ == "__main__":
    sys.exit(main())

"""Measures whether deleted keys and files leave anything behind, on real daemons that purge within seconds.

    python -m tests.soak.sibling_purge [--cycles 30000]

A cycle writes and deletes a new key under `manual` and `fww`, and creates and deletes a new file under `files`. One
of three members is away for the whole run, with keys and files that are deleted meanwhile. It must bring none back.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from peernode.client import Client

from ..e2e.bridges.directories import texts, write
from ..e2e.harness.daemons import Daemon, Daemons, daemons_in, environment
from ..waiting import wait_until
from .store_growth import MB, tombstone_gc_prefix

POLICIES = "manual", "fww"
LIVE = {f"live{number}": "v" for number in range(10)}
DOOMED = {f"doomed{number}": "v" for number in range(10)}
CYCLES_PER_BATCH = 250
"""The files of this many cycles are created together and deleted together, because the bridge waits after each."""
TIMEOUT_S = 120
GROWTH_MAX = 1.25
"""The factor by which a size may grow after the first third."""


def start_bridge(stack: ExitStack, daemon: Daemon, root: Path) -> subprocess.Popen[bytes]:
    words = ["--node", daemon.name, "files", str(root), "--keyspace", "files", "--keep-deleted", "0"]
    log = stack.enter_context((daemon.home / f"{daemon.name}-files.log").open("a"))
    bridge = subprocess.Popen(
        [sys.executable, "-m", "peernode", *words], stdout=log, stderr=log, env=environment(daemon.home)
    )
    stack.callback(bridge.wait)
    stack.callback(bridge.terminate)
    return bridge


def keys_of(node: Client, keyspace: str) -> set[str]:
    return {it.key.decode() for it in node.scan(keyspace=keyspace)}


def memory_mb(pid: int) -> float:
    return int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / MB


def listing_ms(node: Client, keyspace: str) -> float:
    times_s = []
    for _ in range(21):
        began_s = time.monotonic()
        assert keys_of(node, keyspace) == LIVE.keys()
        times_s.append(time.monotonic() - began_s)
    return median(times_s) * 1000


def run_cycles(node: Client, one: Path, two: Path, numbers: range) -> dict[str, float]:
    """Run cycles, and return the median time of one under each policy, and the mean time of one under `files`."""
    times_s: dict[str, list[float]] = {policy: [] for policy in POLICIES}
    files_s = 0.0
    for start in range(0, len(numbers), CYCLES_PER_BATCH):
        names = [f"passing{it}" for it in numbers[start : start + CYCLES_PER_BATCH]]
        for policy in POLICIES:
            for name in names:
                began_s = time.monotonic()
                node.put(name, "v", keyspace=policy)
                node.delete(name, keyspace=policy)
                times_s[policy].append(time.monotonic() - began_s)
        began_s = time.monotonic()
        write(one, dict.fromkeys(names, "v"))
        wait_until(lambda it=names: all((two / name).exists() for name in it), TIMEOUT_S, "the files")
        for name in names:
            (one / name).unlink()
        wait_until(lambda it=names: not any((two / name).exists() for name in it), TIMEOUT_S, "the deletes")
        files_s += time.monotonic() - began_s
    cycles_ms = {f"{policy} cycle ms": median(it) * 1000 for policy, it in times_s.items()}
    return cycles_ms | {"files cycle ms": files_s / len(numbers) * 1000}


def soak(daemons: Daemons, stack: ExitStack, cycles: int, prefix: tuple[str, ...]) -> list[str]:
    """Print the measurements of each third, and return the names of the sizes that have kept growing."""
    first = daemons("n1").start(prefix=prefix)
    second, away = (daemons(name).start("--seed", first.address, prefix=prefix) for name in ("n2", "n3"))
    daemons.await_links()
    node, roots = stack.enter_context(first.connect()), [daemons.home.parent / it.name for it in daemons.all]
    for policy in POLICIES:
        node.create_keyspace(policy, policy)
        for key in LIVE | DOOMED:
            node.put(key, "v", keyspace=policy, acks=2)
    write(roots[0], LIVE | DOOMED)
    bridges = [start_bridge(stack, *it) for it in zip((first, second, away), roots, strict=True)]
    wait_until(
        lambda: all(it.exists() and texts(it) == LIVE | DOOMED for it in roots), TIMEOUT_S, "the first files"
    )
    bridges[2].terminate()
    bridges[2].wait()
    away.kill()
    for name in DOOMED:
        (roots[0] / name).unlink()
        for policy in POLICIES:
            node.delete(name, keyspace=policy)
    thirds = []
    for third in range(3):
        times = run_cycles(node, *roots[:2], range(third * cycles // 3, (third + 1) * cycles // 3))
        times |= {f"{policy} listing ms": listing_ms(node, policy) for policy in POLICIES}
        state_files = (it for it in (daemons.home / ".files").iterdir() if it.is_file())
        sizes = {
            "store MB": node.status()["disk_bytes"] / MB,
            "state of the bridges MB": sum(it.stat().st_size for it in state_files) / MB,
            "daemon memory MB": memory_mb(first.pid),
            "bridge memory MB": memory_mb(bridges[0].pid),
        }
        print(
            f"third {third + 1}:",
            ", ".join(f"{name} {it:.2f}" for name, it in (sizes | times).items()),
            flush=True,
        )
        thirds.append(sizes)
    write(roots[2], {"new": "v"})
    away.start("--seed", first.address, prefix=prefix)
    start_bridge(stack, away, roots[2])
    wait_until(lambda: all(texts(it) == LIVE | {"new": "v"} for it in roots), TIMEOUT_S, "equal directories")
    for client in (stack.enter_context(away.connect()), node):
        wait_until(
            lambda it=client: all(keys_of(it, name) == LIVE.keys() for name in POLICIES),
            TIMEOUT_S,
            "equal keys",
        )
    print("the absent member has returned, and has brought nothing back")
    return [name for name, size in thirds[2].items() if size > GROWTH_MAX * thirds[0][name]]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.sibling_purge", description=__doc__)
    parser.add_argument("--cycles", type=int, default=30_000)
    parser.add_argument("--kept", type=int, default=500)
    parser.add_argument("--age-s", type=float, default=3.0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="purge-") as directory, ExitStack() as stack:
        (home := Path(directory, "home")).mkdir()
        daemons = stack.enter_context(daemons_in(home))
        growing = soak(daemons, stack, options.cycles, tombstone_gc_prefix(options.kept, options.age_s))
    if growing:
        print("still growing:", ", ".join(growing))
    return 1 if growing else 0


if __name__ == "__main__":
    sys.exit(main())

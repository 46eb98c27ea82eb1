"""Measures all figures of docs/benchmarks.md: `python -m tests.bench.report --against PREVIOUS_RELEASE`.

It needs root, an otherwise idle machine, the test dependencies, and the programs that peernode is compared with.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path

from .servers import ROOT

PROGRAMS = (
    "redis-server",
    "redis-benchmark",
    "etcd",
    "etcdctl",
    "serf",
    "consul",
    "syncthing",
    "dnsperf",
    "ip",
    "nft",
    "strace",
)
PACKAGES = ("pytest", "redis")
"""Packages that the benchmarks import. pytest stands for all the test dependencies."""
REQUESTS = "tests.bench --only rates replication bulk commands coordinated locks slow --rounds 9"
CRASHES = "tests.bench.detection --only kill --nodes 5 --rounds 15"
BENCHMARKS = (
    "tests.bench.interfaces",
    "tests.bench.redis_benchmark --rounds 5",
    "tests.bench.application_mix --nodes 1 --rounds 3 --commands 8000 --only hset zadd mix",
    "tests.bench.detection --only serf --rounds 12 --idle 60",
    "tests.bench.nat",
    "tests.bench.dns",
    "tests.bench.join",
    "tests.bench.sharding --nodes 3 6 --rounds 3",
    "tests.bench.bridges keep 1000",
    "tests.bench.bridges keep-rollback 50",
    "tests.bench.sender",
    "tests.bench.bridges sync 20",
    "tests.bench.bridges files 10",
    "tests.bench.large_files --rounds 1",
    "tests.bench.leaves",
    "tests.bench.damage_check",
)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.report", description=__doc__)
    parser.add_argument(
        "--against", type=Path, metavar="DIR", help="a checkout whose requests and crashes are measured too"
    )
    other = parser.parse_args().against
    if missing := [it for it in PROGRAMS if shutil.which(it) is None]:
        sys.exit(f"not on the PATH: {', '.join(missing)}; see docs/benchmarks.md")
    if missing := [it for it in PACKAGES if find_spec(it) is None]:
        sys.exit(f"not installed in this Python: {', '.join(missing)}; see docs/benchmarks.md")
    if os.geteuid() != 0:
        sys.exit("run this as root: it creates network namespaces")
    runs = [(ROOT, REQUESTS.split())]
    if other is not None:
        other = other.resolve()
        runs = [(ROOT, [*REQUESTS.split(), "--against", str(other)])]
        runs += [(tree, CRASHES.split()) for tree in (ROOT, other)]
    runs += [(ROOT, it.split()) for it in BENCHMARKS]
    if failed := [" ".join(words) for tree, words in runs if not run(tree, words)]:
        sys.exit(f"failed, or missed a target: {'; '.join(failed)}")


def run(tree: Path, words: list[str]) -> bool:
    """Run a benchmark of the checkout `tree` on that checkout's daemons, and return whether it succeeded."""
    print(f"## {' '.join(words)}, in {tree}\n", flush=True)
    began_s, environment = time.monotonic(), os.environ | {"PYTHONPATH": str(tree)}
    done = subprocess.run([sys.executable, "-m", *words], cwd=tree, env=environment, check=False)
    print(f"\nThis took {time.monotonic() - began_s:.0f} s.\n", flush=True)
    return done.returncode == 0


if __name__ == "__main__":
    main()

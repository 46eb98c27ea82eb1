"""Measures all figures of docs/benchmarks.md: `python -m tests.bench.report`.

It needs root, an otherwise idle machine, the test dependencies, and the programs that peernode is compared with.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from importlib.util import find_spec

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
)
PACKAGES = ("pytest", "redis")
"""Packages that the benchmarks import. pytest stands for all the test dependencies."""
BENCHMARKS = (
    "tests.bench --only rates replication bulk commands coordinated locks near --rounds 9",
    "tests.bench.redis_benchmark --rounds 5",
    "tests.bench.application_mix --nodes 1 --rounds 3 --commands 8000 --only hset zadd mix",
    "tests.bench.detection --only serf --rounds 12 --idle 60",
    "tests.bench.nat",
    "tests.bench.leaves",
    "tests.bench.dns",
    "tests.bench.join",
    "tests.bench.sharding --nodes 3 6 --rounds 3",
    "tests.bench.bridges keep 1000",
    "tests.bench.sender",
    "tests.bench.bridges sync 20",
    "tests.bench.bridges files 10",
    "tests.bench.large_files --rounds 1",
)


def main() -> None:
    if missing := [it for it in PROGRAMS if shutil.which(it) is None]:
        sys.exit(f"not on the PATH: {', '.join(missing)}; see docs/benchmarks.md")
    if missing := [it for it in PACKAGES if find_spec(it) is None]:
        sys.exit(f"not installed in this Python: {', '.join(missing)}; see docs/benchmarks.md")
    if os.geteuid() != 0:
        sys.exit("run this as root: it creates network namespaces")
    failed = []
    for benchmark in BENCHMARKS:
        print(f"## {benchmark}\n", flush=True)
        began_s = time.monotonic()
        if subprocess.run([sys.executable, "-m", *benchmark.split()], cwd=ROOT, check=False).returncode:
            failed.append(benchmark)
        print(f"\nThis took {time.monotonic() - began_s:.0f} s.\n", flush=True)
    if failed:
        sys.exit(f"failed: {'; '.join(failed)}")


if __name__ == "__main__":
    main()

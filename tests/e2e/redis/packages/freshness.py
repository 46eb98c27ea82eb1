"""Measure how soon a redis-py client with client-side caching sees a write made on another node.

python -m tests.e2e.redis.packages.freshness --writes 2000
"""

import argparse
import subprocess
import tempfile
from pathlib import Path

from ...harness.daemons import daemons_in
from ..servers import free_port
from .installed import installed

PROGRAM = """
import sys, time
from redis import Redis
from redis.cache import CacheConfig
first, second, writes = map(int, sys.argv[1:])
writer, reader = Redis(port=first), Redis(port=second, protocol=3, cache_config=CacheConfig())
took_ms = []
for number in range(writes):
    reader.get("key")
    writer.set("key", number)
    began_s = time.perf_counter()
    while reader.get("key") != b"%d" % number:
        pass
    took_ms.append((time.perf_counter() - began_s) * 1000)
took_ms.sort()
shares = {share: took_ms[int(writes * share / 100)] for share in (50, 90, 99)}
print(", ".join(f"p{share} {ms:.1f} ms" for share, ms in shares.items()), f"max {took_ms[-1]:.1f} ms")
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--writes", type=int, default=2000)
    writes = parser.parse_args().writes
    python, ports = installed("python") / "bin/python", (free_port(), free_port())
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        first = daemons("n1").start("--redis", f"127.0.0.1:{ports[0]}")
        daemons("n2").start("--redis", f"127.0.0.1:{ports[1]}", "--seed", first.address)
        subprocess.run([python, "-c", PROGRAM, *map(str, (*ports, writes))], check=True)


if __name__ == "__main__":
    main()

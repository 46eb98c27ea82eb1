"""Runs `redis-benchmark` alternately against a node, a real Redis, and Valkey if it is installed.

    python -m tests.bench.redis_benchmark --rounds 5

All acknowledge a write only once it is on disk. Redis and Valkey run with `appendfsync always` for that.
"""

import argparse
import csv
import os
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from ..e2e.harness.daemons import daemons_in
from ..e2e.redis.servers import free_port, real_redis, require_program
from .results import Table, sound_rounds

DURABLE = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")
OURS, THEIRS = "peernode", "Redis"
VALKEY = "valkey-server"
RANDOM_KEYS = ("-c", "50", "-P", "16", "-r", "100000")
"""redis-benchmark options that spread requests over 100,000 keys. Without `-r` it uses a single key."""
CASES = {
    "`GET`, 50 clients": (("-t", "get", "-c", "50"), 60_000, "0.5x"),
    "`GET`, 50 clients, 16 at once": (("-t", "get", "-c", "50", "-P", "16"), 200_000, "0.35x"),
    "`SET`, 50 clients": (("-t", "set", "-c", "50"), 20_000, "0.3x"),
    "`SET`, 50 clients, 16 at once": (("-t", "set", "-c", "50", "-P", "16"), 60_000, ""),
    "`SET` of 100,000 keys, 50 clients, 16 at once": (("-t", "set", *RANDOM_KEYS), 60_000, "0.3x"),
    "`GET` of these": (("-t", "get", *RANDOM_KEYS), 200_000, "0.5x"),
    "`INCR`, 50 clients": (("-t", "incr", "-c", "50"), 20_000, ""),
}
"""For each case: the redis-benchmark options, the number of requests, and the target ratio to Redis."""
TIMEOUT_S = 120


def requests_per_s(port: int, options: tuple[str, ...], requests: int) -> float:
    """Run redis-benchmark against `port`, and return the requests per second."""
    command = [require_program("redis-benchmark"), "-p", str(port), "-n", str(requests), "--csv", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    *_, row = csv.reader(done.stdout.splitlines())
    return float(row[1])


def measure(ports: dict[str, int], rounds: int, *, share: float = 1.0) -> Table:
    """Benchmark the named servers in turn. `share` scales the number of requests."""
    table = Table("Redis clients", "a second")
    for _ in sound_rounds(rounds, table.rows.values()):
        for label, (options, requests, aim) in CASES.items():
            row = table.row(label, aim)
            for server, port in ports.items():
                row.add("a second", server, requests_per_s(port, options, max(100, int(requests * share))))
    return table


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as home,
        daemons_in(Path(home)) as daemons,
        ExitStack() as servers,
    ):
        ports = {OURS: free_port()}
        daemons("a").start("--redis", str(ports[OURS]))
        ports[THEIRS] = servers.enter_context(real_redis(Path(home), *DURABLE))
        if shutil.which(VALKEY):
            directory = Path(tempfile.mkdtemp(dir=home))
            ports["Valkey"] = servers.enter_context(real_redis(directory, *DURABLE, program=VALKEY))
        before = os.getloadavg()[0]
        table = measure(ports, args.rounds)
    print(table.markdown(list(ports)))
    print(f"Load before: {before:.1f}, behind: {os.getloadavg()[0]:.1f}.")


if __name__ == "__main__":
    main()

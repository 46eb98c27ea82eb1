"""Measures how long each database-wide Redis command blocks another client's GET.

The database has as many tombstones as live keys.

    python -m tests.bench.redis_blocking
"""

import argparse
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..e2e.harness.daemons import daemons_in
from ..e2e.redis.resp import Request, RespClient
from ..e2e.redis.servers import free_port

REQUESTS: list[Request] = [
    ("INFO",),
    ("DBSIZE",),
    ("SCAN", 0),
    ("SCAN", 0, "COUNT", 100_000),
    ("RANDOMKEY",),
    ("KEYS", "*7"),
    ("FLUSHDB",),
]
BATCH_KEYS = 1000


def main_thread_s(pid: int) -> float:
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


def fill(client: RespClient, keys: int) -> None:
    """Create `keys` live keys and as many tombstones, which sort before the live keys."""
    for first in range(0, keys, BATCH_KEYS):
        dead, live = (
            [f"{kind}:{at}" for at in range(first, first + BATCH_KEYS)] for kind in ("dead", "live")
        )
        client.ask(("MSET", *(word for key in (*dead, *live) for word in (key, "v"))), ("DEL", *dead))


def longest_wait_s(client: RespClient, other: RespClient, request: Request, pid: int) -> float:
    """Return the longest wait of a GET while `request` runs, in CPU seconds of the daemon's event loop."""
    waits_s = []
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(client, *request)
        while not (waits_s and future.done()):
            began_s = main_thread_s(pid)
            other("GET", "k")
            waits_s.append(main_thread_s(pid) - began_s)
        assert not future.result().startswith(b"-"), future.result()
    return max(waits_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys, port = parser.parse_args().keys, free_port()
    with tempfile.TemporaryDirectory() as home, daemons_in(Path(home)) as daemons:
        node = daemons("a").start(
            "--redis", str(port), prefix=("nice",)
        )  # lower the daemon's priority, or it would accumulate CPU time while the client waits for a core
        with RespClient(port, 3600) as client, RespClient(port, 3600) as other:
            fill(client, keys)
            for request in REQUESTS:
                began_s = time.perf_counter()
                wait_s = longest_wait_s(client, other, request, node.pid)
                summary = (
                    f"takes {time.perf_counter() - began_s:.3f} s; a GET waits {wait_s * 1000:.1f} ms at most"
                )
                print(f"{' '.join(map(str, request)):<20} {summary}", flush=True)


if __name__ == "__main__":
    main()

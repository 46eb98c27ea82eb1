"""Shows whether a queue's store and speed level off while jobs pass through it, and what an idle worker commits.

A job's tombstone is kept for ten minutes, so the store grows for that long at any speed. Backlogs therefore arrive at
a fixed rate, and each is put and drained at full speed.
"""

import argparse
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread

from .coordinated import voters
from .servers import ROOT, cpu_s, kinds

BACKLOG, STEP = 10_000, 100_000
IDLE_S = 120


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.job_growth", description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the number of jobs (1,000,000)")
    parser.add_argument("--rate", type=int, default=750, help="the jobs that arrive in a second (750)")
    options = parser.parse_args()
    with TemporaryDirectory(prefix="pn-") as home, voters(Path(home, "nodes"), kinds(ROOT)[1]) as cluster:
        node = cluster.nodes[0]
        with node.connect() as client:
            queue = client.queue("growth")
            print("| Jobs | Jobs per second | CPU us of a node per job | Its store, MB |\n|--:|--:|--:|--:|")
            for total in range(STEP, options.jobs + 1, STEP):
                busy_s, used_s = 0.0, cpu_s(node.pid)
                for _ in range(STEP // BACKLOG):
                    began_s = time.monotonic()
                    queue.put_many([bytes(100)] * BACKLOG)
                    queue.work(lambda job: None, until_empty=True)
                    busy_s += time.monotonic() - began_s
                    Event().wait(began_s + BACKLOG / options.rate - time.monotonic())
                rate, cost_us = STEP / busy_s, (cpu_s(node.pid) - used_s) / STEP * 1e6
                size = sum(path.stat().st_size for path in node.path.parent.glob("store.sqlite*"))
                print(f"| {total:,} | {rate:,.0f} | {cost_us:.0f} | {size / 1e6:.0f} |", flush=True)
            with client.watch("growth/worker/", keyspace="jobs") as changes:
                Thread(target=queue.work, args=(print,), daemon=True).start()
                changes.initial()
                changes.hear()
                commits, end_s = 0, time.monotonic() + IDLE_S
                while changes.hear(max(0, end_s - time.monotonic())):
                    commits += 1
                queue.stop()
            print(f"An idle worker makes {commits * 60 / IDLE_S:g} commits a minute.")


if __name__ == "__main__":
    main()

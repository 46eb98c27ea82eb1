"""Measures how long a sale takes from a sender's file to its copy, and what it costs the sender.

    python -m tests.bench.sender [--megabytes 5 50 500] [--seconds 30] [--against DIR]

The application keeps one connection open. `--against` also runs the sender of another checkout.
"""

import argparse
import sqlite3
import statistics
import tempfile
import time
from contextlib import closing
from itertools import product
from pathlib import Path

from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ..e2e.bridges.keep import rows
from ..e2e.bridges.running import Bridges, pause_for, repeating, three_nodes
from .bridges import seconds_until
from .keep_history import SALE, cpu_s

SCHEMA = "CREATE TABLE sale (id integer PRIMARY KEY, item, cents, note); CREATE INDEX by_item ON sale (item)"
ARCHIVE = (
    "CREATE TABLE archive AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {}) "
    "SELECT randomblob(4000) FROM n"
)
INTERVALS_S = {"one in 3 s": 3.0, "10 a second": 0.1}


def measure(bridges: Bridges, megabytes: int, mode: str, seconds: float, code: str | None) -> None:
    till, copy = (bridges.directory / node / "till.db" for node in ("n1", "n2"))
    with (
        closing(sqlite3.connect(till, isolation_level=None)) as database,
        bridges.cluster.connect("n1") as node,
    ):
        database.executescript(f"{SCHEMA}; {ARCHIVE.format(megabytes * 244)}; PRAGMA journal_mode={mode}")
        bridges.start("n2", "sql", "keep", copy, "--receive-only")
        prefix = ("env", f"PYTHONPATH={code}") if code else ()
        sender = bridges.start("n1", "sql", "keep", till, "--send-only", prefix=prefix)
        arrivals_s: list[float] = []

        def count_arrivals() -> None:
            count = rows(copy, "SELECT count(*) FROM sale")[0][0]
            arrivals_s.extend([time.monotonic()] * (count - len(arrivals_s)))

        def stored_bytes() -> int:
            store = SentStore(node, bridges.keyspace)
            edition = store.editions()[0]
            return sum(map(len, store.values(edition, 0, edition.records)))

        seconds_until(lambda: rows(copy, "SELECT count(*) FROM sale"), 0.2)
        pause_for(megabytes / 50)  # the third node is still fetching the image
        commits_s: list[float] = []
        for rate, interval_s in INTERVALS_S.items():
            first, before_s, before_bytes, began_s = (
                len(commits_s),
                cpu_s(sender.process.pid),
                stored_bytes(),
                time.monotonic(),
            )
            with repeating(count_arrivals, pause_s=0.01):
                while time.monotonic() < began_s + seconds:
                    database.execute(SALE)
                    commits_s.append(time.monotonic())
                    pause_for(interval_s)
                share = (cpu_s(sender.process.pid) - before_s) / (time.monotonic() - began_s)
                has_starved = len(arrivals_s) <= first
                seconds_until(lambda: len(arrivals_s) == len(commits_s), 0.05)
            delays_s = [end - start for start, end in zip(commits_s[first:], arrivals_s[first:], strict=True)]
            delay = (
                "until a pause"
                if has_starved
                else f"{statistics.median(delays_s):.2f} s | {max(delays_s):.2f} s"
            )
            print(
                f"| {code or 'this'} | {megabytes} MB | {mode} | {rate} | {delay}{' |' * has_starved} | {share:.1%} "
                f"| {(stored_bytes() - before_bytes) / len(delays_s):.0f} |",
                flush=True,
            )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--megabytes", type=int, nargs="+", default=[5, 50, 500])
    parser.add_argument("--seconds", type=float, default=30, help="the duration of each row")
    parser.add_argument("--against", metavar="DIR", help="another checkout")
    options = parser.parse_args()
    print("| Sender | File | Journal | Sales | Median delay | Longest | Share of a core | Bytes a sale |")
    print("|---|--:|---|---|--:|--:|--:|--:|")
    codes = [None, options.against] if options.against else [None]
    with tempfile.TemporaryDirectory() as home, three_nodes(Path(home)) as cluster:
        for megabytes, mode, code in product(options.megabytes, ("DELETE", "WAL"), codes):
            with (
                tempfile.TemporaryDirectory() as directory,
                closing(Bridges(cluster, Path(directory))) as bridges,
            ):
                measure(bridges, megabytes, mode, options.seconds, code)


if __name__ == "__main__":
    main()

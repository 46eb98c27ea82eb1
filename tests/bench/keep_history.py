"""Measures what the history of `sql keep` adds to the CPU time of a copy.

    python -m tests.bench.keep_history

Two copies follow one writer at the same time, and one of them has `--keep-history 0`.
"""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random

from ..e2e.bridges.keep import rows
from ..e2e.bridges.running import NODES, Bridges, pause_for, three_nodes
from .bridges import seconds_until
from .servers import cpu_s

ROWS = 100_000
SALE = "INSERT INTO sale (item, cents, note) VALUES (abs(random() % 999), abs(random() % 9999), 'card ' || random())"
WORKLOADS = {
    "400 new rows, one in each commit": (400, 0.03, SALE),
    "400 updates of a random row": (400, 0.03, "UPDATE sale SET cents = cents + 1 WHERE id = {id}"),
    "8 updates of every row": (8, 1.0, "UPDATE sale SET cents = cents + 1"),
}
"""The number of commits, the seconds between them, and the statement."""


def measure(bridges: Bridges) -> None:
    paths, rng = [bridges.directory / node / "app.db" for node in NODES], Random(0)
    with closing(sqlite3.connect(paths[0], isolation_level=None, timeout=60)) as database:
        database.executescript(
            "PRAGMA journal_mode=WAL; CREATE TABLE sale (id integer PRIMARY KEY, item, cents, note); BEGIN"
        )
        database.executemany(SALE, [()] * ROWS)
        database.execute("COMMIT")

        def wait_for_copies() -> None:
            query = "SELECT count(*), sum(cents) FROM sale"
            expected = database.execute(query).fetchall()
            seconds_until(lambda: all(rows(it, query) == expected for it in paths[1:]), 0.2)

        bridges.start("n1", "sql", "keep", paths[0], "--ttl", "1m").wait_for_output(" writes app.db")
        copies = [
            bridges.start(node, "sql", "keep", path, "--keep-history", age)
            for node, path, age in zip(NODES[1:], paths[1:], ("0", "7d"), strict=True)
        ]
        daemon = next(it["pid"] for it in bridges.cluster.nodes() if it["name"] == "n2")
        pids = [*(it.process.pid for it in copies), daemon]
        wait_for_copies()
        print("| Workload | Bridge without | Bridge with | Daemon | Added to the bridge | Added to both |")
        print("|---|--:|--:|--:|--:|--:|")
        for name, (commits, interval_s, statement) in WORKLOADS.items():
            before_s = list(map(cpu_s, pids))
            for _ in range(commits):
                database.execute(statement.format(id=rng.randint(1, ROWS)))
                pause_for(interval_s)
            wait_for_copies()
            without_s, with_s, daemon_s = (cpu_s(pid) - it for pid, it in zip(pids, before_s, strict=True))
            added_s = with_s - without_s
            print(
                f"| {name} | {without_s:.2f} s | {with_s:.2f} s | {daemon_s:.2f} s "
                f"| {added_s / without_s:.0%} | {added_s / (without_s + daemon_s):.0%} |"
            )


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        three_nodes(Path(directory, "home")) as cluster,
        closing(Bridges(cluster, Path(directory))) as bridges,
    ):
        measure(bridges)


if __name__ == "__main__":
    main()

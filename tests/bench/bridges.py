"""Measures the latency and CPU use of the file and SQL bridges on a local three-node cluster.

python -m tests.bench.bridges keep|keep-rollback|sync|files
"""

import argparse
import os
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

from ..e2e.bridges.files import EDITORS, contents
from ..e2e.bridges.keep import rows, write
from ..e2e.bridges.running import NODES, BridgeProcess, Bridges, pause_for, three_nodes
from ..e2e.bridges.sync import SCHEMA
from ..waiting import wait_until
from . import servers

TIMEOUT_S = 1200.0
CHANGES = 200
IDLE_S = 10.0
APPLICATIONS: list[sqlite3.Connection] = []
"""An open connection to each file of `sql keep`, which gives it a lasting WAL."""


def cpu_s(bridges: list[BridgeProcess]) -> float:
    return sum(servers.cpu_s(it.process.pid) for it in bridges)


def seconds_until(condition: Callable[[], object], interval_s: float = 0.002) -> float:
    began_s = time.monotonic()
    while not condition():
        assert time.monotonic() < began_s + TIMEOUT_S
        pause_for(interval_s)
    return time.monotonic() - began_s


def report_idle_cpu(bridges: Bridges) -> None:
    pause_for(6)
    before_s = [cpu_s([it]) for it in bridges.all]
    pause_for(IDLE_S)
    shares = ((cpu_s([it]) - before) / IDLE_S for it, before in zip(bridges.all, before_s, strict=True))
    print(f"  idle, of a core: {', '.join(f'{it:.2%}' for it in shares)}")


class SqlSetup(NamedTuple):
    """Running SQL bridges, their database files, and statements to update a numbered row and detect that."""

    name: str
    bridges: Bridges
    paths: list[Path]
    update_sql: str
    check_sql: str

    def change_row(self, number: int) -> tuple[float, float]:
        """Update a row. Return the seconds until the second node shows it, and the bridges' CPU seconds."""
        with (
            closing(sqlite3.connect(self.paths[0], isolation_level=None)) as one,
            closing(sqlite3.connect(self.paths[1])) as two,
        ):
            before_s = cpu_s(self.bridges.all)
            one.execute(self.update_sql, (number,))
            took_s = seconds_until(lambda: two.execute(self.check_sql, (number,)).fetchall())
            pause_for(0.03)
            return took_s, cpu_s(self.bridges.all) - before_s


def report_changes(subjects: list[SqlSetup]) -> None:
    """Print each setup's median latency and CPU time per change. Setups alternate so that noise hits all."""
    rounds = [[it.change_row(number) for it in subjects] for number in range(1, CHANGES + 1)]
    for subject, samples in zip(subjects, zip(*rounds, strict=True), strict=True):
        took_ms, cost_ms = (1000 * median(it) for it in zip(*samples, strict=True))
        print(
            f"{subject.name}: a changed row is seen after {took_ms:.0f} ms, for {cost_ms:.1f} ms of their CPU"
        )


def keep(bridges: Bridges, megabytes: int, *, has_wal: bool = True) -> SqlSetup:
    """Start `sql keep` on a database of the given size, whose pages compress to about half."""
    paths = [bridges.directory / node / "app.db" for node in NODES]
    write(
        paths[0],
        "CREATE TABLE t (id integer PRIMARY KEY, n, pad); WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1"
        f" FROM n WHERE i < {megabytes * 1000}) INSERT INTO t SELECT i, 0, hex(randomblob(490)) FROM n",
    )
    if has_wal:
        APPLICATIONS.append(application := sqlite3.connect(paths[0]))
        application.executescript("PRAGMA journal_mode=WAL; PRAGMA schema_version")
    for node, path in zip(NODES, paths, strict=True):
        bridges.start(node, "sql", "keep", path)
    first_s = seconds_until(lambda: all("copy of n1's" in it.output for it in bridges.all[1:]), 0.1)
    terms = bridges.all[0].output.count("n1 writes")
    print(
        f"{paths[0].stat().st_size / 1e6:.0f} MB: two first copies after {first_s:.1f} s, in {terms} term(s)"
    )
    pause_for(3)
    row = f"id = ?1 * {megabytes * 1000 // CHANGES}"
    return SqlSetup(
        f"{megabytes} MB",
        bridges,
        paths,
        f"UPDATE t SET n = 1 WHERE {row}",
        f"SELECT 1 FROM t WHERE n AND {row}",
    )


def report_failovers(bridges: Bridges) -> None:
    took_s = []
    for _ in range(5):
        writer = next(it for it in bridges.all if " writes " in it.output)
        pause_for(Random().random())
        writer.kill()
        others = [it for it in bridges.all if it is not writer]
        took_s.append(seconds_until(lambda some=others: any(" writes " in it.output for it in some)))
        writer.start()
        writer.wait_for_output("copy of", TIMEOUT_S)
    print(f"  takeover after kill -9: {median(took_s):.2f} s, at most {max(took_s):.2f} s")


def sync(bridges: Bridges, thousands: int) -> SqlSetup:
    paths = [bridges.directory / node / "stock.db" for node in NODES[:2]]
    for path in paths:
        write(path, SCHEMA)
    write(
        paths[0],
        f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {thousands * 1000})"
        " INSERT INTO item SELECT i, hex(randomblob(20)), 0 FROM n",
    )
    for path in paths:
        bridges.start(path.parent.name, "sql", "sync", path, "--table", "item")
    first_s = seconds_until(lambda: rows(paths[1], "SELECT count(*) FROM item") == [(thousands * 1000,)], 0.2)
    print(f"{thousands},000 rows: a first copy after {first_s:.1f} s")
    wait_until(lambda: not any(rows(it, "SELECT 1 FROM _pn_log LIMIT 1") for it in paths), TIMEOUT_S)
    row = "id = CAST(? AS text)"
    return SqlSetup(
        f"{thousands},000 rows",
        bridges,
        paths,
        f"UPDATE item SET amount = 1 WHERE {row}",
        f"SELECT 1 FROM item WHERE amount AND {row}",
    )


def files(bridges: Bridges, thousands: int) -> None:
    roots, rng = [bridges.directory / node / "etc" for node in NODES], Random(0)
    names = [f"{number % 100}/{number}.conf" for number in range(thousands * 1000)]
    for name in names:
        (roots[0] / name).parent.mkdir(parents=True, exist_ok=True)
        (roots[0] / name).write_bytes(os.urandom(1000))
    for node, root in zip(NODES, roots, strict=True):
        bridges.start(node, "files", root)
    first_s = seconds_until(lambda: all(len(list(it.glob("*/*.conf"))) == len(names) for it in roots), 1)
    print(f"{len(names)} files: two first copies after {first_s:.0f} s")
    wait_until(lambda: contents(roots[0]) == contents(roots[1]) == contents(roots[2]), TIMEOUT_S)
    pause_for(3)
    began_s, before_s = time.monotonic(), cpu_s(bridges.all)
    for number, name in enumerate(rng.sample(names, min(2000, len(names)))):
        pause_for(began_s + number * 60 / 2000 - time.monotonic())
        path = rng.choice(roots) / name
        rng.choice(EDITORS)(path, b"edit")
    share = (cpu_s(bridges.all) - before_s) / (time.monotonic() - began_s) / len(roots)
    last_s = seconds_until(lambda: all((it / name).read_bytes() == b"edit" for it in roots))
    wait_until(lambda: contents(roots[0]) == contents(roots[1]) == contents(roots[2]), TIMEOUT_S)
    edits = sum(content == b"edit" for _, content in contents(roots[0]).values())
    print(
        f"  2,000 changes a minute: {share:.0%} of a core each, the last one everywhere after {last_s:.2f} s"
    )
    print(f"  all equal, with {edits} edits and {len(list(roots[0].glob('*/*.conflict-*')))} conflicts")
    report_idle_cpu(bridges)


KINDS = {
    "keep": (keep, [10, 1000]),
    "keep-rollback": (partial(keep, has_wal=False), [5, 50]),
    "sync": (sync, [2, 20]),
    "files": (files, [10]),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.bridges", description=__doc__)
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("sizes", type=int, nargs="*", help="megabytes, or thousands of rows or files")
    options = parser.parse_args()
    measure, sizes = KINDS[options.kind]
    sys.stdout.reconfigure(line_buffering=True)
    with (
        tempfile.TemporaryDirectory() as directory,
        three_nodes(Path(directory, "home")) as cluster,
        ExitStack() as opened,
    ):
        made = (
            measure(opened.enter_context(closing(Bridges(cluster, Path(directory, str(it))))), it)
            for it in options.sizes or sizes
        )
        subjects = list(filter(None, made))
        report_changes(subjects)
        for subject in subjects:
            print(subject.name)
            report_idle_cpu(subject.bridges)
            if options.kind.startswith("keep"):
                report_failovers(subject.bridges)


if __name__ == "__main__":
    main()

"""A testbed in which applications write to a directory, a synchronized table and a kept database on two members."""

import json
import sqlite3
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from ...waiting import DEADLINE_S
from ..harness.daemons import environment
from .testbed import Testbed, await_none

HOSTS = "ac"
FILES, SYNC, KEEP = "uploads", "stock.db", "app.db"
"""The places that are replicated. Each is a path on every host, and the name of its keyspace."""
COMMANDS = {FILES: ("files",), SYNC: ("sql", "sync", "--table", "t"), KEEP: ("sql", "keep")}


class BridgedTestbed(Testbed):
    """Runs all three bridges on each of `HOSTS`. Applications add an item to each place whenever keys are written.

    An item is a file or a row. None is ever changed or removed, so a place that lacks one after a claim also
    lacked it during the claim.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.coordinated += ["locks", KEEP]
        self.written: dict[str, set[str]] = {host: set() for host in HOSTS}
        """The items that each host has added to its directory and its table."""
        self.settled: set[str] = set()
        """The items that every place had before the fault began."""
        self.disturbed: set[str] = set()
        """The members that have been down or cut off, so that the reports of their bridges may have expired."""
        self._bridges: dict[tuple[str, str], subprocess.Popen[bytes]] = {}

    def form(self) -> None:
        super().form()
        for host in HOSTS:
            self.path(host, FILES).mkdir(parents=True)
            self._execute(host, SYNC, "CREATE TABLE t (id text PRIMARY KEY)")
        self._execute("a", KEEP, "PRAGMA journal_mode = WAL; CREATE TABLE t (id text PRIMARY KEY)")
        self.add_items()
        for host in HOSTS:
            for place in COMMANDS:
                self._run_bridge(host, place)
        await_none(self.differences, "the first copies")
        self.settled = self.items("a", KEEP)
        self.settle()
        self.disturbed.clear()

    def write(self, names: Iterable[str], *arguments: Any, **options: Any) -> None:
        if self._bridges:
            self.add_items()
        super().write(names, *arguments, **options)

    def start(self, names: Iterable[str]) -> None:
        self.disturbed |= {*names}
        super().start(names)
        self.supervise()

    def resume(self, name: str) -> None:
        self.disturbed.add(name)
        super().resume(name)

    def cut(self, names: str, others: str) -> None:
        self.disturbed |= {*names, *others}
        super().cut(names, others)

    def supervise(self) -> None:
        """Restart the bridges that have exited, as one does when its daemon loses its directory."""
        for (host, place), process in list(self._bridges.items()):
            assert "Traceback" not in (log := self.path(host, f"{place}.log").read_text()), log
            if process.poll() is not None and host in self.truth.running:
                self._run_bridge(host, place)

    def add_items(self) -> None:
        """Add an item on each host, whether or not its daemon runs. A standby's database is not writable."""
        for host in HOSTS:
            item = f"{host}{len(self.written[host])}"
            (self.path(host, FILES) / item).write_text(item)
            self._execute(host, SYNC, f"INSERT INTO t VALUES ('{item}')")
            self.written[host].add(item)
            try:
                self._execute(host, KEEP, f"INSERT INTO t VALUES ('{item}')", mode="rw")
            except sqlite3.OperationalError as error:
                assert error.sqlite_errorname in ("SQLITE_READONLY", "SQLITE_CANTOPEN"), error

    def path(self, host: str, place: str) -> Path:
        return self.home / f"machine-{host}" / place

    def items(self, host: str, place: str) -> set[str]:
        """Return the items that an application finds in a place. A file counts only with its whole content."""
        path = self.path(host, place)
        if place == FILES:
            names = {*(it.name for it in path.iterdir())} & set().union(*self.written.values())
            return {it for it in names if (path / it).read_text() == it}
        if not path.exists():
            return set()
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=DEADLINE_S)) as database:
            has_table = database.execute("SELECT 1 FROM sqlite_schema WHERE name = 't'").fetchall()
            return {it for (it,) in database.execute("SELECT id FROM t")} if has_table else set()

    def stored(self, name: str, place: str) -> set[str]:
        """Return the items of the directory or the table that a member's daemon has received."""
        keys = self.listing(name, place) or set()
        return keys if place == FILES else {json.loads(it)[1] for it in keys if it.startswith('["t",')}

    def differences(self) -> dict[tuple[str, str], set[str]]:
        """Return the items that each place lacks. A failover of `sql keep` may lose those that were not settled."""
        written = set[str]().union(*self.written.values())
        kept = self.settled.union(*(self.items(host, KEEP) for host in HOSTS))
        lacking = {
            (host, place): (kept if place == KEEP else written) - self.items(host, place)
            for host in HOSTS
            for place in COMMANDS
        }
        return {where: items for where, items in lacking.items() if items}

    def _execute(self, host: str, place: str, script: str, mode: str = "rwc") -> None:
        uri = f"file:{self.path(host, place)}?mode={mode}"
        with closing(sqlite3.connect(uri, uri=True, timeout=DEADLINE_S)) as database:
            database.executescript(script)

    def _run_bridge(self, host: str, place: str) -> None:
        arguments = ("--node", host, *COMMANDS[place], self.path(host, place), "--keyspace", place)
        with self.path(host, f"{place}.log").open("a") as log:
            process = self._bridges[host, place] = subprocess.Popen(
                [sys.executable, "-P", "-m", "peernode", *arguments],
                env=environment(self.home),
                stdout=log,
                stderr=log,
            )
        self.resources.enter_context(process)
        self.resources.callback(process.kill)

"""python -m tests.e2e.bridges.sync: random schedules of faults for `sql sync`, with PostgreSQL at one end of each
second.

Three applications write. Each write has a mark of its own, and notes which one it has replaced. After a calm all
databases are equal and nothing is sent any more; each mark is shown, was replaced by a write that had seen it, or is
listed.
"""

from __future__ import annotations

import json
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from .keep import stirring
from .postgres import Postgres, driver, postgres
from .running import NODES, Bridges, Running, main, working

SCHEMA = "CREATE TABLE item (id text PRIMARY KEY, mark text NOT NULL, amount int)"
ADDED = "ALTER TABLE item ADD COLUMN colour text DEFAULT 'red'"
REBUILT = """CREATE TABLE new__item (id text PRIMARY KEY, mark text NOT NULL, amount int, colour text NOT NULL);
INSERT INTO new__item SELECT id, mark, amount, 'red' FROM item;
DROP TABLE item; ALTER TABLE new__item RENAME TO item"""
"""As Django and Alembic do it."""


class Database:
    """A SQLite file or a database of PostgreSQL, as an application has it."""

    def __init__(self, address: str | Path) -> None:
        self.address, self.is_file = str(address), isinstance(address, Path)
        self._connection: Any = (
            sqlite3.connect(address, isolation_level=None, timeout=20, check_same_thread=False)
            if self.is_file
            else driver().connect(self.address, autocommit=True)
        )

    def __call__(self, sql: str, *arguments: object) -> list[tuple]:
        cursor = (
            self._connection.execute(sql, arguments)
            if self.is_file
            else self._connection.execute(sql.replace("?", "%s"), arguments or None)
        )
        return cursor.fetchall() if cursor.description else []

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self("BEGIN IMMEDIATE" if self.is_file else "BEGIN ISOLATION LEVEL REPEATABLE READ")
        try:
            yield
            self("COMMIT")
        except BaseException:
            self("ROLLBACK")
            raise

    def script(self, statements: str) -> None:
        with self.transaction():
            for sql in statements.split(";\n") if "TRIGGER" in statements else statements.split(";"):
                self(sql)

    def restore(self, backup: Path) -> None:
        with closing(sqlite3.connect(backup)) as source:
            source.backup(self._connection)

    def close(self) -> None:
        self._connection.close()


class Application:
    def __init__(self, database: Database, name: str, rng: Random) -> None:
        self.database, self._name, self._rng = database, name, rng
        self.written: list[str] = []
        self.replaced: set[str] = set()
        self.forgotten: set[str] = set()
        """What it has written or listed between a backup and its restore."""
        self.lock, self.is_migrated = threading.Lock(), False

    def write(self) -> None:
        rng, run, written, replaced = self._rng, self.database, [], []
        try:
            with self.lock, run.transaction():
                for key in sorted({f"k{rng.randrange(12)}" for _ in range(rng.randint(1, 4))}):
                    mark, before = (
                        f"{self._name}-{rng.random()}",
                        run("SELECT mark FROM item WHERE id = ?", key),
                    )
                    replaced += [it for (it,) in before]
                    if before and rng.random() < 0.2:
                        run("DELETE FROM item WHERE id = ?", key)
                        continue
                    if before:
                        run("UPDATE item SET mark = ?, amount = amount + 1 WHERE id = ?", mark, key)
                    else:
                        run(
                            "INSERT INTO item VALUES (?, ?, 0" + ", 'red'" * self.is_migrated + ")", key, mark
                        )
                    if self.is_migrated and rng.random() < 0.3:
                        run("UPDATE item SET colour = ? WHERE id = ?", f"c{rng.random()}", key)
                    written.append(mark)
        except (driver().errors.SerializationFailure, driver().errors.UniqueViolation):
            return
        self.written += written
        self.replaced.update(replaced)

    def migrate(self) -> None:
        with self.lock:
            if not self.is_migrated:
                lock = (
                    "" if self.database.is_file else "LOCK TABLE item;"
                )  # else it drops what others write meanwhile
                self.database.script(lock + self._rng.choice((ADDED, REBUILT)))
                self.is_migrated = True

    def listed(self) -> set[str]:
        found = (json.loads(it) for (it,) in self.database("SELECT lost FROM _pn_conflicts"))
        return {it["mark"] for it in found if it}


def play(server: Postgres, bridges: Bridges, seed: int, changes: tuple[str, ...] = ()) -> str:
    rng, addresses = Random(seed), [bridges.folder / node / "stock.db" for node in NODES]
    addresses[2] = server.database() if seed % 2 else addresses[2]
    apps = {
        node: Application(Database(it), node, Random(rng.random()))
        for node, it in zip(NODES, addresses, strict=True)
    }
    policy = rng.choice(("last", "first"))

    def restore(it: Running) -> None:
        """A backup, some more writes, and the backup again; with its bridge running or not."""
        app, backup = apps[it.node], bridges.folder / "backup.db"
        if app.database.is_file and "syncing" in it.said:
            with app.lock:
                backup.unlink(missing_ok=True)
                app.database("VACUUM INTO ?", str(backup))
                count = len(app.written)
            threading.Event().wait(0.4)
            with app.lock:
                rng.random() < 0.5 and it.kill()
                app.forgotten |= {*app.written[count:], *app.listed()}
                app.database.restore(backup)

    def is_equal() -> bool:
        if not all("syncing" in it.said for it in bridges.all):
            return False
        found = [
            (sorted(it.database("SELECT * FROM item")), it.database("SELECT * FROM _pn_log"))
            for it in apps.values()
        ]
        digests.append({node.status()["digest"] for node in nodes})
        return (
            all(it == (found[0][0], []) for it in found)
            and len(digests[-1]) == 1
            and digests[-1] == digests[-2]
        )

    try:
        for node, app in apps.items():
            app.database.script(SCHEMA)
            app.write()
            bridges.start(
                node,
                "sql",
                "sync",
                app.database.address,
                "--table",
                "item",
                "--policy",
                policy,
                changes=("crashes", *changes),
            )
        with stirring(), working(*(it.write for it in apps.values()), pause_s=0.05):
            faults = bridges.shake(
                rng, 4, 1.0, {"migration": lambda it: apps[it.node].migrate(), "restore": restore}
            )
        if any(it.is_migrated for it in apps.values()):
            for app in apps.values():
                app.migrate()
        nodes, digests = bridges.cluster.clients(*NODES), [set()]
        bridges.settle(is_equal, "equal tables, and no echo")
        written = {mark for it in apps.values() for mark in it.written}
        listed = {mark for it in apps.values() for mark in it.listed()}
        lost = written - listed - {mark for (mark,) in apps["n1"].database("SELECT mark FROM item")}
        lost -= {mark for it in apps.values() for mark in it.replaced | it.forgotten}
        assert set() == lost, f"writes were lost unlisted: {lost} after {faults}"
    finally:
        for app in apps.values():
            app.database.close()
    return f"{len(written)} writes, {len(listed)} listed; {policy}; {faults}"


if __name__ == "__main__":
    with postgres() as running:
        main(__doc__, partial(play, running))

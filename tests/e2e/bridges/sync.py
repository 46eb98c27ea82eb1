"""Run random fault schedules against `sql sync`. With an odd seed, one of the databases is PostgreSQL.

    python -m tests.e2e.bridges.sync

Three applications write. Each write stores a unique string, its mark, and records the mark that it overwrote.
Meanwhile, simulated administrators migrate and restore the databases, make them reject rows, and write with
triggers disabled. The invariants are:

- After the faults stop, all databases are equal and the bridges stop sending.
- Each mark is in the table, was overwritten by a write that had seen it, or is listed as a conflict.
- Whenever `sql status` reports a database as synced, its rows match those in its daemon.
"""

import json
import sqlite3
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from peernode.bridges.sql_sync import operator_commands, verify
from peernode.bridges.version_store import VersionStore
from peernode.client import Client, PeernodeError

from ...waiting import wait_until
from .keep import chaos_enabled
from .postgres import MAINTENANCE, Postgres, driver, postgres
from .running import NODES, TIMEOUT_S, BridgeProcess, Bridges, main, repeating

SCHEMA = "CREATE TABLE item (id text PRIMARY KEY, mark text NOT NULL, amount int)"
ADDED = "ALTER TABLE item ADD COLUMN colour text DEFAULT 'red'"
REBUILT = """CREATE TABLE new__item (id text PRIMARY KEY, mark text NOT NULL, amount int, colour text NOT NULL);
INSERT INTO new__item SELECT id, mark, amount, 'red' FROM item;
DROP TABLE item; ALTER TABLE new__item RENAME TO item"""
"""A migration that adds a column by rebuilding the table, as Django and Alembic do."""
RESTORES = ("cp", "mv", "tar", ".restore")


class Database:
    """An application's connection to a SQLite file or a PostgreSQL database."""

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

    @contextmanager
    def without_triggers(self) -> Iterator[None]:
        """Disable the triggers of `item` for a part of a transaction. In SQLite the schema stays unchanged."""
        if not self.is_file:
            modes = self(
                "SELECT tgname, tgenabled FROM pg_trigger WHERE tgrelid = 'item'::regclass AND NOT tgisinternal"
            )
            self("ALTER TABLE item DISABLE TRIGGER USER")
            yield
            for name, mode in modes:
                self(f"ALTER TABLE item ENABLE {'ALWAYS' if mode == 'A' else ''} TRIGGER {name}")
        elif self("SELECT 1 FROM sqlite_master WHERE name = '_pn_log'"):
            ((last,),) = self("SELECT coalesce(max(n), 0) FROM _pn_log")
            yield
            self("DELETE FROM _pn_log WHERE n > ?", last)
        else:
            yield

    def unlogged(self, statements: str) -> None:
        with self.transaction(), self.without_triggers():
            for sql in statements.split(";"):
                self(sql)

    def restore(self, backup: Path) -> None:
        with closing(sqlite3.connect(backup)) as source:
            source.backup(self._connection)

    def close(self) -> None:
        self._connection.close()


def restore_file(backup: Path, path: Path, method: str) -> None:
    """Replace a SQLite file with a backup, using one of the methods in `RESTORES`."""
    if method == ".restore":
        with closing(Database(path)) as database:
            database.restore(backup)
    elif method == "tar":
        rename = f"s/.*/{path.name}/"
        archive = subprocess.check_output(["tar", "cC", backup.parent, "--transform", rename, backup.name])
        subprocess.run(["tar", "xC", path.parent], input=archive, check=True)
    else:
        subprocess.run([method, backup, path], check=True)


class Application:
    def __init__(self, database: Database, name: str, rng: Random) -> None:
        self.database, self._name, self._rng = database, name, rng
        self.written: list[str] = []
        self.replaced: set[str] = set()
        self.forgotten: set[str] = set()
        """Values that a restore may have destroyed: writes since the backup, and entries of the conflict table."""
        self.lock, self.is_migrated = threading.Lock(), False

    def write(self, *, is_logged: bool = True) -> None:
        with self.lock:  # a restore replaces the connection
            self._write(is_logged=is_logged)

    def _write(self, *, is_logged: bool) -> None:
        rng, run, written, replaced = self._rng, self.database, [], []
        try:
            with run.transaction(), nullcontext() if is_logged else run.without_triggers():
                for key in sorted({f"k{rng.randrange(12)}" for _ in range(rng.randint(1, 4))}):
                    mark, before = (
                        f"{self._name}-{rng.random()}",
                        run("SELECT mark FROM item WHERE id = ?", key),
                    )
                    replaced += [it for (it,) in before]
                    if before and is_logged and rng.random() < 0.2:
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
        except (
            driver().errors.SerializationFailure,
            driver().errors.DeadlockDetected,
            driver().errors.UniqueViolation,
        ):
            return
        self.written += written
        self.replaced.update(replaced)

    def migrate(self) -> None:
        with self.lock:
            if not self.is_migrated:
                lock = (
                    "" if self.database.is_file else "LOCK TABLE item;"
                )  # without the lock, a rebuild loses concurrent writes
                self.database.script(lock + self._rng.choice((ADDED, REBUILT)))
                self.is_migrated = True

    def maintain(self) -> None:
        """Rewrite the PostgreSQL table, or add an unsynchronized child table. Do nothing for SQLite.

        The migration runs first, because it could not drop the table once a child table references it.
        """
        if not self.database.is_file:
            self.migrate()
            with self.lock:
                self.database.script(f"LOCK TABLE item; {self._rng.choice(MAINTENANCE)}")

    def has_dangling_rows(self) -> bool:
        return (
            not self.database.is_file
            and self.database("SELECT to_regclass('part')") != [(None,)]
            and bool(self.database("SELECT item FROM part EXCEPT SELECT id FROM item"))
        )

    def reject(self) -> None:
        """Make the database refuse a third of the other applications' rows, in a way that fails their whole batch."""
        condition = f"new.mark NOT LIKE '{self._name}-%' AND substr(new.mark, 9, 1) IN ('0', '1', '2')"
        with self.lock, self.database.transaction():
            self.database("SELECT 1" if self.database.is_file else "LOCK TABLE item")
            if self.database.is_file:
                for event in ("insert", "update"):
                    method = self._rng.choice(("IGNORE", "ROLLBACK, 'no'"))
                    self.database(
                        f"CREATE TRIGGER IF NOT EXISTS picky_{event} BEFORE {event} ON item WHEN {condition}"
                        f" BEGIN SELECT RAISE({method}); END"
                    )
            else:  # these values are too long for an index
                self.database(
                    "CREATE INDEX IF NOT EXISTS picky ON item (repeat(mark, CASE"
                    f" WHEN {condition.replace('new.', '')}"
                    " THEN 100000 ELSE 1 END)) WHERE mark NOT IN ("
                    + ", ".join(["''", *(f"'{it}'" for (it,) in self.database("SELECT mark FROM item"))])
                    + ")"
                )

    def accept(self) -> None:
        with self.lock:
            for it in ("TRIGGER", "picky_insert"), ("TRIGGER", "picky_update"), ("INDEX", "picky"):
                if self.database.is_file or it[0] == "INDEX":
                    self.database("DROP {} IF EXISTS {}".format(*it))

    def listed(self) -> set[str]:
        results = (json.loads(it) for (it,) in self.database("SELECT lost FROM _pn_conflicts"))
        return {it["mark"] for it in results if it}


def check_status(node: Client, keyspace: str, app: Application) -> bool:
    """Return whether `sql status` lists no row as differing. If so, an independent comparison must agree."""

    def contents() -> tuple[dict[str, str], dict[str, set[str | None]]]:
        keys = [f"k{it}" for it in range(12)]
        stored = VersionStore(node, keyspace, bool).read(f'["item","{it}"]'.encode() for it in keys).values()
        marks = ({it.body[0] and it.body[0]["mark"] for it in row.versions} or {None} for row in stored)
        return dict(app.database("SELECT id, mark FROM item")), dict(zip(keys, marks, strict=True))

    with (
        app.lock,
        suppress(PeernodeError),
        operator_commands.connected(address := app.database.address) as backend,
    ):
        rows, stored = contents()
        results = verify.status(backend, address, lambda: nullcontext(node), with_synced=False)
        if all(it["status"] == "conflict" for it in results) and (rows, stored) == contents():
            differing = [key for key, marks in stored.items() if rows.get(key) not in marks]
            assert not differing, f"the status says synced, but {differing} differ in {address}"
            return True
    return False


def play(server: Postgres, bridges: Bridges, seed: int, changes: tuple[str, ...] = ()) -> str:
    rng, addresses = Random(seed), [bridges.directory / node / "stock.db" for node in NODES]
    addresses[2] = server.database() if seed % 2 else addresses[2]
    apps = {
        node: Application(Database(it), node, Random(rng.random()))
        for node, it in zip(NODES, addresses, strict=True)
    }
    policy = rng.choice(("last", "first"))

    def restore(it: BridgeProcess) -> None:
        """Back up a SQLite file, allow more writes, then restore it with its bridge running or killed."""
        app, backup = apps[it.node], bridges.directory / "backup.db"
        if app.database.is_file and "syncing" in it.output:
            with app.lock:
                backup.unlink(missing_ok=True)
                app.database("VACUUM INTO ?", str(backup))
                count = len(app.written)
            threading.Event().wait(0.4)
            with app.lock:
                method, path = rng.choice(RESTORES), Path(app.database.address)
                if method != ".restore" or rng.random() < 0.5:
                    it.kill()
                app.forgotten |= {*app.written[count:], *app.listed()}
                app.database.close()  # as the last connection, this removes the WAL
                restore_file(backup, path, method)
                app.database = Database(path)

    def ask_status(it: BridgeProcess) -> None:
        with bridges.cluster.connect(it.node) as node:
            check_status(node, bridges.keyspace, apps[it.node])

    def write_unlogged(it: BridgeProcess) -> None:
        apps[it.node].write(is_logged=False)
        ask_status(it)

    actions = {
        "migration": lambda it: apps[it.node].migrate(),
        "maintenance": lambda _: apps["n3"].maintain(),
        "restore": restore,
        "rejection": lambda it: apps[it.node].reject(),
        "unlogged": write_unlogged,
        "status": ask_status,
    }

    def is_equal() -> bool:
        if not all("syncing" in it.output for it in bridges.all):
            return False
        results = [
            (sorted(it.database("SELECT * FROM item")), it.database("SELECT * FROM _pn_log"))
            for it in apps.values()
        ]
        digests.append({node.status()["digest"] for node in nodes})
        return (
            all(it == (results[0][0], []) for it in results)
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
                changes=("crashes", "audits_often", *changes),
            )
        with chaos_enabled(), repeating(*(it.write for it in apps.values()), pause_s=0.05):
            faults = bridges.inject_faults(rng, 5, 1.0, actions)
        for it in bridges.all:
            ask_status(it)
            apps[it.node].accept()
        if any(it.is_migrated for it in apps.values()):
            for app in apps.values():
                app.migrate()
        nodes, digests = bridges.cluster.clients(*NODES), [set()]
        bridges.settle(is_equal, "equal tables, and no echo")
        for node, app in zip(nodes, apps.values(), strict=True):
            wait_until(partial(check_status, node, bridges.keyspace, app), TIMEOUT_S, "the status synced")
        assert not apps["n3"].has_dangling_rows(), f"a delete has not cascaded after {faults}"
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

"""Two synchronized SQLite files for the tests of `sql sync`."""

import json
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from ...waiting import wait_until
from .running import TIMEOUT_S, Bridges
from .sync import SCHEMA, Database


class SqliteFile:
    """A SQLite file that is open only during a statement, so that a test can replace it as an administrator would."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __call__(self, sql: str, *arguments: object) -> list[tuple]:
        with closing(Database(self.path)) as database:
            return database(sql, *arguments)

    def script(self, statements: str) -> None:
        with closing(Database(self.path)) as database:
            database.script(statements)

    def wait_for_rows(self, sql: str, expected: list[tuple]) -> None:
        def is_shown() -> bool:
            with suppress(
                sqlite3.OperationalError
            ):  # a restored file may lack the bridge's tables for a moment
                return self(sql) == expected
            return False

        wait_until(is_shown, TIMEOUT_S, f"{str(expected)[:200]} from {sql} in {self.path}")

    def has(self, **marks: str) -> None:
        """Wait until `item` has exactly these rows and the change log is empty."""
        self.wait_for_rows("SELECT id, mark FROM item ORDER BY id", sorted(marks.items()))
        self.wait_for_rows("SELECT * FROM _pn_log", [])

    def unlogged(self, statements: str) -> None:
        """Run statements that no trigger sees, as `.dbconfig enable_trigger off` does in SQLite's shell."""
        with closing(Database(self.path)) as database:
            database.unlogged(statements)

    def backup(self, name: str = "backup.db") -> Path:
        with (
            closing(sqlite3.connect(self.path)) as source,
            closing(sqlite3.connect(self.path.with_name(name))) as copy,
        ):
            source.backup(copy)
        return self.path.with_name(name)

    def put(self, **marks: str) -> None:
        self(
            "INSERT OR REPLACE INTO item (id, mark) VALUES " + ", ".join(["(?, ?)"] * len(marks)),
            *(it for pair in marks.items() for it in pair),
        )


def start_pair(
    bridges: Bridges, *options: str, second: str = SCHEMA, change: str = "audits_often"
) -> tuple[SqliteFile, SqliteFile]:
    """Create a file on n1 and one with the schema `second` on n2, and start their bridges."""
    files = SqliteFile(bridges.directory / "n1/a.db"), SqliteFile(bridges.directory / "n2/b.db")
    for node, file, schema in zip(("n1", "n2"), files, (SCHEMA, second), strict=True):
        file.script(schema)
        bridges.start(node, "sql", "sync", file.path, "--table", "item", *options, changes=(change,))
    for bridge in bridges.all:
        bridge.wait_for_output("syncing item")
    return files


def status_labels(bridges: Bridges, file: SqliteFile) -> dict[str, str]:
    """Return the result of `statuses` without the reasons."""
    return {key: label for key, (label, _) in statuses(bridges, file).items()}


def statuses(bridges: Bridges, file: SqliteFile) -> dict[str, tuple[str, str]]:
    """Return the status and the reason of each key that `sql status FILE` lists."""
    listed = json.loads(bridges.command("sql", "status", file.path, "--json").stdout)
    return {"".join(it["key"]): (it["status"], it["why"]) for it in listed}

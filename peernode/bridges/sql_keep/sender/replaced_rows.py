"""Saves the rows that were changed or removed in a sender's database while `sql keep --send-only` was not running.

Ordinary updates and a restored backup can result in identical files. In either case, only these rows can have been
lost. They are few, so the rows saved at many starts of the command can be kept.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from ....system.atomic_files import sync_directory

KEPT_BYTES_MAX = 16 << 20
"""The limit on the total size of the `rows-*.db` files saved earlier. The oldest files beyond it are deleted."""


def keep_replaced_rows(database: Path, earlier: Path, temporary: Path) -> Path | None:
    """Save the rows of `earlier` that `database` lacks, in a new database next to `temporary`, and return its path.

    Returns None if there are no such rows. Raises OSError and sqlite3.Error.
    """
    directory = temporary.parent
    try:
        if not _write_rows(database, earlier, temporary):
            return None
        stem, total = time.strftime("rows-%Y%m%d-%H%M%S", time.gmtime()), 0
        for path in sorted(directory.glob("rows-*.db"), reverse=True):
            if (total := total + path.stat().st_size) > KEPT_BYTES_MAX:
                path.unlink()
        names = (directory / f"{stem}-{it}.db" for it in count(1))
        path = temporary.rename(next(it for it in names if not it.exists()))
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(directory)
    return path


def _write_rows(database: Path, earlier: Path, target: Path) -> bool:
    target.touch(0o600)
    with closing(sqlite3.connect(target.as_uri(), uri=True, isolation_level=None)) as connection:
        # The schema may come from a newer SQLite.
        connection.executescript("PRAGMA journal_mode=MEMORY; PRAGMA writable_schema=ON")
        for name, path in ("old", earlier), ("new", database):
            connection.execute(f"ATTACH ? AS {name}", [f"{path.as_uri()}?immutable=1"])
        query = "SELECT name FROM old.sqlite_master WHERE type = 'table' AND rootpage AND name NOT GLOB 'sqlite_*'"
        connection.execute("BEGIN")
        for (name,) in connection.execute(query).fetchall():
            rows = _lacking_rows_query(connection, table := _quoted(name))
            if connection.execute(f"{rows} LIMIT 1").fetchall():
                connection.execute(f"CREATE TABLE main.{table} AS {rows}")
        connection.execute("COMMIT")
        return bool(connection.execute("SELECT 1 FROM main.sqlite_master").fetchall())


def _lacking_rows_query(connection: sqlite3.Connection, table: str) -> str:
    """Return a query for the rows of `table` that the attached database `old` has and `new` lacks.

    It selects all rows if `new` lacks the table or one of its columns.
    """
    everything = f"SELECT * FROM old.{table} AS o"
    columns = [_quoted(it[0]) for it in connection.execute(f"{everything} LIMIT 0").description]
    new, old, exact = (", ".join(map(it.format, columns)) for it in ("n.{}", "o.{}", "o.{} COLLATE BINARY"))
    for lookup in "n._rowid_ = o._rowid_", f"({new}) IS ({old})":  # the second is for WITHOUT ROWID
        match = f"SELECT 1 FROM new.{table} AS n WHERE {lookup} AND ({new}) IS ({exact})"
        with suppress(sqlite3.OperationalError):
            connection.execute(f"{everything} WHERE NOT EXISTS ({match}) LIMIT 0")
            return f"{everything} WHERE NOT EXISTS ({match})"
    return everything


def _quoted(name: str) -> str:
    return '"{}"'.format(name.replace('"', '""'))

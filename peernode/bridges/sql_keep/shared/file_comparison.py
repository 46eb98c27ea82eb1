"""Compares the rows of a database file with those of the cluster's version, which that file is about to replace."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

TABLES = """
    SELECT name FROM sqlite_master AS listed WHERE type = 'table' AND rootpage AND name NOT GLOB 'sqlite_*'
    AND NOT EXISTS (
        SELECT 1 FROM sqlite_master WHERE type = 'table' AND NOT rootpage
        AND listed.name IN (name || '_data', name || '_idx', name || '_segments', name || '_segdir')
    )
"""
"""A query for the tables with the application's rows. A full-text index loses rows when it is optimized."""


def describe_lost_rows(database: Path, earlier: Path) -> str:
    """Describe the table that has lost the most rows since an `earlier` version, of those that have lost over half.

    Returns "" if there is none. A missing table has lost nothing if a new one has all its rows. A table that is too
    damaged to be counted is left to the check of the copies.
    """
    old, new = _row_counts(earlier), _row_counts(database)
    added = new.keys() - old.keys()
    losses = [
        (before - after, name, before, after)
        for name, before in old.items()
        if before and (after := new.get(name, 0)) is not None and 2 * after < before
        if name in new or not any(_has_rows(database, other, earlier, name) for other in added)
    ]
    return "the table {1} has {3} rows instead of {2}".format(*max(losses)) if losses else ""


def has_all_rows(database: Path, earlier: Path, *, allows_updates: bool = True) -> bool:
    """Return whether each table still has each of its rows in an `earlier` version.

    With `allows_updates`, an equal number of rows is enough, although they may be other rows.
    """
    counts = _row_counts(database)
    return all(
        (allows_updates and count is not None and counts.get(name) == count)
        or _has_rows(database, name, earlier, name)
        for name, count in _row_counts(earlier).items()
    )


def _has_rows(database: Path, table: str, earlier: Path, earlier_table: str) -> bool:
    """Return whether a table has all rows of an earlier one, in their order. A renamed one may have more columns."""
    with (
        suppress(sqlite3.DatabaseError),
        closing(_connect(database)) as new,
        closing(_connect(earlier)) as old,
    ):
        rows = old.execute(f"SELECT * {_source(earlier_table)}")
        width = len(rows.description) if table != earlier_table else None
        remaining = (row[:width] for row in new.execute(f"SELECT * {_source(table)}"))
        return all(row in remaining for row in rows)
    return False


def _row_counts(database: Path) -> dict[str, int | None]:
    """Return the number of rows in each table, or None for a table that SQLite cannot read."""
    counts: dict[str, int | None] = {}
    with suppress(sqlite3.DatabaseError), closing(_connect(database)) as connection:
        for (encoded,) in connection.execute(TABLES).fetchall():
            counts[name := encoded.decode(errors="replace")] = None
            with suppress(sqlite3.DatabaseError):
                (counts[name],) = connection.execute(f"SELECT count(*) {_source(name)}").fetchone()
    return counts


def _source(table: str) -> str:
    return 'FROM "{}" NOT INDEXED'.format(table.replace('"', '""'))


def _connect(database: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)
    connection.text_factory = bytes  # text need not be valid UTF-8
    connection.execute("PRAGMA writable_schema=ON")  # the schema may come from a newer SQLite
    return connection

"""Decides whether a user's SQLite database is damaged, from the findings of `PRAGMA integrity_check`.

That check also judges values, and reports sound files: 3.45.1 after `ADD COLUMN vat REAL NOT NULL DEFAULT 0.19`,
3.40.1 for some `WITHOUT ROWID` tables, and every version for an index on a function that the application has
redefined. Only these therefore count: `SQLITE_CORRUPT`, a finding about the b-trees, an index of the wrong size, and
a row that is missing from an index whose entries depend on no function or collation.
"""

import sqlite3
import time
from collections.abc import Callable, Container
from contextlib import closing
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

CHECK_S_MIN, CHECKED_BYTES_PER_S = 20.0, 250_000
"""A check is given up after `CHECK_S_MIN`, plus the time to read the file at this rate."""
VALUE_BYTES_MAX = 64 << 20
"""The largest value that a check computes or loads, because an expression in the schema can be of any size."""
STEPS_PER_POLL = 100_000
"""How many instructions SQLite runs between two chances to interrupt it, which takes a few milliseconds."""
ALL_FINDINGS = 2**31 - 1

# Parts of SQLite's findings, which have no codes.
TREE_HEADING = "*** in database"
WRONG_COUNT = "wrong # of entries in index"
MISSING_ROW = " missing from index "
UNUSED_PAGE = "never used"

ZEROS_IN_SCHEMA = "SELECT 1 FROM sqlite_master WHERE CAST(sql AS BLOB) != CAST(substr(sql, 1) AS BLOB)"
"""Finds a statement with a NUL character, at which `substr` stops."""
PLAIN_INDEXES = """
    SELECT list.name FROM (SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage) AS owner,
    pragma_index_list(owner.name) AS list WHERE NOT list.partial AND NOT EXISTS (
        SELECT 1 FROM pragma_index_xinfo(list.name) AS part WHERE part.cid = -2 OR upper(part.coll) != 'BINARY'
        OR part.cid IN (SELECT cid FROM pragma_table_xinfo(owner.name) WHERE hidden))
"""
"""Finds the indexes of whole tables that have no expression, generated column or collation."""


class Verdict(StrEnum):
    """Whether a database is damaged. It is unchecked if SQLite found no damage, but could not examine all of it."""

    SOUND = "sound"
    DAMAGED = "damaged"
    UNCHECKED = "unchecked"


class Judgement(NamedTuple):
    """A verdict with SQLite's reason. A check that was interrupted, or could not read the file, is not finished."""

    verdict: Verdict
    reason: str = ""
    is_finished: bool = True


def open_for_check(path: Path, *, is_unused: bool = False) -> sqlite3.Connection:
    """Open a database read-only for `judge`, which another thread may call. Raises sqlite3.Error.

    A file that `is_unused` by any program is read without locks, so that no WAL is left beside it.
    """
    uri = f"{path.absolute().as_uri()}?mode=ro&immutable={is_unused:d}"
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)


def judge_file(path: Path, is_cancelled: Callable[[], bool] = bool, *, is_unused: bool = False) -> Judgement:
    """Check the database at `path`, as `judge` does. Raises OSError and sqlite3.Error if it cannot be opened."""
    with closing(open_for_check(path, is_unused=is_unused)) as connection:
        return judge(connection, path.stat().st_size, is_cancelled)


def judge(connection: sqlite3.Connection, size: int, is_cancelled: Callable[[], bool] = bool) -> Judgement:
    """Check a database of about `size` bytes, through a connection that serves no other purpose afterwards."""
    until_s = time.monotonic() + CHECK_S_MIN + size / CHECKED_BYTES_PER_S

    def must_stop() -> bool:
        return is_cancelled() or time.monotonic() > until_s

    connection.set_progress_handler(must_stop, STEPS_PER_POLL)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)
    connection.text_factory = lambda raw: raw.decode(errors="replace")
    try:
        return _examine(connection)
    except UnicodeDecodeError:  # of an error message that quotes the schema
        return Judgement(Verdict.DAMAGED, "the schema is not text")
    except sqlite3.DatabaseError as error:
        if _code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            return Judgement(Verdict.DAMAGED, str(error))
        if _code(error) == sqlite3.SQLITE_INTERRUPT and not must_stop():
            raise KeyboardInterrupt from None  # sqlite3 has swallowed it in the progress handler
        return Judgement(Verdict.UNCHECKED, str(error), is_finished=_is_unsupported(error))


def _examine(connection: sqlite3.Connection) -> Judgement:
    """Run the most thorough check that this SQLite can. Raises sqlite3.DatabaseError."""
    try:
        connection.execute("SELECT 1 FROM sqlite_master LIMIT 0")
    except sqlite3.DatabaseError as error:
        if _code(error) != sqlite3.SQLITE_CORRUPT:
            raise
        # The syntax of a newer SQLite gives the same error. What cannot be parsed is skipped, and seems unused.
        connection.execute("PRAGMA writable_schema=ON")
        damage = _first_damage(connection, "quick_check(1)")
        if (damage and not damage.endswith(UNUSED_PAGE)) or connection.execute(ZEROS_IN_SCHEMA).fetchone():
            raise
        return Judgement(Verdict.UNCHECKED, str(error))
    connection.execute("PRAGMA ignore_check_constraints=ON")
    try:
        # The findings about the b-trees come first, and in one string, which only this limit keeps short.
        (first,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
        damage = _as_damage(first)
        if first != "ok" and not damage:
            plain = {name for (name,) in connection.execute(PLAIN_INDEXES)}
            damage = _first_damage(connection, f"integrity_check({ALL_FINDINGS})", plain)
    except sqlite3.DatabaseError as error:
        if not (_is_unsupported(error) and (damage := _first_damage(connection, "quick_check(1)"))):
            raise
    return Judgement(Verdict.DAMAGED, damage) if damage else Judgement(Verdict.SOUND)


def _first_damage(connection: sqlite3.Connection, check: str, plain_indexes: Container[str] = ()) -> str:
    with closing(connection.execute(f"PRAGMA {check}")) as findings:
        return next(filter(None, (_as_damage(finding, plain_indexes) for (finding,) in findings)), "")


def _as_damage(finding: str, plain_indexes: Container[str] = ()) -> str:
    """Return a finding without its heading if it shows damage, or else ""."""
    _, is_missing, index = finding.partition(MISSING_ROW)
    is_damage = finding.startswith((TREE_HEADING, WRONG_COUNT)) or (is_missing and index in plain_indexes)
    return finding.splitlines()[-1] if is_damage else ""


def _is_unsupported(error: sqlite3.DatabaseError) -> bool:
    """Return whether a check lacks a function, a collation or a module, or has met too large a value."""
    return _code(error) in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_TOOBIG)


def _code(error: sqlite3.DatabaseError) -> int:
    return error.sqlite_errorcode & 0xFF

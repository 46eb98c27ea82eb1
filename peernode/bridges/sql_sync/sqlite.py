"""The SQLite backend of `sql sync`: schema introspection and triggers.

The bridge is an ordinary client of the file. It keeps the application's journal mode, and has no connection while it
waits, so that the application's last connection leaves a file that is complete by itself.
"""

import os
import re
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from ...system.descriptors import SQLITE_FULL_SYNC, open_fd
from ..database_lock import locked_for_writing, restore_lock_file
from ..file_times import is_recent
from ..main_loop import invalid_error
from ..sqlite_damage import Verdict, judge_file
from ..sqlite_sharing import SharingCheck
from . import primary_key_changes
from .backend import (
    Backend,
    SyncedTable,
    auto_increment_error,
    literal,
    no_key_error,
    no_table_error,
    quoted,
    unique_constraint_error,
    unsupported_table_error,
)
from .foreign_keys import SqliteCascades
from .row_versions import Key, Row, Value

BUSY_TIMEOUT_S = 2.0
WAL_INDEX_HEADER_BYTES = 48
"""The start of the -shm file, which every commit in WAL mode changes (sqlite.org/walformat.html, 2.1)."""
QUOTED = re.compile(r"X'[0-9A-F]*'|'(?:[^']|'')*'|[^,]+")
"""Matches one SQL literal as produced by SQLite's `quote()`: sqlite.org/lang_corefunc.html#quote."""
WRITES = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)
REJECTIONS = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG)
"""The primary result codes that a row can cause. A function that fails in a trigger gives SQLITE_ERROR."""
PLACEHOLDER = re.compile(r"""("[^"]*"|'[^']*')|\?""")


class SqliteBackend(Backend):
    """The backend for a SQLite file. Foreign keys are not enforced, as a row may arrive before its parent."""

    transient_errors = (sqlite3.DatabaseError,)
    allows_null_keys = True
    has_local_clock = True
    errors = (sqlite3.Error, UnicodeError, OverflowError)
    dialect = {  # noqa: RUF012
        "serial": "integer",
        "blob": "blob",
        "now_ms": "CAST((julianday('now') - 2440587.5) * 86400000 AS int)",
        "id": "randomblob(8)",
    }

    def __init__(self, path: Path) -> None:
        if not path.is_file():
            raise invalid_error(
                f"the file {path} does not exist",
                "create the database and its tables first; only rows are replicated, not the schema",
            )
        self._path = path
        self._changed_rows = 0
        self._synced: set[str] = set()
        self._sharing = SharingCheck(path)
        self._open: sqlite3.Connection | None = None
        self._inode = 0
        self._polled: object = None
        try:
            self.run("SELECT count(*) FROM sqlite_master")
        except sqlite3.DatabaseError as error:
            self.close()
            if isinstance(error, sqlite3.OperationalError):
                raise
            raise invalid_error(
                f"SQLite cannot open {path} as a database: {error}", "check the path"
            ) from None

    def close(self) -> None:
        connection, self._open = self._open, None
        if connection is not None:
            connection.close()

    def rest(self) -> None:
        self.close()

    @property
    def _connection(self) -> sqlite3.Connection:
        """The connection of the current batch. It uses the file that is at the path when the batch begins."""
        if self._open is None:
            if hazard := self._sharing.hazard():
                raise sqlite3.OperationalError("; ".join(hazard))
            self._inode = self._current_inode()
            uri = f"{self._path.absolute().as_uri()}?mode=rw"
            self._open = sqlite3.connect(uri, timeout=BUSY_TIMEOUT_S, isolation_level=None, uri=True)
            self._open.text_factory = lambda raw: raw.decode(errors="surrogateescape")
            try:  # without FULL, a lost commit would make a sent row look new
                self._open.executescript(
                    f"PRAGMA foreign_keys=OFF; PRAGMA synchronous=FULL; {SQLITE_FULL_SYNC}"
                )
            except sqlite3.Error:
                self.close()
                raise
        return self._open

    def may_have_changed(self) -> bool:
        """Compare the file's status and its WAL index with those of the last call, which takes no lock."""
        self.close()  # closing the index would release the connection's locks
        before, self._polled = self._polled, None
        with suppress(OSError):
            status, index = self._path.stat(), b""
            with suppress(FileNotFoundError), open_fd(Path(f"{self._path}-shm"), os.O_RDONLY) as file:
                index = os.pread(file, WAL_INDEX_HEADER_BYTES, 0)
            if not is_recent(status.st_ctime_ns, is_coarse=not status.st_ctime_ns % 10_000_000):
                self._polled = status.st_ino, status.st_ctime_ns, index
        return before is None or before != self._polled

    def run(self, sql: str, *arguments: object) -> list[Any]:
        try:
            return self._connection.execute(sql, arguments).fetchall()
        except UnicodeEncodeError:
            return self._connection.execute(*with_raw_text(sql, arguments)).fetchall()

    def is_rejection(self, error: Exception) -> bool:
        code = getattr(error, "sqlite_errorcode", None)
        return not isinstance(error, sqlite3.Error) if code is None else code & 0xFF in REJECTIONS

    def begin(self, *, writes: bool) -> None:
        self.run("BEGIN IMMEDIATE" if writes else "BEGIN")

    @contextmanager
    def transaction(self, *, writes: bool = False) -> Iterator[None]:
        with super().transaction(writes=writes):
            yield
            if writes and self._current_inode() != self._inode:
                raise sqlite3.OperationalError(f"{self._path} was removed or replaced")

    def claim(self) -> AbstractContextManager[None]:
        return locked_for_writing(self._path)

    def schema_version(self) -> object:
        restore_lock_file(self._path)
        return self.run("PRAGMA schema_version")

    def _current_inode(self) -> int:
        try:
            return self._path.stat().st_ino
        except FileNotFoundError:
            raise sqlite3.OperationalError(f"{self._path} was removed or replaced") from None

    def is_intact(self, table: SyncedTable) -> bool:
        if self.run(f"PRAGMA integrity_check({table.sql})") == [("ok",)]:
            return True
        judgement = judge_file(self._path)  # the check of one table stops after 100 findings
        return judgement.is_finished and judgement.verdict != Verdict.DAMAGED

    def has_table(self, name: str) -> bool:
        return bool(self.run("SELECT 1 FROM sqlite_master WHERE name = ?", name))

    def describe(self, name: str, synced_names: Collection[str]) -> SyncedTable:
        rows = self.run(
            "SELECT name, rootpage FROM sqlite_master WHERE name = ? COLLATE NOCASE AND type IN ('table', 'view')",
            name,
        )
        if not rows:
            raise no_table_error(name)
        ((name, root),) = rows
        if not root:
            raise unsupported_table_error(
                f"{name}: it is a view or a virtual table, and only ordinary tables can be synchronized",
                "synchronize its underlying tables instead",
            )
        column_rows = self.run(
            "SELECT name, dflt_value, pk FROM pragma_table_xinfo(?) WHERE NOT hidden", name
        )
        primary = {position: column for column, _, position in column_rows if position}
        key = self._key_of(name, [primary[position] for position in sorted(primary)])
        columns = {column.lower(): quoted(column) for column, _, _ in column_rows}
        defaults: Row = {}
        for column, default, _ in column_rows:
            with suppress(sqlite3.OperationalError):  # the default calls an application-defined function
                defaults[column.lower()] = self.run(f"SELECT {default or 'NULL'}")[0][0]
        types = self.run("SELECT name, type FROM pragma_table_info(?)", name)
        declared = {column.lower(): full_type.lower() for column, full_type in types}
        table = SyncedTable(
            name.lower(), quoted(name), columns, tuple(map(str.lower, key)), defaults, {}, declared
        )
        self._check_triggers(table, {synced_name.lower() for synced_name in synced_names})
        self._synced |= {table.name, *map(str.lower, synced_names)}
        return table

    def _key_of(self, name: str, primary: list[str]) -> list[str]:
        """Return the columns that identify a row: the primary key, or a unique index on NOT NULL columns.

        Raises PeernodeError if there are none, or if the key or another unique index is unsafe with multiple
        writers.
        """
        indexes = self.run('SELECT name, origin, partial FROM pragma_index_list(?) WHERE "unique"', name)
        if primary and not any(origin == "pk" for _, origin, _ in indexes):  # the primary key is the rowid
            raise auto_increment_error(name, primary[0])
        not_null = {
            column for (column,) in self.run('SELECT name FROM pragma_table_info(?) WHERE "notnull"', name)
        }
        key = primary
        for index, _, is_partial in indexes:
            parts = self.run("SELECT name, coll FROM pragma_index_xinfo(?) WHERE key", index)
            columns = [column or f"the expression of {index}" for column, _ in parts]
            if not key and not is_partial and not_null.issuperset(columns):
                key = columns
            if set(columns) != set(key):
                raise unique_constraint_error(name, ", ".join(columns))
            for column, collation in parts:
                if collation.upper() != "BINARY":
                    text = (
                        f"{name}: the key column {column} uses the collation {collation}, "
                        "so two nodes could spell the same key differently"
                    )
                    raise unsupported_table_error(text, "remove the column's COLLATE clause")
        if not key:
            raise no_key_error(name)
        return key

    def _check_triggers(self, table: SyncedTable, synced_names: set[str]) -> None:
        """Raise PeernodeError if an application trigger on `table` writes to a synchronized table.

        Such triggers also fire for incoming rows, so every node would repeat the write. SQLite reports a trigger's
        writes to the authorizer callback when it compiles a statement.
        """
        hits: list[tuple[str, str]] = []

        def note(action: int, written: str | None, _: object, __: object, trigger: str | None) -> int:
            if action in WRITES and trigger and written and written.lower() in synced_names:
                hits.append((trigger, written))
            return sqlite3.SQLITE_OK

        assigned = ", ".join(f"{column} = {column}" for column in table.columns.values())
        self._connection.set_authorizer(note)
        try:
            for sql in ("INSERT INTO {0} DEFAULT VALUES", "UPDATE {0} SET {1}", "DELETE FROM {0}"):
                self.run(f"EXPLAIN {sql.format(table.sql, assigned)}")
        except sqlite3.OperationalError as error:
            raise unsupported_table_error(
                f"{table.name}: the table cannot be written outside its application ({error})",
                "remove the application-defined function, collation or module from the schema",
            ) from None
        finally:
            self._connection.set_authorizer(None)
        for trigger, written in hits:
            text = (
                f"{table.name}: its trigger {trigger} writes to {written}, "
                "which is also synchronized, so the write would be repeated on every node"
            )
            raise unsupported_table_error(text, "move that write from the trigger into the application")

    def install_triggers(self, tables: Collection[SyncedTable]) -> set[str]:
        existing = dict(
            self.run("SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND name GLOB '_pn_*'")
        )
        lacking = set()
        for table in tables:
            old, new = (self.log_sql(table, row) for row in ("old", "new"))
            moved = " OR ".join(
                f"old.{table.columns[column]} IS NOT new.{table.columns[column]}" for column in table.key
            )
            bodies = {"insert": new, "update": f"{old} WHERE {moved}; {new}", "delete": old}
            bodies["move"] = f"{primary_key_changes.record_move_sql(self, table)} WHERE {moved}"
            for kind, body in bodies.items():
                name, event = f"_pn_{table.name}_{kind}", kind.replace("move", "update")
                sql = f"CREATE TRIGGER {quoted(name)} AFTER {event} ON {table.sql} BEGIN {body}; END"
                if existing.pop(name, None) != sql:
                    self.run(f"DROP TRIGGER IF EXISTS {quoted(name)}")
                    self.run(sql)
                    if kind != "move":  # the move trigger logs no change, so none was missed without it
                        lacking.add(table.name)
        for name in existing:
            self.run(f"DROP TRIGGER {quoted(name)}")
        return lacking

    @cached_property
    def _cascades(self) -> SqliteCascades:
        """The foreign-key cascades. Caching is safe, because the database is reopened when its schema changes."""
        return SqliteCascades(self, self._synced)

    def is_referenced(self, table: SyncedTable) -> bool:
        return self._cascades.is_referenced(table)

    def cascade(self, table: SyncedTable, key: Key, new_key: Key | None) -> None:
        self._cascades.follow(table, key, new_key)

    def key_sql(self, table: SyncedTable, key_parts: list[str]) -> str:
        return " || ',' || ".join(f"quote({part})" for part in key_parts)

    def key_text(self, table: SyncedTable, key: Key) -> tuple[str, list[object]]:
        """Return an SQL expression, and its arguments, for the text that represents `key` in the change log.

        Text with a NUL character is quoted in Python, because SQLite's `quote()` truncates it. The triggers
        therefore miss such a key, and only the periodic table comparison logs it.
        """
        has_nul = [isinstance(value, str) and "\0" in value for value in key]
        text = " || ',' || ".join("?" if truncates else "quote(?)" for truncates in has_nul)
        return text, [
            literal(str(value)) if truncates else value for value, truncates in zip(key, has_nul, strict=True)
        ]

    def parse_key(self, table: SyncedTable, text: str) -> Key:
        return tuple(map(unquoted, QUOTED.findall(text)))

    def run_unlogged(self, sql: str, *arguments: object) -> None:
        ((last,),) = self.run("SELECT coalesce(max(n), 0) FROM _pn_log")
        self.run(sql, *arguments)
        ((self._changed_rows,),) = self.run("SELECT changes()")
        self.run("DELETE FROM _pn_log WHERE n > ?", last)

    def update(self, clause: str, *arguments: object) -> bool:
        self.run_unlogged(f"UPDATE {clause}", *arguments)
        return bool(self._changed_rows)


def with_raw_text(sql: str, arguments: tuple[object, ...]) -> tuple[str, list[object]]:
    """Rewrite a statement to pass text as bytes. SQLite stores text that is not UTF-8, but Python cannot bind it."""
    casts = ("CAST(? AS text)" if isinstance(argument, str) else "?" for argument in arguments)
    raw = [
        argument.encode(errors="surrogateescape") if isinstance(argument, str) else argument
        for argument in arguments
    ]
    return PLACEHOLDER.sub(lambda match: match[1] or next(casts), sql), raw


def unquoted(text: str) -> Value:
    if text.startswith("X'"):
        return bytes.fromhex(text[2:-1])
    if text.startswith("'"):
        return text[1:-1].replace("''", "'")
    if text == "NULL":
        return None
    return int(text) if text.lstrip("-").isdigit() else float(text)

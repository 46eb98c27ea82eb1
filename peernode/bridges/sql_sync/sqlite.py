"""The SQLite backend of `sql sync`: schema introspection and triggers."""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from ...system.descriptors import SQLITE_FULL_SYNC
from ..database_lock import locked_for_writing, restore_lock_file
from ..main_loop import invalid_error
from ..sqlite_damage import Verdict, judge_file
from ..sqlite_sharing import SharingGuard, is_wal_newer, passes_integrity_check, save_without_wal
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
QUOTED = re.compile(r"X'[0-9A-F]*'|'(?:[^']|'')*'|[^,]+")
"""Matches one SQL literal as produced by SQLite's `quote()`: sqlite.org/lang_corefunc.html#quote."""
WRITES = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)
REJECTIONS = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_MISMATCH, sqlite3.SQLITE_TOOBIG)
"""The primary result codes that a row can cause. A function that fails in a trigger gives SQLITE_ERROR."""
PLACEHOLDER = re.compile(r"""("[^"]*"|'[^']*')|\?""")


class FileOverwritten(Exception):
    """The file has changed while its WAL was empty: it was copied over, or another connection ran a checkpoint."""


class SqliteBackend(Backend):
    """The backend for a SQLite file. Foreign keys are not enforced, as a row may arrive before its parent."""

    transient_errors = (sqlite3.DatabaseError,)
    race_errors = (FileOverwritten,)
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
        self.guard: SharingGuard | None = None
        """Watches other programs' use of the file.

        It is set only for `sql sync` itself, which keeps its connection open.
        """
        self._changed_rows = 0
        self._synced: set[str] = set()
        self._idle_signature: tuple[int, int] | None = None
        """The size and time of the file when its WAL was last seen empty."""
        self._connection = sqlite3.connect(
            path, timeout=BUSY_TIMEOUT_S, isolation_level=None, cached_statements=500
        )
        self._file = os.open(path, os.O_PATH)  # closing such a descriptor releases no locks
        self._connection.text_factory = lambda raw: raw.decode(errors="surrogateescape")
        try:
            self.run("PRAGMA foreign_keys=OFF")
            self.run("PRAGMA synchronous=FULL")  # a lost commit would make a sent row look new
            self.run(SQLITE_FULL_SYNC)
            self.run("SELECT count(*) FROM sqlite_master")
        except sqlite3.DatabaseError as error:
            self.close()
            if isinstance(error, sqlite3.OperationalError):
                raise
            raise invalid_error(
                f"SQLite cannot open {path} as a database: {error}", "check the path"
            ) from None

    def close(self) -> None:
        try:
            if self.guard is not None and self._is_replaced:
                self._leave_replaced(self.guard)
        finally:
            self._connection.close()
            os.close(self._file)

    def _leave_replaced(self, guard: SharingGuard) -> None:
        """Keep SQLite from applying the old file's WAL to the file that has replaced it, or report the damage."""
        if not is_wal_newer(self._path, self._file) and self._empty_wal():
            return
        with suppress(FileNotFoundError):
            saved = save_without_wal(self._path)
            self._connection.close()
            with closing(sqlite3.connect(self._path, timeout=BUSY_TIMEOUT_S)) as replacement:
                is_intact = passes_integrity_check(replacement)
            if is_intact:
                saved.unlink()
            else:
                problem = (
                    f"{self._path.name} was replaced while its WAL was in use, and is damaged; stop the application, "
                    "and restore the undamaged copy with `.restore`; next time, use VACUUM or `.restore`"
                )
                guard.note_saved(saved, problem)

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
            if writes:  # a file that has just replaced this one shares its WAL
                self._check_name()

    def claim(self) -> AbstractContextManager[None]:
        with suppress(sqlite3.OperationalError):
            # WAL mode is optional, but without it readers and the bridge block each other.
            if self.run("PRAGMA journal_mode") != self.run("PRAGMA journal_mode=WAL") and self.guard:
                self.guard.announce_wal_mode()
        return locked_for_writing(self._path)

    def schema_version(self) -> object:
        self._check_file()
        restore_lock_file(self._path)
        return self.run("PRAGMA schema_version")

    def on_idle(self) -> None:
        """Empty the WAL, whose pages SQLite would otherwise apply to a backup that is copied or moved into place.

        The bridge's connection keeps the WAL in existence after the application has exited. This waits for no lock.
        """
        self._check_file()
        if self._idle_signature is None:
            self._empty_wal()
            self._check_file()

    def idling(self) -> AbstractContextManager[None]:
        return self.guard.idling() if self.guard else super().idling()

    def _empty_wal(self) -> bool:
        """Checkpoint and truncate the WAL. Return False if another connection has prevented that."""
        self.run("PRAGMA busy_timeout = 0")
        ((is_busy, _, _),) = self.run("PRAGMA wal_checkpoint(TRUNCATE)")
        self.run(f"PRAGMA busy_timeout = {BUSY_TIMEOUT_S * 1000:.0f}")
        return not is_busy

    @property
    def _is_replaced(self) -> bool:
        with suppress(FileNotFoundError):
            return not os.path.samestat(self._path.stat(), os.fstat(self._file))
        return True

    def _check_name(self) -> None:
        """Raise an error if the file was removed or replaced, or another program uses it with a separate WAL."""
        if self.guard is not None:
            self.guard.check()
        if self._is_replaced:
            raise sqlite3.OperationalError(f"{self._path} was removed or replaced")

    def _check_file(self) -> None:
        """Raise an error if the file was replaced. SQLite would not notice, and keep using cached pages."""
        self._check_name()
        status = os.fstat(self._file)
        before, self._idle_signature = self._idle_signature, (status.st_size, status.st_ctime_ns)
        with suppress(FileNotFoundError):
            if Path(f"{self._path}-wal").stat().st_size:
                self._idle_signature = None
        if self._idle_signature and before not in (None, self._idle_signature):
            raise FileOverwritten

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
        key = self._key_of(
            name,
            [
                column
                for column, _, position in sorted(column_rows, key=lambda column_row: column_row[2])
                if position
            ],
        )
        columns = {column.lower(): quoted(column) for column, _, _ in column_rows}
        defaults: Row = {}
        for column, default, _ in column_rows:
            with suppress(sqlite3.OperationalError):  # the default calls an application-defined function
                defaults[column.lower()] = self.run(f"SELECT {default or 'NULL'}")[0][0]
        table = SyncedTable(
            name.lower(), quoted(name), columns, tuple(column.lower() for column in key), defaults, {}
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

"""The database interface of `sql sync`: access to the user's tables and to five internal ones.

- `_pn_log` is the change log, filled by triggers. Its rows are called log lines. Their change ids are random,
  because a restored database would reuse sequential ones.
- `_pn_rows` has the last synchronized version of each row. If a row is *held*, meaning that it cannot currently be
  sent or applied, it also has the reason.
- `_pn_conflicts` has the row versions that lost a conflict.
- `_pn_state` includes the resume token of the watch on the keyspace. The token is committed together with the rows,
  so a restored database catches up automatically.
- `_pn_moves` has the primary-key changes that have not been sent yet; see primary_key_changes.py.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, NamedTuple

import msgpack

from ...client import PeernodeError
from ...limits import BRIDGE_BATCH_KEYS_MAX
from ..main_loop import invalid_error
from ..versions import ID_BYTES, ItemVersion, WonConflict
from .row_versions import (
    UNKNOWN_MS,
    Key,
    Row,
    RowRecord,
    SendAttempt,
    Value,
    as_text,
    body_of,
    store_key_prefix,
)

INTERNAL_TABLES = {
    "_pn_log": "n {serial} PRIMARY KEY, tbl text, key text, at_ms bigint, id {blob}",
    "_pn_rows": "key {blob} PRIMARY KEY, known {blob}, held text",
    "_pn_conflicts": "key {blob}, id {blob}, node text, at_ms bigint, lost text, kept text, is_open int, "
    "PRIMARY KEY (key, id)",
    "_pn_state": "name text PRIMARY KEY, value text",
    "_pn_moves": "n {serial} PRIMARY KEY, tbl text, key text, new_key text",
}
INTERNAL_INDEXES = {
    "_pn_log_row": "_pn_log (tbl, key)",
    "_pn_rows_held": "_pn_rows (key) WHERE held IS NOT NULL",
    "_pn_moves_row": "_pn_moves (key)",
}
WRITE_IGNORED = "a trigger or a rule prevents the row from being written"
REASON_CHARACTERS_MAX = 500


class SyncedTable(NamedTuple):
    """The schema of a synchronized table. Column names are lowercased, so that SQLite and PostgreSQL agree."""

    name: str
    sql: str
    """The table's name as written in SQL statements."""
    columns: dict[str, str]
    """Maps each lowercase column name to its quoted form for SQL statements."""
    key: tuple[str, ...]
    defaults: Row
    types: dict[str, str]
    declared: dict[str, str]
    """The full type of each column, such as `numeric(10,2)`."""


class PendingRow(NamedTuple):
    """A summary of one row's unsent change-log lines, up to `last_seq`. `id` is the last line's change id."""

    table: str
    key_text: str
    last_seq: int
    at_ms: int
    id: bytes
    line_count: int = 0
    """How many change-log lines were read.

    Only PostgreSQL needs this, because its line numbers are not in commit order.
    """


class IncompatibleRow(Exception):
    """The local database rejects a row or its key. The message gives the reason."""


class Backend(ABC):
    """The base class of the SQLite and PostgreSQL backends. Statements use `?` placeholders."""

    transient_errors: tuple[type[Exception], ...]
    """The errors after which the bridge reopens the database and retries."""
    race_errors: tuple[type[Exception], ...] = ()
    """The errors that only mean that the bridge lost a race with a concurrent write by the application."""
    errors: tuple[type[Exception], ...]
    """All errors that a statement can raise."""
    dialect: dict[str, str]
    allows_null_keys = False
    has_local_clock = False
    """Whether changes are logged by the clock of the machine on which the bridge runs."""
    rounds_values = False
    """Whether a column's type can silently drop digits, or parts of a timestamp."""

    # Database-specific operations

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def run(self, sql: str, *arguments: object) -> list[Any]: ...

    @abstractmethod
    def is_rejection(self, error: Exception) -> bool:
        """Whether one of the `errors` may be caused by a row, rather than by a lock, the disk or the connection."""

    @abstractmethod
    def begin(self, *, writes: bool) -> None:
        """Begin a transaction that reads from a consistent snapshot.

        With `writes`, the transaction must fail rather than overwrite a concurrent change that it has not seen.
        """

    @abstractmethod
    def claim(self) -> AbstractContextManager[None]:
        """Return a context manager that excludes other bridges from this database. It raises if one is running."""

    @abstractmethod
    def schema_version(self) -> object:
        """Return an opaque value that changes whenever a table definition or a trigger changes."""

    @abstractmethod
    def has_table(self, name: str) -> bool: ...

    @abstractmethod
    def describe(self, name: str, synced_names: Collection[str]) -> SyncedTable:
        """Return the schema of the table `name`. Raises PeernodeError if it cannot be synchronized.

        `synced_names` lists all tables that are synchronized together with it.
        """

    @abstractmethod
    def install_triggers(self, tables: Collection[SyncedTable]) -> set[str]:
        """Install change-log triggers on `tables`, and remove them from all other tables.

        Returns the names of the tables that lacked triggers, and so may have unlogged changes.
        """

    @abstractmethod
    def key_sql(self, table: SyncedTable, key_parts: list[str]) -> str:
        """Return an SQL expression that encodes a primary key as text for the change log.

        `key_parts` has an SQL expression for each key column.
        """

    @abstractmethod
    def parse_key(self, table: SyncedTable, text: str) -> Key: ...

    @abstractmethod
    def is_referenced(self, table: SyncedTable) -> bool:
        """Whether a table that is not synchronized has a foreign key to this one."""

    @abstractmethod
    def cascade(self, table: SyncedTable, key: Key, new_key: Key | None) -> None:
        """Apply the foreign-key actions of unsynchronized tables that refer to a row that was just deleted.

        `new_key` is set if the delete is part of a primary-key change. Raises IncompatibleRow.
        """

    def select_sql(self, table: SyncedTable, column: str) -> str:
        return table.columns[column]

    def to_parameter(self, table: SyncedTable, column: str, value: Value) -> object:
        return value

    def is_intact(self, table: SyncedTable) -> bool:
        """Whether the table's storage is undamaged, as far as the database can check that."""
        return True

    def rest(self) -> None:  # noqa: B027
        """Release what the bridge does not need while it waits. It is called outside a transaction."""

    def may_have_changed(self) -> bool:
        """Return False if the database is known to have had no commit since the last call."""
        return True

    # The user's rows

    @contextmanager
    def transaction(self, *, writes: bool = False) -> Iterator[None]:
        """Commit at the end of the block, or roll back if the block or the commit fails."""
        self.begin(writes=writes)
        try:
            yield
            self.run("COMMIT")
        except BaseException:
            with suppress(*self.errors):  # the error may have ended the transaction or the connection
                self.run("ROLLBACK")
            raise

    def read(self, table: SyncedTable, key: Key) -> Row | None:
        """Return the row with `key`, or None. Raises IncompatibleRow if the key is invalid in this database."""
        with self._row_savepoint():
            return self._read(table, key)

    def read_many(self, table: SyncedTable, keys: Collection[Key]) -> list[Row]:
        """Return the existing rows among `keys`, in any order. Raises IncompatibleRow if any key is invalid."""
        if not keys:
            return []
        with self._row_savepoint():
            wheres = [self._where(table, key) for key in keys]
            where = " OR ".join(where for where, _ in wheres)
            return self._select(table, where, [part for _, key_parts in wheres for part in key_parts])

    def write(self, table: SyncedTable, key: Key, row: Row | None, new_key: Key | None = None) -> Row | None:
        """Insert or update a row, or delete it if `row` is None. Return the row as it reads back.

        Columns missing from `row` are left alone. `new_key` is given with a delete that is part of a primary-key
        change. Raises IncompatibleRow.
        """
        with self._row_savepoint():
            where, key_parts = self._where(table, key)
            values = {
                column: value
                for column, value in (row or {}).items()
                if column in table.columns and column not in table.key
            }
            names = [table.columns[column] for column in values]
            parameters = [self.to_parameter(table, *cell) for cell in values.items()]
            exists = self._exists_for_write(table, key)
            if row is None:
                if exists:
                    self.run_unlogged(f"DELETE FROM {table.sql} WHERE {where}", *key_parts)
                    self.cascade(table, key, new_key)
            elif not exists:
                names += [table.columns[column] for column in table.key]
                self.insert(
                    f"{table.sql} ({', '.join(names)}) VALUES ({placeholders(len(names))})",
                    *parameters,
                    *key_parts,
                )
            elif values:  # an upsert would need values for columns that only this database has
                clause = f"{table.sql} SET {' = ?, '.join(names)} = ? WHERE {where}"
                if not self.update(clause, *parameters, *key_parts):
                    raise IncompatibleRow(WRITE_IGNORED)
            current = self._read(table, key)
            if (current is None) != (row is None):
                raise IncompatibleRow(WRITE_IGNORED)
            return current

    def preview(self, table: SyncedTable, key: Key, row: Row) -> Row | None:
        """Return how a row would read back after `write`, without changing it. Raises IncompatibleRow."""
        with self._row_savepoint():
            current = self.write(table, key, row)
            self.run("ROLLBACK TO one_row")
        return current

    def run_unlogged(self, sql: str, *arguments: object) -> None:
        """Run a statement that modifies a user table, without recording it in the change log."""
        self.run(sql, *arguments)

    def insert(self, into: str, *arguments: object) -> None:
        self.run_unlogged(f"INSERT INTO {into}", *arguments)

    def update(self, clause: str, *arguments: object) -> bool:
        """Run `UPDATE <clause>` without recording it in the change log. Return whether a row was written."""
        return bool(self.run(f"UPDATE {clause} RETURNING 1", *arguments))

    def backfill_value(self, table: SyncedTable, column: str) -> list[Value]:
        """Guess the value with which a migration backfilled a new column: its most common value.

        Returns a one-element list, or an empty list if no value repeats or there is a tie.
        """
        most_common = self.run(
            f"SELECT {self.select_sql(table, column)}, count(*) FROM {table.sql} GROUP BY 1 ORDER BY 2 DESC LIMIT 2"
        )
        is_dominant = most_common and most_common[0][1] > max([1, *(count for _, count in most_common[1:])])
        return [most_common[0][0]] if is_dominant else []

    def _exists_for_write(self, table: SyncedTable, key: Key) -> bool:
        return self._read(table, key) is not None

    def _read(self, table: SyncedTable, key: Key) -> Row | None:
        row = next(iter(self._select(table, *self._where(table, key))), None)
        if row is not None and as_text(local_key := [row[column] for column in table.key]) != as_text(key):
            raise IncompatibleRow(f"this database would convert the row's key to {as_text(local_key)}")
        return row

    def _select(self, table: SyncedTable, where: str, arguments: list[object]) -> list[Row]:
        columns = ", ".join(self.select_sql(table, column) for column in table.columns)
        rows = self.run(f"SELECT {columns} FROM {table.sql} WHERE {where}", *arguments)
        return [dict(zip(table.columns, row, strict=True)) for row in rows]

    def _where(self, table: SyncedTable, key: Key) -> tuple[str, list[object]]:
        if len(key) != len(table.key) or (None in key and not self.allows_null_keys):
            raise IncompatibleRow(
                f"the row's key does not match the key columns ({', '.join(table.key)}), or has a NULL"
            )
        where = " AND ".join(
            f"{table.columns[column]} {'IS' if None in key else '='} ?" for column in table.key
        )
        return where, [self.to_parameter(table, *cell) for cell in zip(table.key, key, strict=True)]

    @contextmanager
    def _row_savepoint(self) -> Iterator[None]:
        """Run the block in a savepoint. If the database rejects the row, roll back and raise IncompatibleRow.

        An error that aborts the whole transaction is raised unchanged.
        """
        self.run("SAVEPOINT one_row")
        errors: tuple[type[Exception], ...] = (IncompatibleRow, *self.errors)
        try:
            yield
        except errors as error:
            if not isinstance(error, IncompatibleRow) and not self.is_rejection(error):
                raise
            try:
                self.run("ROLLBACK TO one_row")
            except self.errors:
                raise error from None
            self.run("RELEASE one_row")
            raise IncompatibleRow(reason_of(error)) from None
        self.run("RELEASE one_row")

    # The change log

    def pending(self, tables: Collection[str], limit: int) -> list[PendingRow]:
        """Return one `PendingRow` for each row that appears in the oldest `limit` lines of the change log."""
        rows = self.run(
            "SELECT tbl, key, n, latest_ms, id FROM _pn_log JOIN ("
            " SELECT max(n) AS last, max(at_ms) AS latest_ms FROM _pn_log JOIN ("
            "  SELECT DISTINCT tbl, key FROM (SELECT tbl, "
            f"key FROM _pn_log WHERE tbl || '' IN ({placeholders(len(tables))})"
            f"  ORDER BY n LIMIT {limit:d}) AS lines) AS oldest USING (tbl, key) GROUP BY tbl, key"
            ") AS latest ON n = last ORDER BY n",
            *tables,
        )
        return [PendingRow(*row) for row in rows]

    def logged_ids(self, pending: PendingRow, ids: Collection[bytes]) -> list[bytes]:
        """Return the change ids among `ids` that appear in the change log for this row."""
        sql = f"SELECT id FROM _pn_log WHERE tbl = ? AND key = ? AND id IN ({placeholders(len(ids))})"
        rows = self.run(sql, pending.table, pending.key_text, *ids) if ids else []
        return [change_id for (change_id,) in rows]

    def log_row(self, table: SyncedTable, key: Key, at_ms: int = UNKNOWN_MS) -> None:
        """Add a change-log line for a row, by default without a timestamp, so that the bridge examines it again."""
        text, key_parts = self.key_text(table, key)
        sql = f"INSERT INTO _pn_log (at_ms, id, tbl, key) VALUES (?, ?, ?, {text})"
        self.run(sql, at_ms, os.urandom(ID_BYTES), table.name, *key_parts)

    def is_logged(self, table: SyncedTable, key: Key, *, by_trigger: bool = False) -> bool:
        """Return whether the change log has a line for a row. With `by_trigger`, only a timestamped one counts."""
        if len(key) != len(table.key):
            return False
        text, key_parts = self.key_text(table, key)
        timed = f" AND at_ms <> {UNKNOWN_MS}" if by_trigger else ""
        sql = f"SELECT 1 FROM _pn_log WHERE tbl = ? AND key = {text}{timed} LIMIT 1"
        return bool(self.run(sql, table.name, *key_parts))

    def key_text(self, table: SyncedTable, key: Key) -> tuple[str, list[object]]:
        """Return an SQL expression, and its arguments, for the text that represents `key` in the change log."""
        key_parts = [self.to_parameter(table, *cell) for cell in zip(table.key, key, strict=True)]
        return self.key_sql(table, ["?"] * len(key)), key_parts

    def log_all(self, table: SyncedTable) -> None:
        self.run(f"{self.log_sql(table, 'it', str(UNKNOWN_MS))} FROM {table.sql} AS it")

    def log_sql(self, table: SyncedTable, row: str, at_ms: str = "", log: str = "_pn_log") -> str:
        """Return the INSERT statement that adds a change-log line for the row alias `row`, such as `new`."""
        key = self.key_sql(table, [f"{row}.{table.columns[column]}" for column in table.key])
        line = f"{literal(table.name)}, {key}, {at_ms or self.dialect['now_ms']}, {self.dialect['id']}"
        return f"INSERT INTO {log} (tbl, key, at_ms, id) SELECT {line}"

    def clear_pending(self, pending: PendingRow) -> None:
        self.run(
            "DELETE FROM _pn_log WHERE tbl = ? AND key = ? AND n <= ?",
            pending.table,
            pending.key_text,
            pending.last_seq,
        )

    # Synchronization state

    def create_internal_tables(self) -> None:
        for name, columns in INTERNAL_TABLES.items():
            self.run(f"CREATE TABLE IF NOT EXISTS {name} ({columns.format_map(self.dialect)})")
        for name, index in INTERNAL_INDEXES.items():
            if not self.has_table(name):  # PostgreSQL would lock the table to find that out
                self.run(f"CREATE INDEX {name} ON {index}")

    def drop_internal_tables(self) -> None:
        self.install_triggers(())
        for name in INTERNAL_TABLES:
            self.run(f"DROP TABLE IF EXISTS {name}")

    def state(self) -> dict[str, str]:
        return dict(self.run("SELECT name, value FROM _pn_state"))

    def set_state(self, name: str, value: str | None) -> None:
        self.run("DELETE FROM _pn_state WHERE name = ?", name)
        if value is not None:
            self.run("INSERT INTO _pn_state VALUES (?, ?)", name, value)

    def get_record(self, store_key: bytes) -> RowRecord:
        return self.get_records([store_key]).get(store_key, (RowRecord(), None))[0]

    def get_records(self, store_keys: list[bytes]) -> dict[bytes, tuple[RowRecord, str | None]]:
        """Return each row's last synchronized state, and the reason why it is held back, if it is.

        Rows without a record are omitted.
        """
        rows = self.run(
            f"SELECT key, known, held FROM _pn_rows WHERE key IN ({placeholders(len(store_keys))})",
            *store_keys,
        )
        return {key: (unpack_record(record), held_reason) for key, record, held_reason in rows}

    def set_record(self, store_key: bytes, record: RowRecord, held_reason: str | None = None) -> None:
        if record == RowRecord() and held_reason is None:
            self.run("DELETE FROM _pn_rows WHERE key = ?", store_key)
            return
        self.run(
            "INSERT INTO _pn_rows VALUES (?, ?, ?) ON CONFLICT (key)"
            " DO UPDATE SET known = excluded.known, held = excluded.held",
            store_key,
            pack_record(record),
            held_reason,
        )

    def recorded_keys(self, table: str) -> Iterator[list[bytes]]:
        """Yield, in batches, the keyspace keys of all rows of `table` that have a record in `_pn_rows`."""
        sql = f"SELECT key FROM _pn_rows WHERE key > ? AND key < ? ORDER BY key LIMIT {BRIDGE_BATCH_KEYS_MAX}"
        keys = [prefix := store_key_prefix(table)]
        while keys := [key for (key,) in self.run(sql, keys[-1], prefix + b"\xff")]:
            yield keys

    def held_keys(self, after: bytes) -> list[bytes]:
        """Return the next batch of keys, following `after`, of rows that could not be sent or applied."""
        sql = "SELECT key FROM _pn_rows WHERE held IS NOT NULL AND key > ? ORDER BY key LIMIT"
        return [key for (key,) in self.run(f"{sql} {BRIDGE_BATCH_KEYS_MAX}", after)]

    def record_conflict(
        self, store_key: bytes, lost: ItemVersion, kept: Row | None, *, is_open: bool = False
    ) -> None:
        sql = "INSERT INTO _pn_conflicts VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"
        lost_text, kept_text = as_text(body_of(lost).row), as_text(kept)
        self.run(sql, store_key, lost.change, lost.node, lost.at_ms, lost_text, kept_text, int(is_open))

    def clear_conflicts(self, store_key: bytes, resolved: Collection[bytes]) -> None:
        """Delete a row's conflict records that are listed in `resolved` or are still open.

        Open conflicts can be rebuilt from the sibling versions in the keyspace.
        """
        # The list comes from the keyspace, and may have more ids than a statement has parameters.
        if resolved:
            recorded = self.run("SELECT id FROM _pn_conflicts WHERE key = ?", store_key)
            resolved = {change for (change,) in recorded}.intersection(resolved)
        which = f"is_open = 1 OR id IN ({placeholders(len(resolved))})" if resolved else "is_open = 1"
        self.run(f"DELETE FROM _pn_conflicts WHERE key = ? AND ({which})", store_key, *resolved)


def pack_record(record: RowRecord) -> bytes:
    """Serialize a record as an array of its fields, in which `outgoing` is present only if it is set.

    The conflict has no position of its own. It is stored among the checksums, where it matches no row, and is paired
    with the context that it describes.
    """
    *fields, _, outgoing, conflict = record
    notes = [(record.context, conflict)] if conflict else []
    return bytes(msgpack.packb([*fields, [*record.earlier_checksums, *notes], *filter(None, [outgoing])]))


def unpack_record(packed: bytes) -> RowRecord:
    record = RowRecord(*msgpack.unpackb(packed, use_list=False))
    earlier: tuple[Any, ...] = record.earlier_checksums
    notes: dict[str, Any] = dict(change for change in earlier if isinstance(change, tuple))
    if notes:
        record = record._replace(
            earlier_checksums=tuple(change for change in earlier if isinstance(change, int)),
            conflict=WonConflict(*notes[record.context]) if record.context in notes else None,
        )
    return record._replace(outgoing=SendAttempt(*record.outgoing)) if record.outgoing else record


def reason_of(error: Exception) -> str:
    """Return the first line of an error. It is never empty, although a trigger may raise an empty message."""
    return (
        str(error).strip().partition("\n")[0][:REASON_CHARACTERS_MAX]
        or "the row cannot be written because the database rejects it"
    )


def placeholders(count: int) -> str:
    return ", ".join("?" * count) or "NULL"


def quoted(name: str) -> str:
    return '"{}"'.format(name.replace('"', '""'))


def literal(text: str) -> str:
    return "'{}'".format(text.replace("'", "''"))


def no_table_error(name: str) -> PeernodeError:
    return invalid_error(
        f"{name}: there is no such table",
        "create the table in each database first; only rows are replicated, not the schema",
    )


def no_key_error(name: str) -> PeernodeError:
    return unsupported_table_error(
        f"{name}: it has no primary key, which a table needs to be synchronized",
        "add a text or UUID primary key",
    )


def auto_increment_error(name: str, column: str) -> PeernodeError:
    text = (
        f"{name}: {column} is auto-incremented, so two nodes would assign the same number to different rows"
    )
    return unsupported_table_error(text, "use a text or UUID key")


def unique_constraint_error(name: str, columns: str) -> PeernodeError:
    text = (
        f"{name}: {columns} has a unique constraint but is not the key, "
        "so two nodes could insert the same value in different rows"
    )
    return unsupported_table_error(text, "make the unique column(s) the primary key, or drop the constraint")


def unsupported_table_error(text: str, remedy: str) -> PeernodeError:
    return invalid_error(
        text,
        f"{remedy}; or, if one machine writes a SQLite file and the others copy it, run "
        "`peernode sql keep FILE --send-only` there and `peernode sql keep FILE --receive-only` on the others",
    )

"""The PostgreSQL backend of `sql sync`: schema introspection, reads of the change log, and type conversion.

The application writes concurrently, so the bridge uses REPEATABLE READ: PostgreSQL refuses to modify a row that has
changed since the snapshot (postgresql.org/docs/current/transaction-iso.html), and the bridge retries. The bridge
writes with `session_replication_role = replica`, so that triggers and foreign keys do not act a second time.
"""

import json
import re
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import psycopg

from ..main_loop import invalid_error
from ..versions import ID_BYTES, ItemVersion
from .backend import (
    Backend,
    IncompatibleRow,
    PendingRow,
    SyncedTable,
    auto_increment_error,
    no_key_error,
    no_table_error,
    quoted,
    unique_constraint_error,
    unsupported_table_error,
)
from .foreign_keys import AS_REPLICA, PostgresCascades
from .postgres_session import MissingPrivilege, PostgresSession
from .postgres_triggers import COLUMN_VERSIONS, TRIGGER_VERSIONS, PostgresTriggers
from .row_versions import UNKNOWN_MS, Key, Row, Value, rows_agree

INTEGER_TYPES = ("int2", "int4", "int8", "bool")
FLOAT_TYPES = ("float4", "float8")
KEY_TYPES = ("int2", "int4", "int8", "text", "varchar", "uuid", "bytea", "date")
"""The types allowed in a primary key: those in which each value has exactly one representation."""
NON_ROW_SQLSTATES = ("08", "25", "40", "53", "55P03", "57", "58")
"""The SQLSTATE prefixes of errors that no row causes: connection, transaction state, rollback, resources, lock
timeout, operator and system."""
CONSTANT = re.compile(r"(-?[\d.]+|true|false|'(?:[^']|'')*')(::[\w \[\]]+)?")
OBSTACLES = """relkind != 'r' OR EXISTS (SELECT FROM pg_inherits WHERE inhparent = pg_class.oid),
NOT (has_schema_privilege(relnamespace, 'USAGE') AND (SELECT bool_and(has_table_privilege(pg_class.oid, it))
FROM unnest('{SELECT,INSERT,UPDATE,DELETE,TRIGGER}'::text[]) AS it)), row_security_active(pg_class.oid)"""
"""SQL tests on `pg_class` for three things that can hide rows from the bridge: child tables, missing privileges,
and row-level security.
"""


class PostgresBackend(Backend):
    """The backend for PostgreSQL. Booleans are replicated as 0 or 1, and other types that SQLite lacks as text."""

    transient_errors = (
        psycopg.OperationalError,
        psycopg.errors.UndefinedTable,
        psycopg.errors.UndefinedColumn,
        psycopg.errors.ReadOnlySqlTransaction,
        psycopg.errors.IdleInTransactionSessionTimeout,
    )
    race_errors = (psycopg.errors.SerializationFailure,)
    errors = (psycopg.Error, MissingPrivilege, UnicodeError)
    rounds_values = True
    dialect = {  # noqa: RUF012
        "serial": "bigserial",
        "blob": "bytea",
        "now_ms": "(extract(epoch FROM clock_timestamp()) * 1000)::bigint",
        "id": "substr(sha256(uuid_send(gen_random_uuid())), 1, 8)",
    }

    def __init__(self, url: str) -> None:
        self._session = PostgresSession(url)
        self._table_oids: dict[str, int] = {}
        """The oid of each table that the bridge reads, by its name in a statement. Transactions lock them first."""
        self._triggers = PostgresTriggers(self, self._session, self._table_oids)
        self._cascades: dict[str, PostgresCascades] = {}
        self._has_rules = False
        """Whether one of these tables has a rewrite rule (CREATE RULE)."""
        self._rows_read: dict[tuple[str, Key], Row | None] | None = None
        """The rows that the current transaction has read, if it is READ COMMITTED."""

    def close(self) -> None:
        self._session.close()

    def run(self, sql: str, *arguments: object) -> list[Any]:
        return self._session.run(sql, *arguments)

    def is_rejection(self, error: Exception) -> bool:
        if state := getattr(error, "sqlstate", None):
            return not state.startswith(NON_ROW_SQLSTATES)
        return isinstance(error, psycopg.DataError | MissingPrivilege | UnicodeError)

    def begin(self, *, writes: bool) -> None:
        """Begin a REPEATABLE READ transaction, or a READ COMMITTED one if its writes may cascade.

        A foreign-key cascade must also find rows that were inserted after the transaction began.
        """
        cascades = writes and any(cascades.has_children for cascades in self._cascades.values())
        self._rows_read = {} if cascades else None
        isolation = "READ COMMITTED" if cascades else "REPEATABLE READ"
        self._session.begin(isolation, self._table_oids, AS_REPLICA if writes else "")

    def claim(self) -> AbstractContextManager[None]:
        return self._session.claim()

    def schema_version(self) -> object:
        return self.run(
            f"SELECT oid, oid::regclass::text, relhasrules, {OBSTACLES}, {COLUMN_VERSIONS}, {TRIGGER_VERSIONS},"
            " ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = pg_class.oid ORDER BY 1),"
            " ARRAY(SELECT oid FROM pg_constraint WHERE contype = 'f' AND conrelid = pg_class.oid ORDER BY 1),"
            " ARRAY(SELECT tgconstraint FROM pg_trigger WHERE tgrelid = pg_class.oid ORDER BY 1)"
            " FROM pg_class WHERE oid = ANY (?::oid[]) ORDER BY 1",
            list(self._table_oids.values()),
        )

    def has_table(self, name: str) -> bool:
        return bool(self.run("SELECT to_regclass(?) IS NOT NULL", name)[0][0])

    def drop_internal_tables(self) -> None:
        super().drop_internal_tables()
        self.run("DROP TABLE IF EXISTS _pn_lease")

    # Describing tables

    def describe(self, name: str, synced_names: Collection[str]) -> SyncedTable:
        """Return the schema of a table. Raises PeernodeError if it cannot be synchronized.

        If `synced_names` is empty, `name` is the table's name in the cluster, which is usually not
        schema-qualified.
        """
        watched = self._triggers.logged_names()
        logged_oids = (oid for oid, logged in watched.items() if logged == name and not synced_names)
        oid = next(logged_oids, None) or self._find(name)
        if oid is None:
            raise no_table_error(name)
        sql = self._lock_if_readable(oid, name)
        if synced_names:
            name = self._cluster_name(oid, name, synced_names, watched.get(oid))
        elif oid in watched:
            self._check_not_renamed(name, sql)
        column_rows = self.run(
            "SELECT attnum, attname, typname, attnotnull, pg_get_expr(adbin, adrelid), attidentity != '',"
            " format_type(atttypid, atttypmod) FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid"
            " LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum"
            " WHERE attrelid = ? AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum",
            oid,
        )
        names = {number: column for number, column, *_ in column_rows}
        not_null = {column for _, column, _, is_not_null, *_ in column_rows if is_not_null}
        key = self._key_of(oid, name, names, not_null)
        defaults: Row = {}
        for _, column, type_name, _, default, is_identity, _ in column_rows:
            if is_identity or "nextval(" in (default or ""):
                raise auto_increment_error(name, column)
            if column in key and type_name not in KEY_TYPES:
                raise unsupported_table_error(
                    f"{name}: the table cannot be synchronized, "
                    f"because the key column {column} has the type {type_name}, "
                    "in which equal values can have different representations",
                    "use a text or UUID key",
                )
            if default and CONSTANT.fullmatch(default):
                defaults[column.lower()] = self.run(f"SELECT {as_value(f'({default})', type_name)}")[0][0]
        columns = {column.lower(): quoted(column) for column in names.values()}
        types = {column.lower(): type_name for _, column, type_name, *_ in column_rows}
        declared = {column.lower(): full_type for _, column, *_, full_type in column_rows}
        self._table_oids[sql] = oid
        self._has_rules |= self.run("SELECT relhasrules FROM pg_class WHERE oid = ?", oid)[0][0]
        synced = [oid for oid in map(self._find, synced_names) if oid] or [oid, *watched]
        self._cascades[sql] = PostgresCascades(self, oid, synced)
        return SyncedTable(name.lower(), sql, columns, tuple(map(str.lower, key)), defaults, types, declared)

    def _find(self, name: str) -> int | None:
        """Return the oid of `table` or `schema.table`, as it is spelled or else in lower case."""
        for spelling in (name, name.lower()):
            schema, table = spelling.split(".", 1) if "." in spelling else (None, spelling)
            for (oid,) in self.run(
                "SELECT pg_class.oid FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace"
                " WHERE relname = ? AND coalesce(nspname = ?, pg_table_is_visible(pg_class.oid))",
                table,
                schema,
            ):
                return int(oid)
        return None

    def _lock_if_readable(self, oid: int, name: str) -> str:
        """Return a table's name in statements. Raises PeernodeError unless this transaction sees all of its rows."""
        rows = self.run(f"SELECT oid::regclass::text, {OBSTACLES} FROM pg_class WHERE oid = ?", oid)
        if not rows or rows[0][0].isdigit():  # an older snapshot shows a dropped table under its number
            raise psycopg.errors.SerializationFailure(f"{name} was dropped or rebuilt just now; try again")
        sql, has_children, lacks_privileges, has_policies = rows[0]
        user = self._session.user
        if has_children:
            text = (
                f"{name}: it is a view, or has partitions or child tables; "
                "only ordinary tables can be synchronized"
            )
            raise unsupported_table_error(text, "synchronize its underlying tables instead")
        if lacks_privileges:
            text = (
                f"{name}: {user} lacks privileges on the table (GRANT ALL ON {sql} TO {user}, "
                "and USAGE on its schema)"
            )
            raise invalid_error(text, f"make {user} the owner of the table")
        if has_policies:
            text = f"{name}: row-level security can hide its rows from {user} (ALTER ROLE {user} BYPASSRLS)"
            raise invalid_error(text, "or let the table's owner connect, with NO FORCE ROW LEVEL SECURITY")
        if self._session.is_in_transaction and self._table_oids.get(sql) != oid:
            self.run(f"LOCK TABLE {sql} IN ACCESS SHARE MODE")
            is_current = (
                "relfilenode = pg_relation_filenode(to_regclass(?))"  # the function ignores the snapshot
            )
            if not self.run(f"SELECT 1 FROM pg_class WHERE oid = ? AND {is_current}", oid, sql):
                raise psycopg.errors.SerializationFailure(f"{name} was rewritten just now; try again")
        return str(sql)

    def _check_not_renamed(self, name: str, sql: str) -> None:
        """Raise PeernodeError if a synchronized table has been renamed.

        The triggers follow the renamed table, but the application uses whichever table now has the old name.
        """
        recorded = self.state().get(f"table/{name}")
        now = self._triggers.qualified(sql)
        has_same_name = recorded == now if recorded else now.replace('"', "").lower().endswith(f".{name}")
        if not has_same_name:
            text = (
                f"{name}: the table has been renamed to {now}; "
                "start `sql sync` to sync the table that now has its name"
            )
            raise invalid_error(text, "or give the table its name back")

    def _cluster_name(self, oid: int, name: str, synced_names: Collection[str], logged: str | None) -> str:
        """Return the name by which other databases know a table. It includes the schema only to tell two apart."""

        def bare(qualified: str) -> str:
            return qualified.split(".", 1)[-1].lower()

        namesakes = [
            synced_name
            for synced_name in synced_names
            if bare(synced_name) == bare(name) and self._find(synced_name) != oid
        ]
        if name.lower() in map(str.lower, namesakes):
            raise invalid_error(
                f"{name}: the name of another table differs only in case", "rename one of the two tables"
            )
        chosen = name.lower() if namesakes else bare(name)
        if logged and logged != chosen and bare(logged) == bare(chosen):
            raise invalid_error(
                f"{name}: the table has been synced as {logged}, and this --table list would sync it as {chosen}",
                "name the table in --table as before; or run `peernode sql unsync` on each database, "
                "and use a new --keyspace",
            )
        return chosen

    def _key_of(self, oid: int, name: str, names: dict[int, str], not_null: set[str]) -> list[str]:
        key: list[str] = []
        for numbers, is_plain, is_immediate, index in self.run(
            "SELECT (indkey::int2[])[0:indnkeyatts - 1], indisunique AND indpred IS NULL, indimmediate,"
            " (SELECT relname FROM pg_class WHERE oid = indexrelid) FROM pg_index"
            " WHERE indrelid = ? AND (indisunique OR indisexclusion) ORDER BY indisprimary DESC, indexrelid",
            oid,
        ):
            columns = [names.get(number, "an expression") for number in numbers]
            if not key and is_plain and not_null.issuperset(columns):
                key = columns
            if set(columns) != set(key):
                raise unique_constraint_error(name, ", ".join(columns))
            if not is_immediate:  # a trigger checks such a constraint, and the replica role disables it
                raise invalid_error(
                    f"{name}: its constraint {index} is DEFERRABLE, so it would not be checked for incoming rows",
                    "drop the constraint, and add it again as NOT DEFERRABLE",
                )
        if not key:
            raise no_key_error(name)
        return key

    # Triggers

    def install_triggers(self, tables: Collection[SyncedTable]) -> set[str]:
        return self._triggers.install(tables)

    # The log. A line gets its number when it is written, not when it is committed. The application's lines about one
    # row are in commit order, because it holds the row's lock, but a line that the bridge writes can overtake them.

    def pending(self, tables: Collection[str], limit: int) -> list[PendingRow]:
        """Return the rows with the oldest unsent changes.

        Each change id is the XOR of the ids of the application's last log line and the bridge's, so that any new
        line alters it.
        """
        rows = super().pending(tables, limit)
        if not rows:
            return []
        lines = self.run(
            "SELECT total, ARRAY(SELECT id FROM _pn_log WHERE n IN (logged, added))"
            " FROM unnest(?::text[], ?::text[]) WITH ORDINALITY AS wanted (tbl, key, place), LATERAL ("
            f" SELECT count(*) AS total, max(n) FILTER (WHERE at_ms != {UNKNOWN_MS}) AS logged,"
            f" max(n) FILTER (WHERE at_ms = {UNKNOWN_MS}) AS added"
            " FROM _pn_log WHERE tbl = wanted.tbl AND key = wanted.key) AS lines ORDER BY place",
            [row.table for row in rows],
            [row.key_text for row in rows],
        )
        return [
            row._replace(id=xor_ids(*ids), line_count=total)
            for row, (total, ids) in zip(rows, lines, strict=True)
        ]

    def logged_ids(self, pending: PendingRow, ids: Collection[bytes]) -> list[bytes]:
        if not ids:
            return []
        sql = f"SELECT id FROM _pn_log WHERE tbl = ? AND key = ? AND at_ms = {UNKNOWN_MS}"
        added = [change for (change,) in self.run(sql, pending.table, pending.key_text)]
        parts = {
            xor_ids(change, added_id): change
            for change in ids
            for added_id in added
            if len(change) == ID_BYTES
        }
        parts |= {change: change for change in ids}
        rows = self.run(
            "SELECT id FROM _pn_log WHERE tbl = ? AND key = ? AND id = ANY (?)",
            pending.table,
            pending.key_text,
            list(parts),
        )
        return list(dict.fromkeys(parts[position] for (position,) in rows))

    def clear_pending(self, pending: PendingRow) -> None:
        """Delete the change-log lines of a row that has been sent.

        If a line with a lower number was committed meanwhile, all lines are kept, so that the row is read again.
        """
        lines = "_pn_log WHERE tbl = ? AND key = ? AND n <= ?"
        row = (pending.table, pending.key_text, pending.last_seq)
        self.run(
            f"DELETE FROM {lines} AND (SELECT count(*) FROM {lines}) <= ?", *row, *row, pending.line_count
        )

    # Rows

    def read(self, table: SyncedTable, key: Key) -> Row | None:
        row = super().read(table, key)
        if self._rows_read is not None:
            self._rows_read.setdefault((table.name, key), row)
        return row

    @contextmanager
    def _row_savepoint(self) -> Iterator[None]:
        """Run the block in a savepoint, and also raise IncompatibleRow if waiting for a row lock times out.

        After one such timeout, the rest of the batch does not wait for locks.
        """
        is_locked = False
        try:
            with super()._row_savepoint():
                try:
                    yield
                except psycopg.errors.LockNotAvailable as error:
                    is_locked = bool(error.diag.context)  # a wait for a table has no context
                    if not is_locked:
                        raise
                    raise IncompatibleRow(
                        "an open transaction has locked this row; commit or roll back that transaction"
                    ) from None
        except IncompatibleRow:
            if is_locked:
                self.run("SET LOCAL lock_timeout = 1")
            raise

    def _exists_for_write(self, table: SyncedTable, key: Key) -> bool:
        """Return whether a row that is about to be written exists.

        Under READ COMMITTED, also lock the row, and raise a serialization failure if it has changed since `read`.
        """
        if self._rows_read is None:
            return super()._exists_for_write(table, key)
        where, parts = self._where(table, key)
        is_locked = bool(self.run(f"SELECT 1 FROM {table.sql} WHERE {where} FOR NO KEY UPDATE", *parts))
        row = self._read(table, key) if is_locked else None
        if not rows_agree(self._rows_read.pop((table.name, key), row), row):
            raise psycopg.errors.SerializationFailure("the application has changed the row")
        return is_locked

    def write(self, table: SyncedTable, key: Key, row: Row | None, new_key: Key | None = None) -> Row | None:
        if row is None or not self._cascades[table.sql].has_parents:
            return super().write(table, key, row, new_key)
        with self._row_savepoint():
            current = super().write(table, key, row)
            self._cascades[table.sql].check_parents(*self._where(table, key))
            return current

    def is_referenced(self, table: SyncedTable) -> bool:
        return self._cascades[table.sql].has_children

    def cascade(self, table: SyncedTable, key: Key, new_key: Key | None) -> None:
        self._cascades[table.sql].follow(table, key, new_key)

    def record_conflict(
        self, store_key: bytes, lost: ItemVersion, kept: Row | None, *, is_open: bool = False
    ) -> None:
        """Record a conflict. Raises IncompatibleRow if the database's encoding cannot represent the row's text."""
        with self._row_savepoint():
            super().record_conflict(store_key, lost, kept, is_open=is_open)

    def key_sql(self, table: SyncedTable, key_parts: list[str]) -> str:
        return f"jsonb_build_array({', '.join(f'{part}::text' for part in key_parts)})::text"

    def parse_key(self, table: SyncedTable, text: str) -> Key:
        def part(column: str, written: str) -> Value:
            type_name = table.types[column]
            if type_name in INTEGER_TYPES:
                return int(written)
            if type_name == "bytea":
                return bytes.fromhex(written[2:])
            return written

        try:
            return tuple(part(*cell) for cell in zip(table.key, json.loads(text), strict=True))
        except ValueError:  # logged before the table's primary key was redefined
            return (text,)

    def select_sql(self, table: SyncedTable, column: str) -> str:
        return as_value(table.columns[column], table.types[column])

    def to_parameter(self, table: SyncedTable, column: str, value: Value) -> object:
        """Convert a value to a statement parameter: untyped text, unless it is NULL or binary.

        PostgreSQL then converts the text to the column's type with all checks. An explicit cast would silently
        truncate long values.
        """
        if value is None or isinstance(value, bytes):
            return value
        return str(value).encode() if table.types[column] == "bytea" else str(value)

    def insert(self, into: str, *arguments: object) -> None:
        """Insert a row, so that a concurrent insert of the same key causes a retry instead of a rejection.

        Under REPEATABLE READ, ON CONFLICT DO NOTHING turns that unique violation into a serialization failure.
        """
        # Under READ COMMITTED, the clause would hide the conflict, and a table with rules refuses it. Without the
        # clause, the row is held until its next retry.
        clause = "ON CONFLICT DO NOTHING" if self._rows_read is None and not self._has_rules else ""
        self.run(f"INSERT INTO {into} {clause}", *arguments)


def as_value(sql: str, type_name: str) -> str:
    if type_name == "bool":
        return f"{sql}::int"
    return sql if type_name in (*INTEGER_TYPES, *FLOAT_TYPES, "bytea") else f"{sql}::text"


def xor_ids(*ids: bytes) -> bytes:
    """Return the exclusive or of the ids of log lines."""
    result = 0
    for line_id in ids:
        result ^= int.from_bytes(line_id)
    return result.to_bytes(ID_BYTES)

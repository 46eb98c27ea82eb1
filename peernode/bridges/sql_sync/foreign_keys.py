"""Applies the foreign-key actions of local tables when a replicated row is deleted or gets a new primary key.

The bridge writes with foreign keys disabled, because rows of synchronized tables arrive in any order, and their
cascades arrive as separate changes. A *local* table is one that is not synchronized. It receives no such changes,
so this module performs its ON DELETE and ON UPDATE actions. If an action is impossible, the delete is held back.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from .backend import Backend, IncompatibleRow, SyncedTable, quoted, reason_of
from .row_versions import Key

CASCADE = "CASCADE"
SET_NULL = "SET NULL"
SET_DEFAULT = "SET DEFAULT"
ACTIONS = {"c": CASCADE, "n": SET_NULL, "d": SET_DEFAULT}
"""The codes of `pg_constraint`. All other actions forbid the change."""
REMEDY = "delete or change the rows that refer to this row"
Values = dict[str, object]
"""Some values of one row, by the quoted names of their columns in lower case."""

AS_REPLICA = "SET LOCAL session_replication_role = replica; SET LOCAL peernode.applying = on"
AS_APPLICATION = "SET LOCAL session_replication_role = origin; SET LOCAL peernode.applying = off"
SQLITE_COLUMNS = """SELECT child.name, parent.name, child.dflt_value FROM pragma_foreign_key_list(?) AS pair
JOIN pragma_table_xinfo(?) AS child ON child.name = pair."from" COLLATE NOCASE
LEFT JOIN pragma_table_xinfo(?) AS parent
ON coalesce(parent.name = pair."to" COLLATE NOCASE, parent.pk = pair.seq + 1)
WHERE pair.id = ? ORDER BY pair.seq"""
"""A query for the column pairs of one SQLite foreign key.

A key that names no parent columns refers to the primary key.
"""
POSTGRES_NAMES = """ARRAY(SELECT attname::text FROM unnest({}) WITH ORDINALITY AS listed (attnum, place)
JOIN pg_attribute USING (attnum) WHERE attrelid = it.{} ORDER BY place)"""
POSTGRES_KEYS = f"""SELECT it.confrelid = ?,
has_table_privilege(it.confrelid, 'SELECT') AND NOT row_security_active(it.confrelid),
it.conrelid::regclass::text, it.confrelid::regclass::text, it.confdeltype::text, it.confupdtype::text,
(SELECT relkind = 'r' AND relhassubclass FROM pg_class WHERE oid = it.conrelid),
{POSTGRES_NAMES.format("it.conkey", "conrelid")}, {POSTGRES_NAMES.format("it.confkey", "confrelid")},
{POSTGRES_NAMES.format("translate(to_jsonb(it) ->> 'confdelsetcols', '[]', '{}')::int2[]", "conrelid")}
FROM pg_constraint AS it LEFT JOIN pg_constraint AS whole ON whole.oid = it.conparentid
WHERE it.contype = 'f' AND (it.confrelid = ? AND it.confrelid IS DISTINCT FROM whole.confrelid
OR it.conrelid = ? AND it.conrelid IS DISTINCT FROM whole.conrelid)
AND NOT ARRAY(SELECT coalesce(relid, own) FROM unnest(ARRAY[it.conrelid, it.confrelid]) AS own
LEFT JOIN pg_partition_tree(own) ON true WHERE isleaf IS NOT false)::oid[] <@ ?::oid[] ORDER BY it.oid"""
"""A query for the foreign keys between one PostgreSQL table and unsynchronized tables.

A foreign key of a partitioned table has a copy for each partition; only the topmost is selected. Such a table is
treated as unsynchronized unless all its partitions are synchronized. `confdelsetcols` is new in PostgreSQL 15.
"""


class ForeignKey(NamedTuple):
    """A foreign key of the table `child`. Tables and columns are named as in a statement."""

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    on_delete: str
    on_update: str
    defaults: Mapping[str, str]
    """The expression for the default of each column."""
    reset_on_delete: tuple[str, ...] = ()
    """The columns that ON DELETE SET NULL or SET DEFAULT changes, if not all."""
    has_inheritors: bool = False
    """Whether other tables inherit from the child. Unlike partitions, they do not inherit its foreign keys."""

    @property
    def target(self) -> str:
        """The child table as written in a FROM clause, excluding tables that inherit from it."""
        return f"ONLY {self.child}" if self.has_inheritors else self.child

    @property
    def condition(self) -> str:
        """A WHERE condition for the child rows of one parent row, with placeholders for the parent's values."""
        return " AND ".join(f"{column} = ?" for column in self.columns)


class ParentChange(NamedTuple):
    """A row of `table` whose referenced columns have changed from `old` to `new`. None means that it was deleted."""

    table: str
    old: Values
    new: Values | None


class Cascades(ABC):
    """Carries out the actions of some foreign keys, transitively."""

    def __init__(self, backend: Backend, keys: Iterable[ForeignKey]) -> None:
        self._backend = backend
        self._by_parent: dict[str, list[ForeignKey]] = {}
        for key in keys:
            self._by_parent.setdefault(key.parent, []).append(key)

    def is_referenced(self, table: SyncedTable) -> bool:
        return table.sql in self._by_parent

    def follow(self, table: SyncedTable, key: Key, new_key: Key | None) -> None:
        """Apply foreign-key actions to the rows that refer to a row just deleted, or moved to `new_key`."""

        def values(key_parts: Key) -> Values:
            pairs = zip(table.key, key_parts, strict=True)
            return {
                table.columns[name].lower(): self._backend.to_parameter(table, name, value)
                for name, value in pairs
            }

        changes = deque([ParentChange(table.sql, values(key), None if new_key is None else values(new_key))])
        followed: list[tuple[ForeignKey, list[object]]] = []
        while changes:
            change = changes.popleft()
            for foreign_key in self._by_parent.get(change.table, ()):
                if any(column.lower() not in change.old for column in foreign_key.parent_columns):
                    # The parent columns are not unique, so SQLite rejects any use of this foreign key.
                    continue
                old = referenced(foreign_key, change.old)
                if None not in old and (change.new is None or old != referenced(foreign_key, change.new)):
                    changes += self._apply_action(foreign_key, change)
                    followed.append((foreign_key, old))
        for foreign_key, old in followed:  # only now, because another cascade may have removed those rows
            if self._backend.run(
                f"SELECT 1 FROM {foreign_key.target} WHERE {foreign_key.condition} LIMIT 1", *old
            ):
                raise IncompatibleRow(
                    f"the foreign key of the table {foreign_key.child} forbids the delete; {REMEDY}"
                )

    @abstractmethod
    def _log_position(self) -> object:
        """Return an opaque value that changes whenever this transaction adds a line to the change log."""

    @abstractmethod
    def _write(self, sql: str, *arguments: object) -> None:
        """Change a local table as the application would, with its triggers."""

    @abstractmethod
    def _assigned(self, foreign_key: ForeignKey, terms: list[str], arguments: list[object]) -> Values:
        """Check the new values of a foreign key, and return those that other foreign keys have to follow."""

    def _apply_action(self, foreign_key: ForeignKey, change: ParentChange) -> list[ParentChange]:
        """Carry out one action, and return the changes that other foreign keys have to follow."""
        lines = self._log_position()
        try:
            changes = self._change_children(foreign_key, change)
        except self._backend.errors as error:
            if not self._backend.is_rejection(error):
                raise
            raise IncompatibleRow(
                f"the change cannot cascade to the local table {foreign_key.child}: {reason_of(error)}; {REMEDY}"
            ) from None
        if self._log_position() != lines:
            raise IncompatibleRow(
                f"the foreign key's cascade to {foreign_key.child} would change a synchronized table; {REMEDY}"
            )
        return changes

    def _change_children(self, foreign_key: ForeignKey, change: ParentChange) -> list[ParentChange]:
        backend, old = self._backend, referenced(foreign_key, change.old)
        action = foreign_key.on_delete if change.new is None else foreign_key.on_update
        rows = f"{foreign_key.target} WHERE {foreign_key.condition}"
        further = self._by_parent.get(foreign_key.child, ())
        names = list(
            dict.fromkeys(name.lower() for further_key in further for name in further_key.parent_columns)
        )
        matches = backend.run(
            f"SELECT {', '.join(names) or 1} FROM {rows} {'' if names else 'LIMIT 1'}", *old
        )
        if not matches or action not in (CASCADE, SET_NULL, SET_DEFAULT):
            return []
        children = [dict(zip(names, match, strict=True)) for match in matches] if names else []
        if action == CASCADE and change.new is None:
            self._write(f"DELETE FROM {rows}", *old)
            return [ParentChange(foreign_key.child, child, None) for child in children]
        columns = (change.new is None and foreign_key.reset_on_delete) or foreign_key.columns
        new = referenced(foreign_key, change.new) if change.new and action == CASCADE else []
        terms = [
            "?" if new else "NULL" if action == SET_NULL else foreign_key.defaults[column]
            for column in columns
        ]
        assignments = ", ".join(f"{name} = {term}" for name, term in zip(columns, terms, strict=True))
        self._write(
            f"UPDATE {foreign_key.target} SET {assignments} WHERE {foreign_key.condition}", *new, *old
        )
        assigned = self._assigned(foreign_key, terms, new)
        return [ParentChange(foreign_key.child, child, child | assigned) for child in children]


class SqliteCascades(Cascades):
    """Emulates every level of a cascade, because SQLite cannot enable foreign keys within a transaction."""

    def __init__(self, backend: Backend, synced: Collection[str]) -> None:
        """Load the foreign keys that involve a table outside `synced`, the lowercase synchronized table names."""
        tables = backend.run("SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage")
        names = {name.lower(): name for (name,) in tables}
        listed = 'SELECT DISTINCT id, "table", on_delete, on_update FROM pragma_foreign_key_list(?)'
        keys = []
        for child in names.values():
            for key_id, parent, on_delete, on_update in backend.run(listed, child):
                if parent.lower() not in names or {child.lower(), parent.lower()}.issubset(synced):
                    continue
                pairs = backend.run(SQLITE_COLUMNS, child, child, parent, key_id)
                if any(target is None for _, target, _ in pairs):  # SQLite rejects such a key when it is used
                    continue
                columns, targets = (tuple(quoted(pair[index]) for pair in pairs) for index in (0, 1))
                defaults = {quoted(name): f"({default or 'NULL'})" for name, _, default in pairs}
                parent_sql = quoted(names[parent.lower()])
                keys.append(
                    ForeignKey(quoted(child), columns, parent_sql, targets, on_delete, on_update, defaults)
                )
        super().__init__(backend, keys)

    def _log_position(self) -> object:
        return self._backend.run("SELECT max(n) FROM _pn_log")

    def _write(self, sql: str, *arguments: object) -> None:
        self._backend.run(sql, *arguments)

    def _assigned(self, foreign_key: ForeignKey, terms: list[str], arguments: list[object]) -> Values:
        (values,) = self._backend.run(f"SELECT {', '.join(terms)}", *arguments)
        parent = (
            f"SELECT 1 FROM {foreign_key.parent} WHERE {' = ? AND '.join(foreign_key.parent_columns)} = ?"
        )
        if None not in values and not self._backend.run(parent, *values):
            raise IncompatibleRow(
                f"rows of {foreign_key.child} would refer to a row that {foreign_key.parent} lacks; {REMEDY}"
            )
        return dict(zip(map(str.lower, foreign_key.columns), values, strict=True))


class PostgresCascades(Cascades):
    """Performs the first level of a foreign-key cascade in PostgreSQL.

    The statement runs with the normal `session_replication_role`, so PostgreSQL performs the deeper levels itself.
    """

    def __init__(self, backend: Backend, table: int, synced: Collection[int]) -> None:
        """Load the foreign keys between one table and local tables. Tables are given by their oids."""
        incoming, self._outgoing = [], []
        for row in backend.run(POSTGRES_KEYS, table, table, table, list(synced)):
            is_incoming, is_readable, child, parent, on_delete, on_update, has_inheritors, *lists = row
            columns, targets, reset = (tuple(map(quoted, names)) for names in lists)
            actions = ACTIONS.get(on_delete, ""), ACTIONS.get(on_update, "")
            defaults = dict.fromkeys(columns, "DEFAULT")
            key = ForeignKey(child, columns, parent, targets, *actions, defaults, reset, has_inheritors)
            if is_incoming:
                incoming.append(key)
            elif is_readable:
                self._outgoing.append(key)
        super().__init__(backend, incoming)
        self.has_children, self.has_parents = bool(incoming), bool(self._outgoing)

    def check_parents(self, where: str, key_parts: list[object]) -> None:
        """Raise IncompatibleRow if the row selected by `where` lacks its parent in an unsynchronized table."""
        for foreign_key in self._outgoing:
            pairs = zip(foreign_key.columns, foreign_key.parent_columns, strict=True)
            matches = " AND ".join(f"parent.{target} = child.{column}" for column, target in pairs)
            if self._backend.run(
                f"SELECT 1 FROM {foreign_key.child} AS child WHERE {where}"
                f" AND num_nulls({', '.join(foreign_key.columns)}) = 0"
                f" AND NOT EXISTS (SELECT FROM {foreign_key.parent} AS parent WHERE {matches})",
                *key_parts,
            ):
                raise IncompatibleRow(
                    f"this row refers to a row that the local table {foreign_key.parent} lacks; insert that row"
                )

    def _log_position(self) -> object:
        return self._backend.run("SELECT pg_stat_get_xact_tuples_inserted('_pn_log'::regclass)")

    def _write(self, sql: str, *arguments: object) -> None:
        self._backend.run(AS_APPLICATION)
        self._backend.run(sql, *arguments)
        self._backend.run(AS_REPLICA)  # after an error, the rollback does this

    def _assigned(self, foreign_key: ForeignKey, terms: list[str], arguments: list[object]) -> Values:
        return {}


def referenced(foreign_key: ForeignKey, row: Values) -> list[object]:
    return [row[column.lower()] for column in foreign_key.parent_columns]

"""Merges the staged rows of one transaction, and writes them with few multi-row statements.

The number of statements does not depend on how many shard replicas a transaction touches.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from functools import cache
from itertools import chain
from operator import itemgetter
from typing import Any

from peernode.protocol.core.effects import HeadRow, MetaRow
from peernode.protocol.replica.seq_ranges import encode_ranges
from peernode.protocol.replica.store import Origin
from peernode.protocol.types import FullKey

from .row_encoding import EXPIRES, KEY, VALUE, Columns, OriginIds, PreparedBlock, PreparedRows
from .schema import CHECKSUMMED_COLUMNS, ENTRY_COLUMNS, row_checksum
from .tables import Tables, scope_of

Row = tuple[Any, ...]

UPSERT_ENTRY = f"""INSERT INTO {{prefix}}entry ({{column}}{ENTRY_COLUMNS})
VALUES {{rows}} ON CONFLICT ({{column}}keyspace, key) DO UPDATE SET origin = excluded.origin,
seq = excluded.seq, hlc = excluded.hlc, expires = excluded.expires, checksum = excluded.checksum,
value = excluded.value, renews = excluded.renews, source = excluded.source"""
REPLACE_ENTRY = f"REPLACE INTO {{prefix}}entry ({{column}}{ENTRY_COLUMNS}) VALUES {{rows}}"
"""Unlike an upsert, REPLACE deletes the old row and assigns a new rowid (https://sqlite.org/lang_conflict.html)."""
UPSERT_ORIGIN = f"""INSERT INTO {{prefix}}origin ({{column}}id, {CHECKSUMMED_COLUMNS["origin"]}, checksum)
VALUES {{rows}} ON CONFLICT ({{column}}id) DO UPDATE SET head = excluded.head, beyond = excluded.beyond,
gone = excluded.gone, checksum = excluded.checksum"""
REPLACE_META = "REPLACE INTO {prefix}mark ({column}name, value, checksum) VALUES {rows}"
REPLACE_RECORD = "REPLACE INTO {prefix}record ({column}kind, key, value, checksum) VALUES {rows}"

BLOCK_ROWS = (2048, 512, 256, 128, 64)
"""The row counts of multi-row statements. A remainder gets a statement of its exact size.

Statements are large because after each one the store thread may wait up to 5 ms for the GIL
(https://docs.python.org/3/library/sys.html#sys.setswitchinterval).
"""

SNAPSHOT_ROWS = (1024, 128, 16, 1)
"""The row counts of the statements that insert a snapshot block. Each count needs a compiled statement."""
DELETED_ROWS_MAX = 512
"""The most rows that one statement deletes. SQLite limits a chain of `OR` to 1,000 terms."""

SORTED_ROWS_MIN = 4096
"""A store's entries are written in key order if a transaction has more, so that each statement modifies and
journals only a part of the key index.
"""


class StoreChanges:
    """The net effect of one transaction on the root store or on one shard replica."""

    def __init__(self, origins: OriginIds) -> None:
        self.origins = origins
        self.origin_count = origins.stored_count
        """How many of the new origins are in the database once the transaction has committed."""
        self.entries: dict[FullKey, Columns] = {}
        self.blocks: list[PreparedBlock] = []
        self.dropped: list[FullKey] = []
        self.heads: dict[Origin, HeadRow] = {}
        self.metadata: dict[str, bytes] = {}
        self.records: dict[tuple[str, bytes], bytes | None] = {}

    def add(self, rows: PreparedRows) -> None:
        while self.origin_count < rows.new_origin_count:
            origin = self.origins.new[self.origin_count]
            self.heads[origin] = HeadRow(*origin, 0)
            self.origin_count += 1
        for full_key in rows.dropped:
            self.entries.pop(full_key, None)
        self.dropped += rows.dropped
        self.entries |= rows.entries
        for row in rows.other_rows:
            if isinstance(row, MetaRow):
                self.metadata[row.name] = row.value
            elif isinstance(row, PreparedBlock):
                self.blocks.append(row)
            elif isinstance(row, HeadRow):
                self.heads[row.node, row.lineage] = row
            else:
                self.records[row.kind, row.key] = row.value


class TableWriter:
    """Writes to either the root store's tables or the shard replicas' tables, in the caller's transaction."""

    def __init__(self, connection: sqlite3.Connection, tables: Tables) -> None:
        self._connection, self._tables = connection, tables
        self._parameters_max = connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)

    def write(self, stores: dict[int, StoreChanges]) -> None:
        """Write the changes of `stores`, which are keyed by replica number."""
        self._write_entries(stores)
        heads: list[Row] = []
        metadata: list[Row] = []
        records: list[Row] = []
        deleted_records: list[Row] = []
        for replica, changes in stores.items():
            scope = scope_of(replica)
            for origin, head in changes.heads.items():
                row = (*origin, head.head, encode_ranges(head.beyond), head.purged_seq)
                heads.append((*scope, changes.origins.ids[origin], *row, row_checksum(*row) ^ replica))
            for item in changes.metadata.items():
                metadata.append((*scope, *item, row_checksum(*item) ^ replica))
            for name, value in changes.records.items():
                if value is None:
                    deleted_records.append((*scope, *name))
                else:
                    records.append((*scope, *name, value, row_checksum(*name, value) ^ replica))
        self._insert(UPSERT_ORIGIN, heads)
        self._insert(REPLACE_META, metadata)
        if deleted_records or records:
            self._delete("record", "kind = ? AND key = ?", deleted_records)
            self._insert(REPLACE_RECORD, records)

    def _write_entries(self, stores: dict[int, StoreChanges]) -> None:
        dropped: list[Row] = []
        replaced: list[Row] = []
        upserted: list[Row] = []
        for replica, changes in stores.items():
            for block in changes.blocks:  # these come first, because any other change to their keys is newer
                self._insert_block(replica, block)
            rows = list(changes.entries.values())
            # Tombstones of expired values get new, adjacent rows, which frees whole pages instead of half of each.
            if expired := [it for it in rows if it[VALUE] is None and it[EXPIRES]]:
                replaced += _scoped(replica, expired)
                rows = [it for it in rows if it[VALUE] is not None or not it[EXPIRES]]
            if len(rows) > SORTED_ROWS_MIN:
                rows.sort(key=itemgetter(KEY))
            upserted += _scoped(replica, rows)
            if changes.dropped:
                dropped += _scoped(replica, changes.dropped)
        if dropped or replaced:
            self._delete("entry", "keyspace = ? AND key = ?", dropped)
            self._insert(REPLACE_ENTRY, replaced)
        self._insert(UPSERT_ENTRY, upserted)

    def _insert_block(self, replica: int, block: PreparedBlock) -> None:
        rows = block.rows
        origin_ids = [*map(block.origin_ids.__getitem__, rows.origin_indexes)]
        checksums = [it ^ replica for it in rows.checksums] if replica else rows.checksums
        columns: list[Sequence[object]] = [
            rows.keys,
            origin_ids,
            rows.seqs,
            rows.hlcs,
            checksums,
            rows.values,
        ]
        width, done = len(columns), 0
        values: list[object] = [None] * (width * len(rows.keys))
        for index, column in enumerate(columns):
            values[index::width] = column
        while remaining := len(rows.keys) - done:
            limit = min(remaining, self._parameters_max // width - 1)
            count = next(size for size in SNAPSHOT_ROWS if size <= limit)
            parameters = [*scope_of(replica), rows.keyspace, *values[done * width : (done + count) * width]]
            self._connection.execute(block_statement(self._tables, count), parameters)
            done += count

    def _insert(self, template: str, rows: list[Row]) -> None:
        done = 0
        while done < len(rows):
            block = rows if len(rows) < BLOCK_ROWS[-1] else self._block(rows, done, BLOCK_ROWS[0])
            statement = insert_statement(self._tables, template, len(rows[0]), len(block))
            self._connection.execute(statement, [*chain.from_iterable(block)])
            done += len(block)

    def _delete(self, table: str, condition: str, keys: list[Row]) -> None:
        done = 0
        while done < len(keys):
            block = self._block(keys, done, DELETED_ROWS_MAX)
            statement = delete_statement(self._tables, table, condition, len(block))
            self._connection.execute(statement, [*chain.from_iterable(block)])
            done += len(block)

    def _block(self, rows: list[Row], start: int, rows_max: int) -> list[Row]:
        """Return the rows for the next statement."""
        limit = min(len(rows) - start, rows_max, self._parameters_max // len(rows[0]))
        return rows[start : start + next((size for size in BLOCK_ROWS if size <= limit), limit)]


def _scoped(replica: int, rows: Sequence[Row]) -> Sequence[Row]:
    return [scope + row for row in rows] if (scope := scope_of(replica)) else rows


@cache
def insert_statement(tables: Tables, template: str, columns: int, rows: int) -> str:
    row = f"({', '.join('?' * columns)})"
    return template.format(prefix=tables.prefix, column=tables.column, rows=", ".join([row] * rows))


@cache
def block_statement(tables: Tables, rows: int) -> str:
    """Return a statement that inserts `rows` rows of a snapshot block.

    `OR FAIL` saves SQLite the journal with which it would undo a part of the statement.
    """
    columns = f"{tables.column}keyspace, key, origin, seq, hlc, checksum, value, expires, renews, source"
    values = ", ".join(["(?, ?, ?, ?, ?, ?)"] * rows)
    select = f"SELECT {tables.placeholder}?, *, 0, 0, x'' FROM (VALUES {values})"
    return f"INSERT OR FAIL INTO {tables.prefix}entry ({columns}) {select}"


@cache
def delete_statement(tables: Tables, table: str, condition: str, rows: int) -> str:
    conditions = " OR ".join([f"({tables.condition}{condition})"] * rows)
    return f"DELETE FROM {tables.prefix}{table} WHERE {conditions}"

"""Writes the changes of one transaction to the tables, in key order and with few multi-row statements.

The number of statements does not depend on how many shard replicas a transaction touches.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain, islice
from operator import length_hint
from typing import Any

from msgspec.structs import astuple

from peernode.protocol.core.rows import Entry, HeadRow, RowBlock
from peernode.protocol.replica.seq_ranges import encode_ranges
from peernode.protocol.replica.store import Origin
from peernode.protocol.types import NodeId

from .changes import Changes, StoreChanges
from .eraser import UNERASED_META_KEY
from .replicas import purge_replica, write_replica
from .schema import CHECKSUMMED_COLUMNS, ENTRY_COLUMNS, Columns, entry_checksum, plain_checksums, row_checksum
from .tables import ROOT, ROOT_TABLES, SHARD_TABLES, Tables, scope_of

# Avoid sqlite3's search for an adapter, which costs three times as much as the rest of binding a key or value:
# https://docs.python.org/3/library/sqlite3.html#sqlite3-adapters
sqlite3.register_adapter(bytes, bytes)

Row = tuple[Any, ...]

OVERWRITE = """ON CONFLICT ({column}keyspace, key) DO UPDATE SET origin = excluded.origin,
seq = excluded.seq, hlc = excluded.hlc, expires = excluded.expires, checksum = excluded.checksum,
value = excluded.value, renews = excluded.renews, source = excluded.source"""
UPSERT_ENTRY = f"INSERT INTO {{prefix}}entry ({{column}}{ENTRY_COLUMNS}) VALUES {{rows}} {OVERWRITE}"
REPLACE_ENTRY = f"REPLACE INTO {{prefix}}entry ({{column}}{ENTRY_COLUMNS}) VALUES {{rows}}"
"""Unlike an upsert, REPLACE deletes the old row and assigns a new rowid (https://sqlite.org/lang_conflict.html)."""
UPSERT_ORIGIN = f"""INSERT INTO {{prefix}}origin ({{column}}id, {CHECKSUMMED_COLUMNS["origin"]}, checksum)
VALUES {{rows}} ON CONFLICT ({{column}}id) DO UPDATE SET head = excluded.head, beyond = excluded.beyond,
gone = excluded.gone, checksum = excluded.checksum"""
REPLACE_META = "REPLACE INTO {prefix}mark ({column}name, value, checksum) VALUES {rows}"
REPLACE_RECORD = "REPLACE INTO {prefix}record ({column}kind, key, value, checksum) VALUES {rows}"

BLOCK_ROWS = (512, 256, 128, 64)
"""The row counts of multi-row statements. A remainder gets a statement of its exact size.

Statements are large because after each one the thread may wait up to 5 ms for the GIL
(https://docs.python.org/3/library/sys.html#sys.setswitchinterval). They are no larger because the main thread waits
while their parameters are prepared.
"""

SNAPSHOT_ROWS = (1024, 128, 16, 1)
"""The row counts of the statements that insert a snapshot block. Each count needs a compiled statement."""
DELETED_ROWS_MAX = 512
"""The most rows that one statement deletes. SQLite limits a chain of `OR` to 1,000 terms."""
KEPT_BYTES, KEPT_BYTES_PER_PARAMETER = 8192, 64
"""How much of its last parameters a cached statement may keep: about as much as the statement itself takes."""


class ChangeWriter:
    """Writes `Changes` in the caller's transaction. It must not be used again after a rollback."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._root, self._shards = TableWriter(connection, ROOT_TABLES), TableWriter(connection, SHARD_TABLES)

    def write(self, changes: Changes, *, is_short_of_space: bool = False) -> bool:
        """Write all changes, and return whether they call for a sweep (eraser.py).

        With `is_short_of_space`, a delete frees the page of its value at once, which takes more time.
        """
        root = changes.stores[ROOT]
        for row in root.replicas.values():
            write_replica(self._connection, row)
        self._shards.write(
            {replica: store_changes for replica, store_changes in changes.stores.items() if replica != ROOT},
            is_short_of_space,
        )
        purged = [purge.replica for purge in changes.purges if purge_replica(self._connection, purge)]
        for replica in purged:
            self._shards.origin_ids.pop(replica, None)
        if needs_sweep := bool(purged) or changes.erases:
            root.metadata[UNERASED_META_KEY] = b""
        for block in changes.blocks:  # these come first, because any other change to their keys is newer
            self._root.insert_block(block)
        self._root.write({ROOT: root}, is_short_of_space)
        return needs_sweep


class OriginIds(dict[Origin, int]):
    """The integer ids of one store's origins (writers). Looking up an unknown origin assigns the next id."""

    def __init__(self) -> None:
        self.last_id = 0
        self.unstored: dict[Origin, HeadRow] = {}
        """The rows that must still be written for the assigned ids."""

    def __missing__(self, origin: Origin) -> int:
        self.last_id = self[origin] = self.last_id + 1
        self.unstored[origin] = HeadRow(*origin, 0)
        return self.last_id


class TableWriter:
    """Writes to either the root store's tables or the shard replicas' tables, in the caller's transaction."""

    def __init__(self, connection: sqlite3.Connection, tables: Tables) -> None:
        self._connection, self._tables = connection, tables
        self._parameters_max = connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
        self.origin_ids: defaultdict[int, OriginIds] = defaultdict(OriginIds)
        query = f"SELECT {tables.replica}, node, lineage, id FROM {tables.prefix}origin"
        for replica, node, lineage, origin_id in connection.execute(query):
            if isinstance(origin_id, int):  # the integrity check reports any other
                ids = self.origin_ids[replica]
                ids[NodeId(node), lineage], ids.last_id = origin_id, max(origin_id, ids.last_id)

    def write(self, stores: dict[int, StoreChanges], moves_tombstones: bool) -> None:
        """Write the changes of `stores`, which are keyed by replica number."""
        self._write_entries(stores, moves_tombstones)
        heads: list[Row] = []
        metadata: list[Row] = []
        records: list[Row] = []
        deleted_records: list[Row] = []
        for replica, changes in stores.items():
            scope, origin_ids = scope_of(replica), self.origin_ids[replica]
            for origin, head in (origin_ids.unstored | changes.heads).items():
                row = (*origin, head.head, encode_ranges(head.beyond), head.purged_seq)
                heads.append((*scope, origin_ids[origin], *row, row_checksum(*row) ^ replica))
            origin_ids.unstored.clear()
            for item in changes.metadata.items():
                metadata.append((*scope, *item, row_checksum(*item) ^ replica))
            for kind, values in changes.records.items():
                for key, value in values.items():
                    if value is None:
                        deleted_records.append((*scope, kind, key))
                    else:
                        records.append((*scope, kind, key, value, row_checksum(kind, key, value) ^ replica))
        self._insert(UPSERT_ORIGIN, heads)
        self._insert(REPLACE_META, metadata)
        if deleted_records or records:
            self._delete("record", "kind = ? AND key = ?", deleted_records)
            self._insert(REPLACE_RECORD, records)

    def _write_entries(self, stores: dict[int, StoreChanges], moves_tombstones: bool) -> None:
        dropped: list[Row] = []
        moved: list[Row] = []
        upserted: list[Row] = []
        for replica, keyspace, keys, entries in _sorted_slices(stores):
            if len(keys) == BLOCK_ROWS[0] and self._try_upsert_plain(replica, keyspace, entries):
                continue
            scope = scope_of(replica)
            for key, entry in zip(keys, entries, strict=True):
                if entry is None:
                    dropped.append((*scope, keyspace, key))
                else:
                    rows = (
                        moved if entry.value is None and (entry.expires_ms or moves_tombstones) else upserted
                    )
                    rows.append(scope + self._columns(replica, entry))
            if len(upserted) >= BLOCK_ROWS[0]:
                self._insert(UPSERT_ENTRY, upserted)
                upserted.clear()
        self._insert(UPSERT_ENTRY, upserted)
        self._delete("entry", "keyspace = ? AND key = ?", dropped)
        # These tombstones get new, adjacent rows, which frees whole pages instead of half of each.
        self._insert(REPLACE_ENTRY, moved)

    def _columns(self, replica: int, entry: Entry) -> Columns:
        keyspace, key, hlc, node, lineage, seq, value, expires_ms, renews, source = astuple(entry)
        checksum = entry_checksum(keyspace, key, node, lineage, seq, hlc, expires_ms, value, renews, source)
        origin_id = self.origin_ids[replica][node, lineage]
        return keyspace, key, origin_id, seq, hlc, expires_ms, checksum ^ replica, value, renews, source

    def _try_upsert_plain(self, replica: int, keyspace: int, entries: list[Entry | None]) -> bool:
        """Store the entries with fewer parameters if all are values without a TTL. Return whether it did."""
        if not all(entries) or 6 * len(entries) + 2 > self._parameters_max:
            return False
        _, keys, hlcs, nodes, lineages, seqs, values, *optional = zip(
            *map(astuple, filter(None, entries)), strict=True
        )
        if None in values or any(map(any, optional)):
            return False
        origin_ids = map(self.origin_ids[replica].__getitem__, zip(nodes, lineages, strict=True))
        checksums = map(
            replica.__xor__, plain_checksums(keyspace, (keys, nodes, lineages, seqs, hlcs), values)
        )
        rows = chain.from_iterable(zip(keys, origin_ids, seqs, hlcs, checksums, values, strict=True))
        self._execute(plain_statement(self._tables, len(keys)), [*scope_of(replica), keyspace, *rows])
        return True

    def insert_block(self, rows: RowBlock) -> None:
        """Insert a snapshot block into the root store. The next `write` stores its new origins."""
        ids = [self.origin_ids[ROOT][origin] for origin in rows.origins]
        origin_ids = [*map(ids.__getitem__, rows.origin_indexes)]
        columns: list[Sequence[object]] = [
            rows.keys,
            origin_ids,
            rows.seqs,
            rows.hlcs,
            rows.checksums,
            rows.values,
        ]
        width, done = len(columns), 0
        values: list[object] = [None] * (width * len(rows.keys))
        for index, column in enumerate(columns):
            values[index::width] = column
        while remaining := len(rows.keys) - done:
            limit = min(remaining, self._parameters_max // width - 1)
            count = next(size for size in SNAPSHOT_ROWS if size <= limit)
            parameters = [rows.keyspace, *values[done * width : (done + count) * width]]
            self._execute(block_statement(count), parameters)
            done += count

    def _insert(self, template: str, rows: list[Row]) -> None:
        done = 0
        while done < len(rows):
            block = rows if len(rows) < BLOCK_ROWS[-1] else self._block(rows, done, BLOCK_ROWS[0])
            statement = insert_statement(self._tables, template, len(rows[0]), len(block))
            self._execute(statement, [*chain.from_iterable(block)])
            done += len(block)

    def _delete(self, table: str, condition: str, keys: list[Row]) -> None:
        done = 0
        while done < len(keys):
            block = self._block(keys, done, DELETED_ROWS_MAX)
            statement = delete_statement(self._tables, table, condition, len(block))
            self._execute(statement, [*chain.from_iterable(block)])
            done += len(block)

    def _execute(self, statement: str, parameters: list[Any]) -> None:
        """Execute a statement, and free SQLite's copies of its parameters if they are large.

        A cached statement keeps those copies until it is bound again, and the module sqlite3 has no call that clears
        them. NULLs therefore replace them; SQLite 3.54 keeps the memory if an integer does.
        The last parameter cannot be bound, so the statement does not run again.
        """
        self._connection.execute(statement, parameters)
        if sum(map(length_hint, parameters)) > KEPT_BYTES_PER_PARAMETER * len(parameters) + KEPT_BYTES:
            with suppress(OverflowError):
                self._connection.execute(statement, [None] * (len(parameters) - 1) + [1 << 64])

    def _block(self, rows: list[Row], start: int, rows_max: int) -> list[Row]:
        """Return the rows for the next statement."""
        limit = min(len(rows) - start, rows_max, self._parameters_max // len(rows[0]))
        return rows[start : start + next((size for size in BLOCK_ROWS if size <= limit), limit)]


def _sorted_slices(
    stores: dict[int, StoreChanges],
) -> Iterator[tuple[int, int, list[bytes], list[Entry | None]]]:
    """Yield (replica, keyspace, keys, their entries) in key order, with as many keys as one statement takes."""
    for replica, changes in stores.items():
        for keyspace, entries in changes.entries.items():
            remaining = iter(sorted(entries))
            while keys := list(islice(remaining, BLOCK_ROWS[0])):
                yield replica, keyspace, keys, [*map(entries.__getitem__, keys)]


@cache
def plain_statement(tables: Tables, rows: int) -> str:
    """Return a statement that upserts values without a TTL, and binds only the columns that differ among them."""
    values = ", ".join(["(?, ?, ?, ?, ?, ?)"] * rows)
    # Without `WHERE`, SQLite takes `ON CONFLICT` for a join condition: https://sqlite.org/lang_upsert.html
    select = f"SELECT {tables.placeholder}?, *, 0, 0, x'' FROM (VALUES {values}) WHERE 1"
    columns = f"{tables.column}keyspace, key, origin, seq, hlc, checksum, value, expires, renews, source"
    return f"INSERT INTO {tables.prefix}entry ({columns}) {select} {OVERWRITE.format(column=tables.column)}"


@cache
def insert_statement(tables: Tables, template: str, columns: int, rows: int) -> str:
    row = f"({', '.join('?' * columns)})"
    return template.format(prefix=tables.prefix, column=tables.column, rows=", ".join([row] * rows))


@cache
def block_statement(rows: int) -> str:
    """Return a statement that inserts `rows` rows of a snapshot block.

    `OR FAIL` saves SQLite the journal with which it would undo a part of the statement.
    """
    columns = "keyspace, key, origin, seq, hlc, checksum, value, expires, renews, source"
    values = ", ".join(["(?, ?, ?, ?, ?, ?)"] * rows)
    select = f"SELECT ?, *, 0, 0, x'' FROM (VALUES {values})"
    return f"INSERT OR FAIL INTO entry ({columns}) {select}"


@cache
def delete_statement(tables: Tables, table: str, condition: str, rows: int) -> str:
    conditions = " OR ".join([f"({tables.condition}{condition})"] * rows)
    return f"DELETE FROM {tables.prefix}{table} WHERE {conditions}"

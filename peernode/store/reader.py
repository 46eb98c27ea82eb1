"""The core's read access to committed rows: SQLite, with a bounded entry cache in front of it.

Reads run in the main thread, on a read-only connection. The cache holds recently read and recently committed
entries. `on_durable` updates it before the core is notified of a commit, so that the cache and the core never
disagree.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from peernode.protocol.core.effects import (
    DroppedRow,
    Entry,
    PurgeReplica,
    ReplicaRow,
    RowBlock,
    ShardRows,
    Stage,
    StoreRow,
)
from peernode.protocol.expiry_encoding import TIME_MS_MAX
from peernode.protocol.limits import SCAN_EXPIRED_SAMPLE
from peernode.protocol.replica.seq_ranges import Coverage, decode_ranges
from peernode.protocol.replica.store import CorruptRow, Origin
from peernode.protocol.types import FullKey, NodeId

from ..limits import CACHE_BYTES_MAX, CORRUPT_KEYS_MAX, MISSING_MAX
from .bloom_filter import KeyFilter
from .cache import KEYSPACE_BITS, EntryCache
from .replicas import read_replicas
from .row_encoding import CHECKSUM, Columns
from .schema import (
    CHECKSUMMED_COLUMNS,
    DEAD_SINCE_MS,
    ENTRY_COLUMNS,
    IS_COUNTER,
    IS_MEMBER_ROW,
    IS_PRESENT,
    IS_TOMBSTONE,
    ROW_GROUP,
    ROW_POSITION,
    entry_checksum,
    has_valid_checksum,
    open_reader,
    sizes,
)
from .tables import ROOT, ROOT_TABLES, SHARD_TABLES, scope_of, tables_of

UNKNOWN_ORIGIN: Origin = (NodeId(b""), 0)
"""The placeholder for an unknown origin id. No checksum matches it, so a row with such an id counts as corrupt."""


class SharedReadState:
    """What the readers of all stores of a node share, so that memory does not grow with the number of replicas."""

    def __init__(self, path: Path, on_corruption: Callable[[], None]) -> None:
        self.connection = open_reader(path)
        self.cache = EntryCache(CACHE_BYTES_MAX)
        self.filters = {it: KeyFilter(self.connection, it) for it in (ROOT_TABLES, SHARD_TABLES)}
        self.missing: set[tuple[int, bytes]] = set()
        """A negative cache of keys that were looked up and have no row, with their cache namespaces."""
        self.shards: dict[int, TableReader] = {}
        self.on_corruption = on_corruption


class TableReader:
    """Reads the committed rows of the root store or of one shard replica, and verifies their checksums.

    Implements the core's `Store` interface.
    """

    def __init__(self, shared: SharedReadState, replica: int) -> None:
        self._shared, self._replica = shared, replica
        self._connection, self._cache, self._missing = shared.connection, shared.cache, shared.missing
        self._tables, self._scope, self._offset = (
            tables_of(replica),
            scope_of(replica),
            replica << KEYSPACE_BITS,
        )
        self._filter = shared.filters[self._tables]
        self._by_full_key = self._query(ENTRY_COLUMNS, "keyspace = ? AND key = ?")
        self._origins: dict[int, Origin] = {}
        self._ids: dict[Origin, int] = {}
        self.corrupt_keys: set[FullKey] = set()
        """The keys of this store whose rows were found to be corrupt and have not been overwritten since."""

    def replicas(self) -> list[ReplicaRow]:
        return read_replicas(self._connection) if self._replica == ROOT else []

    def shard(self, replica: int) -> TableReader:
        assert replica != ROOT, "shard replicas are numbered from 1"
        if replica not in self._shared.shards:
            self._shared.shards[replica] = TableReader(self._shared, replica)
        return self._shared.shards[replica]

    def get(self, keyspace: int, key: bytes) -> Entry | None:
        namespace = keyspace + self._offset if self._offset else keyspace
        if (cached := self._cache.get(namespace, key)) is not None:
            return cached
        if self._filter.is_absent(key) or (namespace, key) in self._missing:
            return None
        row = self._connection.execute(self._by_full_key, (*self._scope, keyspace, key)).fetchone()
        if row is None:
            if len(self._missing) == MISSING_MAX:
                self._missing.clear()
            self._missing.add((namespace, key))
            self._filter.record_miss()
            return None
        entry = self._entry(row)
        self._cache.add(entry, self._offset)
        return entry

    def may_hold(self, entries: Sequence[Entry]) -> set[bytes]:
        return self._filter.may_hold([it.key for it in entries])

    def scan(
        self, keyspace: int, prefix: bytes, after: bytes | None, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        in_range, arguments = _key_range(keyspace, prefix, after)
        return self._select(f"{in_range} ORDER BY key", arguments, corrupt)

    def scan_present(
        self, keyspace: int, prefix: bytes, after: bytes | None, time_ms: int, corrupt: list[bytes]
    ) -> Iterator[Entry]:
        in_range, arguments = _key_range(keyspace, prefix, after)
        is_wanted = f"(expires NOT BETWEEN 1 AND ? OR rowid % {SCAN_EXPIRED_SAMPLE} = 0)"
        where = f"{IS_PRESENT} AND {in_range} AND {is_wanted} ORDER BY key"
        return self._select(where, (*arguments, time_ms), corrupt, "present")

    def member_rows(
        self,
        groups: Sequence[bytes],
        after: bytes,
        up_to: bytes,
        time_ms: int,
        corrupt: list[bytes] | None = None,
        *,
        descending: bool = False,
    ) -> Iterator[Entry]:
        # With `IN` instead of one query per group, SQLite 3.40 sorts all matching rows before it returns the first.
        where = (
            f"{IS_MEMBER_ROW} AND {ROW_GROUP} = ? "
            f"AND {ROW_POSITION} > ? AND {ROW_POSITION} <= ? AND expires NOT BETWEEN 1 AND ? "
            f"ORDER BY {ROW_POSITION} {'DESC' if descending else 'ASC'}"
        )
        for group in sorted(groups):
            yield from self._select(where, (group, after, up_to, time_ms), corrupt, "member")

    def entries_after(self, full_key: FullKey) -> Iterator[Entry]:
        return self._select("(keyspace, key) > (?, ?) ORDER BY keyspace, key", full_key, corrupt=[])

    def checksummed_after(self, full_key: FullKey) -> Generator[tuple[Entry, int]]:
        """Yield each entry after `full_key` in key order, with the checksum that it has in a root store.

        Raises `CorruptRow` at the first corrupt row.
        """
        query = self._query(ENTRY_COLUMNS, "(keyspace, key) > (?, ?) ORDER BY keyspace, key")
        with closing(self._execute(query, full_key)) as rows:
            for row in rows:
                yield self._entry(row), row[CHECKSUM] ^ self._replica

    def full_keys_after(self, full_key: FullKey) -> Iterator[FullKey]:
        query = self._query("keyspace, key", "(keyspace, key) > (?, ?) ORDER BY keyspace, key")
        return self._execute(query, full_key)  # answered from the index alone

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        origin_id = self._origin_id(origin)
        if origin_id is None:
            return iter(())
        return self._select("origin = ? AND seq > ? ORDER BY seq", (origin_id, after_seq), corrupt)

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        query = self._query("seq", "origin = ? AND seq > ? AND typeof(seq) = 'integer' ORDER BY seq LIMIT ?")
        arguments = (self._origin_id(origin), after_seq, limit)
        # Fetching one string avoids a SQLite step and a tuple per row. Its order is arbitrary:
        # https://sqlite.org/lang_aggfunc.html
        (text,) = self._execute(f"SELECT group_concat(seq) FROM ({query})", arguments).fetchone()
        return sorted(msgspec.json.decode(f"[{text or ''}]", type=list[int]))

    def has_untraceable_rows(self) -> bool:
        # A rebuild gives such rows the origin id 0, which no origin has.
        return bool(self._execute(self._query("1", "origin = 0 LIMIT 1"), ()).fetchall())

    def max_seq(self, origin: Origin) -> int:
        query = self._query("max(seq)", "origin = ?")
        (seq,) = self._execute(query, (self._origin_id(origin),)).fetchone()
        return seq or 0

    def expiring(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        where = "expires > ? AND expires <= ? AND expires > 0 AND value IS NOT NULL ORDER BY expires"
        return self._select(where, (after_ms, until_ms), corrupt=[])

    def purgeable_values(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        where = f"expires > ? AND expires <= ? AND expires > 0 AND value IS NOT NULL AND NOT {IS_COUNTER}"
        return self._select(f"{where} ORDER BY expires", (after_ms, until_ms), corrupt=[])

    def expired_entries(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        where = "expires > ? AND expires <= ? AND expires > 0 ORDER BY expires"
        return self._select(where, (after_ms, until_ms), corrupt=[])

    def next_expiry(self, after_ms: int) -> int | None:
        query = self._query("min(expires)", "expires > ? AND expires > 0")
        (expires_ms,) = self._execute(query, (after_ms,)).fetchone()
        return expires_ms  # type: ignore[no-any-return]

    def next_tombstone_keyspace(self, keyspace: int) -> int | None:
        query = self._query(
            "keyspace", f"{IS_TOMBSTONE} AND keyspace > ? ORDER BY keyspace LIMIT 1", "marker"
        )
        (next_keyspace,) = self._execute(query, (keyspace,)).fetchone() or (None,)
        return next_keyspace if isinstance(next_keyspace, int) else None

    def tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> Iterator[Entry]:
        where = (
            f"{IS_TOMBSTONE} AND keyspace = ? AND {DEAD_SINCE_MS} BETWEEN ? AND ? ORDER BY {DEAD_SINCE_MS}"
        )
        return self._select(where, (keyspace, from_ms, until_ms), corrupt=[], index="marker")

    def nth_newest_tombstone_ms(self, keyspace: int, until_ms: int, count: int) -> int | None:
        where = (
            f"{IS_TOMBSTONE} AND keyspace = ? AND {DEAD_SINCE_MS} <= ? "
            f"ORDER BY {DEAD_SINCE_MS} DESC LIMIT 1 OFFSET ?"
        )
        rows = self._execute(self._query(DEAD_SINCE_MS, where, "marker"), (keyspace, until_ms, count))
        (dead_since_ms,) = rows.fetchone() or (None,)
        return dead_since_ms if isinstance(dead_since_ms, int) else None

    def count_tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> int:
        query = self._query(
            "count(*)", f"{IS_TOMBSTONE} AND keyspace = ? AND {DEAD_SINCE_MS} BETWEEN ? AND ?", "marker"
        )
        return int(self._execute(query, (keyspace, from_ms, until_ms)).fetchone()[0])

    def count(self, keyspace: int, time_ms: int, excluded: Iterable[bytes]) -> tuple[int, int]:
        """Return (keys live at `time_ms`, those of them with an expiry) for a keyspace.

        The keys in `excluded` are not counted. They have writes in flight, which may be in the database before
        their commit is reported.
        """
        query = self._query(
            f"count(*), total(expires BETWEEN 1 AND {TIME_MS_MAX})",
            "keyspace = ? AND value IS NOT NULL AND (expires = 0 OR expires > ?)",
        )
        arguments = (keyspace, time_ms)
        with self.snapshot():
            keys, expiring = self._execute(query, arguments).fetchone()
            for key in excluded:
                is_live, has_expiry = self._execute(f"{query} AND key = ?", (*arguments, key)).fetchone()
                keys, expiring = keys - is_live, expiring - has_expiry
        return keys, int(expiring)

    def row_id(self, keyspace: int, key: bytes) -> int:
        """Return a key's SQLite rowid, or 0 if it has no row. Overwriting or deleting the key does not change it."""
        query = self._query("rowid", "keyspace = ? AND key = ?")
        (rowid,) = self._execute(query, (keyspace, key)).fetchone() or (0,)
        return rowid if isinstance(rowid, int) else 0

    def key_of_row(self, row_id: int) -> bytes | None:
        """Return the key that currently has this SQLite rowid, in any keyspace, or None."""
        (key,) = self._execute(self._query("key", "rowid = ?"), (row_id,)).fetchone() or (None,)
        return key if isinstance(key, bytes) else None

    def sizes(self) -> tuple[int, int]:
        return sizes(self._connection)

    @contextmanager
    def snapshot(self) -> Iterator[None]:
        if self._connection.in_transaction:  # all stores share the connection, and thus the snapshot
            yield
            return
        self._connection.execute("BEGIN")
        try:
            yield
        finally:
            self._connection.execute("COMMIT")

    def coverage(self) -> dict[Origin, Coverage]:
        rows = self._verified_rows("origin")
        return {
            (NodeId(node), lineage): Coverage(head, decode_ranges(beyond), gone)
            for node, lineage, head, beyond, gone in rows
        }

    def get_meta(self, name: str) -> bytes | None:
        return dict(self._verified_rows("mark", "name = ?", name)).get(name)

    def records(self, kind: str) -> dict[bytes, bytes]:
        rows = self._verified_rows("record", "kind = ? ORDER BY key", kind)
        return {key: value for _, key, value in rows}

    def cache_rows(self, rows: Iterable[StoreRow]) -> None:
        """Update the caches with rows that have become durable."""
        keys, offset = [], self._offset
        for row in rows:
            if isinstance(row, Entry):
                self._cache.replace(row, offset)
                keys.append(row.key)
                if self._missing or self.corrupt_keys:
                    self._missing.discard((row.keyspace + offset, row.key))
                    self.corrupt_keys.discard((row.keyspace, row.key))
            elif isinstance(row, DroppedRow):
                self._cache.discard(row.keyspace + offset, row.key)
            elif isinstance(row, RowBlock):
                self._missing.clear()
                if self._replica == ROOT:
                    self._filter.discard()
                else:  # the other shard replicas still use this filter
                    self._filter.add(row.keys)
            elif isinstance(row, ShardRows):
                self.shard(row.replica).cache_rows(row.rows)
            elif isinstance(row, PurgeReplica) and self._shared.shards.pop(row.replica, None) is not None:
                self._cache.discard_store(row.replica << KEYSPACE_BITS)
        self._filter.add(keys)

    def _query(self, columns: str, where: str, index: str = "", table: str = "entry") -> str:
        """Return a query that is restricted to this store's rows, to be run with `_execute`."""
        table = self._tables.prefix + table
        source = f"{table} INDEXED BY {table}_{index}" if index else table
        return f"SELECT {columns} FROM {source} WHERE {self._tables.condition}{where}"

    def _execute(self, query: str, arguments: tuple[object, ...]) -> sqlite3.Cursor:
        return self._connection.execute(query, self._scope + arguments)

    def _verified_rows(self, table: str, where: str = "1", *arguments: str) -> Iterator[tuple[Any, ...]]:
        """Verify and yield the rows of a metadata table, without their checksum column. Raises `CorruptRow`."""
        query = self._query(f"checksum, {CHECKSUMMED_COLUMNS[table]}", where, table=table)
        for row in self._execute(query, arguments):
            if not has_valid_checksum(row, self._replica):
                raise CorruptRow(f"the database row {row[1]!r} {row[2]!r} fails its checksum")
            yield row[1:]

    def _select(
        self, where: str, arguments: tuple[object, ...], corrupt: list[bytes] | None = None, index: str = ""
    ) -> Iterator[Entry]:
        cursor = self._execute(self._query(ENTRY_COLUMNS, where, index), arguments)
        try:
            for row in cursor:
                try:
                    entry = self._entry(row)
                except CorruptRow:
                    if corrupt is None:
                        raise
                    corrupt.append(row[1])
                else:
                    yield entry
        finally:
            cursor.close()

    def _entry(self, row: Columns) -> Entry:
        keyspace, key, origin_id, seq, hlc, expires_ms, checksum, value, renews, source = row
        if origin_id not in self._origins:
            self._load_origins()
        node, lineage = self._origins.get(origin_id, UNKNOWN_ORIGIN)
        if checksum != self._replica ^ entry_checksum(
            keyspace, key, node, lineage, seq, hlc, expires_ms, value, renews, source
        ):
            self._record_corruption((keyspace, key))
            raise CorruptRow(f"key {key!r} fails its checksum")
        return Entry(keyspace, key, hlc, node, lineage, seq, value, expires_ms, renews, source)

    def _record_corruption(self, full_key: FullKey) -> None:
        stores = [self] if self._replica == ROOT else self._shared.shards.values()
        if (
            full_key not in self.corrupt_keys
            and sum(len(it.corrupt_keys) for it in stores) < CORRUPT_KEYS_MAX
        ):
            if isinstance(full_key[0], int) and isinstance(full_key[1], bytes):
                self.corrupt_keys.add(full_key)
            self._shared.on_corruption()

    def _origin_id(self, origin: Origin) -> int | None:
        if origin not in self._ids:
            self._load_origins()
        return self._ids.get(origin)

    def _load_origins(self) -> None:
        """Load the origins (writer identities) that were added since the last call. Their ids only increase."""
        query = self._query("id, node, lineage", "id > ? ORDER BY id", table="origin")
        for origin_id, node, lineage in self._execute(query, (next(reversed(self._origins), 0),)):
            self._origins[origin_id] = (NodeId(node), lineage)
            self._ids[NodeId(node), lineage] = origin_id


class StoreReader(TableReader):
    """The reader of the root store. It owns the connection, and `shard` returns the readers of shard replicas."""

    def __init__(self, path: Path) -> None:
        super().__init__(SharedReadState(path, self._report_corruption), ROOT)
        self.on_corruption: Callable[[], None] = lambda: None
        """Called for each newly found corrupt row of any store, since the real cause may be a corrupt index."""

    @property
    def connection(self) -> sqlite3.Connection:
        return self._connection

    def all_corrupt_keys(self) -> set[FullKey]:
        """Return the `corrupt_keys` of the root store and of all shard replicas."""
        return self.corrupt_keys.union(*(it.corrupt_keys for it in self._shared.shards.values()))

    def on_durable(self, stages: Iterable[Stage]) -> None:
        """Update the caches with the commits that have become durable."""
        self.cache_rows(chain.from_iterable([stage.rows for stage in stages]))

    def on_bulk_durable(self, stages: Sequence[Stage]) -> None:
        """Handle newly durable rows like `on_durable`, but clear the cache instead of filling it.

        This is used during the first sync, when a whole store arrives and the cache would retain only the last
        rows.
        """
        entries = [row for stage in stages for row in stage.rows if type(row) is Entry]
        self._cache.clear()
        self._missing.clear()
        if self.corrupt_keys:
            self.corrupt_keys.difference_update((it.keyspace, it.key) for it in entries)
        self._filter.add([it.key for it in entries])
        self.cache_rows(row for stage in stages for row in stage.rows if type(row) is not Entry)

    def close(self) -> None:
        self._connection.close()

    def _report_corruption(self) -> None:
        self.on_corruption()


def _key_range(keyspace: int, prefix: bytes, after: bytes | None) -> tuple[str, tuple[object, ...]]:
    """Return the SQL condition and arguments for the keys that start with `prefix` and follow `after`."""
    low, comparison = (after, ">") if after is not None and after >= prefix else (prefix, ">=")
    condition, end = f"keyspace = ? AND key {comparison} ?", _prefix_end(prefix)
    return (condition, (keyspace, low)) if end is None else (f"{condition} AND key < ?", (keyspace, low, end))


def _prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest key that sorts after all keys with `prefix`, or None if there is no such key."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None

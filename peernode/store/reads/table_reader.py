"""The queries of one store, which combine the rows in SQLite with those that are only in the journal.

Each range query has two forms that must select the same entries: one in SQL, and one for the overlay of journaled
rows (journal/indexes.py).
"""

import heapq
import sqlite3
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain, islice, repeat
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any

import msgspec

from peernode.protocol.core.rows import Entry, ReplicaRow
from peernode.protocol.expiry_encoding import COUNTER_REFRESHES_MIN, TIME_MS_MAX
from peernode.protocol.keepalive_hook import ProgressReporter
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.limits import SCAN_EXPIRED_SAMPLE
from peernode.protocol.replica.seq_ranges import NO_COVERAGE, Coverage, decode_ranges
from peernode.protocol.replica.store import SPARSE_SAMPLE, CorruptRow, Origin, is_in_sparse_scan
from peernode.protocol.types import FullKey, NodeId

from ...limits import CORRUPT_KEYS_MAX
from ...memory_budget import MemoryBudget
from ..changes import KeyspaceChanges, StoreChanges
from ..journal.indexes import BY_DOT, BY_EXPIRY, BY_KEY, MEMBERS, PRESENT, TOMBSTONES, Position
from ..journal.overlay import Overlay, interleave
from ..replicas import read_replicas
from ..schema import (
    CHECKSUMMED_COLUMNS,
    DEAD_SINCE_MS,
    ENTRY_COLUMNS,
    IS_COUNTER,
    IS_MEMBER_ROW,
    IS_PRESENT,
    IS_TOMBSTONE,
    IS_VERSIONED,
    ROW_GROUP,
    ROW_POSITION,
    Columns,
    entry_checksum,
    has_valid_checksum,
    open_reader,
    sizes,
)
from ..tables import ROOT, ROOT_TABLES, SHARD_TABLES, Tables, scope_of, tables_of
from .bloom_filter import KeyFilter
from .cache import KEYSPACE_BITS, EntryCache

AFTER_FULL_KEY = "(keyspace, key) > (?, ?) ORDER BY keyspace, key"
FULL_KEY = attrgetter("keyspace", "key")
FULL_KEY_OF_ROW = itemgetter(0, 1)
KEYS_PER_QUERY = 32
"""The most keys that one query looks up. Each count needs a compiled statement, and sqlite3 caches 128 of those."""
UNKNOWN_ORIGIN: Origin = (NodeId(b""), 0)
"""The placeholder for an unknown origin id. No checksum matches it, so a row with such an id counts as corrupt."""


class SharedReadState:
    """What the readers of all stores of a node share, so that memory does not grow with the number of replicas."""

    def __init__(
        self,
        path: Path,
        memory: MemoryBudget,
        on_corruption: Callable[[], None],
        on_slow_scans: Callable[[], None],
    ) -> None:
        self.connection = open_reader(path)
        self.cache = EntryCache(memory.entry_cache_bytes)
        self.filters = {
            tables: KeyFilter(
                self.connection, tables, partial(self._journaled_keys, tables), memory.key_filter_bytes
            )
            for tables in (ROOT_TABLES, SHARD_TABLES)
        }
        self.missing: set[tuple[int, bytes]] = set()
        """A negative cache of keys that were looked up and have no row, with their cache namespaces."""
        self.missing_max = memory.missing_keys
        self.shards: dict[int, TableReader] = {}
        self.overlays: dict[int, Overlay] = {}
        self.on_corruption = on_corruption
        self.on_slow_scans = on_slow_scans
        self.progress = ProgressReporter()

    def _journaled_keys(self, tables: Tables) -> Iterator[bytes]:
        overlays = (overlay for replica, overlay in self.overlays.items() if tables_of(replica) is tables)
        return chain.from_iterable(
            rows for overlay in overlays for layers in overlay.rows.values() for rows in layers
        )


class TableReader:
    """Reads the committed rows of the root store or of one shard replica, and verifies their checksums.

    Implements the core's `Store` interface.
    """

    def __init__(self, shared: SharedReadState, replica: int) -> None:
        self._shared = shared
        self._replica = replica
        self._connection = shared.connection
        self._cache = shared.cache
        self._missing = shared.missing
        self._tables = tables_of(replica)
        self._scope = scope_of(replica)
        self._offset = replica << KEYSPACE_BITS
        """Added to the id of a keyspace, this gives its namespace in the caches that all stores share."""
        self._filter = shared.filters[self._tables]
        self.overlay = shared.overlays[replica] = Overlay(shared.on_slow_scans, shared.progress)
        self._by_full_key = self._query(ENTRY_COLUMNS, "keyspace = ? AND key = ?")
        self._origins: dict[int, Origin] = {}
        """Maps the ids by which rows refer to origins to those origins. `_ids` is the inverse."""
        self._ids: dict[Origin, int] = {}
        self.corrupt_keys: set[FullKey] = set()
        """The keys of this store whose rows were found to be corrupt and have not been overwritten since."""

    def replicas(self) -> list[ReplicaRow]:
        rows = {row.number: row for row in read_replicas(self._connection)} if self._replica == ROOT else {}
        for changes in self.overlay.changes:
            rows |= changes.replicas
        return [rows[number] for number in sorted(rows)]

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
        if (journaled := self.overlay.find(keyspace, key)) is not None:
            return journaled[key]
        row = self._connection.execute(self._by_full_key, (*self._scope, keyspace, key)).fetchone()
        if row is None:
            self._record_missing(namespace, key)
            return None
        entry = self._entry(row)
        self._cache.add(entry, self._offset)
        return entry

    def get_many(self, keyspace: int, keys: Sequence[bytes]) -> list[Entry | None]:
        namespace = keyspace + self._offset
        entries = self._cache.get_many(namespace, keys)
        if all(entries):
            return entries
        wanted = self._filter.may_hold(
            [key for key, entry in zip(keys, entries, strict=True) if entry is None]
        )
        found: KeyspaceChanges = {}
        for rows in reversed(self.overlay.rows.get(keyspace, ())):
            found |= {key: rows[key] for key in wanted if key in rows}
        stored = sorted(key for key in wanted if key not in found and (namespace, key) not in self._missing)
        for start in range(0, len(stored), KEYS_PER_QUERY):
            part = stored[start : start + KEYS_PER_QUERY]
            where = f"keyspace = ? AND key IN ({','.join('?' * len(part))})"
            # These entries are not cached, because the caller is about to replace them.
            for row in self._execute(self._query(ENTRY_COLUMNS, where), (keyspace, *part)).fetchall():
                found[row[1]] = self._entry(row)
        for key in stored:
            if key not in found:
                self._record_missing(namespace, key)
        return [*map(found.get, keys, entries, strict=False)]

    def _record_missing(self, namespace: int, key: bytes) -> None:
        """Remember that a key has no row, so that the next read of it needs no query."""
        if len(self._missing) == self._shared.missing_max:
            self._missing.clear()
        self._missing.add((namespace, key))
        self._filter.record_miss()

    def may_hold(self, entries: Sequence[Entry]) -> set[bytes]:
        return self._filter.may_hold([entry.key for entry in entries])

    def scan(
        self, keyspace: int, prefix: bytes, after: bytes | None, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        in_range, bounds = _key_range(prefix, after)
        rows = self._rows(f"{in_range} ORDER BY key", (keyspace, *bounds))
        return self._merge(rows, self.overlay.select(BY_KEY, keyspace, *bounds), BY_KEY.position, corrupt)

    def scan_present(
        self, keyspace: int, prefix: bytes, after: bytes | None, time_ms: int, corrupt: list[bytes]
    ) -> Iterator[Entry]:
        in_range, bounds = _key_range(prefix, after)
        is_wanted = f"(expires NOT BETWEEN 1 AND ? OR rowid % {SCAN_EXPIRED_SAMPLE} = 0)"
        where = f"{IS_PRESENT} AND {in_range} AND {is_wanted} ORDER BY key"
        rows = self._rows(where, (keyspace, *bounds, time_ms), "present")
        journaled = (
            entry
            for count, entry in enumerate(self.overlay.select(PRESENT, keyspace, *bounds), start=1)
            if not 0 < entry.expires_ms <= time_ms or count % SCAN_EXPIRED_SAMPLE == 0
        )
        return self._merge(rows, journaled, PRESENT.position, corrupt, samples_deleted=True)

    def scan_sparse(
        self,
        keyspace: int,
        prefix: bytes,
        after: bytes | None,
        heads: Mapping[Origin, int],
        corrupt: list[bytes],
    ) -> Iterator[Entry]:
        in_range, bounds = _key_range(prefix, after)
        is_wanted = f"value IS NOT NULL OR {IS_VERSIONED} OR seq % {SPARSE_SAMPLE} = 0"
        is_wanted += " OR (origin = ? AND seq > ?)" * len(heads)
        dots = chain.from_iterable((self._origin_id(origin), head) for origin, head in heads.items())
        rows = self._rows(f"{in_range} AND ({is_wanted}) ORDER BY key", (keyspace, *bounds, *dots))
        journaled = (
            entry
            for entry in self.overlay.select(BY_KEY, keyspace, *bounds)
            if is_in_sparse_scan(entry, heads)
        )
        return self._merge(rows, journaled, BY_KEY.position, corrupt, samples_deleted=True)

    def version_of(self, keyspace: int, key: bytes) -> tuple[int, NodeId, int, int] | None:
        query = self._query("CAST(hlc AS INTEGER), origin, seq", "keyspace = ? AND key = ?")
        hlc, origin_id, seq = self._execute(query, (keyspace, key)).fetchone() or (0, 0, 0)
        origin = self._origins.get(origin_id)
        return (hlc, *origin, seq) if origin and isinstance(seq, int) and seq > 0 else None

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
            low, high = (group, after + b"\0"), (group, up_to + b"\0")
            journaled = self.overlay.select(MEMBERS, MEMBERS_KEYSPACE, low, high, descending=descending)
            live = (entry for entry in journaled if not 0 < entry.expires_ms <= time_ms)
            rows = self._rows(where, (group, after, up_to, time_ms), "member")
            yield from self._merge(rows, live, MEMBERS.position, corrupt, descending=descending)

    def entries_after(self, full_key: FullKey) -> Iterator[Entry]:
        rows = self._rows(AFTER_FULL_KEY, full_key)
        return self._merge(rows, self.overlay.entries_after(full_key), FULL_KEY, corrupt=[])

    def checksummed_after(self, full_key: FullKey) -> Generator[tuple[Entry, int]]:
        """Yield each entry after `full_key` in key order, with the checksum that it has in a root store.

        Raises `CorruptRow` at the first corrupt row.
        """
        with closing(self._execute(self._query(ENTRY_COLUMNS, AFTER_FULL_KEY), full_key)) as rows:
            journaled_keyspaces = self.overlay.rows
            for merged in interleave(rows, FULL_KEY_OF_ROW, self.overlay.entries_after(full_key), FULL_KEY):
                if not isinstance(merged, tuple):
                    columns = (
                        merged.seq,
                        merged.hlc,
                        merged.expires_ms,
                        merged.value,
                        merged.refreshes,
                        merged.source,
                    )
                    yield (
                        merged,
                        entry_checksum(merged.keyspace, merged.key, merged.node, merged.lineage, *columns),
                    )
                elif merged[0] not in journaled_keyspaces or not self.overlay.skips(merged[0], merged[1]):
                    yield self._entry(merged), merged[6] ^ self._replica

    def full_keys_after(self, full_key: FullKey) -> Iterator[FullKey]:
        rows = self._execute(self._query("keyspace, key", AFTER_FULL_KEY), full_key)  # from the index alone
        merged = interleave(rows, FULL_KEY_OF_ROW, self.overlay.entries_after(full_key), FULL_KEY)
        return (
            FULL_KEY(item) if isinstance(item, Entry) else item
            for item in merged
            if isinstance(item, Entry) or not self.overlay.skips(*item)
        )

    def by_origin(
        self, origin: Origin, after_seq: int, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        rows = self._rows("origin = ? AND seq > ? ORDER BY seq", (self._origin_id(origin), after_seq))
        return self._merge(rows, self._journaled_by(origin, after_seq), attrgetter("seq"), corrupt)

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        if self.overlay.rows:
            return list(islice(self._merged_seqs(origin, after_seq), limit))
        query = self._query("seq", "origin = ? AND seq > ? AND typeof(seq) = 'integer' ORDER BY seq LIMIT ?")
        arguments = (self._origin_id(origin), after_seq, limit)
        # Fetching one string avoids a SQLite step and a tuple per row. Its order is arbitrary:
        # https://sqlite.org/lang_aggfunc.html
        (text,) = self._execute(f"SELECT group_concat(seq) FROM ({query})", arguments).fetchone()
        return sorted(msgspec.json.decode(f"[{text or ''}]", type=list[int]))

    def has_untraceable_rows(self) -> bool:
        # A rebuild gives such rows the origin id 0, which no origin has.
        rows = self._execute(self._query("keyspace, key", "origin = 0"), ())
        return not all(self.overlay.skips(*row) for row in rows)

    def max_seq(self, origin: Origin) -> int:
        return next(self._merged_seqs(origin, 0, descending=True), 0)

    def expiring(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        return self._by_expiry(after_ms, until_ms, "value IS NOT NULL", lambda entry: entry.value is not None)

    def purgeable_values(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        def is_purgeable(entry: Entry) -> bool:
            return entry.value is not None and entry.refreshes < COUNTER_REFRESHES_MIN

        return self._by_expiry(after_ms, until_ms, f"value IS NOT NULL AND NOT {IS_COUNTER}", is_purgeable)

    def expired_entries(self, after_ms: int, until_ms: int) -> Iterator[Entry]:
        return self._by_expiry(after_ms, until_ms, "1", bool)

    def next_expiry(self, after_ms: int) -> int | None:
        query = self._query("min(expires)", "expires > ? AND expires > 0")
        (stored_ms,) = self._execute(query, (after_ms,)).fetchone()
        journaled = next(self.overlay.select(BY_EXPIRY, None, (after_ms + 1,)), None)
        return _lowest(stored_ms, journaled and journaled.expires_ms)

    def next_tombstone_keyspace(self, keyspace: int) -> int | None:
        where = f"{IS_TOMBSTONE} AND keyspace > ? ORDER BY keyspace LIMIT 1"
        stored = self._execute(self._query("keyspace", where, "marker"), (keyspace,)).fetchone() or ()
        return _lowest(*stored, *(keyspace_id for keyspace_id in self.overlay.rows if keyspace_id > keyspace))

    def tombstones(self, keyspace: int, from_ms: int, until_ms: int) -> Iterator[Entry]:
        if until_ms < from_ms:
            return iter(())
        where = (
            f"{IS_TOMBSTONE} AND keyspace = ? AND {DEAD_SINCE_MS} BETWEEN ? AND ? ORDER BY {DEAD_SINCE_MS}"
        )
        rows = self._rows(where, (keyspace, from_ms, until_ms), "marker")
        journaled = self.overlay.select(TOMBSTONES, keyspace, (from_ms,), (until_ms + 1,))
        return self._merge(rows, journaled, TOMBSTONES.position, corrupt=[])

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
        """Return (keys live at `time_ms`, those of them with an expiry) for a keyspace of a small store.

        The keys in `excluded` are not counted. They have writes in flight, which may be in the database before
        their commit is reported.
        """
        where = "keyspace = ? AND value IS NOT NULL AND (expires = 0 OR expires > ?)"
        expiries = dict(self._execute(self._query("key, expires", where), (keyspace, time_ms)))
        for key, entry in (self.overlay.of_keyspace(keyspace) | dict.fromkeys(excluded)).items():
            if entry is not None and entry.is_live_at(time_ms):
                expiries[key] = entry.expires_ms
            else:
                expiries.pop(key, None)
        return len(expiries), sum(
            isinstance(expiry, int) and 0 < expiry <= TIME_MS_MAX for expiry in expiries.values()
        )

    def row_id(self, keyspace: int, key: bytes) -> int:
        """Return a key's SQLite rowid, or 0 if the database lacks the key. Later writes do not change it."""
        query = self._query("rowid", "keyspace = ? AND key = ?")
        (rowid,) = self._execute(query, (keyspace, key)).fetchone() or (0,)
        return rowid if isinstance(rowid, int) else 0

    def key_of_row(self, row_id: int) -> bytes | None:
        """Return the key that currently has this SQLite rowid, in any keyspace, or None."""
        (key,) = self._execute(self._query("key", "rowid = ?"), (row_id,)).fetchone() or (None,)
        return key if isinstance(key, bytes) else None

    def last_row_id(self) -> int:
        """Return the highest rowid in the table. Keys that are only in the journal will get the next ones."""
        return (
            self._connection.execute(f"SELECT max(rowid) FROM {self._tables.prefix}entry").fetchone()[0] or 0
        )

    def keys_added_since(self, keyspace: int, row_id: int, limit: int) -> list[bytes]:
        """Return a keyspace's keys among the `limit` rowids from `row_id` on, and up to `limit` journaled ones."""
        where = f"{self._tables.condition}keyspace = ? AND rowid BETWEEN ? AND ? AND typeof(key) = 'blob'"
        query = f"SELECT key FROM {self._tables.prefix}entry NOT INDEXED WHERE {where}"
        stored = chain.from_iterable(self._execute(query, (keyspace, row_id, row_id + limit - 1)))
        return [*stored, *islice(chain.from_iterable(self.overlay.rows.get(keyspace, ())), limit)]

    def sizes(self) -> tuple[int, int]:
        """Return (total bytes, bytes in use) of the database, including an estimate for the journaled keys."""
        total, used = sizes(self._connection)
        used += sum(
            layer.estimated_bytes for overlay in self._shared.overlays.values() for layer in overlay.layers
        )
        return max(total, used), used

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
        coverage = {
            (NodeId(node), lineage): Coverage(head, decode_ranges(beyond), gone)
            for node, lineage, head, beyond, gone in rows
        }
        for changes in self.overlay.changes:
            origins = (entry.origin for rows in changes.entries.values() for entry in rows.values() if entry)
            coverage |= {origin: NO_COVERAGE for origin in origins if origin not in coverage}
            coverage |= {
                origin: Coverage(row.head, row.beyond, row.purged_seq)
                for origin, row in changes.heads.items()
            }
        return coverage

    def get_meta(self, name: str) -> bytes | None:
        for changes in reversed(self.overlay.changes):
            if name in changes.metadata:
                return changes.metadata[name]
        return dict(self._verified_rows("mark", "name = ?", name)).get(name)

    def records(self, kind: str) -> dict[bytes, bytes]:
        rows = self._verified_rows("record", "kind = ? ORDER BY key", kind)
        records = {key: value for _, key, value in rows}
        for changes in self.overlay.changes:
            records |= changes.records.get(kind, {})
        return {key: value for key, value in sorted(records.items()) if value is not None}

    def record(self, kind: str, key: bytes) -> bytes | None:
        rows = self._verified_rows("record", "kind = ? AND key = ?", kind, key)
        value = next((value for _, _, value in rows), None)
        for changes in self.overlay.changes:
            value = changes.records.get(kind, {}).get(key, value)
        return value

    def records_after(self, kind: str, after: bytes, count: int) -> dict[bytes, bytes]:
        changed: dict[bytes, bytes | None] = {}
        for changes in self.overlay.changes:
            changed |= {key: value for key, value in changes.records.get(kind, {}).items() if key > after}
        where = "kind = ? AND key > ? ORDER BY key LIMIT ?"
        rows = self._verified_rows("record", where, kind, after, count + len(changed))
        records = {key: value for _, key, value in rows} | changed
        return dict([(key, value) for key, value in sorted(records.items()) if value is not None][:count])

    def add_committed(self, changes: StoreChanges, segment: int, *, is_cached: bool) -> None:
        """Make this store's durable changes visible. `segment` is their journal segment, or 0 if they have none."""
        if segment:
            self.overlay.add(segment, changes)
        for keyspace, entries in changes.entries.items():
            new_keys = self._cache.replace(keyspace + self._offset, entries) if is_cached else entries
            # A read may have cached a row of a direct commit before that commit was reported.
            self._filter.add(new_keys if segment else entries)
            if self._missing:
                self._missing.difference_update(zip(repeat(keyspace + self._offset), entries))
            if self.corrupt_keys:
                self.corrupt_keys.difference_update(zip(repeat(keyspace), entries))

    def _journaled_by(self, origin: Origin, after_seq: int, *, descending: bool = False) -> Iterator[Entry]:
        low, high = (*origin, after_seq + 1), (origin[0], origin[1] + 1)
        return self.overlay.select(BY_DOT, None, low, high, descending=descending)

    def _merged_seqs(self, origin: Origin, after_seq: int, *, descending: bool = False) -> Iterator[int]:
        """Yield an origin's sequence numbers above `after_seq` in order, from the database and the journal."""
        where = f"origin = ? AND seq > ? AND typeof(seq) = 'integer' ORDER BY seq {'DESC' * descending}"
        rows = self._execute(self._query("keyspace, key, seq", where), (self._origin_id(origin), after_seq))
        stored = (seq for keyspace, key, seq in rows if not self.overlay.skips(keyspace, key))
        journaled = (entry.seq for entry in self._journaled_by(origin, after_seq, descending=descending))
        with closing(rows):
            yield from heapq.merge(stored, journaled, reverse=descending)

    def _by_expiry(
        self, after_ms: int, until_ms: int, condition: str, is_wanted: Callable[[Entry], bool]
    ) -> Iterator[Entry]:
        """Yield the entries that expire in a period. `condition` selects in SQL what `is_wanted` does in Python."""
        where = f"expires > ? AND expires <= ? AND expires > 0 AND {condition} ORDER BY expires"
        journaled = filter(is_wanted, self.overlay.select(BY_EXPIRY, None, (after_ms + 1,), (until_ms + 1,)))
        return self._merge(self._rows(where, (after_ms, until_ms)), journaled, BY_EXPIRY.position, corrupt=[])

    def _query(self, columns: str, where: str, index: str = "", table: str = "entry") -> str:
        """Return a query that is restricted to this store's rows, to be run with `_execute`."""
        table = self._tables.prefix + table
        source = f"{table} INDEXED BY {table}_{index}" if index else table
        return f"SELECT {columns} FROM {source} WHERE {self._tables.condition}{where}"

    def _execute(self, query: str, arguments: tuple[object, ...]) -> sqlite3.Cursor:
        return self._connection.execute(query, self._scope + arguments)

    def _verified_rows(self, table: str, where: str = "1", *arguments: object) -> Iterator[tuple[Any, ...]]:
        """Verify and yield the rows of a metadata table, without their checksum column. Raises `CorruptRow`."""
        query = self._query(f"checksum, {CHECKSUMMED_COLUMNS[table]}", where, table=table)
        for row in self._execute(query, arguments):
            if not has_valid_checksum(row, self._replica):
                raise CorruptRow(f"the database row {row[1]!r} {row[2]!r} fails its checksum")
            yield row[1:]

    def _rows(self, where: str, arguments: tuple[object, ...], index: str = "") -> Generator[Columns]:
        """Yield unverified rows of the table of entries. The query starts when the first row is requested."""
        yield from self._execute(self._query(ENTRY_COLUMNS, where, index), arguments)

    def _merge(
        self,
        rows: Generator[Columns],
        journaled: Iterator[Entry],
        position: Callable[[Entry], Position],
        corrupt: list[bytes] | None,
        *,
        descending: bool = False,
        samples_deleted: bool = False,
    ) -> Iterator[Entry]:
        """Yield the journaled entries, and the verified `rows` that the journal has not replaced, by `position`.

        With `samples_deleted`, a few of the journaled tombstones that replace such rows are yielded too.
        """
        overlay = self.overlay
        skipped = 0
        merged = interleave(
            rows, lambda row: position(_unverified(row)), journaled, position, descending=descending
        )
        try:
            for row in merged if overlay.rows else rows:
                if isinstance(row, Entry):
                    yield row
                elif row[0] in overlay.rows and (newer := overlay.find(row[0], row[1])) is not None:
                    overlay.record_skip()
                    if samples_deleted and (entry := newer[row[1]]) and not PRESENT.includes(entry):
                        skipped += 1
                        if skipped % SCAN_EXPIRED_SAMPLE == 0:
                            yield entry
                else:
                    try:
                        yield self._entry(row)
                    except CorruptRow:
                        if corrupt is None:
                            raise
                        corrupt.append(row[1])
        finally:
            rows.close()

    def _entry(self, row: Columns) -> Entry:
        """Return the entry of a database row. Raises `CorruptRow` if the row fails its checksum."""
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
        """Remember a corrupt key and report it, unless it is known or `CORRUPT_KEYS_MAX` keys are."""
        stores = [self] if self._replica == ROOT else self._shared.shards.values()
        if (
            full_key not in self.corrupt_keys
            and sum(len(reader.corrupt_keys) for reader in stores) < CORRUPT_KEYS_MAX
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


def _unverified(row: Columns) -> Entry:
    """Return an entry from which the position of a database row can be computed. It lacks the origin."""
    return Entry(row[0], row[1], row[4], *UNKNOWN_ORIGIN, row[3], row[7], row[5])


def _lowest(*numbers: object) -> int | None:
    return min((number for number in numbers if isinstance(number, int)), default=None)


def _key_range(prefix: bytes, after: bytes | None) -> tuple[str, tuple[bytes, ...]]:
    """Return the SQL condition and the half-open bounds for the keys that start with `prefix` and follow `after`."""
    low = prefix if after is None else max(prefix, after + b"\0")
    end = _prefix_end(prefix)
    condition = "keyspace = ? AND key >= ?"
    return (condition, (low,)) if end is None else (f"{condition} AND key < ?", (low, end))


def _prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest key that sorts after all keys with `prefix`, or None if there is no such key."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None

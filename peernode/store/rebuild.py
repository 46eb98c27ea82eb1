"""Salvages all readable rows of a corrupt database into a new one.

Entries are read through both the table and the key index, since corruption rarely affects both. A key whose row is
lost is therefore still known, and gets a placeholder row that fails its checksum. Reading the key then reports
corruption instead of absence, and any intact version replaces the placeholder. Collection rows are found by the
timestamp in their value, so their placeholders get the store's latest timestamp: they count as members until the
collection is deleted or replaced.

If metadata values or records may be lost, the new database is marked as if it were a restored copy, because the
node may have forgotten its promises. If the origin table is corrupt, no entry can be verified, and the rebuild
fails.

The entries of shard replicas are salvaged in the same way. A replica that may have lost metadata values, records or
origins must sync with another replica before it serves again. The rows of a replica that is dropped, or whose row
in the table `replica` is lost, are left out.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from peernode.protocol.antientropy.pull_session import RESUME_META_KEY
from peernode.protocol.collections.layout import TIMESTAMP_BYTES
from peernode.protocol.core.rows import LAST_REPLICA_META_KEY, ReplicaRow
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.kv.idempotency import REQUEST_RECORD
from peernode.protocol.recovery.first_sync import FIRST_SYNC_META_KEY, FirstSyncCause
from peernode.protocol.recovery.write_gate import LOCATION_META_KEY, STORE_ID_META_KEY
from peernode.protocol.replica.digests import require_recount
from peernode.protocol.replica.replica import DIGESTS_META_KEY, HLC_META_KEY
from peernode.protocol.replica.store import CorruptRow

from ..limits import CHECK_CACHE_BYTES_MAX
from ..migrations.database import entry_columns, has_shard_tables
from .check import check_structure
from .database_file import open_new, stage_rebuilt
from .journal.recovery import COMMITS_META_KEY, Recovery
from .replicas import REPLICA_COLUMNS, has_orphan_rows, read_replicas, write_replica
from .schema import (
    CHECKSUMMED_COLUMNS,
    ENTRY_COLUMNS,
    PLACEHOLDER_CHECKSUM,
    entry_checksum,
    has_valid_checksum,
    open_reader,
    row_checksum,
    schema_of,
)
from .table_writer import ChangeWriter
from .tables import ROOT, ROOT_TABLES, SHARD_TABLES, Tables, scope_of, tables_of

Row = tuple[Any, ...]

UNREADABLE = (sqlite3.DatabaseError, MemoryError)
"""The errors from reading corrupt data. A corrupt length field can request any amount of memory."""

CHECKS_TABLES_SINCE = (3, 33)
"""The first SQLite version whose `integrity_check` can check a single table."""

PRIMARY_KEYS = {"origin": "id", "mark": "name", "record": "kind, key"}

REPLICAS_LOST = "the list of this node's shard replicas was damaged, and some replicas may be lost"
REPLICAS_DAMAGED = (
    "the metadata of shard replicas was damaged, and they serve again only after a sync with another replica; "
    "`peernode keyspace show` lists the state of each shard"
)


def rebuild(
    path: Path,
    report_shard_loss: Callable[[str], None] = lambda text: None,
    cache_bytes: int = CHECK_CACHE_BYTES_MAX,
) -> bool:
    """Salvage the database at `path` into a new file, which replaces it when it is next opened for writing.

    Return whether all metadata values and records of the root store were recovered. `report_shard_loss` is called
    with a message for each kind of damage to shard replicas. Raises `CorruptRow` or `sqlite3.DatabaseError` if no
    rebuild is possible.
    """
    temp_path = path.with_name(f"{path.name}.new")
    temp_path.unlink(missing_ok=True)
    try:
        with (
            closing(open_reader(path)) as old,
            closing(open_reader(path)) as lookup,
            closing(open_new(temp_path, schema_of(old), cache_bytes)) as new,
        ):
            new.execute("BEGIN")
            if _copy_checksummed(old, new, ROOT_TABLES, "origin", {ROOT}):
                raise CorruptRow("the table origin is corrupt, so no entry can be verified")
            lost_metadata = _copy_checksummed(old, new, ROOT_TABLES, "mark", {ROOT})
            lost_records = _copy_checksummed(old, new, ROOT_TABLES, "record", {ROOT})
            EntrySalvager(old, lookup, new, ROOT_TABLES, {ROOT}).copy()
            shard_losses, damaged = _copy_shards(old, lookup, new) if has_shard_tables(old) else ([], set())
            _replay_journal(new, Recovery(new, path, may_lack_id=bool(lost_metadata)))
            if lost_metadata or lost_records:
                _set_meta(new, ROOT, LOCATION_META_KEY, b"elsewhere")
            for number in damaged & {row.number for row in read_replicas(new)}:
                _set_meta(new, number, FIRST_SYNC_META_KEY, FirstSyncCause.COPIED.value)
            if lost_records and (shard_losses or _has_held_replicas(new)):
                # The node may have forgotten which shards it founded, and must not found them again, empty. Unlike
                # the id of a suspected copy, a deleted store id cannot be restored.
                new.execute("DELETE FROM mark WHERE name = ?", (STORE_ID_META_KEY,))
            new.execute("COMMIT")
        stage_rebuilt(temp_path, path)
    finally:
        temp_path.unlink(missing_ok=True)
    for loss in shard_losses:
        report_shard_loss(loss)
    return not (lost_metadata or lost_records)


def _replay_journal(new: sqlite3.Connection, recovery: Recovery) -> None:
    """Apply the journal to the new database. A replay at the next start would overwrite the signs of the rebuild."""
    if not recovery.replayed_count:
        return
    stores = recovery.changes.stores
    for lost in stores.keys() - {ROOT, *stores[ROOT].replicas, *(row.number for row in read_replicas(new))}:
        del stores[lost]
    for store in stores.values():
        store.metadata.pop(RESUME_META_KEY, None)
        if DIGESTS_META_KEY in store.metadata:
            store.metadata[DIGESTS_META_KEY] = require_recount(store.metadata[DIGESTS_META_KEY])
    stores[ROOT].metadata[COMMITS_META_KEY] = recovery.last_commit.to_bytes(8, "big")
    ChangeWriter(new).write(recovery.changes)


def _has_held_replicas(new: sqlite3.Connection) -> bool:
    query = "SELECT 1 FROM replica UNION ALL SELECT 1 FROM mark WHERE name = ? LIMIT 1"
    return bool(new.execute(query, (LAST_REPLICA_META_KEY,)).fetchall())


def _has_shard_entries(old: sqlite3.Connection) -> bool:
    return any(TwoWayScan(old, "SELECT 1 FROM shard_entry", "rowid"))


def _copy_shards(
    old: sqlite3.Connection, lookup: sqlite3.Connection, new: sqlite3.Connection
) -> tuple[list[str], set[int]]:
    """Salvage all shard replicas, and return (messages about possible losses, the replicas with damaged metadata)."""
    scan = TwoWayScan(old, f"SELECT {REPLICA_COLUMNS} FROM replica", "number")
    rows = list(scan)
    replicas = [ReplicaRow(*row[1:]) for row in rows if has_valid_checksum(row)]
    is_list_complete = scan.is_complete and len(replicas) == len(rows) and _is_well_formed(old, "replica")
    with suppress(*UNREADABLE):
        is_list_complete = is_list_complete and not has_orphan_rows(old)
    for replica in replicas:
        write_replica(new, replica)
    losses = [] if is_list_complete else [REPLICAS_LOST]
    stores = {replica.number for replica in replicas if not replica.is_dropped}
    if not stores:
        return losses if rows or _has_held_replicas(new) or _has_shard_entries(old) else [], set()
    damaged = {
        number
        for table in PRIMARY_KEYS
        for number in _copy_checksummed(old, new, SHARD_TABLES, table, stores)
    }
    EntrySalvager(old, lookup, new, SHARD_TABLES, stores).copy()
    return [*losses, REPLICAS_DAMAGED] if damaged else losses, damaged


def _copy_checksummed(
    old: sqlite3.Connection, new: sqlite3.Connection, tables: Tables, table: str, stores: set[int]
) -> set[int]:
    """Copy the intact rows of `stores` in a metadata table, and return the stores that may have lost a row.

    Lost idempotency records are tolerated, because they are kept only for minutes.
    """
    columns, checksum_at = f"checksum, {CHECKSUMMED_COLUMNS[table]}", 0
    if table == "origin":
        columns, checksum_at = f"id, {columns}", 1
    query = f"SELECT {tables.replica}, {columns} FROM {tables.prefix}{table}"
    rows = TwoWayScan(old, query, tables.column + PRIMARY_KEYS[table])
    damaged: set[int] = set()
    for replica, *row in rows:
        checksum, *content = row[checksum_at:]
        if isinstance(row[0], int) and has_valid_checksum((checksum, *content), replica):
            if replica in stores and (table, content[0]) == ("mark", DIGESTS_META_KEY):
                _set_meta(new, replica, DIGESTS_META_KEY, require_recount(content[1]))
            # The new file has recorded its own peernode version. A resumed sync would skip the rows that are lost.
            elif replica in stores and not (table == "mark" and content[0] in ("software", RESUME_META_KEY)):
                _insert(new, replica, table, columns, tuple(row))
        elif content[0] != REQUEST_RECORD:
            # If only the replica number is corrupt, the checksum reveals the original one.
            original = checksum ^ row_checksum(*content) if isinstance(checksum, int) else replica
            damaged |= stores & {replica, original} or stores
    return damaged if rows.is_complete and _is_well_formed(old, tables.prefix + table) else stores


def _is_well_formed(old: sqlite3.Connection, table: str) -> bool:
    try:
        if sqlite3.sqlite_version_info >= CHECKS_TABLES_SINCE:
            check_structure(old, table)
    except UNREADABLE:
        return False
    return True


def _set_meta(new: sqlite3.Connection, replica: int, name: str, value: bytes) -> None:
    _insert(new, replica, "mark", "checksum, name, value", (row_checksum(name, value) ^ replica, name, value))


def _insert(new: sqlite3.Connection, replica: int, table: str, columns: str, row: Row) -> None:
    """Insert a row. Of two entries for one key the first is kept, and of two other rows the last."""
    tables, on_conflict = tables_of(replica), "IGNORE" if table == "entry" else "REPLACE"
    new.execute(
        f"INSERT OR {on_conflict} INTO {tables.prefix}{table} ({tables.column}{columns}) "
        f"VALUES ({tables.placeholder}{', '.join('?' * len(row))})",
        scope_of(replica) + row,
    )


class TwoWayScan:
    """Iterates over a query's rows in order. If corruption interrupts that, also scans back from the end.

    `is_complete` is set if the forward scan finished.
    """

    def __init__(self, connection: sqlite3.Connection, query: str, order: str) -> None:
        self._connection = connection
        self._query = query
        self._order = order
        self.is_complete = False

    def __iter__(self) -> Iterator[Row]:
        with suppress(*UNREADABLE):
            yield from self._connection.execute(f"{self._query} ORDER BY {self._order}")
            self.is_complete = True
            return
        with suppress(*UNREADABLE):
            yield from self._connection.execute(
                f"{self._query} ORDER BY {self._order.replace(',', ' DESC,')} DESC"
            )


class EntrySalvager:
    """Copies the readable entries of a corrupt database, and inserts placeholders for the others.

    Single rows are read on the separate `lookup` connection, because an error aborts all scans of its connection.
    Only the entries of `stores` are copied. In this class, a row starts with its replica number.
    """

    def __init__(
        self,
        old: sqlite3.Connection,
        lookup: sqlite3.Connection,
        new: sqlite3.Connection,
        tables: Tables,
        stores: set[int],
    ) -> None:
        self._old = old
        self._lookup = lookup
        self._new = new
        self._tables = tables
        self._table = f"{tables.prefix}entry"
        self._stores = stores
        self._columns = f"{tables.replica}, {entry_columns(old)}"
        origins = new.execute(f"SELECT {tables.replica}, id, node, lineage FROM {tables.prefix}origin")
        self._origins = {(replica, origin_id): origin for replica, origin_id, *origin in origins}
        self._latest_timestamps: dict[int, bytes] = {}
        self._corrupt_rows: dict[int, Row] = {}
        """The rows that fail their checksums, by rowid."""

    def copy(self) -> None:
        # Raises if a column is missing, which must not be taken for a table whose rows are all lost.
        self._old.execute(f"SELECT {self._columns} FROM {self._table} LIMIT 0")
        table = TwoWayScan(
            self._old, f"SELECT rowid, {self._columns} FROM {self._table} NOT INDEXED", "rowid"
        )
        index = TwoWayScan(
            self._old,
            f"SELECT rowid, {self._tables.replica}, keyspace, key FROM {self._table}",
            f"{self._tables.column}keyspace, key",
        )
        for row in table:
            self._copy_row(row[0], row[1:])
        by_key = f"SELECT 1 FROM {self._table} WHERE {self._tables.replica} = ? AND keyspace = ? AND key = ?"
        for row in index:
            if row[1] in self._stores and not self._new.execute(by_key, row[1:]).fetchone():
                self._copy_by_index(row[0], row[1:])
        if not (table.is_complete or index.is_complete):
            raise CorruptRow("neither the table of entries nor its index can be read to the end")
        for row in self._corrupt_rows.values():
            self._insert_placeholder(row)

    def _copy_row(self, rowid: int, row: Row) -> None:
        if self._is_intact(row):
            # One flipped bit turns a `renews` of 0 into NULL, which passes the checksum but cannot be inserted.
            replica, *columns, renews, source = row
            # A write through a corrupt index leaves the key's previous row in the table.
            older = f"{self._tables.replica} = ? AND keyspace = ? AND key = ? AND hlc < ?"
            self._new.execute(f"DELETE FROM {self._table} WHERE {older}", (*row[:3], row[5]))
            _insert(self._new, replica, "entry", ENTRY_COLUMNS, (*columns, renews or 0, source))
            self._corrupt_rows.pop(rowid, None)
        elif row[0] in self._stores:
            self._corrupt_rows[rowid] = row

    def _copy_by_index(self, rowid: int, full_key: Row) -> None:
        """Recover a key that is in the index, but for which the table scan found no intact row.

        If the row at `rowid` is intact and has another key, the index is wrong, and its key is ignored.
        """
        row = None
        with suppress(*UNREADABLE):
            query = f"SELECT {self._columns} FROM {self._table} WHERE rowid = ?"
            row = self._lookup.execute(query, (rowid,)).fetchone()
        if row is None:
            self._insert_placeholder((*full_key, 0, 0, b"", 0, b""))
        elif self._is_intact(row):
            self._copy_row(rowid, row)
        else:
            self._copy_row(rowid, (*full_key, *row[3:]))

    def _is_intact(self, row: Row) -> bool:
        replica, keyspace, key, origin_id, seq, hlc, expires_ms, checksum, value, renews, source = row
        if (replica, origin_id) not in self._origins:
            return False
        node, lineage = self._origins[replica, origin_id]
        return bool(
            checksum
            == replica
            ^ entry_checksum(keyspace, key, node, lineage, seq, hlc, expires_ms, value, renews, source)
        )

    def _insert_placeholder(self, row: Row) -> None:
        """Insert a placeholder with an invalid checksum for a corrupt row.

        The origin and sequence number are kept if they are plausible, so that a syncing peer does not count the
        entry as received.
        """
        replica, keyspace, key, origin_id, seq, *_, value, _, _ = row
        if isinstance(keyspace, int) and isinstance(key, bytes):
            dot = (
                (origin_id, seq) if (replica, origin_id) in self._origins and isinstance(seq, int) else (0, 0)
            )
            value = self._latest_timestamp(replica) if keyspace == MEMBERS_KEYSPACE else value
            _insert(
                self._new,
                replica,
                "entry",
                ENTRY_COLUMNS,
                (keyspace, key, *dot, 0, 0, PLACEHOLDER_CHECKSUM, value, 0, b""),
            )

    def _latest_timestamp(self, replica: int) -> bytes:
        """Return the clock's last timestamp in a store or, if that is lost, one above all its intact entries."""
        if replica not in self._latest_timestamps:
            where = f"WHERE {self._tables.replica} = ?"
            query = f"SELECT value FROM {self._tables.prefix}mark {where} AND name = ?"
            (timestamp,) = self._new.execute(query, (replica, HLC_META_KEY)).fetchone() or (None,)
            if timestamp is None:
                (latest,) = self._new.execute(
                    f"SELECT max(hlc) FROM {self._table} {where}", (replica,)
                ).fetchone()
                timestamp = int((latest or 0) + 1).to_bytes(TIMESTAMP_BYTES, "big")
            self._latest_timestamps[replica] = timestamp
        return self._latest_timestamps[replica]

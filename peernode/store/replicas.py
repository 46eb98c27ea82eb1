"""The table that lists this node's shard replicas, and the purge that erases the rows of a dropped one."""

import sqlite3

from peernode.protocol.core.rows import PurgeReplica, ReplicaRow
from peernode.protocol.replica.store import CorruptRow

from ..limits import PURGE_BYTES_MAX
from .schema import CHECKSUMMED_COLUMNS, has_valid_checksum, row_checksum

REPLICA_COLUMNS = "checksum, number, keyspace, shard, dropped"


def read_replicas(connection: sqlite3.Connection) -> list[ReplicaRow]:
    """Return all shard replicas by ascending number. Raises `CorruptRow`."""
    rows = connection.execute(f"SELECT {REPLICA_COLUMNS} FROM replica ORDER BY number").fetchall()
    if not all(map(has_valid_checksum, rows)):
        raise CorruptRow("a row of the table replica fails its checksum")
    return [
        ReplicaRow(number, keyspace, shard, bool(dropped)) for _, number, keyspace, shard, dropped in rows
    ]


def has_orphan_rows(connection: sqlite3.Connection) -> bool:
    """Return whether any shard row belongs to a replica that is not listed, and so would never be purged."""
    query = "SELECT 1 FROM shard_{} WHERE replica NOT IN (SELECT number FROM replica) LIMIT 1"
    return any(
        connection.execute(query.format(table)).fetchall() for table in ("entry", *CHECKSUMMED_COLUMNS)
    )


def write_replica(connection: sqlite3.Connection, row: ReplicaRow) -> None:
    columns = row.number, row.keyspace, row.shard, int(row.is_dropped)
    connection.execute(
        f"REPLACE INTO replica ({REPLICA_COLUMNS}) VALUES (?, ?, ?, ?, ?)", (row_checksum(*columns), *columns)
    )


def purge_replica(connection: sqlite3.Connection, purge: PurgeReplica) -> bool:
    """Delete a replica's first entries, and all its other rows once none remain. Return whether it is gone."""
    first_entries = (
        "SELECT rowid, ifnull(length(value), 0) FROM shard_entry WHERE replica = ? "
        "ORDER BY keyspace, key LIMIT ?"
    )
    rowids, size = [], 0
    for rowid, length in connection.execute(first_entries, (purge.replica, purge.rows_max)).fetchall():
        if size < PURGE_BYTES_MAX:
            rowids.append(rowid)
            size += length
    connection.execute(f"DELETE FROM shard_entry WHERE rowid IN ({', '.join(map(str, rowids))})")
    if connection.execute(first_entries, (purge.replica, 1)).fetchall():
        return False
    for table in CHECKSUMMED_COLUMNS:
        connection.execute(f"DELETE FROM shard_{table} WHERE replica = ?", (purge.replica,))
    connection.execute("DELETE FROM replica WHERE number = ?", (purge.replica,))
    return True

"""The database integrity check, which finds corruption that hides rows from reads.

Rows have checksums, but the structures that lead to them do not. After one flipped bit in an index or a page
header, SQLite silently returns fewer rows. The check therefore compares the indexes with the tables
(https://sqlite.org/pragma.html#pragma_integrity_check), and the rows with the stored key count. It takes about 4 s
for a million entries.

A collection row is found by the timestamp in its value and by its expiry. If those are corrupt, no read reaches the
row to verify its checksum, so this check verifies it.
"""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from peernode.protocol.collections.layout import TIMESTAMP_BYTES
from peernode.protocol.expiry_encoding import TIME_MS_MAX
from peernode.protocol.keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from peernode.protocol.replica.digests import StoreDigests
from peernode.protocol.replica.replica import DIGESTS_META_KEY
from peernode.protocol.replica.store import CorruptRow

from ..limits import CHECK_CACHE_BYTES_MAX
from ..migrations.database import has_shard_tables, is_outdated
from .replicas import has_orphan_rows, read_replicas
from .schema import (
    CHECKSUMMED_COLUMNS,
    PLACEHOLDER_CHECKSUM,
    entry_checksum,
    has_valid_checksum,
    open_reader,
)
from .tables import ROOT, scope_of, tables_of

STEPS_PER_CANCEL_CHECK = 1_000_000

COUNT_KEYS = f"""SELECT count(*) FROM {{entries}} keyspace NOT IN ({",".join(map(str, sorted(INTERNAL_KEYSPACES)))})
AND length(key) > 0 AND (expires BETWEEN ? + 1 AND {TIME_MS_MAX}
                         OR (value IS NOT NULL AND (expires = 0 OR expires > {TIME_MS_MAX})))"""
"""Counts the keys, erring high, because a value may have been purged since the key count was stored."""

UNUSUAL_MEMBERS = f"""SELECT checksum, keyspace, key, origin, seq, hlc, expires, value, renews, source
FROM {{entries}} keyspace = {MEMBERS_KEYSPACE} AND checksum != {PLACEHOLDER_CHECKSUM}
AND (expires != 0 OR typeof(value) != 'blob' OR hex(substr(value, 1, {TIMESTAMP_BYTES})) != printf('%016X', hlc))"""
"""Selects the collection rows that reads might miss, so that their checksums can be verified.

It omits rows without an expiry whose `hlc` matches the timestamp in their value, since reads always reach those.
"""


def check(
    path: Path, is_cancelled: Callable[[], bool] = lambda: False, cache_bytes: int = CHECK_CACHE_BYTES_MAX
) -> int:
    """Check the integrity of a database, and return how many keys it lacks compared with its stored counts.

    The check covers the root store and all shard replicas that are not dropped.

    Raises `CorruptRow` or `sqlite3.DatabaseError` on corruption, and `sqlite3.OperationalError` if `is_cancelled`
    returns True.
    """
    with closing(open_reader(path)) as connection:
        connection.set_progress_handler(is_cancelled, STEPS_PER_CANCEL_CHECK)
        connection.execute(f"PRAGMA cache_size=-{cache_bytes >> 10}")
        connection.execute("BEGIN")
        check_structure(connection)
        stores = [ROOT]
        if has_shard_tables(connection):
            stores += [row.number for row in read_replicas(connection) if not row.is_dropped]
            if has_orphan_rows(connection):
                raise CorruptRow("there are rows of a shard replica that the table replica does not list")
        return sum(_check_store(connection, replica) for replica in stores)


def _check_store(connection: sqlite3.Connection, replica: int) -> int:
    """Verify the rows of the root store or of one shard replica, and return how many keys it lacks."""
    tables, scope = tables_of(replica), scope_of(replica)

    def select(columns: str, table: str) -> sqlite3.Cursor:
        return connection.execute(
            f"SELECT {columns} FROM {tables.prefix}{table} WHERE {tables.condition}1", scope
        )

    for table, columns in CHECKSUMMED_COLUMNS.items():
        if not all(has_valid_checksum(row, replica) for row in select(f"checksum, {columns}", table)):
            raise CorruptRow(f"a row of the table {tables.prefix}{table} fails its checksum")
    # A table scan is fastest for the root store. For a replica, it would read the rows of all other replicas too.
    entries = "entry NOT INDEXED WHERE" if replica == ROOT else f"shard_entry WHERE {tables.condition}"
    if not is_outdated(connection):
        origins = {origin_id: origin for origin_id, *origin in select("id, node, lineage", "origin")}
        members = connection.execute(UNUSUAL_MEMBERS.format(entries=entries), scope)
        for checksum, keyspace, key, origin_id, *rest in members:
            node, lineage = origins.get(origin_id, (b"", 0))
            if checksum != replica ^ entry_checksum(keyspace, key, node, lineage, *rest):
                raise CorruptRow("a row of a hash, set or sorted set fails its checksum")
    digests = StoreDigests(dict(select("name, value", "mark")).get(DIGESTS_META_KEY))
    (keys,) = connection.execute(COUNT_KEYS.format(entries=entries), (*scope, digests.swept_ms)).fetchone()
    return max(0, digests.durable.keys - int(keys))


def check_structure(connection: sqlite3.Connection, table: str = "") -> None:
    """Run SQLite's `integrity_check` on the whole database, or on one table and its indexes.

    Raises `sqlite3.DatabaseError` on corruption.
    """
    (result,) = connection.execute(f"PRAGMA integrity_check({table or 1})").fetchone()
    if result != "ok":
        raise sqlite3.DatabaseError(result.splitlines()[-1])

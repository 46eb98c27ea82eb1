"""Reads from a database which blobs its entries name, using the partial index `entry_blob`."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import NamedTuple

from peernode.protocol.blobs.format import BlobRef
from peernode.protocol.blobs.references import references_of, referrer_of
from peernode.protocol.core.effects import Entry
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE
from peernode.protocol.limits import KEY_BYTES_MAX
from peernode.protocol.types import FullKey

from .schema import MAY_NAME_BLOB, entry_checksum

SELECT_KEYS = (
    f"SELECT keyspace, key FROM entry INDEXED BY entry_blob WHERE {MAY_NAME_BLOB} ORDER BY keyspace, key"
)
SELECT_ROWS = """SELECT key, node, lineage, seq, hlc, expires, value, renews, source, entry.checksum
FROM entry LEFT JOIN origin ON origin.id = entry.origin WHERE keyspace = ? AND key BETWEEN ? AND ?"""


class StoredReference(NamedTuple):
    keyspace: int
    ref: BlobRef


def read_references(connection: sqlite3.Connection) -> Iterator[StoredReference]:
    """Yield the reference in each intact value. A blob that several values name appears several times."""
    for (keyspace, _), refs in read_referrers(connection):
        yield from (StoredReference(keyspace, ref) for ref in refs or ())


def read_referrers(connection: sqlite3.Connection) -> Iterator[tuple[FullKey, list[BlobRef] | None]]:
    """Yield each referrer that may name blobs with its references, or with None if a row is corrupt."""
    previous = None
    for keyspace, key in connection.execute(SELECT_KEYS):
        referrer = (
            referrer_of(keyspace, key) if isinstance(keyspace, int) and isinstance(key, bytes) else None
        )
        if referrer is not None and referrer != previous:
            previous = referrer
            yield referrer, read_referrer(connection, keyspace, referrer[1])


def read_referrer(connection: sqlite3.Connection, keyspace: int, referrer: bytes) -> list[BlobRef] | None:
    """Return the references of the referrer whose rows are in `keyspace`, or None if a row is corrupt."""
    last = referrer.ljust(KEY_BYTES_MAX, b"\xff") if keyspace == SIBLINGS_KEYSPACE else referrer
    entries = []
    for *row, checksum in connection.execute(SELECT_ROWS, (keyspace, referrer, last)).fetchall():
        key, node, lineage, seq, hlc, expires_ms, value, renews, source = row
        if node is None or checksum != entry_checksum(keyspace, *row):
            return None
        entries.append(Entry(keyspace, key, hlc, node, lineage, seq, value, expires_ms, renews, source))
    return references_of(entries)

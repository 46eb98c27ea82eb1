"""Reads from the store which blobs its entries name, using the partial index `entry_blob`."""

from collections.abc import Iterator
from itertools import chain

from peernode.protocol.core.blob_format import REF_MAGIC, BlobRef
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE
from peernode.protocol.kv.blob_references import references_of, referrer_of
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.types import FullKey

from .reader import StoreReader
from .schema import MAY_NAME_BLOB

SELECT_KEYS = (
    f"SELECT keyspace, key FROM entry INDEXED BY entry_blob WHERE {MAY_NAME_BLOB} ORDER BY keyspace, key"
)


def read_referrers(reader: StoreReader) -> Iterator[tuple[FullKey, list[BlobRef] | None]]:
    """Yield each referrer that may name blobs with its references, or with None if a row is corrupt."""
    journaled = (
        (entry.keyspace, entry.key)
        for entry in reader.overlay.entries_after((-1, b""))
        if REF_MAGIC in (entry.value or b"")
    )
    previous = None
    for keyspace, key in chain(reader.connection.execute(SELECT_KEYS), journaled):
        referrer = (
            referrer_of(keyspace, key) if isinstance(keyspace, int) and isinstance(key, bytes) else None
        )
        if referrer is not None and referrer != previous:
            previous = referrer
            yield referrer, read_referrer(reader, keyspace, referrer[1])


def read_referrer(reader: StoreReader, keyspace: int, referrer: bytes) -> list[BlobRef] | None:
    """Return the references of the referrer whose rows are in `keyspace`, or None if a row is corrupt."""
    try:
        if keyspace == SIBLINGS_KEYSPACE:
            return references_of(reader.scan(keyspace, referrer, None))
        return references_of(filter(None, [reader.get(keyspace, referrer)]))
    except CorruptRow:
        return None

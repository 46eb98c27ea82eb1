"""Finds the blobs that entries name, including the values inside sibling rows."""

from collections.abc import Iterable

from ..core.blob_format import BlobRef, reference_in
from ..core.rows import Entry
from ..keyspaces.definitions import ID_BYTES, INTERNAL_KEYSPACES, SIBLINGS_KEYSPACE
from ..types import FullKey
from .conflicts.siblings import ROW_PREFIX_BYTES, KeyVersions


def referrer_of(keyspace: int, key: bytes) -> FullKey | None:
    """Return a row's client keyspace and referrer (see `KeyspaceBlobs`), or None if it cannot name a blob."""
    if keyspace == SIBLINGS_KEYSPACE:
        return int.from_bytes(key[:ID_BYTES], "big"), key[:ROW_PREFIX_BYTES]
    return None if keyspace in INTERNAL_KEYSPACES else (keyspace, key)


def references_of(rows: Iterable[Entry]) -> list[BlobRef]:
    """Return the blobs that the rows of a key name. A superseded version names none, although its row remains."""
    entries = list(rows)
    if entries and entries[0].keyspace == SIBLINGS_KEYSPACE:
        entries = [version.entry for version in KeyVersions(entries).live]
    return [
        ref for entry in entries if not entry.is_versioned and (ref := reference_in(entry.value)) is not None
    ]

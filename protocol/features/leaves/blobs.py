"""Finds the blobs that a leaf's rows refer to, and decides which blobs a leaf may read.

A leaf may read every blob that its keys refer to. A member therefore accepts an uploaded row with a blob reference
only after the leaf has supplied the blob, even if the member has it already.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from ...core.blob_format import REF_MAGIC, BlobRef, reference_in
from ...core.rows import Entry
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...kv.conflicts import siblings
from ...replica.store import Store
from ...types import FullKey
from .messages import Row
from .ranges import Ranges
from .rows import owner_of


def blobs_named(rows: list[Row]) -> list[BlobRef]:
    """Return the blobs that the uploaded rows of one key refer to.

    Those of superseded versions are included, because a later upload can make such a version live again.
    """
    versions = siblings.KeyVersions(row.entry for row in rows if row.hidden_keyspace == SIBLINGS_KEYSPACE).all
    values = [version.entry.value for version in versions] + [
        row.value for row in rows if not row.hidden_keyspace
    ]
    return [ref for value in values if (ref := reference_in(value)) is not None]


def referrer_for(owner: FullKey, ranges: Ranges) -> bytes:
    """Return the key under which the blob catalog records the blobs of the user key `owner`.

    That is the key itself, or the prefix of its versions' rows in an `fww` or `manual` keyspace.
    """
    return (
        owner[1] if ranges.definition(owner[0]).rules.sibling_tag is None else siblings.version_prefix(owner)
    )


def may_read_referrer(store: Store, ranges: Ranges, keyspace: int, referrer: bytes) -> bool:
    if all(span[0] != keyspace for span in ranges.spans):
        return False
    if ranges.definition(keyspace).rules.sibling_tag is None:
        return ranges.may_read((keyspace, referrer))
    owner = next(filter(None, map(owner_of, _version_rows(store, referrer))), None)
    return owner is not None and ranges.may_read(owner)


def without_superseded_blob(store: Store, owner: FullKey, entry: Entry) -> Entry:
    """Return `entry`, with its value erased if it is a superseded version that refers to a blob.

    The leaf no longer keeps that blob, and so could not supply it.
    """
    if entry.keyspace != SIBLINGS_KEYSPACE or REF_MAGIC not in (entry.value or b""):
        return entry
    placeholder = siblings.user_entry_of_version(entry)
    for version in siblings.KeyVersions(_version_rows(store, siblings.version_prefix(owner))).overwritten:
        if placeholder is not None and entry.key.endswith(version.name):
            fields = version.counter, version.seen, version.timestamp, version.original
            return replace(entry, value=siblings.encode(placeholder.expires_ms, owner[1], None, *fields))
    return entry


def _version_rows(store: Store, prefix: bytes) -> Iterable[Entry]:
    return store.scan(SIBLINGS_KEYSPACE, prefix, None, [])

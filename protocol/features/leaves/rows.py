"""Relates user keys to their internal rows, and compares a leaf's rows with a member's, whatever their writer ids.

*Hidden rows* are the internal entries behind a key: its collection rows, version rows and counter rows.
"""

from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import chain

from msgspec.structs import replace

from ...collections import layout as collections
from ...core.rows import Entry
from ...keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ...kv.conflicts.siblings import KeyVersions, version_prefix
from ...kv.counters.layout import counter_prefix
from ...kv.user_key_mapping import user_entry_of
from ...replica.entry import client_order
from ...replica.store import CorruptRow, Origin, Store, has_prefix, is_plain_tombstone
from ...types import FullKey
from .messages import Position, Row, encode
from .ranges import is_local_key

HIDDEN_KEYSPACES = (MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE, COUNTERS_KEYSPACE)
"""The keyspaces of the internal rows of collections, concurrent versions and counters, in the order of their ids."""


def owner_of(entry: Entry) -> FullKey | None:
    """Return the user key that an entry belongs to, or None for the tombstone of an internal row."""
    if entry.keyspace == MEMBERS_KEYSPACE:
        return collections.owner_of(entry)
    user_entry = user_entry_of(entry)
    return None if user_entry.keyspace in HIDDEN_KEYSPACES else (user_entry.keyspace, user_entry.key)


def values_of(entry: Entry) -> list[bytes]:
    """Return the values in an internal row that holds a concurrent version of a key.

    Any other entry yields one empty value.
    """
    return [version.entry.value or b"" for version in KeyVersions([entry]).all] or [b""]


def hidden_prefix(hidden_keyspace: int, entry: Entry) -> bytes:
    """Return the key prefix of the internal rows that belong to a user's entry, in the keyspace `hidden_keyspace`."""
    if hidden_keyspace == COUNTERS_KEYSPACE:
        return counter_prefix(entry)
    prefix_of = collections.prefix_of if hidden_keyspace == MEMBERS_KEYSPACE else version_prefix
    return prefix_of((entry.keyspace, entry.key))


def hidden_rows(
    store: Store,
    entry: Entry,
    keyspaces: Iterable[int] = HIDDEN_KEYSPACES,
    corrupt: list[bytes] | None = None,
) -> Iterator[Entry]:
    """Yield the stored internal rows of a user's entry, whatever its present type.

    `corrupt` is as for `Store.scan`.
    """
    for keyspace in keyspaces:
        yield from store.scan(keyspace, hidden_prefix(keyspace, entry), None, corrupt)


def has_hidden_rows(entry: Entry) -> bool:
    return entry.is_counter or entry.is_versioned or collections.is_header(entry)


def full_key_at(keyspace: int, position: Position) -> FullKey:
    """Return the (keyspace, key) under which the row at `position` among the user keys of `keyspace` is stored."""
    key, hidden_keyspace, hidden_key = position
    return (hidden_keyspace, hidden_key) if hidden_keyspace else (keyspace, key)


def read_range(
    store: Store, span: FullKey, after: Position, heads: Mapping[Origin, int] | None = None
) -> Iterator[tuple[Position, Entry | None]]:
    """Yield the stored rows under the (keyspace, prefix) `span` that follow a position, with None for a corrupt one.

    Each user's entry precedes its internal rows. With a version vector in `heads`, the tombstones that it covers are
    skipped, as in `Store.scan_sparse`.
    """
    keyspace, prefix = span
    used = [hidden for hidden in HIDDEN_KEYSPACES if _has_any(store, hidden, keyspace)]

    def hidden_after(
        entry: Entry, first: int, start: bytes | None
    ) -> Iterator[tuple[Position, Entry | None]]:
        for hidden in (keyspace_id for keyspace_id in used if keyspace_id >= first):
            rows = _scan(
                store, hidden, hidden_prefix(hidden, entry), start if hidden == first else None, heads
            )
            yield from (((entry.key, hidden, key), row) for key, row in rows)

    last, last_keyspace, last_key = after
    if used and last.startswith(prefix) and not is_local_key((keyspace, last)):
        key, entry = next(_scan(store, keyspace, last, None, None), (None, None))
        if entry is not None and key == last:
            yield from hidden_after(entry, last_keyspace, last_key)
    for key, entry in _scan(store, keyspace, prefix, last or None, heads):
        if not is_local_key((keyspace, key)):
            yield (key, 0, b""), entry
            if used and entry is not None:
                yield from hidden_after(entry, 0, None)


def _scan(
    store: Store, keyspace: int, prefix: bytes, after: bytes | None, heads: Mapping[Origin, int] | None
) -> Iterator[tuple[bytes, Entry | None]]:
    """Yield the keys under a prefix with their entries, or with None for a corrupt entry.

    Raises `CorruptRow` if a key itself is damaged. A rebuild of the store restores such a key.
    """
    corrupt: list[bytes] = []
    if heads is None:
        entries = store.scan(keyspace, prefix, after, corrupt)
    else:
        entries = store.scan_sparse(keyspace, prefix, after, heads, corrupt)
    for entry in chain(entries, [None]):
        while corrupt:
            if type(key := corrupt.pop(0)) is not bytes or not key.startswith(prefix):
                raise CorruptRow("the key of a row is damaged")
            yield key, None
        if entry is not None:
            yield entry.key, entry


def compared_rows(
    store: Store, keyspace: int, rows: list[tuple[Position, Entry]], *, is_sparse: bool
) -> list[tuple[Position, Entry]]:
    """Return the rows from which the digest of a page is computed.

    If the page `is_sparse` (it skips the tombstones that the leaf has received), the rows of deleted keys are left
    out.
    """
    if not (is_sparse and rows):
        return rows
    _, first = next(_scan(store, keyspace, rows[0][0][0], None, None), (b"", None))  # it may precede the page
    entries = [entry for position, entry in rows if not position[1]] + ([first] if first else [])
    deleted = {entry.key for entry in entries if is_plain_tombstone(entry)}
    return [(position, entry) for position, entry in rows if position[0] not in deleted]


def _has_any(store: Store, hidden_keyspace: int, keyspace: int) -> bool:
    prefix = b"" if hidden_keyspace == COUNTERS_KEYSPACE else keyspace.to_bytes(8, "big")
    return has_prefix(store, hidden_keyspace, prefix)


def for_leaf(entry: Entry) -> Entry:
    """Return an entry in the form in which leaves hold it.

    An ephemeral key becomes a tombstone, because a leaf cannot tell how long its owner lives.
    """
    return replace(entry, value=None, expires_ms=0) if entry.is_ephemeral else entry


def stored_row(store: Store, owner: FullKey, full_key: FullKey) -> Row:
    """Return a member's stored entry as a `Row` for a leaf, or `Row.absent` if there is none. Raises `CorruptRow`."""
    entry = store.get(*full_key)
    return Row.absent(owner, full_key) if entry is None else Row.of(owner, for_leaf(entry))


def stored_rows(store: Store, owner: FullKey) -> Iterator[Row]:
    """Yield all that a member stores of a user key. Raises `CorruptRow`."""
    if (entry := store.get(*owner)) is not None:
        yield Row.of(owner, for_leaf(entry))
        yield from (Row.of(owner, hidden) for hidden in hidden_rows(store, entry))


def content(entry: Entry) -> tuple[int, bytes, int, bytes | None, int, bool]:
    """Return the fields by which a leaf and a member compare an entry.

    They stay the same when it is uploaded or rewritten.
    """
    return entry.keyspace, entry.key, entry.write_hlc, entry.value, entry.expires_ms, entry.is_counter


def digest_of(entries: Iterable[Entry], time_ms: int) -> bytes:
    """Hash the content of the live entries. Tombstones are left out, because each side purges on its own."""
    live = [content(entry) for entry in entries if entry.is_live_at(time_ms)]
    return blake2b(encode(live), digest_size=16, person=b"pn/page").digest()


def is_later(entry: Entry, other: Entry) -> bool:
    """Return whether a client wrote `entry` strictly later than `other`, however either has been rewritten since."""
    if entry.is_lifted or other.is_lifted:
        if client_order(entry) != client_order(other):
            return client_order(entry) > client_order(other)
        if entry.is_lifted != other.is_lifted:  # a leaf refreshes its own write, not the lifted copy
            return other.hlc == other.write_hlc if entry.is_lifted else entry.hlc > entry.write_hlc
    return (entry.rank[:3], _is_delete(entry)) > (other.rank[:3], _is_delete(other))


def _is_delete(entry: Entry) -> bool:
    return entry.value is None and not entry.expires_ms

"""Relates user keys to their hidden rows, and compares rows across a leaf link, where their dots differ.

*Hidden rows* are the internal entries behind a key: its collection rows, version rows and counter rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b

from msgspec.structs import replace

from ...collections import layout as collections
from ...core.rows import Entry
from ...keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ...kv.conflicts.siblings import version_prefix
from ...kv.counters.layout import counter_prefix
from ...kv.user_key_mapping import user_entry_of
from ...replica.entry import client_order
from ...replica.store import Store
from ...types import FullKey
from .messages import Position, Row, encode
from .ranges import is_local_key

HIDDEN_KEYSPACES = (MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE, COUNTERS_KEYSPACE)
"""The keyspaces of hidden rows, in the order of their ids."""


def owner_of(entry: Entry) -> FullKey | None:
    """Return the user key that an entry belongs to, or None for the tombstone of a hidden row, which names none."""
    if entry.keyspace == MEMBERS_KEYSPACE:
        return collections.owner_of(entry)
    user_entry = user_entry_of(entry)
    return None if user_entry.keyspace in HIDDEN_KEYSPACES else (user_entry.keyspace, user_entry.key)


def hidden_prefix(hidden_keyspace: int, entry: Entry) -> bytes:
    """Return the prefix of the hidden rows that belong to a user's entry."""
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
    """Yield the stored hidden rows of a user's entry, whatever its present type. `corrupt` is as for `scan`."""
    for keyspace in keyspaces:
        yield from store.scan(keyspace, hidden_prefix(keyspace, entry), None, corrupt)


def has_hidden_rows(entry: Entry) -> bool:
    return entry.is_counter or entry.is_versioned or collections.is_header(entry)


def rows_after(
    store: Store, span: FullKey, after: Position, corrupt: list[bytes] | None = None
) -> Iterator[tuple[Position, Entry]]:
    """Yield the stored rows of a range that follow a position. Each user's entry precedes its hidden rows."""
    keyspace, prefix = span
    used = [it for it in HIDDEN_KEYSPACES if _has_any(store, it, keyspace)]
    key, last_keyspace, last_key = after
    may_have_more = used and key.startswith(prefix) and not is_local_key((keyspace, key))
    first = next(iter(store.scan(keyspace, key, None, corrupt)), None) if may_have_more else None
    if first is not None and first.key == key:
        for hidden in (it for it in used if it >= last_keyspace):
            start = last_key if hidden == last_keyspace else None
            rows = store.scan(hidden, hidden_prefix(hidden, first), start, corrupt)
            yield from (((key, hidden, row.key), row) for row in rows)
    for entry in store.scan(keyspace, prefix, key or None, corrupt):
        if not is_local_key((keyspace, entry.key)):
            yield (entry.key, 0, b""), entry
            for row in hidden_rows(store, entry, used, corrupt) if used else ():
                yield (entry.key, row.keyspace, row.key), row


def _has_any(store: Store, hidden_keyspace: int, keyspace: int) -> bool:
    prefix = b"" if hidden_keyspace == COUNTERS_KEYSPACE else keyspace.to_bytes(8, "big")
    first = next(iter(store.full_keys_after((hidden_keyspace, prefix))), None)
    return first is not None and first[0] == hidden_keyspace and first[1].startswith(prefix)


def for_leaf(entry: Entry) -> Entry:
    """Return an entry in the form in which leaves hold it.

    An ephemeral key becomes a tombstone, because a leaf cannot tell how long its owner lives.
    """
    return replace(entry, value=None, expires_ms=0) if entry.is_ephemeral else entry


def stored_row(store: Store, owner: FullKey, full_key: FullKey) -> Row:
    """Return a member's stored entry, or its absence. Raises `CorruptRow`."""
    entry = store.get(*full_key)
    return Row.absent(owner, full_key) if entry is None else Row.of(owner, for_leaf(entry))


def stored_rows(store: Store, owner: FullKey) -> Iterator[Row]:
    """Yield all that a member stores of a user key. Raises `CorruptRow`."""
    if (entry := store.get(*owner)) is not None:
        yield Row.of(owner, for_leaf(entry))
        yield from (Row.of(owner, it) for it in hidden_rows(store, entry))


def content(entry: Entry) -> tuple[int, bytes, int, bytes | None, int, bool]:
    """Return the fields by which entries are compared across a leaf link. Uploads, lifts and rewrites keep them."""
    return entry.keyspace, entry.key, entry.write_hlc, entry.value, entry.expires_ms, entry.is_counter


def digest_of(entries: Iterable[Entry], time_ms: int) -> bytes:
    """Hash the content of the live entries. Tombstones are left out, because each side purges on its own."""
    live = [content(entry) for entry in entries if entry.is_live_at(time_ms)]
    return blake2b(encode(live), digest_size=16, person=b"pn/page").digest()


def is_later(entry: Entry, other: Entry) -> bool:
    """Return whether `entry` is a strictly later write of its key than `other`, regardless of dots and lifts."""
    if entry.is_lifted or other.is_lifted:
        if client_order(entry) != client_order(other):
            return client_order(entry) > client_order(other)
        if entry.is_lifted != other.is_lifted:  # a leaf refreshes its own write, not the lifted copy
            return other.hlc == other.write_hlc if entry.is_lifted else entry.hlc > entry.write_hlc
    return (entry.rank[:3], _is_delete(entry)) > (other.rank[:3], _is_delete(other))


def _is_delete(entry: Entry) -> bool:
    return entry.value is None and not entry.expires_ms

"""The storage format of a collection: a header under its key, one row per member, and one row for its TTL.

If a collection were one last-write-wins value, one of two concurrent additions would be lost. So each member is a
separate entry in the internal keyspace `MEMBERS`, and replicates like any key. All integers are big-endian.

    header      key     the user's keyspace and key
                value   HEADER_MAGIC, kind (1)
    member row  key     keyspace id (8), hash of the key (16), kind (1), hash of the name (16)
                value   written (8), order (10), key length (2), name length (4), key, name, value
    TTL row     key     keyspace id (8), hash of the key (16), 0 (1)
                value   written (8), deadline in ms (8), timestamp of the command (8), key

The first 24 bytes of a row's key are the collection's *prefix*, and the first 25 are the row's *group*. Hashing
keeps row keys short, so a name may be as long as a value. `written` is the timestamp of the client's command. It is
part of the value because an entry's own timestamp changes when the entry is rewritten. `order` is the timestamp and
position at which the member was first added. A hash field's TTL is the `expires_ms` of its row. The TTL row copies
`written` from the member that was newest when the TTL was set (see ttl.py).
"""

from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b
from struct import Struct

import msgspec

from ..core.rows import Entry
from ..types import FullKey

HEADER_MAGIC = b"\xffrows\xa9\x1d\x83"
HEADER_BYTES = len(HEADER_MAGIC) + 1
PREFIX_BYTES = 24
GROUP_BYTES = PREFIX_BYTES + 1
ROW_KEY_BYTES = GROUP_BYTES + 16
TIMESTAMP_BYTES = 8
POSITION_BYTES = TIMESTAMP_BYTES + 10
"""The length of a row's *position*: the `written` and `order` fields at the start of its value.

The store sorts a collection's rows of one kind by position.
"""

PREFIXES_CACHED_MAX = 256
"""A command and its commit need the prefix of their key several times, and hashing it is slow."""

_MEMBER = Struct(">Q10sHI")
_TTL = Struct(">QQQ")
_ORDER = Struct(">QH")
_name_hasher = blake2b(digest_size=16, person=b"pn/member")
_to_int = int.from_bytes  # big-endian


class CollectionKind(IntEnum):
    """The type of a collection. If a key has members of several kinds, the lowest kind is visible."""

    HASH = 1
    SET = 2
    ZSET = 3


class CollectionMember(msgspec.Struct, frozen=True, gc=False):
    """A hash field or set member. `value` is a field's value, the text of a score, or empty in a set.

    `expires_ms` is 0 without a TTL. Sorting by `order` gives the insertion order.
    """

    name: bytes
    value: bytes
    expires_ms: int = 0
    order: bytes = b""


class MalformedRow(Exception):
    """An entry in the `MEMBERS` keyspace cannot be decoded as a collection row."""


HEADERS = {kind: HEADER_MAGIC + bytes([kind]) for kind in CollectionKind}
_HEADER_KINDS = {value: kind for kind, value in HEADERS.items()}
_KINDS = {bytes([kind]): kind for kind in CollectionKind}


def header_kind(value: bytes | None) -> CollectionKind | None:
    """Return the collection kind encoded in a header's value, or None if the value is not a header."""
    return _HEADER_KINDS.get(value) if value is not None and len(value) == HEADER_BYTES else None


def is_header(entry: Entry) -> bool:
    return header_kind(entry.value) is not None


@lru_cache(PREFIXES_CACHED_MAX)
def prefix_of(full_key: FullKey) -> bytes:
    """Return the key prefix shared by all rows of a collection."""
    return (
        full_key[0].to_bytes(8, "big")
        + blake2b(full_key[1], digest_size=16, person=b"pn/collection").digest()
    )


def group_of(prefix: bytes, kind: CollectionKind) -> bytes:
    """Return the key prefix shared by a collection's member rows of one kind."""
    return prefix + bytes((kind,))


def name_hash(name: bytes) -> bytes:
    hasher = _name_hasher.copy()  # copying costs half as much as creating a hasher
    hasher.update(name)
    return hasher.digest()


def member_key(prefix: bytes, kind: CollectionKind, name: bytes) -> bytes:
    return b"%b%c%b" % (prefix, kind, name_hash(name))


def ttl_key(prefix: bytes) -> bytes:
    """Return the key of a collection's TTL row. The row forms a group of its own, with this key as its prefix."""
    return prefix + b"\0"


def row_kind(row_key: bytes) -> CollectionKind | None:
    """Return the collection kind encoded in a member row's key, or None for the TTL row."""
    return _KINDS.get(row_key[PREFIX_BYTES:GROUP_BYTES])


def order_of(timestamp: int, position: int) -> bytes:
    """Encode a member's insertion order from its command's timestamp and its position in that command."""
    return _ORDER.pack(timestamp, position)


def encode_member(written: int, key: bytes, member: CollectionMember) -> bytes:
    head = _MEMBER.pack(written, member.order, len(key), len(member.name))
    return b"".join((head, key, member.name, member.value))


def decode_member(row: Entry) -> CollectionMember:
    """Decode a member row that has a value. Raises MalformedRow."""
    value = row.value
    if value is None or len(value) < _MEMBER.size:
        raise MalformedRow(row.key)
    _, order, key_bytes, name_bytes = _MEMBER.unpack_from(value)
    start = _MEMBER.size + key_bytes
    if (end := start + name_bytes) > len(value):
        raise MalformedRow(row.key)
    return CollectionMember(value[start:end], value[end:], row.expires_ms, order)


def order_in(row: Entry) -> bytes | None:
    """Return the insertion order stored in a member row, or None if the row is too short to have one."""
    value = row.value or b""
    return value[TIMESTAMP_BYTES:POSITION_BYTES] if len(value) >= _MEMBER.size else None


def encode_ttl(written: int, key: bytes, deadline_ms: int, timestamp: int) -> bytes:
    return _TTL.pack(written, deadline_ms, timestamp) + key


def deadline_of(row: Entry) -> int:
    """Return the deadline of a TTL row in milliseconds, or 0 if the row is a tombstone."""
    return int.from_bytes((row.value or b"")[TIMESTAMP_BYTES : 2 * TIMESTAMP_BYTES], "big")


def command_timestamp_of(row: Entry) -> int:
    """Return the timestamp of the client command that wrote a row, or 0 for a tombstone."""
    if row_kind(row.key) is not None:
        return written_of(row)
    return int.from_bytes((row.value or b"")[2 * TIMESTAMP_BYTES : _TTL.size], "big")


def is_ttl_command(row: Entry) -> bool:
    """Return whether `row` is a TTL row, or its tombstone, written by `EXPIRE` or `PERSIST`.

    Format conversions, sweeps of deleted rows and member additions also write the TTL row, and give False.
    """
    if row_kind(row.key) is not None:
        return False
    return bool(row.source) if row.value is None else command_timestamp_of(row) > written_of(row)


def written_of(row: Entry) -> int:
    """Return the write timestamp embedded in a member row or TTL row, or 0 for a tombstone.

    This timestamp decides whether a delete of the whole collection applies to the row.
    """
    return _to_int((row.value or b"")[:TIMESTAMP_BYTES])


def added_at(row: Entry) -> int:
    """Return the timestamp at which a row's member was first added. Later writes do not change it."""
    return min(
        written_of(row), int.from_bytes((row.value or b"")[TIMESTAMP_BYTES : 2 * TIMESTAMP_BYTES], "big")
    )


def is_converted(row: Entry) -> bool:
    """Return whether a row was created by converting a packed (single-value) collection.

    A converted member is recognized by having been added exactly one timestamp before its row was written.
    """
    if row.value is None or not row.refreshes:
        return False
    return not is_ttl_command(row) if row_kind(row.key) is None else added_at(row) + 1 == written_of(row)


def position_of(row: Entry) -> bytes:
    """Return the bytes by which the store sorts a row: its write timestamp and insertion order."""
    return (row.value or b"")[:POSITION_BYTES]


def last_position(timestamp: int) -> bytes:
    """Return the greatest sort position that a row written at `timestamp` can have."""
    return timestamp.to_bytes(TIMESTAMP_BYTES, "big").ljust(POSITION_BYTES, b"\xff")


def owner_of(row: Entry) -> FullKey | None:
    """Return the keyspace and key of a row's collection, or None for a tombstone or malformed row."""
    value = row.value or b""
    if row_kind(row.key) is None:
        key = value[_TTL.size :]
    elif len(value) >= _MEMBER.size:
        key = value[_MEMBER.size : _MEMBER.size + _MEMBER.unpack_from(value)[2]]
    else:
        return None
    full_key = int.from_bytes(row.key[:8], "big"), key
    return full_key if key and row.key.startswith(prefix_of(full_key)) else None

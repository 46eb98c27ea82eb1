"""The packed format: a whole collection in one value, as protocol versions up to 5 store it.

Packed values stay readable, and the first write converts one to rows (see writer.py). The format is also how clients
other than Redis clients see a collection. It consists of 8 magic bytes and a MessagePack map from names to fields.
"""

from collections.abc import Iterable, Mapping

import msgspec

from ..clock import timestamp_ms
from ..core.rows import Entry
from ..errors import DECODE_ERRORS
from ..expiry_encoding import TIME_MS_MAX
from .layout import TIMESTAMP_BYTES, CollectionKind, CollectionMember, order_of

MAGIC = {
    CollectionKind.HASH: b"\xffhash\xa9\x1d\x83",
    CollectionKind.SET: b"\xffsets\xa9\x1d\x83",
    CollectionKind.ZSET: b"\xffzset\xa9\x1d\x83",
}
MAGIC_BYTES = 8
_KINDS = {magic: kind for kind, magic in MAGIC.items()}


class PackedField(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A member in a packed value. `value` is None if it was removed, and `expires_ms` is 0 if it has no TTL."""

    written_ms: int
    value: bytes | None
    expires_ms: int = 0


class MalformedValue(Exception):
    """A value begins like a packed collection, but cannot be decoded."""


_decode = msgspec.msgpack.Decoder(dict[bytes, PackedField]).decode


def packed_kind(value: bytes | None) -> CollectionKind | None:
    """Return the collection kind of a packed value, or None for any other value."""
    return _KINDS.get(value[:MAGIC_BYTES]) if value else None


def decode(value: bytes) -> dict[bytes, PackedField]:
    """Return the fields of a packed value in insertion order, including removed ones.

    Raise `MalformedValue` if the value cannot be decoded.
    """
    try:
        return _decode(memoryview(value)[MAGIC_BYTES:])
    except DECODE_ERRORS as error:
        raise MalformedValue(str(error)) from None


def encode(kind: CollectionKind, fields: Mapping[bytes, PackedField]) -> bytes:
    """Encode fields as a packed value.

    A field without a TTL is encoded as two elements, the only form that protocol versions before 5 can read.
    """
    return MAGIC[kind] + msgspec.msgpack.encode(
        {
            name: field if field.expires_ms else (field.written_ms, field.value)
            for name, field in fields.items()
        }
    )


def pack(kind: CollectionKind, members: Iterable[CollectionMember]) -> bytes:
    """Pack members in the given order. The result depends only on the members, so it is the same on all nodes."""
    fields = {
        member.name: PackedField(
            timestamp_ms(int.from_bytes(member.order[:TIMESTAMP_BYTES], "big")),
            member.value,
            member.expires_ms,
        )
        for member in members
    }
    return encode(kind, fields)


def unpack(entry: Entry) -> tuple[list[CollectionMember], int]:
    """Return the members of a packed entry, including expired ones, and the key's own expiry time.

    The expiry time is 0 if the key has no TTL or merely expires with its last field. Raise `MalformedValue` if the
    value cannot be decoded.
    """
    fields = ((name, field) for name, field in decode(entry.value or b"").items() if field.value is not None)
    members = [
        CollectionMember(name, field.value or b"", field.expires_ms, order_of(entry.write_hlc, position))
        for position, (name, field) in enumerate(fields)
    ]
    expiries = [member.expires_ms for member in members]
    if not all(0 <= expires_ms <= TIME_MS_MAX for expires_ms in expiries):
        raise MalformedValue("the expiry time of a field is out of range")
    has_key_ttl = entry.has_expiry and not (all(expiries) and entry.expires_ms == max(expiries, default=0))
    return members, entry.expires_ms if has_key_ttl else 0

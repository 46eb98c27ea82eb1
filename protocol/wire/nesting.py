"""Measures how deeply MessagePack is nested, without recursion.

The depth at which msgspec gives up depends on the interpreter and its stack, and can be under 1,000 levels. A
fixed limit below that makes all nodes accept the same messages.
"""

from contextlib import suppress

import msgspec

from ..limits import NESTING_MAX

_NOT_CONTAINERS = bytes(byte for byte in range(256) if not (0x80 <= byte <= 0x9F or 0xDC <= byte <= 0xDF))
_COUNTED_BYTES_MAX = 1024
"""The largest input for the fast path, which counts the bytes that could start a container.

In longer data, too many bytes of keys and values look like container headers for the count to rule out deep
nesting.
"""

_FIXED_SIZES = (
    {0xA0 + length: 1 + length for length in range(32)}
    | {0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9, 0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9}
    | {0xD4: 3, 0xD5: 4, 0xD6: 6, 0xD7: 10, 0xD8: 18}
    | dict.fromkeys((*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xE0, 0x100)), 1)
)
_SIZES = [_FIXED_SIZES.get(byte, 0) for byte in range(256)]
"""The size of a scalar by its first byte, or 0 if that byte alone does not give it."""
_LENGTH_WIDTHS = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xC7: 1, 0xC8: 2, 0xC9: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""The width of the length field of the bin, ext and str formats."""

_Scalar = int | bytes | bool | None
_Row = tuple[_Scalar, ...]
_Rows = tuple[_Scalar | _Row, ...]
_Payload = tuple[_Scalar | _Rows, ...]
_decode_shallow = msgspec.msgpack.Decoder(tuple[_Scalar | _Payload, ...]).decode
"""Accepts only four levels of arrays, as in a message with replicated rows, and is much faster than a loop."""


def is_too_deep(packed: bytes) -> bool:
    """Whether arrays and maps are nested more than NESTING_MAX levels deep. `packed` must be well-formed."""
    if len(packed) <= _COUNTED_BYTES_MAX and len(packed.translate(None, _NOT_CONTAINERS)) <= NESTING_MAX:
        return False
    with suppress(msgspec.DecodeError):
        _decode_shallow(packed)
        return False
    offset, remaining = 0, 1
    outer: list[int] = []  # the number of elements left in each enclosing container
    while remaining or outer:
        if not remaining:
            remaining = outer.pop()
            continue
        remaining -= 1
        first = packed[offset]
        if size := _SIZES[first]:
            offset += size
        elif width := _LENGTH_WIDTHS.get(first):
            has_type = 0xC7 <= first <= 0xC9
            offset += 1 + width + has_type + int.from_bytes(packed[offset + 1 : offset + 1 + width])
        elif len(outer) == NESTING_MAX:
            return True
        else:
            outer.append(remaining)
            offset, remaining = _read_container_header(packed, offset)
    return False


def _read_container_header(packed: bytes, offset: int) -> tuple[int, int]:
    """Read the header of an array or a map. Returns the offset of its first element, and the number of elements."""
    first = packed[offset]
    if first <= 0x9F:
        return offset + 1, (first & 0x0F) * (2 if first <= 0x8F else 1)
    end = offset + (5 if first & 1 else 3)
    return end, int.from_bytes(packed[offset + 1 : end]) * (2 if first >= 0xDE else 1)

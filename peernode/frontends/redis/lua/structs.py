"""The `struct` library of Redis scripts, which converts between values and C structures.

The formats are described at https://redis.io/docs/latest/develop/programmability/lua-api/#struct-library. Sizes are
those of a 64-bit little-endian machine. Each function raises ValueError with the message that the script gets.
"""

import re
import struct
from collections.abc import Iterator
from ctypes import c_float
from math import isfinite
from typing import Literal, NamedTuple

from . import MEMORY_BYTES_MAX
from .values import number_argument, string_argument

OPTION = re.compile(r"([iIc!])(\d+)|(.)", re.DOTALL)
SIZES = {"b": 1, "h": 2, "i": 4, "l": 8, "B": 1, "H": 2, "I": 4, "L": 8, "T": 8}
SIZES |= {"f": 4, "d": 8, "x": 1, "c": 1, "s": 0}
INTEGERS = "bhilBHILT"
INTEGER_BYTES_MAX = 32
NATIVE_ALIGNMENT = 8
LONG_BITS = 64


class StructField(NamedTuple):
    """One field of a `struct` format string, with the byte order and the alignment that apply to it."""

    kind: str
    size: int
    order: Literal["little", "big"]
    alignment: int

    def padding(self, offset: int) -> int:
        """Return the number of padding bytes needed to align this field at `offset`."""
        mask = 0 if self.kind in "cs" else max(0, min(self.size, self.alignment) - 1)
        return (mask + 1 - (offset & mask)) & mask

    @property
    def float_format(self) -> str:
        return ("<" if self.order == "little" else ">") + self.kind


def pack(format_string: object, *arguments: object) -> bytes:
    packed, values = bytearray(), iter(arguments)
    for field in _parse_format(format_string, "pack"):
        packed += bytes(field.padding(len(packed)))
        packed += b"\0" if field.kind == "x" else _pack_field(field, next(values, None))
        if len(packed) > MEMORY_BYTES_MAX:
            raise MemoryError
    return bytes(packed)


def unpack(format_string: object, packed: object, start: object = None) -> tuple[object, ...]:
    """Implement `struct.unpack`: return the decoded values, then the 1-based position of the next byte."""
    data, values = string_argument(packed), list[bytes | float]()
    if (offset := 0 if start is None else int(number_argument(start)) - 1) < 0:
        raise ValueError("bad argument #3 to 'unpack' (offset must be 1 or greater)")
    for field in _parse_format(format_string, "unpack"):
        offset += field.padding(offset)
        size = _size_at(field, data, offset, values)
        if size < 0 or offset + size > len(data):
            raise ValueError("bad argument #2 to 'unpack' (data string too short)")
        if field.kind != "x":
            values.append(_unpack_field(field, data[offset : offset + size]))
        offset += size
    return (*values, offset + 1)


def size(format_string: object) -> int:
    total = 0
    for field in _parse_format(format_string, "size"):
        if field.kind == "s" or (field.kind == "c" and not field.size):
            option = "s" if field.kind == "s" else "c0"
            raise ValueError(f"bad argument #1 to 'size' (option '{option}' has no fixed size)")
        total += field.padding(total) + field.size
    return total


def _parse_format(format_string: object, function: str) -> Iterator[StructField]:
    order: Literal["little", "big"] = "little"
    alignment = 1
    for sized, digits, plain in OPTION.findall(
        string_argument(format_string).partition(b"\0")[0].decode("latin-1")
    ):
        kind = sized or plain
        if kind in "<>":
            order = "little" if kind == "<" else "big"
        elif kind == "!":
            alignment = int(digits or NATIVE_ALIGNMENT)
            if alignment.bit_count() != 1:
                raise ValueError(f"alignment {alignment} is not a power of 2")
        elif kind in "iI" and int(digits or 0) > INTEGER_BYTES_MAX:
            raise ValueError(f"integral size {digits} is larger than limit of {INTEGER_BYTES_MAX}")
        elif kind in SIZES:
            yield StructField(kind, int(digits or SIZES[kind]), order, alignment)
        elif kind != " ":
            raise ValueError(f"bad argument #1 to '{function}' (invalid format option '{kind}')")


def _pack_field(field: StructField, value: object) -> bytes:
    if field.kind in "cs":
        text = string_argument(value)
        if len(text) < field.size:
            raise ValueError("bad argument to 'pack' (string too short)")
        return text[: field.size or None] + b"\0" * (field.kind == "s")
    number = number_argument(value)
    if field.kind in INTEGERS:
        integer = int(number) if isfinite(number) else 0
        return (integer % (1 << min(LONG_BITS, 8 * field.size))).to_bytes(field.size, field.order)
    return struct.pack(field.float_format, c_float(number).value if field.kind == "f" else number)


def _size_at(field: StructField, data: bytes, offset: int, values: list[bytes | float]) -> int:
    """Return the size of the field that starts at `offset` in `data`.

    The format `c0` takes its size from the previously decoded value, which is removed from `values`.
    """
    if field.kind == "s":
        if (end := data.find(b"\0", offset)) < 0:
            raise ValueError("unfinished string in data")
        return end + 1 - offset
    if field.kind != "c" or field.size:
        return field.size
    try:
        return int(number_argument(values.pop()))
    except IndexError, TypeError:
        raise ValueError("format 'c0' needs a previous size") from None


def _unpack_field(field: StructField, data: bytes) -> bytes | float:
    if field.kind in "cs":
        return data if field.kind == "c" else data[:-1]
    if field.kind in INTEGERS:
        low = data[: LONG_BITS // 8] if field.order == "little" else data[-LONG_BITS // 8 :]
        return float(int.from_bytes(low, field.order, signed=field.kind.islower()))
    return float(struct.unpack(field.float_format, data)[0])

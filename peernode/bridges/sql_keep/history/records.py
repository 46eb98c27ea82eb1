"""The records of a history, and their encoding in a segment file. This module does no I/O.

A record is `MAGIC`, the length and the CRC of its body, and the body in MessagePack. The CRC also covers the name of
the segment, so that a page's content cannot pass for a record when a reader searches for the next one after damage.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import msgpack

MAGIC = b"\xf5ph1"
PREFIX = struct.Struct(">4sII")


class Mark(NamedTuple):
    """A published state that the copy has had. The fields are those of its head record."""

    at_ms: int
    fence: int
    end: int
    total: int
    pages: int
    page_bytes: int
    previous_ms: int | None = None


class ReplacedPages(NamedTuple):
    """Pages of equal size with their checksums. `content` is their compressed concatenation.

    With `bases`, each page is stored as its XOR with the page that replaced it, which has that checksum.
    """

    numbers: list[int]
    checksums: list[int]
    content: bytes
    bases: list[int] | None = None

    def unpacked(self) -> Iterator[tuple[int, bytes]]:
        pages = zlib.decompress(self.content)
        size = len(pages) // len(self.numbers)
        return ((number, pages[at * size : (at + 1) * size]) for at, number in enumerate(self.numbers))


Record = Mark | ReplacedPages


def difference(one: bytes, other: bytes) -> bytes:
    """Return the XOR of two strings of equal length."""
    return (int.from_bytes(one) ^ int.from_bytes(other)).to_bytes(len(one))


def encode(record: Record, segment: str) -> bytes:
    body: bytes = msgpack.packb(record)
    return PREFIX.pack(MAGIC, len(body), record_crc(body, segment)) + body


def decode(content: bytes, segment: str) -> Iterator[tuple[int, Record]]:
    """Yield the offset and the value of each intact record."""
    offset = 0
    while 0 <= (offset := content.find(MAGIC, offset)) <= len(content) - PREFIX.size:
        _, length, crc = PREFIX.unpack_from(content, offset)
        body = content[offset + PREFIX.size : offset + PREFIX.size + length]
        if record_crc(body, segment) != crc:
            offset += 1
            continue
        fields = msgpack.unpackb(body)
        yield offset, Mark(*fields) if len(fields) == len(Mark._fields) else ReplacedPages(*fields)
        offset += PREFIX.size + length


def record_crc(body: bytes, segment: str) -> int:
    return zlib.crc32(body, zlib.crc32(segment.encode()))

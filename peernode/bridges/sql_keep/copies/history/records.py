"""The records of a database copy's undo log (its history), and their encoding. This module does no I/O.

A record is `MAGIC`, the length and the CRC of its body, and the body in MessagePack. The CRC also covers the name of
the segment, so that a page's content cannot pass for a record when a reader searches for the next one after damage.

A `Mark` describes a state of the database. Its arrival time is a record of its own, just before it. It has
`ARRIVAL_MAGIC`, and may be missing.
"""

import struct
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import msgpack

MAGIC, ARRIVAL_MAGIC = b"\xf5ph1", b"\xf5pa1"
ARRIVAL = struct.Struct(">q")
PREFIX = struct.Struct(">4sII")


class Mark(NamedTuple):
    """The undo log's record of a state that the copy has had. All fields but the last two are as in `FileHead`.

    `at_ms` is when the state was published, according to the writer. `arrived_ms` is when the copy reached the state,
    by the clock of its own node. If that time is not recorded, `arrived_ms` equals `at_ms`, and
    `has_arrival` is false.
    """

    at_ms: int
    fence: int
    end: int
    total: int
    pages: int
    page_bytes: int
    previous_ms: int | None
    arrived_ms: int
    has_arrival: bool


class ReplacedPages(NamedTuple):
    """The undo log's record of pages that an update has replaced. `content` is their compressed concatenation.

    If `bases` is set, each page is stored as its XOR with the page that replaced it, and `bases` has the checksums of
    those replacements.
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
    if isinstance(record, ReplacedPages):
        return framed(MAGIC, msgpack.packb(record), segment)
    arrival = encode_arrival(record.arrived_ms, segment) if record.has_arrival else b""
    return arrival + framed(MAGIC, msgpack.packb(record[:-2]), segment)


def encode_arrival(arrived_ms: int, segment: str) -> bytes:
    return framed(ARRIVAL_MAGIC, ARRIVAL.pack(arrived_ms), segment)


def framed(magic: bytes, body: bytes, segment: str) -> bytes:
    return PREFIX.pack(magic, len(body), record_crc(body, segment)) + body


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
        if len(fields) == len(ReplacedPages._fields):
            yield offset, ReplacedPages(*fields)
        else:
            arrived_ms = int.from_bytes(content[max(0, offset - ARRIVAL.size) : offset], signed=True)
            has_arrival = content.endswith(encode_arrival(arrived_ms, segment), 0, offset)
            yield offset, Mark._make([*fields, arrived_ms if has_arrival else fields[0], has_arrival])
        offset += PREFIX.size + length


def record_crc(body: bytes, segment: str) -> int:
    return zlib.crc32(body, zlib.crc32(segment.encode()))

"""The base image of a large SQLite file: its pages in order, stored as a blob of page-aligned chunks.

Each chunk ends with the checksums of its pages. The writer has verified them and every read verifies the chunk, so a
standby need not compute them again.

The record of an image has a checksum for each chunk, which is the XOR of its page checksums. Every bridge knows the
page checksums of its file, so it finds the chunks that differ without reading the file or the blob.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgpack

from ....client.blobs import BlobRef, split_value
from .page_checksums import PageChecksums

CHUNK_BYTES = 14 << 16
"""The bytes of pages in each chunk of a base image (a full copy) but the last.

It is a multiple of every page size, and part of the stored format.
"""
CHECKSUM_BYTES = 8


class BaseImage(NamedTuple):
    """The stored reference to a base image: a full copy of a database's pages, in a blob.

    `totals` has the checksum of each chunk. `generation` equals that of each `FileHead` that builds on the image.
    """

    ref: BlobRef
    generation: int
    totals: list[int]

    @property
    def packed(self) -> bytes:
        return self.ref.packed + bytes(msgpack.packb([self.generation, self.totals]))


def unpack_base(value: bytes) -> BaseImage | None:
    """Decode the stored reference to a full copy of a database, or return None if `value` is something else."""
    ref, payload = split_value(value)
    try:
        generation, totals = msgpack.unpackb(payload)
        are_numbers = all(isinstance(number, int) for number in (generation, *totals))
        return BaseImage(ref, generation, list(totals)) if ref and are_numbers else None
    except ValueError, TypeError:
        return None


def pack_chunk(pages: Iterable[bytes], checksums: Sequence[int]) -> bytes:
    return b"".join([*pages, struct.pack(f">{len(checksums)}Q", *checksums)])


def unpack_chunk(chunk: bytes, page_bytes: int) -> tuple[bytes, Sequence[int]]:
    """Return the concatenated pages of a chunk, and their checksums."""
    count = len(chunk) // (page_bytes + CHECKSUM_BYTES)
    return chunk[: count * page_bytes], struct.unpack_from(f">{count}Q", chunk, count * page_bytes)


def chunk_ranges(count: int, page_bytes: int) -> list[range]:
    """Return the page numbers in each chunk of an image of `count` pages."""
    step = CHUNK_BYTES // page_bytes
    return [range(first, min(first + step, count + 1)) for first in range(1, count + 1, step)]


def unshared_bytes(base: BaseImage | None, checksums: PageChecksums, page_bytes: int) -> int:
    """Return the size of the chunks that a new full copy of a file would not share with the earlier one, `base`."""
    shared = set(base.totals if base else ())
    ranges = chunk_ranges(len(checksums), page_bytes)
    return page_bytes * sum(len(span) for span in ranges if checksums.total_of(span) not in shared)

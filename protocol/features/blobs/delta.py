"""Encodes a chunk as its differences from chunks that the receiver has, and compresses it.

Both ends cut their chunks into *pieces* of a few kB, at boundaries that depend on the content. As in rsync, the
receiver sends the checksums of its pieces, so the sender needs no earlier version. The receiver must verify the hash
of the result, because checksums can collide. protocol/README.md defines the format.

Checksums and encoded chunks may come from an untrusted peer. No input makes a function raise an error, and each takes
time and memory in proportion to the largest chunk.
"""

import re
import zlib
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, islice
from struct import Struct
from typing import NamedTuple

from ...core.blob_format import Chunk
from ...limits import (
    CHUNK_BYTES_MAX,
    DELTA_BASES_MAX,
    DELTA_INDEXED_CHUNKS_MAX,
    DELTA_MISSES_MAX,
    DELTA_PROBE_INTERVAL,
    DELTA_SHIFT_PIECES,
)

SMALLEST_PIECE_BYTES, LARGEST_PIECE_BYTES = 1024, 16384
SEPARATORS, SEPARATORS_EXAMINED = re.compile(rb"[\0\n,]+"), 128
CONTEXT_BYTES, CONTEXT_MODULUS = 32, 31
"""The parameters that choose where a piece ends.

A piece ends at the first match of `SEPARATORS` whose preceding `CONTEXT_BYTES` have a CRC divisible by
`CONTEXT_MODULUS`. If there is no such match, it ends at the one with the lowest CRC.
"""
CHUNK_PIECES_MAX = CHUNK_BYTES_MAX // SMALLEST_PIECE_BYTES

CHECKSUM = Struct(">I")
CHECKSUMS_BYTES_MAX = DELTA_BASES_MAX * CHUNK_PIECES_MAX * CHECKSUM.size
STEP = Struct(">HHI")
"""The header of one step of an encoded chunk.

It has the index of the first of the receiver's pieces to copy, the number of pieces to copy, and the number of new
bytes that follow.
"""
STEPS_BYTES_MAX = CHUNK_BYTES_MAX + CHUNK_PIECES_MAX * STEP.size
PLAIN, DEFLATED = b"\0", b"\1"


# Data is compressed only if `SAMPLES` samples of `SAMPLE_BYTES` each shrink to `SAMPLE_RATIO_MAX` of their size.
# This saves the CPU time for media files and archives.
SAMPLES = 8
SAMPLE_BYTES = 2048
SAMPLE_RATIO_MAX = 0.97


class Decoded(NamedTuple):
    """The content of a chunk, and whether any of it came from the receiver's pieces."""

    data: bytes
    has_old_pieces: bool


class Basis:
    """The pieces of the receiver's old chunks, against which a peer encodes a new chunk.

    The receiver sends `checksums` to the peer, and passes the response to `decode`.
    """

    def __init__(self, chunks: Iterable[bytes] = ()) -> None:
        self._pieces = [piece for chunk in islice(chunks, DELTA_BASES_MAX) for piece in pieces_of(chunk)]
        self.checksums = b"".join(map(checksum_of, self._pieces))

    def decode(self, encoded: bytes) -> Decoded | None:
        """Return the original chunk, or None if `encoded` is malformed or describes more data than a chunk holds."""
        steps = memoryview(inflate(encoded))
        data = bytearray()
        has_old_pieces = False
        for _ in range(CHUNK_PIECES_MAX):
            if len(steps) < STEP.size:
                break
            first, count, size = STEP.unpack_from(steps)
            old, new = self._pieces[first : first + count], steps[STEP.size : STEP.size + size]
            if (len(old), len(new)) != (count, size) or len(data) + sum(
                map(len, old)
            ) + size > CHUNK_BYTES_MAX:
                break
            data += b"".join([*old, new])
            has_old_pieces |= count > 0
            if not (steps := steps[STEP.size + size :]):
                return Decoded(bytes(data), has_old_pieces)
        return None


class SimilarChunks:
    """Chooses, for a delta transfer, the chunks of an earlier blob that each chunk of a new blob probably resembles.

    It picks the earlier blob's chunks at the same offset, where offsets leave out the chunks that both blobs share.
    An insertion or a cut shifts all later content. When a chunk was expensive to fetch, its *pieces* (parts of a few
    kB) are therefore looked up in the earlier blob, and the shift that they show applies to the following chunks.

    Checksums are wasted on unrelated blobs, so after a few chunks without a common piece, only occasional ones are
    tried.
    """

    def __init__(self, old: Sequence[Chunk] = (), new: Sequence[Chunk] = ()) -> None:
        shared = {*old} & {*new}
        self._replaced, added = ([chunk for chunk in chunks if chunk not in shared] for chunks in (old, new))
        self._ends = list(accumulate(chunk.size for chunk in self._replaced))
        ends = accumulate(chunk.size for chunk in added)
        self._spans = {chunk.hash: (end - chunk.size, end) for chunk, end in zip(added, ends, strict=True)}
        self._followed = {chunk.hash for chunk in added[:-1]} if self._replaced else set()
        self._unindexed = range(0, len(self._replaced), len(self._replaced) // DELTA_INDEXED_CHUNKS_MAX + 1)
        self._offsets: dict[bytes, int | None] = {}
        """Maps the checksum of each indexed piece (part of a chunk) of the earlier blob to its offset.

        The offset is None if the piece occurs more than once.
        """
        self._shift = 0
        self._misses = 0

    @property
    def is_sequential(self) -> bool:
        """Whether to fetch one chunk at a time, because each may show where the next one is in the old blob."""
        return bool(self._followed) and self._misses < DELTA_PROBE_INTERVAL

    def bases_of(self, chunk_hash: bytes) -> list[bytes]:
        """Return the hashes of the chunks from which to build the `Basis` for a new chunk."""
        if (span := self._spans.get(chunk_hash)) is None:
            return []
        first = bisect_right(self._ends, span[0] + self._shift)
        last = bisect_left(self._ends, span[1] + self._shift)
        bases = self._replaced[first : min(last + 1, first + DELTA_BASES_MAX)]
        if not bases or (self._misses >= DELTA_MISSES_MAX and self._misses % DELTA_PROBE_INTERVAL):
            self._misses += 1
            return []
        return [chunk.hash for chunk in bases]

    def on_decoded(self, decoded: Decoded) -> None:
        self._misses = 0 if decoded.has_old_pieces else self._misses + 1

    def should_locate(self, chunk_hash: bytes, encoded_bytes: int) -> bool:
        """Return whether to search the old blob for a fetched chunk's content, to find out how far it has shifted.

        That pays if the chunk has cost more than a small edit does, and others follow that could cost less.
        """
        return encoded_bytes > LARGEST_PIECE_BYTES and chunk_hash in self._followed

    def take_unindexed(self) -> list[tuple[bytes, int]]:
        """Return the hash and offset of each chunk of the earlier blob to pass to `index` before the first `locate`.

        Later calls return an empty list.
        """
        numbers, self._unindexed = self._unindexed, range(0)
        return [(self._replaced[at].hash, self._ends[at] - self._replaced[at].size) for at in numbers]

    def index(self, old_chunk: bytes, offset: int) -> None:
        for checksum, at in checksums_with_offsets(old_chunk, offset):
            self._offsets[checksum] = None if checksum in self._offsets else at

    def locate(self, chunk_hash: bytes, data: bytes) -> None:
        """Estimate from a fetched chunk how far the new blob's content is shifted against the earlier blob's.

        The estimate uses the chunk's last pieces (parts of a few kB) that also occur in the earlier blob. Several
        pieces must agree, because a single one may just have moved.
        """
        shifts = [
            old_at - at
            for checksum, at in checksums_with_offsets(data, self._spans[chunk_hash][0])
            if (old_at := self._offsets.get(checksum)) is not None
        ]
        for shift, votes in Counter(shifts[-DELTA_SHIFT_PIECES:]).most_common(1):
            if votes > 1:
                self._shift, self._misses = shift, 0


def encode(chunk: bytes, checksums: bytes, *, may_compress: bool) -> bytes:
    """Encode a chunk for a receiver whose `Basis` has these checksums."""
    offsets = range(0, min(len(checksums), CHECKSUMS_BYTES_MAX), CHECKSUM.size)
    known = [checksums[at : at + CHECKSUM.size] for at in offsets]
    steps = b"".join(steps_of(chunk, known))
    if (
        may_compress
        and is_compressible(steps)
        and len(deflated := zlib.compress(steps, wbits=-15)) < len(steps)
    ):
        return DEFLATED + deflated
    return PLAIN + steps


def steps_of(chunk: bytes, known: list[bytes]) -> Iterator[bytes]:
    indexes = {checksum: index for index, checksum in enumerate(known)}
    first = 0
    count = 0
    new = bytearray()
    for piece in pieces_of(chunk) if known else [memoryview(chunk)]:
        if (checksum := checksum_of(piece)) not in indexes:
            new += piece
        elif not new and known[first + count : first + count + 1] == [checksum]:
            count += 1
        else:
            if count or new:
                yield STEP.pack(first, count, len(new)) + new
            first = indexes[checksum]
            count = 1
            new = bytearray()
    yield STEP.pack(first, count, len(new)) + new


def pieces_of(chunk: bytes) -> Iterator[memoryview]:
    view, start = memoryview(chunk)[:CHUNK_BYTES_MAX], 0
    while start < len(view):
        end = piece_end(view, start)
        yield view[start:end]
        start = end


def checksums_with_offsets(chunk: bytes, offset: int) -> Iterator[tuple[bytes, int]]:
    for piece in pieces_of(chunk):
        yield checksum_of(piece), offset
        offset += len(piece)


def piece_end(view: memoryview, start: int) -> int:
    matches = SEPARATORS.finditer(view, start + SMALLEST_PIECE_BYTES, start + LARGEST_PIECE_BYTES)
    candidates = []
    for match in islice(matches, SEPARATORS_EXAMINED):
        if (crc := zlib.crc32(view[match.start() - CONTEXT_BYTES : match.start()])) % CONTEXT_MODULUS == 0:
            return match.end()
        candidates.append((crc, match.end()))
    return min(candidates)[1] if candidates else start + LARGEST_PIECE_BYTES


def checksum_of(piece: memoryview) -> bytes:
    return CHECKSUM.pack(zlib.crc32(piece))


def is_compressible(data: bytes) -> bool:
    stride = max(SAMPLE_BYTES, len(data) // SAMPLES)
    sample = b"".join(data[at : at + SAMPLE_BYTES] for at in range(0, len(data), stride))
    return len(zlib.compress(sample, 1)) < SAMPLE_RATIO_MAX * len(sample)


def inflate(encoded: bytes) -> bytes:
    """Return the steps of an encoded chunk, or nothing if they are malformed or too long."""
    if not encoded.startswith(DEFLATED):
        return encoded[1:] if encoded.startswith(PLAIN) else b""
    stream = zlib.decompressobj(-15)
    try:
        steps = stream.decompress(encoded[1:], STEPS_BYTES_MAX + 1)
    except zlib.error:
        return b""
    return steps if stream.eof and not stream.unused_data else b""

"""The formats of chunk lists and blob references.

A blob is a sequence of chunks, each named by its BLAKE3 hash. Its *chunk list* has the hash and size of every chunk,
and is itself stored as a chunk. A *reference* has the hash of that list, and a value that starts with a reference
names the blob. The signature of the message that carries the value therefore covers every byte of the blob.
"""

from collections.abc import Iterable, Sequence
from struct import Struct
from typing import NamedTuple

lazy from blake3 import blake3

from ..limits import CHUNK_BYTES_MAX

REF_MAGIC = b"\x95\xc4\x3dpeernodeblob1"
"""The first bytes of a reference. UTF-8 text cannot start with them. The first three are MessagePack headers, so that
older file bridges preserve such values: see peernode/bridges/files/large/large_format.py."""

_REF = Struct(">16s32sQ")
_LIST_ITEM = Struct(">32sI")

REF_BYTES = _REF.size
BLOB_CHUNKS_MAX = CHUNK_BYTES_MAX // _LIST_ITEM.size
"""The number of chunks whose list still fits into one chunk."""
BLOB_BYTES_MAX = BLOB_CHUNKS_MAX * CHUNK_BYTES_MAX


class Chunk(NamedTuple):
    """The BLAKE3 hash and the size of one piece of a blob."""

    hash: bytes
    size: int


class BlobRef(NamedTuple):
    """Identifies a blob by the hash of its chunk list. `size` is the size of the whole blob."""

    hash: bytes
    size: int

    @property
    def packed(self) -> bytes:
        return _REF.pack(REF_MAGIC, self.hash, self.size)


def chunk_of(data: bytes) -> Chunk:
    return Chunk(blake3(data).digest(), len(data))


def reference_of(chunks: Sequence[Chunk]) -> BlobRef:
    return BlobRef(chunk_of(pack_chunk_list(chunks)).hash, sum(chunk.size for chunk in chunks))


def reference_in(value: bytes | None) -> BlobRef | None:
    """Return the reference with which a client's value starts, or None if the value names no blob."""
    if value is None or len(value) < REF_BYTES or not value.startswith(REF_MAGIC):
        return None
    return unpack_reference(value)


def unpack_reference(packed: bytes) -> BlobRef:
    return BlobRef(*_REF.unpack_from(packed)[1:])


def pack_chunk_list(chunks: Iterable[Chunk]) -> bytes:
    return b"".join(_LIST_ITEM.pack(*chunk) for chunk in chunks)


def split_chunk_list(data: bytes, count: int) -> list[bytes]:
    """Divide an encoded chunk list into lists of up to `count` chunks. A malformed one stays malformed."""
    step = count * _LIST_ITEM.size
    return [data[at : at + step] for at in range(0, len(data), step)]


def lists_chunk(data: bytes, chunk_hash: bytes) -> bool:
    """Return whether an encoded chunk list has a chunk."""
    return any(data.startswith(chunk_hash, at) for at in range(0, len(data), _LIST_ITEM.size))


def unpack_chunk_list(data: bytes) -> list[Chunk]:
    """Decode a chunk list. Raises `ValueError` if it is malformed."""
    if len(data) % _LIST_ITEM.size or len(data) > CHUNK_BYTES_MAX:
        raise ValueError(f"a chunk list cannot have {len(data)} bytes")
    chunks = list(map(Chunk._make, _LIST_ITEM.iter_unpack(data)))
    if not all(0 < chunk.size <= CHUNK_BYTES_MAX for chunk in chunks):
        raise ValueError(f"a chunk must have between 1 and {CHUNK_BYTES_MAX} bytes")
    return chunks

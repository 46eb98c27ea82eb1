"""The formats of chunk lists and blob references, as protocol/core/blob_format.py defines them.

Clients must not import the core, so a test checks that the two modules agree.
"""

from collections.abc import Iterable, Sequence
from struct import Struct
from typing import NamedTuple

lazy from blake3 import blake3

from .limits import CHUNK_BYTES_MAX

REF_MAGIC = b"\x95\xc4\x3dpeernodeblob1"

_REF = Struct(">16s32sQ")
_LIST_ITEM = Struct(">32sI")

REF_BYTES = _REF.size
BLOB_CHUNKS_MAX = CHUNK_BYTES_MAX // _LIST_ITEM.size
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
        """The bytes with which a value must start in order to name the blob."""
        return _REF.pack(REF_MAGIC, self.hash, self.size)


def split_value(value: bytes) -> tuple[BlobRef | None, bytes]:
    """Return the reference with which a value starts, or None if it names no blob, and the rest of the value."""
    if not value.startswith(REF_MAGIC) or len(value) < REF_BYTES:
        return None, value
    return BlobRef(*_REF.unpack_from(value)[1:]), value[REF_BYTES:]


def chunk_of(data: bytes | bytearray | memoryview) -> Chunk:
    return Chunk(blake3(data).digest(), len(data))


def reference_of(chunks: Sequence[Chunk]) -> BlobRef:
    return BlobRef(chunk_of(pack_chunk_list(chunks)).hash, sum(chunk.size for chunk in chunks))


def pack_chunk_list(chunks: Iterable[Chunk]) -> bytes:
    return b"".join(_LIST_ITEM.pack(*chunk) for chunk in chunks)


def unpack_chunk_list(data: bytes) -> list[Chunk]:
    return list(map(Chunk._make, _LIST_ITEM.iter_unpack(data)))

"""The bodies of the bulk requests that transfer blobs. protocol/README.md defines their responses."""

from typing import Annotated, ClassVar

import msgspec

from ...core.blob_format import REF_BYTES
from ...limits import BLOB_BATCH_MAX, CHUNK_BYTES_MAX
from ...wire.fields import Counter, Heads
from .delta import CHECKSUMS_BYTES_MAX

Hash = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
PackedRef = Annotated[bytes, msgspec.Meta(min_length=REF_BYTES, max_length=REF_BYTES)]
PackedRefs = Annotated[list[PackedRef], msgspec.Meta(max_length=BLOB_BATCH_MAX)]
ChunkSize = Annotated[int, msgspec.Meta(ge=1, le=CHUNK_BYTES_MAX)]
Chunks = Annotated[list[tuple[Hash, ChunkSize]], msgspec.Meta(max_length=BLOB_BATCH_MAX)]
UploadId = Annotated[bytes, msgspec.Meta(max_length=16)]


class BlobRequest(msgspec.Struct, frozen=True, array_like=True):
    kind: ClassVar[str]
    keyspace: Counter


class GetChunk(BlobRequest, frozen=True):
    """Asks for the content of a chunk or chunk list.

    Hashing is most of the cost of a transfer, so only the receiver does it. After a mismatch it asks again with
    `verify`, which lets the sender discover that its copy is corrupt.
    """

    kind = "blob.chunk"
    hash: Hash
    verify: bool


class GetDelta(BlobRequest, frozen=True):
    """Asks for a chunk or chunk list without the pieces that have these checksums. See delta.py."""

    kind = "blob.delta"
    hash: Hash
    checksums: Annotated[bytes, msgspec.Meta(max_length=CHECKSUMS_BYTES_MAX)]
    may_compress: bool


class IsFetching(BlobRequest, frozen=True):
    """Asks whether the peer is already fetching a blob. If so, the sender need not fetch it from a metered member."""

    kind = "blob.fetching"
    ref: PackedRef


class FindChunks(BlobRequest, frozen=True):
    """Asks which of these chunks the peer stores."""

    kind = "blob.find"
    chunks: Chunks


class Prefetch(BlobRequest, frozen=True):
    """Asks the peer to fetch these chunks of an unfinished upload from the sender."""

    kind = "blob.prefetch"
    upload: UploadId
    chunks: Chunks


class KeepBlob(BlobRequest, frozen=True):
    """Asks the peer to fetch a blob, and to promise that it keeps it for the sender's write."""

    kind = "blob.keep"
    upload: UploadId
    ref: PackedRef


class KeepResponse(msgspec.Struct, frozen=True, array_like=True):
    is_complete: bool
    bytes_held: Counter


class Settle(BlobRequest, frozen=True):
    """Asks a writer whether it still relies on the sender's promises to keep these blobs."""

    kind = "blob.settle"
    refs: PackedRefs


class SettleResponse(msgspec.Struct, frozen=True, array_like=True):
    """`heads` is a version vector that covers the writes for which the `finished` blobs were promised."""

    finished: PackedRefs
    heads: Heads


class FindBlobs(BlobRequest, frozen=True):
    """Asks which of these blobs the peer holds completely, and names in its own entries."""

    kind = "blob.held"
    refs: PackedRefs

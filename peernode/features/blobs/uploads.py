"""Receives blobs from clients, and admits the writes that name them."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from math import inf

import msgspec
import trio

from peernode.protocol.core.blob_format import (
    BLOB_BYTES_MAX,
    BLOB_CHUNKS_MAX,
    BlobRef,
    Chunk,
    chunk_of,
    pack_chunk_list,
    reference_of,
    unpack_reference,
)
from peernode.protocol.errors import RequestError
from peernode.protocol.features.blobs.catalog import Blob, ChunkLease
from peernode.protocol.features.blobs.messages import Settle, SettleResponse
from peernode.protocol.limits import BLOB_RESUME_S, CHUNK_BYTES_MAX
from peernode.protocol.types import NodeId

from ...net.bulk_connection import BulkError
from .collector import Collector
from .context import BlobContext
from .limits import BLOB_RESUMABLE_CHUNKS_MAX, BLOB_SLOW_REQUESTS_MAX, BLOB_UPLOADS_MAX
from .replication import Replicator
from .types import BlobError, Replication, unavailable

CHUNK_MEMORY_BYTES = 400
"""The memory that an upload takes for each of its chunks."""
NOT_HELD = RequestError(
    "unavailable",
    "the value names a blob that this node does not hold completely",
    "upload the blob first, or wait for its transfer: peernode sync status",
    retryable=True,
)
NOT_REPLICATED = RequestError(
    "unavailable",
    "the value names a blob that too few members have promised to keep",
    "finish the upload with the same `acks`, and keep it open until the write is done",
    retryable=True,
)
LEAVING = RequestError(
    "unavailable", "this node is leaving the cluster", "use another member", retryable=True
)
TOO_LARGE = RequestError(
    "too_large",
    f"a blob has at most {BLOB_CHUNKS_MAX} chunks of up to {CHUNK_BYTES_MAX} bytes",
    "use larger chunks, or split the data into several blobs",
)


class Uploads:
    """The open uploads and unfinished writes of this node."""

    def __init__(self, context: BlobContext, collector: Collector) -> None:
        self.context, self._collector = context, collector
        self.open: set[Upload] = set()
        self.writes = Counter[Blob]()
        self.request_limits = defaultdict[NodeId, trio.Semaphore](
            lambda: trio.Semaphore(BLOB_SLOW_REQUESTS_MAX)
        )
        context.serve(Settle, self._serve_settle)

    def open_upload(self, keyspace: int, size: int, acks: int = 0) -> Upload:
        """Begin an upload of about `size` bytes, for a write that `acks` other members will acknowledge."""
        context = self.context
        if error := self._refusal(keyspace) or (TOO_LARGE if size > BLOB_BYTES_MAX else None):
            raise BlobError(error)
        if len(self.open) >= BLOB_UPLOADS_MAX:
            text = f"this node already has {BLOB_UPLOADS_MAX} open uploads"
            raise BlobError(RequestError("overloaded", text, "try again later", retryable=True))
        if size > context.disk.available_bytes():
            context.disk.require_space(size - self._reusable_bytes(keyspace))
        context.in_use.set()
        self.open.add(upload := Upload(self, keyspace, acks))
        return upload

    def admit_write(self, keyspace: int, ref: BlobRef, acks: int = 0) -> RequestError | Callable[[], None]:
        """Check that a blob is as durable as a write promises. Return the function to call at the write's outcome."""
        if error := self._refusal(keyspace):
            return error
        if (blob := self.context.catalog.find(keyspace, ref)) is None or not blob.is_complete:
            return NOT_HELD
        _, needed = self.context.rules.required_holders(keyspace, acks)
        if needed and not any(
            upload.blob is blob and upload.replicator.state(acks)["is_done"] for upload in self.open
        ):
            return NOT_REPLICATED
        space, is_released = self.context.catalog[keyspace], False
        space.pin(ref, trio.current_time())
        self.writes[blob] += 1

        def release() -> None:
            nonlocal is_released
            if not is_released:
                is_released = True
                space.unpin(blob, trio.current_time())
                self.writes[blob] -= 1
                if not self.writes[blob]:
                    del self.writes[blob]

        return release

    def _refusal(self, keyspace: int) -> RequestError | None:
        return LEAVING if self.context.is_leaving else self.context.rules.unsupported(keyspace)

    def _reusable_bytes(self, keyspace: int) -> int:
        """Estimate how much an upload can share with an earlier version of its blob."""
        space = self.context.catalog.get(keyspace)
        return max((blob.bytes_held for blob in space.blobs.values()), default=0) if space else 0

    async def _serve_settle(self, _: NodeId, request: Settle) -> bytes:
        rules, keyspace = self.context.rules, request.keyspace
        if self._collector.is_recovering or not rules.has_rejoined:
            raise BulkError("it may not know all of its earlier writes yet")
        blobs = (*self.writes, *(upload.blob for upload in self.open))
        busy = {blob.ref for blob in blobs if blob is not None and blob.keyspace == keyspace}
        busy |= rules.prepared_references(keyspace)
        finished = [packed for packed in request.refs if unpack_reference(packed) not in busy]
        return msgspec.msgpack.encode(SettleResponse(finished, rules.heads() if finished else []))


class Upload:
    """One blob on its way from a client. Its chunks are kept until `close`. Methods raise `BlobError`."""

    def __init__(self, uploads: Uploads, keyspace: int, acks: int) -> None:
        context = uploads.context
        self._uploads = uploads
        self.keyspace = keyspace
        self._acks = acks
        self._disk, self._space = context.disk, context.catalog[keyspace]
        self._id = context.owner.environment.entropy(16)
        self._lease = self._space.leases[self._id] = ChunkLease()
        self._verified: set[Chunk] = set()
        self._resume_s = BLOB_RESUME_S
        self.replicator = Replicator(context, keyspace, self._id, uploads.request_limits)
        self.blob: Blob | None = None

    @property
    def memory_bytes(self) -> int:
        return len(self._lease.hashes) * CHUNK_MEMORY_BYTES

    async def missing(self, chunks: Sequence[Chunk]) -> list[Chunk]:
        """Keep those of the chunks that are stored, and return those that the client has to send.

        Stored chunks are read, so that a corrupt one is replaced while the client still has its content.
        """
        absent = await self._keep_stored(chunks)
        self._verified -= absent
        for chunk in chunks:
            is_unverified = chunk not in absent and chunk not in self._verified
            if is_unverified and await self._disk.read(self.keyspace, chunk.hash):
                self._on_verified(chunk)
        return [chunk for chunk in chunks if chunk not in self._verified]

    async def add(self, data: bytes) -> Chunk:
        """Store one chunk. Calls may overlap, and come in any order."""
        chunk = chunk_of(data)  # this takes less time than handing the chunk to a thread
        self._keep([chunk])
        with self._freeing_space_on_error():
            await self._disk.write(self.keyspace, chunk.hash, data)
        self._on_verified(chunk)
        return chunk

    async def seal(self, chunks: Sequence[Chunk]) -> BlobRef:
        """Make the blob with these stored chunks durable on this node, and return its reference."""
        if len(chunks) > BLOB_CHUNKS_MAX:
            raise BlobError(TOO_LARGE)
        missing: Collection[Chunk] = await self._keep_stored(
            [chunk for chunk in chunks if chunk.hash not in self._lease.hashes]
        )
        if missing := missing or await self._disk.missing(self.keyspace, chunks):
            raise unavailable(f"this node lacks {len(missing)} of the blob's chunks", "upload the blob again")
        ref = reference_of(chunks)
        self._lease.hashes.add(ref.hash)
        with self._freeing_space_on_error():
            await self._disk.write(self.keyspace, ref.hash, pack_chunk_list(chunks))
            await self._disk.sync(self.keyspace)
        self._attach(ref)
        self._lease.hashes -= {ref.hash, *(chunk.hash for chunk in chunks)}
        return ref

    async def adopt(self, ref: BlobRef) -> None:
        """Use a blob that this node already holds, instead of `add` and `seal`."""
        self._check_unsealed()
        self._lease.hashes.add(ref.hash)
        if (chunks := await self._disk.read_list(self.keyspace, ref)) is None:
            raise BlobError(NOT_HELD)
        await self.seal(chunks)

    async def replicate(self, acks: int, wait_s: float) -> Replication:
        """Wait up to `wait_s` until enough members hold the sealed blob. A majority of any voters is implied."""
        if self.blob is None or self not in self._uploads.open:
            raise BlobError(RequestError("invalid", "the upload is closed, or has no chunk list yet"))
        return await self.replicator.wait(acks, wait_s)

    def close(self) -> None:
        """End the upload. Chunks that no entry names stay for a while, so that another upload can resume it."""
        if self not in self._uploads.open:
            return
        self._uploads.open.remove(self)
        self.replicator.close()
        now_s = trio.current_time()
        self._lease.expires_s = now_s + self._resume_s
        leases = self._space.leases
        resumable = sum(len(lease.hashes) for lease in leases.values() if lease.expires_s < inf)
        if not self._lease.hashes:
            del leases[self._id]
        elif len(leases) > BLOB_UPLOADS_MAX or resumable > BLOB_RESUMABLE_CHUNKS_MAX:
            del leases[self._id]
            self._space.schedule_collection(now_s)
        if self.blob is not None:
            self._space.unpin(self.blob, now_s)

    async def _keep_stored(self, chunks: Sequence[Chunk]) -> set[Chunk]:
        """Keep the chunks that have a file, and return the others. Those take no memory, however many are named."""
        self._check_unsealed()
        absent = set(await self._disk.missing(self.keyspace, chunks))
        self._keep(stored := [chunk for chunk in chunks if chunk not in absent])
        await self._disk.claim(chunk.hash for chunk in stored)  # a collection may have begun meanwhile
        return absent

    def _keep(self, chunks: Sequence[Chunk]) -> None:
        self._check_unsealed()
        if not all(0 < chunk.size <= CHUNK_BYTES_MAX for chunk in chunks):
            raise BlobError(
                RequestError("invalid", f"a chunk must have between 1 and {CHUNK_BYTES_MAX} bytes")
            )
        new = {chunk.hash for chunk in chunks} - self._lease.hashes
        # A client may replace what it has offered.
        if len(self._lease.hashes) + len(new) > 2 * BLOB_CHUNKS_MAX:
            raise BlobError(TOO_LARGE)
        self._lease.hashes |= new

    def _on_verified(self, chunk: Chunk) -> None:
        if self not in self._uploads.open:  # the lease may have ended while the chunk was written
            self._space.schedule_collection(trio.current_time())
        self._check_unsealed()
        if chunk not in self._verified:
            self._verified.add(chunk)
            self.replicator.on_stored([chunk], self._acks)

    def _attach(self, ref: BlobRef) -> None:
        self._check_unsealed()
        self.blob = self._space.pin(ref, trio.current_time())
        self._space.set_complete(self.blob)
        self._verified.clear()
        self.replicator.on_sealed(ref)

    def _check_unsealed(self) -> None:
        if self.blob is not None or self not in self._uploads.open:
            raise BlobError(RequestError("invalid", "the upload is already finished", "open a new upload"))

    @contextmanager
    def _freeing_space_on_error(self) -> Iterator[None]:
        try:
            yield
        except BlobError:
            self._resume_s = 0.0
            raise

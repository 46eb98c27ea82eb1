"""Holds blobs for the writes of other members, until this node's own entries take over.

A writer counts a member's copy before any entry names the blob. The member therefore stores a promise, which never
expires. It releases the promise once the writer has declared the write finished, and this node durably has all
entries that the writer had at that moment.

A writer that may have lost entries refuses to declare anything. A promise to a member that has left or was
forgotten ends once this node has caught up with all remaining members.
"""

from collections import defaultdict
from contextlib import suppress
from functools import partial

import msgspec
import trio

from peernode.protocol.core.blob_format import BLOB_CHUNKS_MAX, Chunk, unpack_reference
from peernode.protocol.features.blobs.catalog import Blob, ChunkLease
from peernode.protocol.features.blobs.delta import SimilarChunks
from peernode.protocol.features.blobs.messages import KeepBlob, KeepResponse, Prefetch, Settle, SettleResponse
from peernode.protocol.limits import BLOB_BATCH_MAX, BLOB_RESUME_S
from peernode.protocol.types import NodeId

from ...net.bulk_connection import BulkError, decode_body
from ...runtime.time_and_random import sleep_aligned
from .chunk_holds import Promise
from .context import BlobContext, batches
from .fetcher import Fetcher
from .limits import BLOB_KEEP_WAIT_S, BLOB_POLL_S, BLOB_PROMISES_MAX, BLOB_UPLOADS_MAX
from .types import BlobError


class HeldBlob(msgspec.Struct):
    """`requests` counts the writer's requests, each of which voids what it said earlier about being finished."""

    blob: Blob
    requests: int = 0
    is_durable: bool = False


class Promises:
    """Makes, stores and releases this node's promises to keep blobs for other members."""

    def __init__(self, context: BlobContext, fetcher: Fetcher) -> None:
        self._context, self._fetcher = context, fetcher
        self.held: dict[Promise, HeldBlob] = {}
        self._settling: set[NodeId] = set()
        self._files = trio.Lock()
        """Keeps the removal of a promise's file from overtaking its creation for a new write."""
        context.serve(Prefetch, self._serve_prefetch)
        context.serve(KeepBlob, self._serve_keep)

    def load(self) -> None:
        for promise in self._context.holds.promises():
            self._hold(promise)

    async def run(self) -> None:
        while True:
            await sleep_aligned(BLOB_POLL_S)
            for writer in sorted({promise.writer for promise in self.held} - self._settling):
                self._settling.add(writer)
                self._context.owner.nursery.start_soon(self._settle_with, writer)

    async def _serve_prefetch(self, writer: NodeId, request: Prefetch) -> bytes:
        self._check_willing()
        leases, name = self._context.catalog[request.keyspace].leases, writer + request.upload
        lease = leases.get(name) or ChunkLease()
        if len(lease.hashes) > BLOB_CHUNKS_MAX or len(leases) >= BLOB_UPLOADS_MAX:
            return b""  # the chunks are fetched with the finished blob instead

        def renew(_: Chunk | None = None) -> bool:
            lease.expires_s, leases[name] = trio.current_time() + BLOB_RESUME_S, lease
            return True

        chunks = list(map(Chunk._make, request.chunks))
        lease.hashes.update(chunk.hash for chunk in chunks)
        renew()
        await self._fetcher.download(writer, request.keyspace, chunks, renew, SimilarChunks())
        return b""

    async def _serve_keep(self, writer: NodeId, request: KeepBlob) -> bytes:
        self._check_willing()
        context, promise = self._context, Promise(request.keyspace, unpack_reference(request.ref), writer)
        if promise not in self.held and len(self.held) >= BLOB_PROMISES_MAX:
            raise BulkError("it holds too many blobs for unfinished writes")
        held = self._hold(promise)
        held.requests += 1
        blob = held.blob
        self._fetcher.expedite(blob, writer)
        async with self._files:
            if not held.is_durable:
                await context.disk.run(partial(context.holds.add, promise.name))
                held.is_durable = True
        await context.wait_until(lambda: blob.is_complete, BLOB_KEEP_WAIT_S)
        if blob.has_list and (lease := context.catalog[blob.keyspace].leases.get(writer + request.upload)):
            lease.expires_s = 0.0
        if blob.error and blob not in self._fetcher.running:
            raise BulkError(blob.error)
        return msgspec.msgpack.encode(KeepResponse(blob.is_complete, blob.bytes_held))

    def _check_willing(self) -> None:
        node = self._context.owner.node
        if node.config.is_witness:
            raise BulkError("it is a witness")
        if self._context.is_leaving or node.is_leaving:
            raise BulkError("it is leaving the cluster")
        self._context.in_use.set()

    def _hold(self, promise: Promise) -> HeldBlob:
        if promise not in self.held:
            blob = self._context.catalog[promise.keyspace].pin(promise.ref, trio.current_time())
            self.held[promise] = HeldBlob(blob)
        return self.held[promise]

    async def _settle_with(self, writer: NodeId) -> None:
        by_keyspace = defaultdict[int, list[Promise]](list)
        for promise in self.held:
            if promise.writer == writer:
                by_keyspace[promise.keyspace].append(promise)
        with suppress(BulkError, BlobError):  # the promises stay until the next round
            for keyspace, promises in by_keyspace.items():
                for batch in batches(promises, BLOB_BATCH_MAX):
                    requests = {promise: self.held[promise].requests for promise in batch}
                    await self._release(await self._fulfilled(writer, keyspace, batch), requests)
        self._settling.remove(writer)

    async def _fulfilled(self, writer: NodeId, keyspace: int, promises: list[Promise]) -> list[Promise]:
        """Return the promises whose writes have reached this node, or will never take place."""
        context, rules = self._context, self._context.rules
        if writer not in rules.data_peers() and not context.owner.node.is_linked(writer):
            return promises if rules.is_caught_up_with_all else []
        request = Settle(keyspace, [promise.ref.packed for promise in promises])
        response = decode_body(await context.link_and_ask(writer, request), SettleResponse)
        finished = set(response.finished)
        with trio.move_on_after(BLOB_RESUME_S):  # a writer that crashed may have lost what it had staged
            while finished and not rules.covers(response.heads):  # noqa: ASYNC110 (cheaper than waking per commit)
                await trio.sleep(BLOB_POLL_S)
            return [promise for promise in promises if promise.ref.packed in finished]
        return []

    async def _release(self, promises: list[Promise], requests: dict[Promise, int]) -> None:
        context = self._context
        async with self._files:
            released = [promise for promise in promises if self.held[promise].requests == requests[promise]]
            for promise in released:
                context.catalog[promise.keyspace].unpin(self.held.pop(promise).blob, trio.current_time())
            if released:
                await context.disk.run(partial(context.holds.remove, *(promise.name for promise in released)))

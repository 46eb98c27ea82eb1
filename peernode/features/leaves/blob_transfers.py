"""Serves blobs across a leaf link, and receives those that a leaf's rows name.

Chunks are shared within a keyspace, but a leaf may be granted only a part of it. The hash of a chunk must therefore
neither give access to it, nor reveal whether it exists. A leaf has to send every chunk that it cannot read, even if
the member has it, and only blobs that it can read serve as the base of differences.

The member remembers for `LEAF_BLOB_RESUME_S`, in memory, which chunks a leaf has sent, so an upload resumes on the
same member. Each user may transfer `LEAF_BLOB_BYTES_PER_S` in each direction.
"""

from collections.abc import Callable
from contextlib import ExitStack
from itertools import islice
from math import inf

import trio

from peernode.protocol.core.blob_format import BlobRef, Chunk
from peernode.protocol.errors import RequestError
from peernode.protocol.features.blobs.catalog import ChunkLease, KeyspaceBlobs
from peernode.protocol.features.blobs.delta import SimilarChunks
from peernode.protocol.features.leaves.link import ChargeLeafChunk, FetchLeafBlob
from peernode.protocol.limits import BLOB_COLLECT_DELAY_S
from peernode.protocol.types import LinkId

from ...api.callbacks import result_of
from ..blobs.context import BlobContext, LinkSource
from ..blobs.disk import parse_list
from ..blobs.exchange import ChunkExchange
from ..blobs.types import BlobError, unavailable
from .limits import LEAF_BASE_CANDIDATES_MAX, LEAF_BLOB_BYTES_PER_S, LEAF_BLOB_RESUME_S, LEAF_CHUNK_COST_BYTES

MayRead = Callable[[bytes], bool]
"""A function that returns whether the leaf may read a key that refers to a blob."""


class LeafTransfers:
    """Reads and stores the chunks of blobs on behalf of leaves. Its methods raise `BlobError` or `BulkError`."""

    def __init__(self, context: BlobContext, exchange: ChunkExchange) -> None:
        self._context = context
        self._disk = context.disk
        self._exchange = exchange

    def is_readable(self, keyspace: int, ref: BlobRef, may_read: MayRead) -> bool:
        """Return whether any key that the leaf may read refers to this blob."""
        if (blob := self._context.catalog.find(keyspace, ref)) is None or not blob.entries:
            return False
        referrers = reversed(self._context.catalog[keyspace].referrers.items())
        return any(blob in blobs and may_read(referrer) for referrer, blobs in referrers)

    async def receive(self, source: LinkSource, leaf: bytes, fetch: FetchLeafBlob, may_read: MayRead) -> None:
        """Fetch a blob from a leaf, which is uploading a reference to it, and charge its user for the new chunks.

        Calls for one leaf must not overlap. A `ChunkLease` records the chunks that the leaf has proved to have, so a
        later call resumes an interrupted one.
        """
        keyspace, ref = fetch.keyspace, fetch.ref
        space, is_readable = self._context.catalog[keyspace], self.is_readable(keyspace, ref, may_read)
        if is_readable and self._context.catalog.is_complete(keyspace, ref):
            return
        self._context.in_use.set()
        lease = space.leases.setdefault(leaf, ChunkLease())
        lease.expires_s = inf
        try:
            with ExitStack() as pins:
                if (base := ref if is_readable else _base_of(space, fetch.referrer, may_read)) is not None:
                    pinned = space.pin(base, trio.current_time())
                    pins.callback(lambda: space.unpin(pinned, trio.current_time()))
                await self._receive_chunks(source, lease, fetch, base)
            await self._disk.sync(keyspace)
            space.set_complete(blob := space.pin(ref, trio.current_time()))
            space.unpin(blob, trio.current_time())
            self._context.notify()
        finally:
            lease.expires_s = trio.current_time() + LEAF_BLOB_RESUME_S

    async def _receive_chunks(
        self, source: LinkSource, lease: ChunkLease, fetch: FetchLeafBlob, base: BlobRef | None
    ) -> None:
        keyspace, ref = fetch.keyspace, fetch.ref
        old = (await self._disk.read_list(keyspace, base) if base else None) or []
        new = await self._disk.read_list(keyspace, ref) if ref.hash in lease.hashes else None
        listed = None
        if new is None:
            lists = SimilarChunks([Chunk(base.hash, 1)] if base else [], [Chunk(ref.hash, 1)])
            new = parse_list(ref, listed := await self._get(source, keyspace, ref.hash, lists))
        known = lease.hashes.union(chunk.hash for chunk in old)
        lease.hashes = {ref.hash, *(chunk.hash for chunk in new if chunk.hash in known)}
        self._context.catalog[keyspace].schedule_collection(trio.current_time() + BLOB_COLLECT_DELAY_S)
        lost = set(await self._disk.missing(keyspace, [chunk for chunk in new if chunk.hash in known]))
        needed = [chunk for chunk in dict.fromkeys(new) if chunk.hash not in known or chunk in lost]
        bytes_left = sum(chunk.size for chunk in needed)
        if listed is not None:
            await self._charge(fetch.link, len(listed), len(needed) + 1, bytes_left + len(listed))
            await self._disk.write(keyspace, ref.hash, listed)
        self._disk.require_space(bytes_left)
        similar = await self._disk.run(lambda: SimilarChunks(old, new))
        for index, chunk in enumerate(needed):
            await self._charge(fetch.link, chunk.size, len(needed) - index, bytes_left)
            if len(data := await self._get(source, keyspace, chunk.hash, similar)) != chunk.size:
                raise unavailable("a chunk does not have the size that its blob gives")
            lease.hashes.add(chunk.hash)
            await self._disk.write(keyspace, chunk.hash, data)
            bytes_left -= chunk.size

    async def _charge(self, link: LinkId, size: int, chunks_left: int, bytes_left: int) -> None:
        dispatch = self._context.owner.dispatch
        outcome: object = await result_of(
            lambda reply: dispatch(ChargeLeafChunk(reply, link, size, chunks_left, bytes_left))
        )
        if isinstance(outcome, RequestError):
            raise BlobError(outcome)

    async def _get(
        self, source: LinkSource, keyspace: int, chunk_hash: bytes, similar: SimilarChunks
    ) -> bytes:
        started_s = trio.current_time()
        data = await self._exchange.get_across_link(source, keyspace, chunk_hash, similar)
        await rest_after(started_s, len(data))
        return data


async def rest_after(started_s: float, size: int) -> None:
    """Sleep long enough to keep a chunk's transfer, begun at `started_s`, within `LEAF_BLOB_BYTES_PER_S`."""
    await trio.sleep_until(started_s + max(size, LEAF_CHUNK_COST_BYTES) / LEAF_BLOB_BYTES_PER_S)


def _base_of(space: KeyspaceBlobs, referrer: bytes, may_read: MayRead) -> BlobRef | None:
    """Return a complete blob that can serve as the base of a delta when a leaf uploads a new blob, or None.

    The base is the blob that the key `referrer` refers to now, or else the blob most recently referred to by a key
    that the leaf may read.
    """
    for candidate in (referrer, *islice(reversed(space.referrers), LEAF_BASE_CANDIDATES_MAX)):
        for blob in space.referrers.get(candidate, ()):
            if blob.is_complete and may_read(candidate):
                return blob.ref
    return None

"""Runs the operations on chunk files in threads, and keeps them from racing with a collection.

Code that is about to rely on a chunk *claims* it. A claim protects the chunk from the running collection, and waits
for deletions that have already begun. Later collections find the chunk through the catalog.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

import trio

from peernode.protocol.core.blob_format import BlobRef, Chunk, unpack_chunk_list
from peernode.protocol.errors import RequestError

from ...log import Log
from ...runtime.time_and_random import Environment
from ...text.progress import size_text
from .chunk_files import NO_SPACE_ERRNOS, ChunkFiles, CorruptChunk, NoSpace
from .limits import BLOB_PACED_SYNC_BYTES, BLOB_THREADS_MAX
from .pacer import Pacer
from .types import BlobCounters, BlobError, no_space, unavailable


class ChunkDisk:
    """The asynchronous form of `ChunkFiles`. Its methods raise `BlobError` if the disk fails or is full."""

    def __init__(self, files: ChunkFiles, environment: Environment, log: Log) -> None:
        self.files = files
        self._environment = environment
        self._log = log
        self.counters = BlobCounters()
        self.pacer = Pacer()
        self.bytes_stored = Counter[int]()
        self.corrupt = defaultdict[int, set[bytes]](set)
        """The chunks that failed verification. Their files stay until replaced, because a read error may pass."""
        self.claimed: set[bytes] | None = None
        """The chunks claimed since the running collection began, or None if none is running."""
        self._deleting: trio.Event | None = None
        self._threads = trio.Semaphore(BLOB_THREADS_MAX)

    async def run[T](self, work: Callable[[], T]) -> T:
        """Call `work` in a thread, and return its result."""
        results: list[T] = []
        try:
            async with self._threads:
                await self._environment.run_blocking(lambda: results.append(work()))
        except (NoSpace, OSError) as error:
            raise self._error(error) from error
        return results[0]

    def available_bytes(self) -> int:
        try:
            return self.files.available_bytes()
        except OSError as error:
            raise self._error(error) from error

    def require_space(self, size: int) -> None:
        if size > (available := self.available_bytes()):
            raise no_space(
                f"it needs {size_text(size)} more, and the disk of {self.files.root.parent} "
                f"has {size_text(available)} beyond the database's reserve"
            )

    def has_file(self, keyspace: int, chunk_hash: bytes) -> bool:
        """Return whether a chunk may have a file. This lookup costs far less than a call in a thread."""
        try:
            return self.files.size(keyspace, chunk_hash) is not None
        except OSError:
            return True  # the next access reports the error

    async def claim(self, hashes: Iterable[bytes]) -> None:
        if self.claimed is not None:
            self.claimed.update(hashes)
        if self._deleting is not None:
            await self._deleting.wait()

    async def missing(self, keyspace: int, chunks: Sequence[Chunk]) -> list[Chunk]:
        """Claim chunks, and return those that have no file of the right size or are known to be corrupt."""
        await self.claim(chunk.hash for chunk in chunks)
        return await self.run(lambda: self.find_missing(keyspace, chunks))

    def find_missing(self, keyspace: int, chunks: Iterable[Chunk]) -> list[Chunk]:
        """The blocking part of `missing`, which claims nothing."""
        corrupt = self.corrupt.get(keyspace, ())
        return [
            chunk
            for chunk in chunks
            if chunk.hash in corrupt or self.files.size(keyspace, chunk.hash) != chunk.size
        ]

    async def read(self, keyspace: int, chunk_hash: bytes, *, verify: bool = True) -> bytes | None:
        """Return a chunk, or None if it is missing or corrupt. One that was corrupt before is always verified."""
        verify = verify or chunk_hash in self.corrupt.get(keyspace, ())
        try:
            async with self.pacer.paced():
                data = await self.run(lambda: self.files.read(keyspace, chunk_hash, verify=verify))
        except CorruptChunk as error:
            if chunk_hash not in self.corrupt[keyspace]:
                self.corrupt[keyspace].add(chunk_hash)
                self.counters.chunks_corrupt += 1
                self._log.warning("blob.corrupt", why=str(error), hint="the chunk is fetched again")
            return None
        if verify and keyspace in self.corrupt:
            self.corrupt[keyspace].discard(chunk_hash)
        return data

    async def read_list(self, keyspace: int, ref: BlobRef) -> list[Chunk] | None:
        """Claim and return a blob's chunk list, or return None if it is missing or corrupt."""
        await self.claim([ref.hash])
        data = await self.read(keyspace, ref.hash) if self.has_file(keyspace, ref.hash) else None
        return None if data is None else parse_list(ref, data)

    async def write(self, keyspace: int, chunk_hash: bytes, data: bytes) -> None:
        """Claim a chunk, and store it unless its file has this content. It is durable only after `sync`."""
        sync_bytes = BLOB_PACED_SYNC_BYTES if self.pacer.is_active else None

        def replace() -> int:
            before = self.files.size(keyspace, chunk_hash) or 0
            with suppress(CorruptChunk):
                if before and self.files.read(keyspace, chunk_hash, verify=False) == data:
                    return 0
            self.files.write(keyspace, chunk_hash, data, sync_bytes)
            return len(data) - before

        async with self.pacer.paced():
            await self.claim([chunk_hash])
            growth = await self.run(replace)
        self.bytes_stored[keyspace] += growth
        self.corrupt[keyspace].discard(chunk_hash)

    async def sync(self, keyspace: int) -> None:
        await self.run(lambda: self.files.sync_names(keyspace))

    async def delete_unclaimed(self, keyspace: int, hashes: Iterable[bytes]) -> None:
        assert self.claimed is not None and self._deleting is None
        unclaimed = [digest for digest in hashes if digest not in self.claimed]

        def delete() -> int:
            size = sum(self.files.size(keyspace, digest) or 0 for digest in unclaimed)
            for chunk_hash in unclaimed:
                self.files.delete(keyspace, chunk_hash)
            return size

        self._deleting = trio.Event()
        try:
            size = await self.run(delete)
        finally:
            self._deleting.set()
            self._deleting = None
        self.bytes_stored[keyspace] = max(0, self.bytes_stored[keyspace] - size)
        self.counters.chunks_collected += len(unclaimed)
        self.corrupt[keyspace].difference_update(unclaimed)

    def _error(self, error: NoSpace | OSError) -> BlobError:
        if isinstance(error, NoSpace) or error.errno in NO_SPACE_ERRNOS:
            return no_space(str(error))
        hint = f"check the disk and the permissions of {self.files.root}"
        return unavailable(f"cannot access the chunks of blobs: {error}", hint)


def parse_list(ref: BlobRef, data: bytes) -> list[Chunk]:
    """Decode the chunk list of `ref`. Raises `BlobError` if the reference is not that of a valid blob."""
    try:
        chunks = unpack_chunk_list(data)
    except ValueError as error:
        reason = str(error)
    else:
        if (size := sum(chunk.size for chunk in chunks)) == ref.size:
            return chunks
        reason = f"it gives a size of {ref.size} bytes, but the chunks have {size}"
    hint = "write the value again, or delete it"
    raise BlobError(RequestError("invalid", f"a blob reference is malformed: {reason}", hint))

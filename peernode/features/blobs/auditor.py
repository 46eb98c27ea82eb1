"""Compares the catalog with the disk, so that lost chunks are fetched again before a client needs them.

An *audit* checks that every chunk has a file of the right size. It runs at startup, periodically, and after a corrupt
chunk was found, because other blobs may share that chunk. A *scrub* reads every chunk, and so verifies its hash. It
runs once a day, and also after each start, because a node may never run for a whole day.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import trio

from peernode.protocol.features.blobs.catalog import Blob

from ...runtime.time_and_random import sleep_aligned
from .chunk_files import CorruptChunk
from .context import BlobContext, batches
from .disk import parse_list
from .fetcher import Fetcher
from .limits import (
    BLOB_AUDIT_CHUNKS,
    BLOB_AUDIT_KEYSPACES,
    BLOB_AUDIT_REST,
    BLOB_AUDIT_S,
    BLOB_POLL_S,
    BLOB_SCRUB_REST,
    BLOB_SCRUB_S,
)
from .types import BlobError


class Auditor:
    """Finds corrupt and missing chunk files, and passes their blobs to the fetcher."""

    def __init__(self, context: BlobContext, fetcher: Fetcher) -> None:
        self._context = context
        self._disk = context.disk
        self._fetcher = fetcher
        self._had_blobs_at_startup = False

    async def check_at_startup(self) -> None:
        """Find out which blobs are complete, and fetch the others. No collection may run meanwhile."""
        for space in list(self._context.catalog.values()):
            blobs = iter(list(space.wanted))
            with suppress(BlobError):  # the fetcher reports the error
                while results := await self._disk.run(partial(self._check, blobs, should_sync=True)):
                    for blob in filter(results.get, results):
                        space.set_complete(blob)
                        self._had_blobs_at_startup = True
                    self._context.notify()
            for blob in space.wanted:
                self._fetcher.want(blob)

    async def audit_periodically(self) -> None:
        due_s, corrupt = 0.0, 0
        while True:
            if (started_s := trio.current_time()) >= due_s or corrupt != self._disk.counters.chunks_corrupt:
                corrupt = self._disk.counters.chunks_corrupt
                await self.audit()
                due_s = started_s + max(BLOB_AUDIT_S, BLOB_AUDIT_REST * (trio.current_time() - started_s))
            await sleep_aligned(BLOB_POLL_S)

    async def scrub_periodically(self) -> None:
        """Scrub daily, and at startup if there are blobs, because a node may never run for a whole day."""
        if not self._had_blobs_at_startup:
            await trio.sleep(BLOB_SCRUB_S)
        while True:
            await self.scrub(BLOB_SCRUB_REST)
            await trio.sleep(BLOB_SCRUB_S)

    async def audit(self) -> None:
        """Check that every chunk has a file of the right size.

        Several keyspaces are checked in each call to a worker thread, because the call costs more than checking a
        small blob.
        """
        for spaces in batches(list(self._context.catalog.values()), BLOB_AUDIT_KEYSPACES):
            listed = [blob for space in spaces for blob in space.blobs.values()]
            blobs = (blob for blob in listed if blob.is_complete)
            while results := await self._disk.run(partial(self._check, blobs, should_sync=False)):
                for blob, is_intact in results.items():
                    if not is_intact:
                        self._fetcher.repair(blob)
            await self._measure([space.keyspace for space in spaces])

    async def scrub(self, rest: float = 0.0) -> None:
        """Verify every chunk. After each, pause for `rest` times as long as it took."""
        for keyspace in list(self._context.catalog):
            hashes = self._disk.files.hashes(keyspace)
            with suppress(BlobError):  # the audit finds files that cannot be accessed
                while chunk_hash := await self._disk.run(partial(next, hashes, b"")):
                    started_s = trio.current_time()
                    await self._disk.read(keyspace, chunk_hash)
                    await trio.sleep(rest * (trio.current_time() - started_s))
        await self.audit()

    async def _measure(self, keyspaces: list[int]) -> None:
        stored = self._disk.bytes_stored
        before = {keyspace: stored[keyspace] for keyspace in keyspaces}
        for keyspace, size in (await self._disk.run(partial(self._sizes, keyspaces))).items():
            stored[keyspace] = size if stored[keyspace] == before[keyspace] else max(size, stored[keyspace])

    def _sizes(self, keyspaces: list[int]) -> dict[int, int]:
        """Return the total size of each keyspace's chunk files, leaving out unreadable ones.

        This runs in a thread.
        """
        files, sizes = self._disk.files, dict[int, int]()
        for keyspace in keyspaces:
            with suppress(OSError):
                sizes[keyspace] = sum(files.size(keyspace, digest) or 0 for digest in files.hashes(keyspace))
        return sizes

    def _check(self, blobs: Iterator[Blob], *, should_sync: bool) -> dict[Blob, bool]:
        """Take some blobs from the iterator, in a thread, and return whether each has all of its files."""
        results, checked = dict[Blob, bool](), 0
        while checked < BLOB_AUDIT_CHUNKS and (blob := next(blobs, None)) is not None:
            ref = blob.ref
            results[blob] = False
            checked = checked + 1
            with suppress(CorruptChunk, BlobError, OSError):  # the fetcher reports the error
                if (data := self._disk.files.read(blob.keyspace, ref.hash)) is not None:
                    chunks = parse_list(ref, data)
                    checked += len(chunks)
                    results[blob] = not self._disk.find_missing(blob.keyspace, chunks)
        for keyspace in {blob.keyspace for blob in results if should_sync and results[blob]}:
            self._disk.files.sync_names(keyspace)
        return results

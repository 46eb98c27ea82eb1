"""Deletes unneeded chunks by mark and sweep, one keyspace at a time.

Blobs share chunks, and no reference counts are stored that a crash could leave wrong. A collection reads the chunk
list of every blob in the catalog, and deletes all other files. It runs only when something has become unneeded.

An upload or a transfer that begins during a collection claims its chunks, which protects them from the sweep. After
an ordinary start, collection waits for one sync, unless all other members are dead or have left. After a possible
loss of entries, it waits until this node has caught up with all members, none of them is unreachable, and any
reported data loss is repaired or acknowledged.

Unneeded chunks stay briefly to save transfers, but safety does not depend on that.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice

import trio

from peernode.protocol.features.blobs.catalog import Blob, KeyspaceBlobs
from peernode.protocol.limits import BLOB_RESUME_S, CHUNK_BYTES_MAX

from ...runtime.time_and_random import sleep_aligned
from .chunk_files import CorruptChunk
from .chunk_holds import HOLD_ALL
from .context import BlobContext, batches
from .disk import parse_list
from .fetcher import Fetcher
from .limits import BLOB_COLLECT_REST, BLOB_FILES_PER_JOB, BLOB_POLL_S
from .types import BlobError, unavailable

RECOVERING = (
    "the database has lost entries, so unused chunks are kept until this node has caught up with all members "
    "and any data loss is acknowledged"
)
CORRUPT_ENTRY = "unused chunks are kept until the corrupt keys are repaired, written again or deleted"


class Marks:
    """A set of hashes that takes 8 bytes for each. A false positive is very unlikely, and only keeps a chunk."""

    def __init__(self) -> None:
        self._buckets = defaultdict[int, bytearray](bytearray)

    def __contains__(self, chunk_hash: bytes) -> bool:
        return chunk_hash[-8:] in self._bucket(chunk_hash)

    def update(self, hashes: Iterable[bytes]) -> None:
        for chunk_hash in hashes:
            if chunk_hash not in self:
                self._bucket(chunk_hash).extend(chunk_hash[-8:])

    def _bucket(self, chunk_hash: bytes) -> bytearray:
        return self._buckets[chunk_hash[0] << 4 | chunk_hash[1] >> 4]


class Collector:
    """Runs the collections that the catalog schedules, unless the database may have lost entries."""

    def __init__(self, context: BlobContext, fetcher: Fetcher) -> None:
        self._context = context
        self._disk = context.disk
        self._fetcher = fetcher
        self.is_recovering = False
        """Whether the database may lack entries that it once had, so that their absence is not a delete."""
        self._pauses = 0
        self._logged_reasons: dict[int, str] = {}

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep every chunk that is needed now, or at any time before the block ends."""
        self._pauses += 1
        try:
            yield
        finally:
            self._pauses -= 1

    def begin_recovery(self) -> None:
        """Suspend collection, even across restarts, until the other members have restored the lost entries."""
        if self._context.in_use.is_set() and not self.is_recovering:
            self.is_recovering = True
            with suppress(OSError):  # on a full disk, the suspension lasts only until the daemon exits
                self._context.holds.add(HOLD_ALL)

    async def run(self) -> None:
        while True:
            await sleep_aligned(BLOB_POLL_S)
            self._end_recovery_if_caught_up()
            now_s, spaces = trio.current_time(), self._context.catalog.values()
            for space in [space for space in spaces if space.leases or space.is_collection_due(now_s)]:
                started_s = trio.current_time()
                space.expire_leases(started_s)
                try:
                    if space.is_collection_due(started_s) and self._should_begin(space):
                        await self._collect(space)
                        await trio.sleep(BLOB_COLLECT_REST * (trio.current_time() - started_s))
                except BlobError as error:
                    self._report(space, str(error))
                    space.schedule_collection(trio.current_time() + BLOB_RESUME_S)

    def _end_recovery_if_caught_up(self) -> None:
        context = self._context
        if self.is_recovering and not context.owner.losses.incidents and context.rules.is_caught_up_with_all:
            self.is_recovering = False
            with suppress(OSError):  # the next start then recovers again
                context.holds.remove(HOLD_ALL)

    def _should_begin(self, space: KeyspaceBlobs) -> bool:
        if self.is_recovering or space.unreadable_referrers:
            self._report(space, RECOVERING if self.is_recovering else CORRUPT_ENTRY)
            return False
        if self._pauses or not self._context.rules.has_rejoined:
            return False
        return (
            not space.awaits_chunk_list(trio.current_time()) or self._disk.available_bytes() < CHUNK_BYTES_MAX
        )

    def _report(self, space: KeyspaceBlobs, reason: str) -> None:
        if self._logged_reasons.get(space.keyspace) != reason:
            self._logged_reasons[space.keyspace] = reason
            self._context.owner.log.warning("blob.collection_held", why=reason)

    async def _collect(self, space: KeyspaceBlobs) -> None:
        rules = self._context.rules
        keyspace = space.keyspace
        marks = Marks()
        pending = rules.staged_references(keyspace) | rules.prepared_references(keyspace)
        pending.update(blob.ref for blob in self._fetcher.running if blob.keyspace == keyspace)
        # Keep the blobs that are being copied to `local/refused` with their writes, or back from there.
        catalog, refused = self._context.catalog, self._context.owner.node.refused_keyspace
        for other in catalog.keys() if keyspace == refused else catalog.keys() & {refused}:
            pending.update(blob.ref for blob in catalog[other].wanted)
        if self._context.has_remote_members:
            pending |= space.bases_in_use()
        blobs = space.begin_collection(sorted(pending), trio.current_time())
        self._disk.claimed = set[bytes]().union(*(lease.hashes for lease in space.leases.values()))
        try:
            for batch in batches(blobs, BLOB_FILES_PER_JOB):
                if damaged := await self._disk.run(partial(self._mark, batch, marks)):
                    for blob in damaged:
                        self._fetcher.repair(blob)
                    raise unavailable("unused chunks are kept until a damaged chunk list is fetched again")
            await self._sweep(space, marks)
        finally:
            self._disk.claimed = None
        self._logged_reasons.pop(keyspace, None)

    def _mark(self, blobs: list[Blob], marks: Marks) -> list[Blob]:
        """Mark the chunks of blobs, in a thread. Return the blobs whose chunk list is corrupt or has vanished."""
        damaged = []
        for blob in blobs:
            ref, should_exist = blob.ref, blob.is_complete
            marks.update([ref.hash])
            try:
                data = self._disk.files.read(blob.keyspace, ref.hash)
            except CorruptChunk:
                data, should_exist = None, True
            if data is not None:
                with suppress(BlobError):  # a malformed reference names no chunks
                    marks.update(chunk.hash for chunk in parse_list(ref, data))
            elif should_exist:
                damaged.append(blob)
        return damaged

    async def _sweep(self, space: KeyspaceBlobs, marks: Marks) -> None:
        unmarked = (digest for digest in self._disk.files.hashes(space.keyspace) if digest not in marks)
        while batch := await self._disk.run(lambda: list(islice(unmarked, BLOB_FILES_PER_JOB))):
            if self.is_recovering:
                raise unavailable(RECOVERING)
            await self._disk.delete_unclaimed(space.keyspace, batch)

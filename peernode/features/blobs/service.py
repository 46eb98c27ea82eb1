"""The daemon's interface to blobs, `BlobService`. docs/internals/blobs.md explains the rules that it keeps."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import trio

from peernode.protocol.core.blob_format import BLOB_BYTES_MAX, REF_MAGIC, BlobRef, Chunk, lists_chunk
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import DroppedRow, Entry, ShardRows, StoreRow
from peernode.protocol.errors import RequestError
from peernode.protocol.features.blobs.catalog import Blob
from peernode.protocol.keyspaces.definitions import SIBLINGS_KEYSPACE, SYSTEM_KEYSPACE, define
from peernode.protocol.kv.blob_references import references_of, referrer_of
from peernode.protocol.limits import BLOB_RESUME_S
from peernode.protocol.types import FullKey

from ...bridge_reports import REPORTS_KEYSPACE
from ...runtime.bulk import BulkTransport
from ...runtime.runtime import Runtime
from ...store.blob_references import read_referrer, read_referrers
from ...store.reader import StoreReader
from .auditor import Auditor
from .chunk_holds import HOLD_ALL
from .collector import Collector
from .context import BlobContext, LinkSource
from .disk import parse_list
from .fetcher import Fetcher
from .handoff import Handoff
from .limits import BLOB_SILENT_S, BLOB_WAITS_MAX
from .promises import Promises
from .types import BlobError, BlobProgress, BlobState, unavailable
from .uploads import Uploads

FOREIGN_CHUNK = RequestError("invalid", "the blob has no chunk with this hash", "blob.list gives its chunks")


def blob_service(runtime: Runtime) -> BlobService:
    """Return the blob service of a node, which its runtime knows only as a `BlobObserver`."""
    assert isinstance(runtime.blobs, BlobService)
    return runtime.blobs


UNPACED_KEYSPACES = (SYSTEM_KEYSPACE, define(REPORTS_KEYSPACE).id)
"""The keyspaces whose commits do not slow blob transfers down, because no user waits for them.

That includes every upload of a leaf, which is committed with a row of the system keyspace.
"""


class BlobService:
    """Keeps the catalog in step with the database, and serves reads. Methods raise `BlobError`."""

    def __init__(self, owner: Runtime, bulk: BulkTransport, reader: StoreReader) -> None:
        self.context = context = BlobContext(owner, bulk)
        self._reader = reader
        self._catalog = context.catalog
        self._disk = context.disk
        self._is_witness = owner.node.config.is_witness
        self._fetcher = Fetcher(context)
        self._collector = Collector(context, self._fetcher)
        self._auditor = Auditor(context, self._fetcher)
        self._promises = Promises(context, self._fetcher)
        uploads = Uploads(context, self._collector)
        self.handoff = Handoff(context, uploads, self._promises)
        self.files = self._disk.files
        self.counters = self._disk.counters
        self.pacer = self._disk.pacer
        self.unsupported, self.is_complete = context.rules.unsupported, self._catalog.is_complete
        self.open_upload, self.admit_write = uploads.open_upload, uploads.admit_write
        self.collection_paused = self._collector.paused
        self.scrub, self.run_blocking = self._auditor.scrub, self._disk.run
        self.exchange = self._fetcher.exchange
        self._knows_holds = False
        self._waits = 0
        if not self._is_witness:
            self._load()

    async def run(self) -> None:
        """Check, fetch and collect chunks, from the first use of a blob on. Call this after the input `Start`."""
        owner = self.context.owner
        if owner.node.root_store.completeness.awaits_first_sync or owner.losses.incidents:
            self.on_entries_lost()
        await self.context.in_use.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fetcher.run)
            nursery.start_soon(self.context.abandon_silent_members)
            await self._auditor.check_at_startup()
            self.handoff.is_checked = True
            nursery.start_soon(self._fetcher.bases.run)
            nursery.start_soon(self._promises.run)
            nursery.start_soon(self._auditor.audit_periodically)
            nursery.start_soon(self._auditor.scrub_periodically)
            if self._knows_holds:
                nursery.start_soon(self._collector.run)

    @property
    def is_in_use(self) -> bool:
        return self.context.in_use.is_set()

    @property
    def bytes_stored(self) -> int:
        return self._disk.bytes_stored.total()

    def progress(self, keyspace: int | None = None) -> BlobProgress:
        """Describe the blobs that the entries of one keyspace name, or those of all keyspaces."""
        spaces = [blobs for blobs in self._catalog.values() if keyspace in (None, blobs.keyspace)]
        incomplete = [blob for space in spaces for blob in space.wanted if blob.entries]
        done = sum(blob.bytes_held for blob in incomplete)
        size = sum(min(blob.size, BLOB_BYTES_MAX) for blob in incomplete)
        error = next((blob.error for blob in incomplete if blob.error), "")
        if incomplete and not error:  # a blob may be queued behind others that do advance
            since_s = max(self._fetcher.progressed_s, min(blob.progressed_s for blob in incomplete))
            is_stalled = trio.current_time() > since_s + BLOB_SILENT_S
            error = f"nothing has arrived for {BLOB_SILENT_S:g} s" if is_stalled else ""
        return BlobProgress(
            sum(blobs.named_count for blobs in spaces), len(incomplete), done, size - done, error
        )

    def pin(self, keyspace: int, ref: BlobRef) -> Callable[[], None]:
        """Fetch and keep a blob until the returned function is called."""
        stack = ExitStack()
        stack.enter_context(self._pinned(keyspace, ref))
        return stack.close

    async def state(self, keyspace: int, ref: BlobRef, wait_s: float = 0.0) -> BlobState:
        """Return how much of a blob this node holds, after waiting up to `wait_s` for all of it."""
        with self._pinned(keyspace, ref, is_urgent=wait_s > 0) as blob:
            with self._waiting(wait_s) as allowed_s:
                await self.context.wait_until(lambda: blob.is_complete, allowed_s)
            return BlobState(ref.size, blob.bytes_held, blob.is_complete, blob.error)

    async def chunk_list(self, keyspace: int, ref: BlobRef, wait_s: float) -> list[Chunk]:
        return parse_list(ref, await self._read(keyspace, ref, ref.hash, wait_s))

    async def read_chunk(self, keyspace: int, ref: BlobRef, chunk: Chunk, wait_s: float) -> bytes:
        """Return a verified chunk of a blob, after waiting up to `wait_s` for its transfer or repair."""
        return await self._read(keyspace, ref, chunk.hash, wait_s)

    def set_uplink(self, uplink: Callable[[BlobRef], LinkSource] | None) -> None:
        """On a leaf, set the source from which blobs are fetched, or None while the leaf is cut off."""
        self.context.uplink = uplink
        self.on_link_up()

    def on_entries_lost(self) -> None:
        self._collector.begin_recovery()

    def on_link_up(self) -> None:
        if self.is_in_use:
            self._fetcher.on_link_up()
            self.context.notify()

    def on_durable(self, stages: Iterable[Stage]) -> None:
        """Update the catalog from committed rows. This runs for every row, so the common case comes first."""
        if self._is_witness:
            return
        catalog = self._catalog
        for stage in stages:
            if catalog and self._slows_transfers(stage.rows):
                self._disk.pacer.on_small_write()
            for row in stage.rows:
                if isinstance(row, Entry):
                    if (
                        row.keyspace in catalog
                        or row.keyspace == SIBLINGS_KEYSPACE
                        or (row.value and row.value.startswith(REF_MAGIC))
                    ):
                        self._on_row(row.keyspace, row.key, row)
                elif catalog and isinstance(row, DroppedRow):
                    self._on_row(row.keyspace, row.key, None)

    def _slows_transfers(self, rows: tuple[StoreRow, ...]) -> bool:
        return any(map(self._is_small_write, rows)) and not any(
            isinstance(row, Entry) and row.keyspace in UNPACED_KEYSPACES for row in rows
        )

    def _is_small_write(self, row: StoreRow) -> bool:
        """Return whether a row was written here, and not by a program that is waiting for its own transfers."""
        if not isinstance(row, Entry):
            return isinstance(row, ShardRows)
        is_local = row.node == self.context.owner.keys.node_id
        return is_local and row.keyspace not in self._catalog and row.keyspace != SIBLINGS_KEYSPACE

    def _on_row(self, keyspace: int, key: bytes, entry: Entry | None) -> None:
        if (referrer := referrer_of(keyspace, key)) is None:
            return
        space, has_siblings = self._catalog.get(referrer[0]), keyspace == SIBLINGS_KEYSPACE
        is_known = space is not None and (
            referrer[1] in space.referrers or referrer[1] in space.unreadable_referrers
        )
        if not (is_known or (entry is not None and REF_MAGIC in (entry.value or b""))):
            return
        if has_siblings:
            refs = read_referrer(self._reader, keyspace, referrer[1])
        else:
            refs = references_of(filter(None, [entry]))
        for blob in self._set_referrer(referrer, refs):
            self._fetcher.want(blob, entry.node if entry is not None else None)

    def _set_referrer(self, referrer: FullKey, refs: list[BlobRef] | None) -> tuple[Blob, ...]:
        space = self._catalog[referrer[0]]
        if refs is None:
            space.unreadable_referrers.add(referrer[1])
            return ()
        return space.set_referrer(referrer[1], refs, trio.current_time())

    def _load(self) -> None:
        context = self.context
        for referrer, refs in read_referrers(self._reader):
            if self._set_referrer(referrer, refs):
                context.in_use.set()
        if self.files.root.exists():
            context.in_use.set()
        with suppress(OSError):  # the files are harmless
            self.files.remove_temporary_files()
        try:
            self._promises.load()
            self._fetcher.bases.load()
            self._collector.is_recovering = context.holds.exists(HOLD_ALL)
            for keyspace in self.files.keyspaces():
                self._catalog[keyspace].schedule_collection(trio.current_time() + BLOB_RESUME_S)
        except OSError as error:
            hint = f"correct the permissions of {self.files.root}, and restart the node"
            context.owner.log.warning("blob.collection_held", why=str(error), hint=hint)
        else:
            self._knows_holds = True

    @contextmanager
    def _pinned(self, keyspace: int, ref: BlobRef, *, is_urgent: bool = False) -> Iterator[Blob]:
        if self._is_witness and (error := self.unsupported(keyspace)):
            raise BlobError(error)
        space = self._catalog[keyspace]
        blob = space.pin(ref, trio.current_time())
        if is_urgent:
            self._fetcher.expedite(blob)
        elif blob.entries + blob.pins == 1:
            self._fetcher.want(blob)
        try:
            yield blob
        finally:
            space.unpin(blob, trio.current_time())

    @contextmanager
    def _waiting(self, wait_s: float) -> Iterator[float]:
        """Yield how long a request may wait. It outlives its connection, so the limits of that do not bound these."""
        self._waits += 1
        try:
            yield wait_s if self._waits <= BLOB_WAITS_MAX else 0.0
        finally:
            self._waits -= 1

    async def _read(self, keyspace: int, ref: BlobRef, chunk_hash: bytes, wait_s: float) -> bytes:
        with self._pinned(keyspace, ref, is_urgent=True) as blob, self._waiting(wait_s) as allowed_s:
            deadline_s, is_repairing = trio.current_time() + allowed_s, False
            while True:
                changed, was_complete = self.context.changed, blob.is_complete
                may_exist = was_complete or self._disk.has_file(keyspace, chunk_hash)
                if may_exist and (data := await self._disk.read(keyspace, chunk_hash)) is not None:
                    return data
                if was_complete and not is_repairing:
                    is_repairing = True
                    listed = None if chunk_hash == ref.hash else await self._disk.read(keyspace, ref.hash)
                    if listed is not None and not lists_chunk(listed, chunk_hash):
                        raise BlobError(FOREIGN_CHUNK)
                    self._fetcher.repair(blob)
                if trio.current_time() >= deadline_s:
                    reason = blob.error or "its transfer has not finished"
                    raise unavailable(f"this node lacks a chunk of the blob: {reason}")
                with trio.move_on_at(deadline_s):
                    await changed.wait()

"""Records which blobs this node needs and why, and decides which chunks may be collected.

The catalog is derived state. At startup the runtime fills it from the stored entries and promises, and every blob
counts as incomplete until its files have been checked. See docs/internals/blobs.md for the rules.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from math import inf

import msgspec

from ...core.blob_format import BlobRef, reference_in, unpack_reference
from ...limits import BLOB_COLLECT_DELAY_S, BLOB_LIST_WAIT_S, BLOB_RESUME_S, UNKNOWN_BLOBS_MAX


class Blob(msgspec.Struct, eq=False, gc=False):
    """This node's knowledge of one blob. A node may have very many, so Python's garbage collector ignores them."""

    keyspace: int
    packed: bytes
    size: int
    entries: int = 0
    """The number of durable values that name the blob."""
    pins: int = 0
    """The number of uploads, writes, reads and promises that need it."""
    was_named: bool = False
    is_complete: bool = False
    """Whether the chunk list and all chunks are known to be stored durably."""
    has_list: bool = False
    bytes_held: int = 0
    error: str = ""
    progressed_s: float = 0.0
    """When the blob became wanted, or its transfer last made progress."""
    base: BlobRef | None = None
    """An earlier blob that this incomplete one probably resembles, so that only their differences need to travel."""

    @property
    def ref(self) -> BlobRef:
        return unpack_reference(self.packed)

    @property
    def is_needed(self) -> bool:
        return bool(self.entries or self.pins)

    @property
    def is_unknown(self) -> bool:
        return not (self.is_needed or self.was_named or self.has_list)

    @property
    def is_wanted(self) -> bool:
        return self.is_needed and not self.is_complete


class ChunkLease(msgspec.Struct):
    """The chunks of an upload that has no chunk list yet. The lease of an open local upload never expires."""

    hashes: set[bytes] = set()
    expires_s: float = inf


class KeyspaceBlobs:
    """The blobs of one keyspace. A *referrer* is a key, or the common key prefix of a key's sibling rows."""

    def __init__(self, keyspace: int) -> None:
        self.keyspace = keyspace
        self.blobs: dict[bytes, Blob] = {}
        self.referrers: dict[bytes, tuple[Blob, ...]] = {}
        self.wanted: dict[Blob, None] = {}
        self.named_count = 0
        self.declared_bytes = 0
        """The total size of the blobs that durable values refer to, as stated in those references.

        A blob counts once for each reference.
        """
        self.unreadable_referrers: set[bytes] = set()
        self.leases: dict[bytes, ChunkLease] = {}
        self._unneeded_until_s: dict[Blob, float] = {}
        self._unknown: dict[Blob, None] = {}
        """Blobs that were unpinned before anything was known of them, oldest first."""
        self._collect_at_s = inf
        self._last_named = b""
        """The referrer (the key of an entry) that has most recently named a blob."""

    def set_referrer(self, referrer: bytes, refs: Iterable[BlobRef], now_s: float) -> tuple[Blob, ...]:
        """Record what the durable values of a referrer name, and return these blobs."""
        self.unreadable_referrers.discard(referrer)
        old, new = self.referrers.pop(referrer, ()), tuple(map(self._blob, refs))
        if new:
            self._choose_bases(new, old or self._predecessors(referrer))
            self.referrers[referrer], self._last_named = new, referrer
        for blobs, change in ((new, 1), (old, -1)):
            for blob in blobs:
                self.named_count += bool(blob.entries + change) - bool(blob.entries)
                self.declared_bytes += change * blob.size
                blob.entries, blob.was_named = blob.entries + change, True
                self._update(blob, now_s)
        return new

    def pin(self, ref: BlobRef, now_s: float) -> Blob:
        blob = self._blob(ref)
        blob.pins += 1
        self._update(blob, now_s)
        return blob

    def unpin(self, blob: Blob, now_s: float) -> None:
        assert blob.pins > 0
        blob.pins -= 1
        self._update(blob, now_s)
        if blob.is_unknown:
            self._unknown[blob] = None
        if len(self._unknown) > UNKNOWN_BLOBS_MAX:
            del self._unknown[oldest := next(iter(self._unknown))]
            if oldest.is_unknown and self._unneeded_until_s.pop(oldest, None) is not None:
                del self.blobs[oldest.packed]

    def set_complete(self, blob: Blob) -> None:
        blob.is_complete = blob.has_list = True
        blob.bytes_held = blob.size
        blob.error = ""
        blob.base = None
        self.wanted.pop(blob, None)

    def set_damaged(self, blob: Blob, now_s: float) -> None:
        """Record that a chunk of a complete blob is corrupt or has vanished."""
        blob.is_complete = False
        blob.has_list = False
        blob.bytes_held = 0
        if blob.is_needed:
            self._update(blob, now_s)

    def schedule_collection(self, at_s: float) -> None:
        self._collect_at_s = min(self._collect_at_s, at_s)

    def expire_leases(self, now_s: float) -> None:
        for name in [name for name, lease in self.leases.items() if lease.expires_s <= now_s]:
            del self.leases[name]
            self.schedule_collection(now_s)

    def is_collection_due(self, now_s: float) -> bool:
        return now_s >= self._collect_at_s

    def awaits_chunk_list(self, now_s: float) -> bool:
        """Return whether collection should wait, because a blob with an unknown list may share unneeded chunks."""
        return now_s < self._collect_at_s + BLOB_LIST_WAIT_S and any(
            not blob.has_list and now_s < blob.progressed_s + BLOB_LIST_WAIT_S for blob in self.wanted
        )

    def bases_in_use(self) -> set[BlobRef]:
        """Return the earlier blobs that serve as the base of a delta transfer for a blob that this node still lacks.

        An earlier blob counts as in use however long that transfer takes.
        """
        return {blob.base for blob in self.wanted if blob.base}

    def begin_collection(self, pending: Collection[BlobRef], now_s: float) -> list[Blob]:
        """Forget the blobs that are no longer needed, and return those whose chunks must stay.

        `pending` are the blobs of staged entries, prepared transactions and running transfers. A forgotten blob is
        no longer complete, so no write or vote can rely on it while its chunks are deleted.
        """
        for ref in pending:
            self._update(self._blob(ref), now_s)
        for blob in [blob for blob, until_s in self._unneeded_until_s.items() if until_s <= now_s]:
            del self._unneeded_until_s[blob], self.blobs[blob.packed]
        next_s = min(self._unneeded_until_s.values(), default=inf)
        self._collect_at_s = max(next_s, now_s + BLOB_COLLECT_DELAY_S)
        return list(self.blobs.values())

    def _predecessors(self, referrer: bytes) -> tuple[Blob, ...]:
        """Return the blobs of the previous key in a series, such as `image/1` for the new key `image/2`."""
        series = referrer.rpartition(b"/")[0]
        is_same_series = series and series == self._last_named.rpartition(b"/")[0]
        return self.referrers.get(self._last_named, ()) if is_same_series else ()

    def _choose_bases(self, new: tuple[Blob, ...], old: tuple[Blob, ...]) -> None:
        if old:
            earlier = max(old, key=lambda blob: blob.is_complete)
            for blob in new:
                if not (blob.is_complete or blob in old):
                    blob.base = earlier.base or earlier.ref

    def _blob(self, ref: BlobRef) -> Blob:
        packed = ref.packed
        return self.blobs.get(packed) or self.blobs.setdefault(packed, Blob(self.keyspace, packed, ref.size))

    def _update(self, blob: Blob, now_s: float) -> None:
        if not blob.is_needed:
            self.wanted.pop(blob, None)
            until_s = now_s + (BLOB_COLLECT_DELAY_S if blob.was_named else BLOB_RESUME_S)
            self._unneeded_until_s[blob] = until_s
            self.schedule_collection(until_s)
            return
        self._unneeded_until_s.pop(blob, None)
        if not blob.is_complete and blob not in self.wanted:
            self.wanted[blob] = None
            blob.progressed_s = now_s
            blob.error = ""


class BlobCatalog(dict[int, KeyspaceBlobs]):
    """The blobs of each keyspace, by its id. Indexing adds a missing keyspace."""

    def __init__(self) -> None:
        self.bytes_stored = Counter[int]()
        """The size of each keyspace's chunk files, which the I/O layer keeps up to date."""

    def __missing__(self, keyspace: int) -> KeyspaceBlobs:
        return self.setdefault(keyspace, KeyspaceBlobs(keyspace))

    def find(self, keyspace: int, ref: BlobRef) -> Blob | None:
        return self[keyspace].blobs.get(ref.packed) if keyspace in self else None

    def is_complete(self, keyspace: int, ref: BlobRef) -> bool:
        return (blob := self.find(keyspace, ref)) is not None and blob.is_complete

    def lacks_blob_of(self, keyspace: int, value: bytes | None) -> bool:
        """Return whether a value names a blob that this node does not hold completely."""
        return (ref := reference_in(value)) is not None and not self.is_complete(keyspace, ref)

"""Reads a consistent snapshot (a *cut*) of a replica in chunks, while writes continue.

The scan visits all current entries in (origin, seq) order, starting after the receiver's version vector. An entry
may be superseded before the scan reaches it, by an entry at a position that the scan has already passed. The scan
is therefore notified of every replacement (`on_replaced`). If it has not reached the old entry yet, it remembers
the key, and rereads all such keys at the end, along with the keys that were staged when it began. At that point
every entry of the cut, or its successor, has been sent, and only then may the receiver adopt the cut's version
vector. (A vector that was read at the end, or applied halfway, would lose rows permanently.)

Two entries may share a sequence number (see antientropy/divergence.py). They go into the same chunk, because the
next chunk starts after that number. The unsent parts of a counter also go into one chunk, at the position of the
first (see companions.py).
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import ClassVar, NamedTuple

from ..core.rows import Entry
from ..keyspaces.definitions import COUNTERS_KEYSPACE
from ..limits import SNAPSHOT_REPLACED_MAX, SYNC_CHUNK_BYTES_MAX, SYNC_SAME_SEQ_BYTES_MAX, SYNC_SCANNED_MAX
from ..types import FullKey, NodeId
from ..wire.fields import Head
from .companions import Companions
from .damaged_rows import read_parked
from .digests import FIRST_FULL_KEY, bucket_of
from .entry import row_bytes
from .held_seqs import HeldSeqs
from .manifest import ManifestBuilder
from .store import CorruptRow, Origin, Store


class ScanFilters(NamedTuple):
    """What a scan for a sync session must know about the receiving node to select entries."""

    includes_keyspace: Callable[[int], bool]
    """Returns whether the receiver stores a keyspace. A witness stores only a few."""
    is_below_floor: Callable[[Entry], bool]
    """Returns False for an entry that is newer than the purged deletes of its keyspace (the manifest's floor).

    The absence of such an entry would prove nothing.
    """
    fits_receiver: Callable[[Entry], bool] | None
    """If the receiver's disk is full, returns whether it can store an entry all the same."""
    companions: Companions | None


class SnapshotScan:
    """A chunked scan of the entries that the receiver of a sync session lacks.

    `cut` is the durable version vector at the start of the scan. `receiver_heads` has the receiver's head for each
    origin of which this node may hold more. `staged` lists the keys with a newer entry that is not durable yet.
    Only entries with timestamps above `refetch_above` are sent.
    """

    def __init__(
        self,
        cut: dict[Origin, int],
        receiver_heads: dict[Origin, int],
        staged: Iterable[FullKey],
        filters: ScanFilters,
        refetch_above: int = 0,
    ) -> None:
        self.cut = dict(cut)
        self._filters = filters
        self.receiver_heads, self._refetch_above = receiver_heads, refetch_above
        self._origins = sorted(receiver_heads)
        self._origin_index = 0
        self._after_seq = 0
        self._keys_to_reread: dict[FullKey, None] = dict.fromkeys(staged)
        self._parked: set[FullKey] = set()
        self._sent_early: set[tuple[int, NodeId, int, int]] = set()
        """The entries that were sent with the rest of their counter, before the scan reached them.

        The scan skips them. An entry that is dropped from this record is merely sent again.
        """
        self.is_aborted = False
        """Whether the sync session must restart, because too many keys were replaced to track or an unsent entry
        was dropped.
        """
        self.last_intact_seqs: dict[Origin, int] = {}
        """For each origin with corrupt rows, the last sequence number before the first such row."""
        self.manifest: ManifestBuilder | None = None
        """The manifest to send after the rows. None unless the receiver is behind the GC horizon."""
        self.is_manifest_sent = True
        """False if `manifest` is read only to check that the disk still has every row."""
        self.held = HeldSeqs()
        """The entries beyond `receiver_heads` that the receiver has."""
        self.has_omitted = False
        """Whether an entry did not fit, so that the receiver must not adopt the cut."""

    @property
    def position(self) -> Head | None:
        """The (node, lineage, seq) up to which the snapshot has been sent.

        None once only replaced keys remain to be reread.
        """
        return (
            (*self._origins[self._origin_index], self._after_seq)
            if self._origin_index < len(self._origins)
            else None
        )

    def add_parked(self, keys: Iterable[FullKey]) -> None:
        """Also send the entries of these keys that wait beside corrupt rows, which no index lists."""
        self._parked.update(keys)
        self._keys_to_reread.update(dict.fromkeys(sorted(self._parked)))

    def add_wanted(self, store: Store, dots: Iterable[Head]) -> None:
        """Also send the entries with these dots, if they are stored and intact."""
        for node, lineage, seq in dots:
            entry = next(iter(store.by_origin((NodeId(node), lineage), max(0, seq - 1), [])), None)
            if entry is not None and entry.seq == seq:
                self._keys_to_reread[entry.keyspace, entry.key] = None

    def on_replaced(self, old: Entry, new: Entry) -> None:
        """Record that `new` is about to supersede `old`, so that the scan does not miss the key.

        This matters even if `old` is newer than the snapshot, because it may have superseded an entry of the
        snapshot.
        """
        if (
            not self.is_aborted
            and self._is_unscanned(old.origin, old.seq)
            and self._filters.includes_keyspace(old.keyspace)
        ):
            self._keys_to_reread[old.keyspace, old.key] = None
            self.is_aborted = len(self._keys_to_reread) > SNAPSHOT_REPLACED_MAX
        if self.manifest is not None and not self.is_aborted:
            self.manifest.on_changed(removed=[old])
            self.is_aborted = not (self.manifest.include(old) and self.manifest.include(new))

    def needs(self, entry: Entry) -> bool:
        """Return whether `entry` must stay in the store until this scan has sent it.

        If such an entry were dropped now, the receiver's version vector would cover an entry that it never got.
        """
        is_unsent = entry.seq > self.receiver_heads.get(entry.origin, entry.seq) and self._is_unscanned(
            entry.origin, entry.seq
        )
        return (
            (self.manifest is None or not self.is_manifest_sent or not self._filters.is_below_floor(entry))
            and self._filters.includes_keyspace(entry.keyspace)
            and (is_unsent or (entry.keyspace, entry.key) in self._keys_to_reread)
        )

    def next_chunk(self, store: Store, rows_max: int) -> tuple[list[Entry], bool]:
        """Return the entries of the next chunk, and whether it is the last. Raises `CorruptRow`."""
        chunk = ChunkBuilder(rows_max)
        with store.snapshot():
            last = self._scan_index(store, chunk) and self._reread_keys(store, chunk)
        if self._filters.fits_receiver is None:
            return chunk.entries, last
        entries = list(filter(self._filters.fits_receiver, chunk.entries))
        if len(entries) < len(chunk.entries):
            self.has_omitted, self.manifest = True, None
        return entries, last

    def _is_unscanned(self, origin: Origin, seq: int) -> bool:
        if self._origin_index >= len(self._origins):
            return False
        current = self._origins[self._origin_index]
        return origin > current or (origin == current and seq > self._after_seq)

    def _scan_index(self, store: Store, chunk: ChunkBuilder) -> bool:
        while self._origin_index < len(self._origins):
            origin = self._origins[self._origin_index]
            corrupt: list[bytes] = []
            last = max(self.receiver_heads[origin], self._after_seq)
            for entry in store.by_origin(origin, last, corrupt):
                if corrupt:
                    self.last_intact_seqs.setdefault(origin, last)
                has_same_seq = entry.seq == self._after_seq
                is_wanted = self._is_wanted(entry)
                if not (self._add(chunk, entry, has_same_seq=has_same_seq) if is_wanted else chunk.skip()):
                    return False
                self._after_seq = last = entry.seq
            if corrupt:
                self.last_intact_seqs.setdefault(origin, last)
            self._origin_index += 1
            self._after_seq = 0
        return True

    def _reread_keys(self, store: Store, chunk: ChunkBuilder) -> bool:
        for full_key in list(self._keys_to_reread):
            entry = self._reread(store, full_key) if self._filters.includes_keyspace(full_key[0]) else None
            if entry is not None and not self._add(chunk, entry):
                return False
            del self._keys_to_reread[full_key]
        return True

    def _reread(self, store: Store, full_key: FullKey) -> Entry | None:
        parked = read_parked(store, full_key) if full_key in self._parked else None
        return parked or store.get(*full_key)

    def _is_wanted(self, entry: Entry) -> bool:
        is_included = entry.hlc > self._refetch_above and self._filters.includes_keyspace(entry.keyspace)
        return is_included and not self.held.includes(entry)

    def _add(self, chunk: ChunkBuilder, entry: Entry, *, has_same_seq: bool = False) -> bool:
        """Add an entry to the chunk, with the unsent rows of its counter, if any. Return False if there is no room.

        Rows that exceed even an empty chunk take several, and the counter's entry comes last.
        """
        if not (entry.expires_ms or entry.keyspace == COUNTERS_KEYSPACE) or has_same_seq:
            return chunk.try_add(entry, may_exceed=has_same_seq)
        together = self._unsent_companions(entry)
        if together and not chunk.has_room(sum(map(row_bytes, together))):
            return False
        if len(self._sent_early) > SNAPSHOT_REPLACED_MAX:
            self._sent_early.clear()
        for companion in together:
            if not chunk.try_add(companion, may_exceed=True):
                return False
            self._sent_early.add(companion.version)
        if entry.version not in self._sent_early:
            return chunk.try_add(entry)
        self._sent_early.remove(entry.version)
        return True

    def _unsent_companions(self, entry: Entry) -> list[Entry]:
        """Return the unsent internal rows of the counter to which `entry` belongs, and then the counter's own entry.

        The list is empty if `entry` belongs to no counter, or if the counter's own entry need not be sent.
        """
        companions = self._filters.companions
        if companions is None or (owner := companions.owner(entry)) is None or not self._is_unsent(owner):
            return []
        return [*filter(self._is_unsent, islice(companions.rows(owner), SYNC_SCANNED_MAX)), owner]

    def _is_unsent(self, entry: Entry) -> bool:
        """Return whether the receiver may lack a stored entry.

        An entry that is newer than the snapshot counts as unsent even if the scan has passed its position.
        """
        head = self.cut.get(entry.origin, 0)
        return (
            entry.seq > self.receiver_heads.get(entry.origin, head)
            and (entry.seq > head or self._is_unscanned(entry.origin, entry.seq))
            and entry.version not in self._sent_early
            and self._is_wanted(entry)
        )


class BucketScan:
    """A chunked scan of all current entries in some hash buckets, used to repair divergence.

    The receiver's version vector neither filters the scan nor advances by it, so concurrent writes matter little.
    The scan goes in key order, because corruption in the (origin, seq) index hides rows from every `SnapshotScan`.
    """

    cut: ClassVar[dict[Origin, int]] = {}
    position = manifest = None
    is_aborted = has_omitted = is_manifest_sent = False
    last_intact_seqs: ClassVar[dict[Origin, int]] = {}

    def __init__(self, buckets: set[int]) -> None:
        self._buckets, self._cursor = buckets, FIRST_FULL_KEY

    def next_chunk(self, store: Store, rows_max: int) -> tuple[list[Entry], bool]:
        """Return the entries of the next chunk, sorted by sequence number, and whether it is the last."""
        chunk = ChunkBuilder(rows_max)
        last = not self._buckets or self._fill(chunk, store)
        return sorted(chunk.entries, key=lambda entry: entry.seq), last

    def _fill(self, chunk: ChunkBuilder, store: Store) -> bool:
        for full_key in store.full_keys_after(self._cursor):
            entry = self._read_if_selected(store, full_key)
            if not (chunk.try_add(entry) if entry is not None else chunk.skip()):
                return False
            self._cursor = full_key
        return True

    def _read_if_selected(self, store: Store, full_key: FullKey) -> Entry | None:
        if bucket_of(full_key[1]) not in self._buckets:
            return None
        try:
            return store.get(*full_key)
        except CorruptRow:
            return None


class ChunkBuilder:
    """Collects the entries of one sync chunk: as many as fit, but always at least one."""

    def __init__(self, rows_max: int) -> None:
        self.entries: list[Entry] = []
        self._rows_max = rows_max
        self._bytes = 0
        self._skipped = 0

    def skip(self) -> bool:
        """Count a skipped entry. Return False if so many were skipped that the chunk should end."""
        self._skipped += 1
        return self._skipped < SYNC_SCANNED_MAX

    def has_room(self, size: int, *, may_exceed: bool = False) -> bool:
        """Return whether `size` more bytes may be added to this chunk of a sync session.

        `may_exceed` means that they belong in one chunk with the previous entry, so a higher limit applies.
        """
        bytes_max = SYNC_SAME_SEQ_BYTES_MAX if may_exceed else SYNC_CHUNK_BYTES_MAX
        is_full = len(self.entries) >= self._rows_max and not may_exceed
        return not self.entries or not (is_full or self._bytes + size > bytes_max)

    def try_add(self, entry: Entry, *, may_exceed: bool = False) -> bool:
        """Add an entry to the chunk if it has room, and return whether it did."""
        size = row_bytes(entry)
        if not self.has_room(size, may_exceed=may_exceed):
            return False
        self.entries.append(entry)
        self._bytes += size
        return True

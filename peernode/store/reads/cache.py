"""An in-memory cache of committed entries, in front of SQLite.

A full cache is spread over the heap, so every object that a lookup touches costs a CPU cache miss. A hit therefore
updates nothing and compares only the key, and recently written entries have a small segment of their own. The cache
holds no objects that Python's garbage collector tracks, since a collection would traverse them all in one pause.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from itertools import islice

from peernode.protocol.core.rows import Entry

from ...limits import ENTRY_OVERHEAD_BYTES
from ..changes import KeyspaceChanges

KEYSPACE_BITS = 64
SEGMENTS = 32
"""The number of cache segments.

Python occasionally rebuilds a changing dict in one step, and a single dict for all entries would block every client
for 30 ms.
"""
WRITTEN_DIVISOR = 128
"""Recently written entries get the cache size divided by this number: about a thousand entries of 64 MiB."""
BULK_ENTRIES_MIN = 24
"""A commit with this many entries of one keyspace bypasses the segment of recently written entries."""
EVICTION_DIVISOR = 8
"""One eviction removes one in this many of a full segment's entries."""


class EntryCache:
    """A cache of entries that is bounded in bytes, with FIFO eviction.

    Hits do not refresh an entry, so a key that is only read is fetched again each time the cache turns over.

    All stores of a node share the cache. To keep them apart, entries are cached under a *namespace*: their keyspace
    id plus the `offset` of their store, which is its replica number shifted left by `KEYSPACE_BITS`.
    """

    def __init__(self, bytes_max: int) -> None:
        self._written = CacheSegment(bytes_max // WRITTEN_DIVISOR)
        """The recently written entries. The other segments may hold older versions of the same keys."""
        self._segments = [
            CacheSegment((bytes_max - bytes_max // WRITTEN_DIVISOR) // SEGMENTS) for _ in range(SEGMENTS)
        ]

    def get(self, namespace: int, key: bytes) -> Entry | None:
        if (entry := self._written.entries[namespace].get(key)) is not None:
            return entry
        return self._segments[hash(key) % SEGMENTS].entries[namespace].get(key)

    def add(self, entry: Entry, offset: int = 0) -> None:
        """Cache an entry that was read from the database after a miss, evicting old entries if necessary."""
        segment = self._segments[hash(entry.key) % SEGMENTS]
        segment.add(entry.keyspace + offset, entry)
        while segment.bytes_left < 0:
            segment.evict()

    def get_many(self, namespace: int, keys: Iterable[bytes]) -> list[Entry | None]:
        written, segments = self._written.entries[namespace].get, self._segments
        return [written(key) or segments[hash(key) % SEGMENTS].entries[namespace].get(key) for key in keys]

    def replace(self, namespace: int, changes: KeyspaceChanges) -> Collection[bytes]:
        """Cache newly committed entries, and return their keys, without some of those that were cached already.

        Tombstones are kept at most briefly, since deleted keys are rarely read.
        """
        if len(changes) >= BULK_ENTRIES_MIN:
            self._move_written()
            return self._put_all(namespace, changes)
        entries, size = self._written.entries[namespace], 0
        for key, entry in changes.items():
            if entry is None:
                self.discard(namespace, key)
            else:  # a replaced entry stays counted, which only empties this segment sooner
                entries[key] = entry
                size += ENTRY_OVERHEAD_BYTES + len(key) + len(entry.value or b"")
        self._written.bytes_left -= size
        if self._written.bytes_left < 0:
            self._move_written()
        return changes

    def _move_written(self) -> None:
        for namespace, entries in self._written.pop_all().items():
            if entries:
                self._put_all(namespace, entries)

    def _put_all(self, namespace: int, changes: Mapping[bytes, Entry | None]) -> list[bytes]:
        """Store changes in the large segments, and return their keys, except where a cached value was replaced."""
        segments, other_keys = self._segments, []
        for key, entry in changes.items():
            segment = segments[hash(key) % SEGMENTS]
            if entry is None or entry.value is None:
                segment.discard(namespace, key)
                other_keys.append(key)
                continue
            entries = segment.entries[namespace]
            replaced, entries[key] = entries.get(key), entry
            if replaced is None:
                segment.bytes_left -= ENTRY_OVERHEAD_BYTES + len(key) + len(entry.value)
                other_keys.append(key)
            else:
                segment.bytes_left -= len(entry.value) - len(replaced.value or b"")
        for segment in segments:
            while segment.bytes_left < 0:
                segment.evict()
        return other_keys

    def discard(self, namespace: int, key: bytes) -> None:
        self._written.discard(namespace, key)
        self._segments[hash(key) % SEGMENTS].discard(namespace, key)

    def discard_store(self, offset: int) -> None:
        """Remove all entries of one store."""
        end = offset + (1 << KEYSPACE_BITS)
        for segment in (self._written, *self._segments):
            for namespace in [position for position in segment.entries if offset <= position < end]:
                segment.bytes_left += sum(map(_size, segment.entries.pop(namespace).values()))

    def clear(self) -> None:
        for segment in (self._written, *self._segments):
            segment.pop_all()


class CacheSegment:
    """One partition of the entry cache: entries by namespace and key, in insertion order."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = self.bytes_left = bytes_max
        self.entries: defaultdict[int, dict[bytes, Entry]] = defaultdict(dict)

    def add(self, namespace: int, entry: Entry) -> None:
        entries = self.entries[namespace]
        replaced = entries.get(entry.key)
        entries[entry.key] = entry
        self.bytes_left -= (
            _size(entry) if replaced is None else len(entry.value or b"") - len(replaced.value or b"")
        )

    def discard(self, namespace: int, key: bytes) -> None:
        if (entry := self.entries[namespace].pop(key, None)) is not None:
            self.bytes_left += _size(entry)

    def evict(self) -> None:
        """Remove the oldest entries of each namespace from this segment."""
        for namespace, entries in list(self.entries.items()):
            for key in list(islice(entries, len(entries) // EVICTION_DIVISOR + 1)):
                self.bytes_left += _size(entries.pop(key))
            if not entries:
                del self.entries[namespace]

    def pop_all(self) -> dict[int, dict[bytes, Entry]]:
        taken = self.entries
        self.entries = defaultdict(dict)
        self.bytes_left = self._bytes_max
        return taken


def _size(entry: Entry) -> int:
    return ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"")

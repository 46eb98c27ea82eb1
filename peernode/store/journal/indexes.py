"""In-memory counterparts of the database's indexes (schema.py), for the entries that are only in the journal.

An index is built by the first scan that needs it, and brought up to date by later scans. Writes therefore pay
nothing for indexes that are not read.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple

from peernode.protocol.clock import timestamp_ms
from peernode.protocol.collections.layout import GROUP_BYTES, POSITION_BYTES
from peernode.protocol.core.rows import Entry
from peernode.protocol.expiry_encoding import COUNTER_REFRESHES_MIN, DELETED_MS, TIME_MS_MAX
from peernode.protocol.keepalive_hook import ProgressReporter

from ..changes import KeyspaceChanges

Position = Any
"""A sort key: the entry's key, or a tuple that ends with it. A prefix of such a tuple can bound a range."""

RESORT_DIVISOR = 32
"""An index is sorted again if more than one in this many keys have moved. Fewer are moved one by one."""
KEYS_PER_REPORT = 512
"""The number of keys that an index takes in between two progress reports."""


class Index(NamedTuple):
    """Defines which entries an index has, and how it orders them."""

    includes: Callable[[Entry], object]
    position: Callable[[Entry], Position]


BY_KEY = Index(bool, attrgetter("key"))
BY_DOT = Index(bool, attrgetter("node", "lineage", "seq", "key"))
BY_EXPIRY = Index(attrgetter("expires_ms"), attrgetter("expires_ms", "key"))
PRESENT = Index(
    lambda entry: (entry.value is not None or entry.is_versioned) and entry.expires_ms != DELETED_MS,
    attrgetter("key"),
)
MEMBERS = Index(
    lambda entry: entry.value is not None,
    lambda entry: (entry.key[:GROUP_BYTES], (entry.value or b"")[:POSITION_BYTES], entry.key),
)
TOMBSTONES = Index(
    lambda entry: (
        entry.value is None or (entry.refreshes >= COUNTER_REFRESHES_MIN and entry.expires_ms <= TIME_MS_MAX)
    ),
    lambda entry: (max(timestamp_ms(entry.hlc), entry.expires_ms), entry.key),
)


class SortedEntries:
    """One index over the entries in `rows`. The owner of `rows` adds each key that it changes to `changed`."""

    def __init__(self, index: Index, rows: KeyspaceChanges, progress: ProgressReporter) -> None:
        self._index = index
        self._rows = rows
        self._progress = progress
        self._positions: dict[bytes, Position] = {}
        self._keys: list[bytes] = []
        self.changed = dict(rows)

    def between(self, low: Position, high: Position | None, *, descending: bool) -> Iterator[Entry]:
        """Return the entries with low <= position < high. The iterator is valid until `rows` changes."""
        if self.changed:
            self._catch_up()
        keys, position = self._keys, self._positions.__getitem__
        end = len(keys) if high is None else bisect_left(keys, high, key=position)
        span = range(bisect_left(keys, low, key=position), end)
        return filter(None, map(self._rows.get, map(keys.__getitem__, span[::-1] if descending else span)))

    def _catch_up(self) -> None:
        (includes, position), positions = self._index, self._positions
        changed, self.changed = self.changed, {}
        entries = filter(None, self._progress.track(changed.values(), KEYS_PER_REPORT))
        current = {entry.key: position(entry) for entry in filter(includes, entries)}
        self._remove([key for key in changed.keys() & positions.keys() if positions[key] != current.get(key)])
        added = [key for key in current if key not in positions]
        positions |= current
        if len(added) * RESORT_DIVISOR > len(self._keys):
            self._keys += added
            self._progress.report()
            self._keys.sort(key=positions.__getitem__)
        else:
            for key in self._progress.track(added, KEYS_PER_REPORT):
                insort(self._keys, key, key=positions.__getitem__)

    def _remove(self, keys: list[bytes]) -> None:
        positions, are_many = self._positions, len(keys) * RESORT_DIVISOR > len(self._keys)
        for key in self._progress.track(keys, KEYS_PER_REPORT):
            if not are_many:
                del self._keys[bisect_left(self._keys, positions[key], key=positions.__getitem__)]
            del positions[key]
        if are_many:
            self._keys = [key for key in self._keys if key in positions]

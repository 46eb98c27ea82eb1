"""The main thread's copy of the journaled changes to one store, which reads combine with the rows in SQLite.

There is one layer for each journal segment. A key in a layer *shadows* that key in older layers and in the
database. A layer is removed only after SQLite has committed its segment. Until then both may have the same rows,
which gives the same result.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator

from peernode.protocol.core.rows import Entry
from peernode.protocol.keepalive_hook import ITEMS_PER_REPORT, ProgressReporter
from peernode.protocol.types import FullKey

from ...limits import JOURNAL_ROW_BYTES, JOURNAL_SKIPPED_ROWS_MAX
from ..changes import KeyspaceChanges, StoreChanges
from .indexes import BY_KEY, Index, Position, SortedEntries


class Layer:
    """The changes that one journal segment makes to one store, with their indexes."""

    def __init__(self, segment: int, progress: ProgressReporter) -> None:
        self.segment = segment
        self.changes = StoreChanges()
        self._progress = progress
        self._indexes: dict[int, dict[Index, SortedEntries]] = {}
        self._written_count = 0

    @property
    def estimated_bytes(self) -> int:
        """The space that the entries would take in the database, if all were new and had the average size."""
        row_bytes = JOURNAL_ROW_BYTES + self.changes.size // max(1, self._written_count)
        return row_bytes * sum(map(len, self.changes.entries.values()))

    def update(self, later: StoreChanges) -> None:
        self.changes.update(later)
        for keyspace, rows in later.entries.items():
            self._written_count += len(rows)
            for entries in self._indexes.get(keyspace, {}).values():
                entries.changed |= rows

    def sorted_entries(self, keyspace: int, index: Index) -> SortedEntries:
        indexes = self._indexes.setdefault(keyspace, {})
        if index not in indexes:
            indexes[index] = SortedEntries(index, self.changes.entries[keyspace], self._progress)
        return indexes[index]


class Overlay:
    """The layers of one store. `on_slow_scans` is called when scans have skipped many shadowed rows."""

    def __init__(self, on_slow_scans: Callable[[], None], progress: ProgressReporter) -> None:
        self.layers: list[Layer] = []
        """The layers, newest first."""
        self.rows: dict[int, list[KeyspaceChanges]] = {}
        """For each keyspace with journaled entries, those of each layer that has some, newest first."""
        self._on_slow_scans, self._progress = on_slow_scans, progress
        self._skipped_count = 0

    def add(self, segment: int, changes: StoreChanges) -> None:
        """Add changes that are durable in the journal segment with this number."""
        if not self.layers or self.layers[0].segment != segment:
            self.layers.insert(0, Layer(segment, self._progress))
        entries = self.layers[0].changes.entries
        for keyspace in changes.entries:
            if keyspace not in entries:
                self.rows.setdefault(keyspace, []).insert(0, entries[keyspace])
        self.layers[0].update(changes)

    def discard(self, segment: int) -> None:
        """Remove the layers of the segments up to this one, which the database now contains."""
        while self.layers and self.layers[-1].segment <= segment:
            for keyspace in self.layers.pop().changes.entries:
                self.rows[keyspace].pop()
                if not self.rows[keyspace]:
                    del self.rows[keyspace]
        self._skipped_count = 0

    @property
    def changes(self) -> list[StoreChanges]:
        """The changes of each layer, oldest first."""
        return [layer.changes for layer in reversed(self.layers)]

    @property
    def key_count(self) -> int:
        """The number of journaled keys. A key counts once for each layer that has it."""
        return sum(len(rows) for layers in self.rows.values() for rows in layers)

    def find(self, keyspace: int, key: bytes) -> KeyspaceChanges | None:
        """Return the newest changes that include the key, or None if its row in the database is current."""
        for rows in self.rows.get(keyspace, ()):
            if key in rows:
                return rows
        return None

    def of_keyspace(self, keyspace: int) -> KeyspaceChanges:
        """Return a copy of the current journaled entries of a keyspace."""
        return {key: entry for rows in reversed(self.rows.get(keyspace, ())) for key, entry in rows.items()}

    def select(
        self,
        index: Index,
        keyspace: int | None,
        low: Position,
        high: Position | None = None,
        *,
        descending: bool = False,
    ) -> Iterator[Entry]:
        """Yield the current journaled entries with low <= position < high, of one keyspace or of all."""
        ranges = [
            layer.sorted_entries(keyspace_id, index).between(low, high, descending=descending)
            for layer in self.layers
            for keyspace_id in (layer.changes.entries if keyspace is None else (keyspace,))
            if keyspace_id in layer.changes.entries
        ]
        entries = (
            ranges[0] if len(ranges) == 1 else heapq.merge(*ranges, key=index.position, reverse=descending)
        )
        yield from entries if len(self.layers) == 1 else self._current(entries)

    def entries_after(self, full_key: FullKey) -> Iterator[Entry]:
        """Yield the current journaled entries after `full_key`, in (keyspace, key) order."""
        first, after = full_key
        for keyspace in sorted(keyspace_id for keyspace_id in self.rows if keyspace_id >= first):
            yield from self.select(BY_KEY, keyspace, after + b"\0" if keyspace == first else b"")

    def skips(self, keyspace: int, key: bytes) -> bool:
        """Return whether a scan must skip the key's row in the database, and count the row if so."""
        if is_shadowed := self.find(keyspace, key) is not None:
            self.record_skip()
        return is_shadowed

    def record_skip(self) -> None:
        """Count a shadowed row that a scan had to skip.

        A scan may skip as many rows as the journal holds before it returns one, so it reports its progress here.
        """
        self._skipped_count += 1
        if self._skipped_count % ITEMS_PER_REPORT == 0:
            self._progress.report()
        if self._skipped_count % JOURNAL_SKIPPED_ROWS_MAX == 0 and self._skipped_count > 2 * self.key_count:
            self._on_slow_scans()

    def _current(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        previous = None
        for entry in entries:
            rows = self.find(entry.keyspace, entry.key)
            if rows is not None and rows[entry.key] is entry and entry is not previous:
                yield (previous := entry)
            else:
                self.record_skip()


def interleave[Row](
    rows: Iterator[Row],
    row_position: Callable[[Row], Position],
    journaled: Iterator[Entry],
    position: Callable[[Entry], Position],
    *,
    descending: bool = False,
) -> Iterator[Row | Entry]:
    """Merge sorted database rows, including shadowed ones, with sorted journaled entries."""
    row = next(rows, None)
    for entry in journaled:
        entry_position = position(entry)
        while row is not None:
            try:
                if (entry_position < row_position(row)) != descending:
                    break
            except TypeError:
                pass  # corruption has changed the type of a column, so the row keeps its place among the rows
            yield row
            row = next(rows, None)
        yield entry
    if row is not None:
        yield row
        yield from rows

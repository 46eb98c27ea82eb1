"""Remembers the writes that a store has held and has replaced, although its version vector does not cover them.

A node recognizes a write whose delete it has purged by covering the write's dot (write_provenance.py). An entry from
a sync session that never finished is not covered. If it is deleted and the tombstone is purged, its returning author
offers it again, and it would pass for a write that no node has seen. The dot is therefore stored in the commit that
replaces the entry, and is kept until the version vector covers it.

The dots are not held in memory, and each takes less disk space than its entry did, so their number needs no limit.
"""

from collections.abc import Callable

from ..collections.layout import is_converted, row_kind
from ..core.rows import Entry
from ..core.turn import Turn
from ..keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from .entry import is_zero_based_counter
from .gc_horizon import GcHorizons
from .observers import MergeObserver
from .record_table import RecordTable
from .store import Origin, Store
from .version_vector import VersionVector
from .write_provenance import SourceIndex, is_copy, original_dot, pack_source

UNCOVERED_WRITE_RECORD = "uncovered"


class UncoveredWrites(MergeObserver):
    """Stores the dots of the writes that one store has replaced before its version vector covered them.

    It tracks the writes to `lww` keys, to collections and to the placeholders of keys with siblings. That includes
    those of an unknown keyspace, whose name may be among the writes that are missing.
    """

    def __init__(
        self, store: Store, versions: VersionVector, horizons: GcHorizons, has_voters: Callable[[int], bool]
    ) -> None:
        self._store = store
        self._versions = versions
        self._horizons = horizons
        self._has_voters = has_voters
        self._sources = SourceIndex()
        self.dots = RecordTable(store, UNCOVERED_WRITE_RECORD, lambda dot, _: self._is_covered(dot))

    def includes(self, entry: Entry) -> bool:
        """Return whether this store has replaced the write whose value `entry` carries, without covering it.

        A counter that was created by increments alone does not count as a write (see kv/counters/stranded.py). A copy
        of such a counter does count, even if its write is covered, because no other rule detects that copy.
        """
        if entry.refreshed_hlc and is_zero_based_counter(entry):
            dot = original_dot(entry) if is_copy(entry) else b""
            return bool(dot) and (self._is_covered(dot) or self.dots.get(dot) is not None)
        if self.dots.is_empty or not self._is_tracked(entry):
            return False
        if not any(self.dots.get(dot) is not None for dot in (_dot_of(entry), original_dot(entry))):
            return False
        return not self._horizons.collection_rules.keeps_live_members(entry)

    def seqs(self, origin: Origin, after_seq: int, limit: int) -> list[int]:
        """Return what `Store.seqs` does, including the sequence numbers of the writes that were replaced."""
        tag = pack_source(origin, 0)
        dots = self._store.records_after(UNCOVERED_WRITE_RECORD, tag + after_seq.to_bytes(8, "big"), limit)
        replaced = (int.from_bytes(dot.removeprefix(tag), "big") for dot in dots if dot.startswith(tag))
        return sorted({*replaced, *self._store.seqs(origin, after_seq, limit)})[:limit]

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        self._remember(old)

    def on_replaced(self, entry: Entry, current: Entry) -> None:
        self._remember(current)

    def end_turn(self, turn: Turn) -> None:
        self.dots.stage(turn)

    def _remember(self, entry: Entry) -> None:
        is_own = entry.origin == self._versions.origin  # a batch of local writes is covered only at its end
        if not entry.source and (is_own or entry.seq <= self._versions.staged_head(entry.origin)):
            return
        if self._is_tracked(entry) and (dot := _dot_of(entry)) and not self._is_covered(dot):
            self.dots.put(dot, b"")

    def _is_tracked(self, entry: Entry) -> bool:
        if entry.value is None or entry.is_deleted_counter:
            return False
        if entry.keyspace in INTERNAL_KEYSPACES:
            return entry.keyspace == MEMBERS_KEYSPACE
        return not self._has_voters(entry.keyspace)

    def _is_covered(self, dot: bytes) -> bool:
        coverage = self._versions.staged_coverage
        return any(coverage[origin].covers(seq) for origin, seq in self._sources.unpack(dot, coverage))


def _dot_of(entry: Entry) -> bytes:
    """Return the packed dot under which the write of `entry` is remembered.

    That is the dot of the client's original write. A TTL row or a converted row uses its own dot instead, because its
    source is a write to another key, which this store may never have had.
    """
    is_derived = entry.keyspace == MEMBERS_KEYSPACE and (row_kind(entry.key) is None or is_converted(entry))
    return pack_source(entry.origin, entry.seq) if is_derived else original_dot(entry)

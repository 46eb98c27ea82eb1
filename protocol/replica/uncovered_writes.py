"""Remembers the writes that a store has held and has replaced, although its version vector does not cover them.

A node recognizes a write whose delete it has purged by covering the write's dot (write_provenance.py). An entry from
a sync session that never finished is not covered. If it is deleted and the tombstone is purged, its returning author
offers it again, and it would pass for a write that no node has seen. The dot is therefore stored in the commit that
replaces the entry, and is kept until the version vector covers it.
"""

from __future__ import annotations

from collections.abc import Callable

from ..core.rows import Entry, RecordRow
from ..core.turn import Turn
from ..limits import UNCOVERED_WRITES_MAX
from .observers import MergeObserver
from .store import Store
from .version_vector import VersionVector
from .write_provenance import SourceIndex, original_dot

UNCOVERED_WRITE_RECORD = "uncovered"


class UncoveredWrites(MergeObserver):
    """The packed dots of such writes in the `lww` keyspaces of one store. It is also the GC task that drops them."""

    interval_ages = 1.0

    def __init__(self, store: Store, versions: VersionVector, is_lww: Callable[[int], bool]) -> None:
        self._store = store
        self._versions = versions
        self._is_lww = is_lww
        self._sources = SourceIndex()
        self._dots = set(store.records(UNCOVERED_WRITE_RECORD))
        self._unstaged: list[bytes] = []
        self._unchecked: list[bytes] = []
        """The dots that the running GC pass has yet to compare with the version vector."""

    def includes(self, entry: Entry) -> bool:
        """Return whether this store has replaced the write whose value `entry` carries, without covering it."""
        return bool(self._dots) and not entry.is_counter and original_dot(entry) in self._dots

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        self._remember(old)

    def on_replaced(self, entry: Entry, current: Entry) -> None:
        self._remember(current)

    def end_turn(self, turn: Turn) -> None:
        while self._unstaged:
            turn.stage(RecordRow(UNCOVERED_WRITE_RECORD, self._unstaged.pop(), b""))

    def on_commit_failed(self) -> None:
        """Forget the dots that were not stored, because their entries may never have been durable."""
        if self._dots:
            self._dots, self._unstaged = set(self._store.records(UNCOVERED_WRITE_RECORD)), []

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        self._unchecked = self._unchecked or sorted(self._dots)
        for _ in range(min(rows_max, len(self._unchecked))):
            if self._is_covered(dot := self._unchecked.pop()):
                self._dots.discard(dot)
                turn.stage(RecordRow(UNCOVERED_WRITE_RECORD, dot, None))
        return not self._unchecked

    def _remember(self, entry: Entry) -> None:
        if not entry.source and entry.seq <= self._versions.staged_head(entry.origin):
            return
        if entry.value is None or entry.is_counter or not self._is_lww(entry.keyspace):
            return
        dot = original_dot(entry)
        is_new = dot and dot not in self._dots and not self._is_covered(dot)
        if is_new and len(self._dots) < UNCOVERED_WRITES_MAX:
            self._dots.add(dot)
            self._unstaged.append(dot)

    def _is_covered(self, dot: bytes) -> bool:
        coverage = self._versions.staged_coverage
        return any(coverage[origin].covers(seq) for origin, seq in self._sources.unpack(dot, coverage))

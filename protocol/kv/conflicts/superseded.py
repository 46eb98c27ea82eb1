"""Remembers the versions that a removed version row has superseded, until the version vector covers them.

A covered write is never merged again, and a manifest removes it from a node that still has it. Neither holds for a
write whose author has disappeared before this node had all its writes. If that author returned after the key was
purged, the version would be a sibling again. Such a version is therefore deleted when it arrives. The same is done
with the erased form of a covered version (erasure.py), which has a sequence number of its own.

    key   = the key of the version row
    value = u64, the highest counter of that row that is superseded, and u64, its rank, if this store has had it

If this store has had a recorded version, its version vector may come to cover that version without receiving it
again. A peer that has never had the version would still take it for new. When the record is deleted, a tombstone for
the row is therefore written once more.
"""

from collections.abc import Iterable

from ...core.component import Component
from ...core.rows import Entry
from ...core.turn import Turn
from ...errors import RequestError
from ...keyspaces.definitions import SIBLINGS_KEYSPACE
from ...replica.messages import Horizon
from ...replica.record_table import RecordTable
from ...replica.replica import Replica
from ...replica.store import Store
from ...types import CommitNumber
from .row_names import RowAuthors
from .siblings import ROW_PREFIX_BYTES, KeyVersion, KeyVersions, decode

SUPERSEDED_VERSION_RECORD = "superseded"


class SupersededVersions(Component):
    """Remembers the superseded versions that may still arrive at one store after their key's rows are gone."""

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica = replica
        self._authors = RowAuthors()
        self.counters = RecordTable(store, SUPERSEDED_VERSION_RECORD, self._is_obsolete, self._delete_again)

    def includes(self, row: Entry) -> bool:
        """Return whether a version row from a peer is known to be superseded."""
        if (self.counters.is_empty and not row.refreshes) or (version := decode(row)) is None:
            return False
        return version.counter <= self._counter_of(row.key) or self._is_late_erasure(row, version)

    def remember(self, turn: Turn, prefix: bytes, removed: Iterable[Entry], versions: KeyVersions) -> None:
        """Record the versions in the `removed` rows of a key, and those in their contexts, unless they are covered.

        `versions` are those of the key before the removal.
        """
        had = {*versions.deleted, *(version.name for version in versions.all)}
        versions_and_ranks = [(version, row.value_hlc) for row in removed if (version := decode(row))]
        ranks = {
            (version.name, version.counter): rank.to_bytes(8, "big") for version, rank in versions_and_ranks
        }
        for version, _ in versions_and_ranks:
            for name, counter in (version.seen | {version.name: version.counter}).items():
                is_covered = self._is_covered(name, counter, if_unknown=name in had)
                if not is_covered and counter > self._counter_of(prefix + name):
                    self.counters.put(
                        prefix + name, counter.to_bytes(8, "big") + ranks.get((name, counter), b"")
                    )
                    # The delete of an arriving version ranks above the horizon, so there has to be one.
                    self._replica.advance_gc_horizon(turn, {}, [Horizon(SIBLINGS_KEYSPACE, 0, 0)])
        self.counters.stage(turn)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        self.counters.on_durable(commit_number)

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        self.counters.on_commit_failed()

    def _is_late_erasure(self, row: Entry, version: KeyVersion) -> bool:
        """Return whether `row` erases a version that this store has had, and has purged before `row` arrived."""
        is_erasure = row.refreshes and version.entry.value is None and version.original is None
        if not (is_erasure and SIBLINGS_KEYSPACE in self._replica.horizons.by_keyspace):
            return False
        is_absent = self._replica.newest_or_error((SIBLINGS_KEYSPACE, row.key)) is None
        return is_absent and self._is_covered(version.name, version.counter, if_unknown=False)

    def _counter_of(self, row_key: bytes) -> int:
        return int.from_bytes((self.counters.get(row_key) or b"")[:8], "big")

    def _is_obsolete(self, row_key: bytes, record: bytes) -> bool:
        return self._is_covered(
            row_key[ROW_PREFIX_BYTES:], int.from_bytes(record[:8], "big"), if_unknown=False
        )

    def _delete_again(self, turn: Turn, row_key: bytes, record: bytes) -> None:
        full_key, rank = (SIBLINGS_KEYSPACE, row_key), int.from_bytes(record[8:], "big")
        if rank and self._replica.newest_or_error(full_key) is None:
            self._replica.put(turn, full_key, None, 0, rank)

    def _is_covered(self, name: bytes, counter: int, *, if_unknown: bool) -> bool:
        """Return whether the version vector covers the version with this row name and counter.

        `if_unknown` is the result for a name without a known author.
        """
        vector = self._replica.versions.vector
        authors = self._authors.of(name, vector)
        return all(counter <= vector[author] for author in authors) if authors else if_unknown

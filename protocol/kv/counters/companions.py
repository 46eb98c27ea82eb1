"""Tells replication which entries of a counter must be stored in one commit.

A counter's value is a sum over its entry and its rows (layout.py). With only some of them, a node would read a value
that the counter never had: the base of a set plus the increments that it has cancelled, or the former base without
them. If the writer then died, that value would stay. A sync session therefore sends the entry and its *companions*,
the rows, in one chunk (replica/snapshot_scan.py), and a pushed batch is merged only in order (antientropy/push.py).

An ordinary value over a former counter needs the rows that cancel the old increments (reset rows) too, or the next
increment would revive those. Its author repeats those of other nodes that a member lacks (reset.py), so a sync
session reaches them first.
"""

from collections.abc import Iterable

from ...core.rows import Entry
from ...keyspaces.definitions import COUNTERS_KEYSPACE
from ...replica.messages import Batch
from ...replica.store import CorruptRow, Store
from ...types import NodeId
from .layout import counter_of, counter_prefix, increment_key, shares_in


class CounterCompanions:
    """Tells replication which rows belong to a counter, so that they reach a peer together with its entry."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def owner(self, entry: Entry) -> Entry | None:
        if entry.keyspace != COUNTERS_KEYSPACE:
            return entry if entry.is_counter else None
        try:
            counter = counter_of(entry)
            return counter and self._store.get(counter.keyspace, counter.key)
        except CorruptRow:
            return None

    def rows(self, owner: Entry) -> Iterable[Entry]:
        return self._store.scan(COUNTERS_KEYSPACE, counter_prefix(owner), None, corrupt=[])

    def involves_counter(self, entries: list[Entry]) -> bool:
        if any(entry.keyspace == COUNTERS_KEYSPACE or entry.is_counter for entry in entries):
            return True
        has_counters = any(self._store.scan_present(COUNTERS_KEYSPACE, b"", None, 0, []))
        return has_counters and any(
            share.has_increments for entry in entries for share in shares_in(self.rows(entry))
        )

    def is_partial(self, author: NodeId, batch: Batch) -> bool:
        if not batch.refreshes:  # each reset row is a refresh
            return False
        entries = batch.entries(author)
        resets = (
            entry
            for entry in entries
            if entry.keyspace == COUNTERS_KEYSPACE and entry.key != increment_key(entry.key)
        )
        owners = {(entry.keyspace, entry.key) for entry in map(counter_of, resets) if entry is not None}
        return bool(owners and owners - {(entry.keyspace, entry.key) for entry in entries})

"""The net effect of a series of staged rows, in which only the last change to each key remains.

A group commit, a journal segment and a SQLite transaction are all described by one `Changes`.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import assert_never

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import (
    DroppedRow,
    Entry,
    HeadRow,
    MetaRow,
    PurgeReplica,
    RecordRow,
    ReplicaRow,
    RowBlock,
    ShardRows,
    StoreRow,
)
from peernode.protocol.keyspaces.definitions import CONFLICT_LOG_KEYSPACE, SYSTEM_KEYSPACE
from peernode.protocol.replica.store import Origin

from .tables import ROOT

KeyspaceChanges = dict[bytes, Entry | None]
"""The new entry of each changed key of one keyspace. None means that the entry was dropped."""


class StoreChanges:
    """The changes to the root store or to one shard replica. Only the root store has `replicas`."""

    __slots__ = ("entries", "heads", "metadata", "records", "replicas", "size")

    def __init__(self) -> None:
        self.entries: defaultdict[int, KeyspaceChanges] = defaultdict(dict)
        self.heads: dict[Origin, HeadRow] = {}
        self.metadata: dict[str, bytes] = {}
        self.records: defaultdict[str, dict[bytes, bytes | None]] = defaultdict(dict)
        self.replicas: dict[int, ReplicaRow] = {}
        self.size = 0
        """The total length of the values that were added, including replaced ones."""

    def update(self, later: StoreChanges) -> None:
        for keyspace, entries in later.entries.items():
            self.entries[keyspace] |= entries
        for kind, records in later.records.items():
            self.records[kind] |= records
        self.heads |= later.heads
        self.metadata |= later.metadata
        self.replicas |= later.replicas
        self.size += later.size


class Changes:
    """The changes to all stores of a node. `blocks` are inserted first, and `purges` are performed last."""

    def __init__(self, stages: Iterable[Stage] = ()) -> None:
        self.stores: defaultdict[int, StoreChanges] = defaultdict(StoreChanges)
        self.blocks: list[RowBlock] = []
        """Snapshot blocks for the root store, which bypass the journal. Those for a shard become entries."""
        self.purges: list[PurgeReplica] = []
        self.row_count = 0
        """The number of rows that were added or may be purged, including those that later rows have replaced."""
        self.size = 0
        """The total length of the values of these rows, in bytes."""
        self.deleted_count = 0
        """The number of tombstones and dropped entries among these rows."""
        self.erases = False
        """Whether one of these rows deletes a record of the history or the conflict log before it expires."""
        self.may_expire = False
        """Whether one of these values may have a TTL."""
        self.only_removes = False
        """Whether all of the users' values serve requests that only remove data. `CommitGroup` sets it."""
        for stage in stages:
            self.add(stage.rows)

    def adds_user_data(self) -> bool:
        """Return whether a value is written outside the system keyspace, other than to record a removal."""
        if self.blocks or self.only_removes:
            return bool(self.blocks)
        return any(
            entry is not None and entry.value is not None
            for store in self.stores.values()
            for keyspace, entries in store.entries.items()
            if keyspace != SYSTEM_KEYSPACE
            for entry in entries.values()
        )

    def add(self, rows: tuple[StoreRow, ...], replica: int = ROOT) -> None:
        """Add staged rows of the store with the number `replica`."""
        store = self.stores[replica]
        entries, size = store.entries, 0
        for row in rows:
            if isinstance(row, Entry):
                entries[row.keyspace][row.key] = row
                if row.value is None:
                    self.deleted_count += 1
                    if row.keyspace == CONFLICT_LOG_KEYSPACE and not row.expires_ms:
                        self.erases = True
                else:
                    size += len(row.value)
                    if row.expires_ms:
                        self.may_expire = True
            elif isinstance(row, MetaRow):
                store.metadata[row.name] = row.value
            elif isinstance(row, HeadRow):
                store.heads[row.node, row.lineage] = row
            elif isinstance(row, RecordRow):
                store.records[row.kind][row.key] = row.value
            elif isinstance(row, DroppedRow):
                entries[row.keyspace][row.key] = None
                self.deleted_count += 1
            elif isinstance(row, ShardRows):
                assert row.replica != ROOT, "shard replicas are numbered from 1"
                self.add(row.rows, row.replica)
            elif isinstance(row, RowBlock):
                self._add_block(row, replica)
            elif isinstance(row, ReplicaRow):
                store.replicas[row.number] = row
            elif isinstance(row, PurgeReplica):
                self.purges.append(row)
                self.row_count += row.rows_max
            else:
                assert_never(row)
        store.size += size
        self.size += size
        self.row_count += len(rows)

    def update(self, later: Changes) -> None:
        """Add the changes that follow these. `later` is neither modified nor kept."""
        for replica, store in later.stores.items():
            self.stores[replica].update(store)
        self.blocks += later.blocks
        self.purges += later.purges
        self.row_count += later.row_count
        self.deleted_count += later.deleted_count
        self.erases |= later.erases
        self.may_expire |= later.may_expire
        self.size += later.size

    def _add_block(self, block: RowBlock, replica: int) -> None:
        if replica == ROOT:
            self.blocks.append(block)
        else:  # a node that fills a shard also serves clients, whose commits must not wait for SQLite
            self.stores[replica].entries[block.keyspace].update(zip(block.keys, block.entries(), strict=True))
            self.may_expire = True
        self.size += block.size
        self.row_count += len(block.keys)

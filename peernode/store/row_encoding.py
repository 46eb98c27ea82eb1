"""Converts staged rows into SQLite parameters, in the main thread.

In that thread the entries are still in the CPU cache. The store thread would also have to wait for the GIL to run
this Python code, while SQLite could be working.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import astuple

from peernode.protocol.core.effects import (
    DroppedRow,
    Entry,
    HeadRow,
    MetaRow,
    PurgeReplica,
    RecordRow,
    ReplicaRow,
    RowBlock,
    ShardRows,
    Stage,
    StoreRow,
)
from peernode.protocol.replica.store import Origin
from peernode.protocol.types import FullKey

from .schema import entry_checksum
from .tables import ROOT

Columns = tuple[int, bytes, int, int, int, int, int, bytes | None, int, bytes]
"""The column values of one entry, in the order of `ENTRY_COLUMNS`."""
KEY: Final = 1
EXPIRES: Final = 5
CHECKSUM: Final = 6
VALUE: Final = 7


class OriginIds:
    """The integer ids of one store's origins (writers). `stored_ids` has those that are already in the database."""

    def __init__(self, stored_ids: dict[Origin, int]) -> None:
        self.ids = stored_ids
        self.new: list[Origin] = []
        """The origins that were assigned an id since startup, in order of id.

        The store thread reads this list and `ids`, which is safe because both only grow.
        """
        self.stored_count = 0
        """How many of `new` are in the database. Only the store thread uses it."""
        self._last_id = max(stored_ids.values(), default=0)

    def assign(self, origin: Origin) -> int:
        self._last_id = self.ids[origin] = self._last_id + 1
        self.new.append(origin)
        return self._last_id


class PreparedBlock(msgspec.Struct, frozen=True):
    """A block of a snapshot, and the id that each of its origins has in the store."""

    rows: RowBlock
    origin_ids: list[int]


class PreparedRows(msgspec.Struct, frozen=True):
    """Staged rows of one store, grouped by kind. `dropped` is deleted first, then `entries` are stored.

    `new_origin_count` is the length of `origins.new` after these rows were prepared.
    """

    replica: int
    entries: dict[FullKey, Columns]
    dropped: list[FullKey]
    other_rows: list[HeadRow | MetaRow | RecordRow | PreparedBlock]
    origins: OriginIds
    new_origin_count: int


class PreparedStage(Stage, frozen=True, kw_only=True):
    """A staged commit with its rows grouped by store.

    `size` is the total bytes of the values, and `row_count` the most rows that the commit writes or purges.
    """

    parts: list[PreparedRows | ReplicaRow | PurgeReplica]
    size: int
    row_count: int


class StagePreparer:
    """Converts staged commits for SQLite. `origins` has the origin ids of each store, by replica number."""

    def __init__(self, origins: dict[int, OriginIds]) -> None:
        self._origins = origins

    def prepare(self, stage: Stage) -> PreparedStage:
        parts: list[PreparedRows | ReplicaRow | PurgeReplica] = []
        size, row_count = self._prepare_rows(ROOT, stage.rows, parts)
        return PreparedStage(*astuple(stage), parts=parts, size=size, row_count=row_count)

    def forget(self, replica: int) -> None:
        """Release the origin ids of a purged replica. Safe in any thread, since the replica gets no more rows."""
        self._origins.pop(replica, None)

    def _prepare_rows(
        self, replica: int, rows: tuple[StoreRow, ...], parts: list[PreparedRows | ReplicaRow | PurgeReplica]
    ) -> tuple[int, int]:
        """Append the converted rows to `parts`, and return (bytes of values, number of rows)."""
        origins = self._origins.get(replica) or self._origins.setdefault(replica, OriginIds({}))
        entries: dict[FullKey, Columns] = {}
        dropped: list[FullKey] = []
        other_rows: list[HeadRow | MetaRow | RecordRow | PreparedBlock] = []
        size, row_count, origin_ids = 0, len(rows), origins.ids
        for row in rows:
            if isinstance(row, Entry):
                keyspace, key, hlc, node, lineage, seq, value, expires_ms, renews, source = astuple(row)
                origin_id = origin_ids.get((node, lineage)) or origins.assign((node, lineage))
                checksum = replica ^ entry_checksum(
                    keyspace, key, node, lineage, seq, hlc, expires_ms, value, renews, source
                )
                columns = keyspace, key, origin_id, seq, hlc, expires_ms, checksum, value, renews, source
                entries[keyspace, key] = columns
                size += len(value) if value else 0
            elif isinstance(row, DroppedRow):
                entries.pop((row.keyspace, row.key), None)
                dropped.append((row.keyspace, row.key))
            elif isinstance(row, (HeadRow, MetaRow, RecordRow)):
                other_rows.append(row)
                if isinstance(row, HeadRow) and (row.node, row.lineage) not in origin_ids:
                    origins.assign((row.node, row.lineage))
            elif isinstance(row, RowBlock):
                other_rows.append(
                    PreparedBlock(row, [origin_ids.get(it) or origins.assign(it) for it in row.origins])
                )
                size, row_count = size + row.size, row_count + len(row.keys)
            elif isinstance(row, ShardRows):
                assert row.replica != ROOT, "shard replicas are numbered from 1"
                shard_size, shard_row_count = self._prepare_rows(row.replica, row.rows, parts)
                size, row_count = size + shard_size, row_count + shard_row_count
            else:
                parts.append(row)
                row_count += row.rows_max if isinstance(row, PurgeReplica) else 0
        parts.append(PreparedRows(replica, entries, dropped, other_rows, origins, len(origins.new)))
        return size, row_count

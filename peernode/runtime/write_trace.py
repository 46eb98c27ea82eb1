"""A bounded in-memory history of recent entries on this node, without their values, for `peernode trace`.

It is written on every commit and rarely read. The entries of a commit are therefore packed into one byte string,
and found by substring search.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Literal, NamedTuple

import msgspec

from peernode.protocol.core.effects import EntriesFetched, EntrySuperseded, Stage
from peernode.protocol.core.rows import DroppedRow, Entry, ShardRows, StoreRow
from peernode.protocol.types import NodeId

from ..limits import TRACE_BYTES_MAX

BATCH_OVERHEAD_BYTES = 150
"""The memory that one batch of trace records takes in addition to its packed entries."""

TraceAction = Literal["stored", "fetched", "lost", "dropped"]


class TraceRecord(NamedTuple):
    """One step in the history of an entry: it was stored, fetched, superseded ("lost") or dropped.

    `cause` is the peer that it was fetched from, or the entry that superseded it. For a dropped entry, only the key
    is known.
    """

    at_ms: int
    action: TraceAction
    entry: Entry
    cause: NodeId | Entry | None


class WriteTrace:
    """A bounded history of the entries that this node recently stored, fetched, superseded or dropped.

    `time_ms` returns cluster time, so that the traces of several nodes are comparable. While `is_joining()` is true
    and the history is full, nothing is recorded, because the following rows would evict it anyway.
    """

    def __init__(
        self,
        node_id: NodeId,
        time_ms: Callable[[], int],
        is_joining: Callable[[], bool],
        bytes_max: int = TRACE_BYTES_MAX,
    ) -> None:
        self._bytes_max = bytes_max
        self._node_id = node_id
        self._time_ms = time_ms
        self._is_joining = is_joining
        self._batches: deque[tuple[int, TraceAction, bytes, NodeId | None]] = deque()
        self._bytes, self._is_full = 0, False
        self.since_ms = time_ms()
        """The time since which the history is complete."""
        self.stored_count = 0
        """The number of entries stored since the daemon started."""

    def on_durable(self, stages: Iterable[Stage]) -> None:
        for stage in stages:
            self._record_rows(stage.rows)

    def _record_rows(self, rows: tuple[StoreRow, ...]) -> None:
        if entries := [row for row in rows if type(row) is Entry]:
            self.stored_count += len(entries)
            self._record("stored", entries)
        others = [row for row in rows if type(row) is not Entry]
        if dropped := [row for row in others if type(row) is DroppedRow]:
            self._record(
                "dropped", [Entry(row.keyspace, row.key, 0, self._node_id, 0, 0, None) for row in dropped]
            )
        if shard_rows := [row for staged in others if type(staged) is ShardRows for row in staged.rows]:
            self._record_rows(tuple(shard_rows))

    def on_fetched(self, fetched: EntriesFetched) -> None:
        self._record("fetched", fetched.entries, fetched.peer)

    def on_superseded(self, superseded: EntrySuperseded) -> None:
        self._record("lost", (superseded.entry, superseded.winner))

    def search(self, *fragments: bytes) -> Iterator[TraceRecord]:
        """Yield the records of all keys that contain one of `fragments`, oldest first.

        Records of other keys may be included, so the caller must filter them.
        """
        for at_ms, action, packed, peer in self._batches:
            if any(fragment in packed for fragment in fragments):
                entries = [Entry(*fields) for fields in msgspec.msgpack.decode(packed)]
                if action == "lost":
                    yield TraceRecord(at_ms, action, *entries)
                else:
                    yield from (TraceRecord(at_ms, action, entry, peer) for entry in entries)

    def _record(self, action: TraceAction, entries: Iterable[Entry], peer: NodeId | None = None) -> None:
        if self._is_full and self._is_joining():
            self.since_ms = self._time_ms()
            return
        packed = _encode(
            [
                (
                    entry.keyspace,
                    entry.key,
                    entry.hlc,
                    entry.node,
                    entry.lineage,
                    entry.seq,
                    entry.value and b"",
                    entry.expires_ms,
                    entry.refreshes,
                )
                for entry in entries
            ]
        )
        self._batches.append((self._time_ms(), action, packed, peer))
        self._bytes += len(packed) + BATCH_OVERHEAD_BYTES
        while self._bytes > self._bytes_max:
            at_ms, _, evicted, _ = self._batches.popleft()
            self.since_ms = max(self.since_ms, at_ms)
            self._bytes -= len(evicted) + BATCH_OVERHEAD_BYTES
            self._is_full = True


_encode = msgspec.msgpack.Encoder().encode

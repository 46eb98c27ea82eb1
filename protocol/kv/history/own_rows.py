"""An index of the records that this node has made, which bounds them for each key and in total."""

from collections import OrderedDict
from collections.abc import Sequence
from itertools import chain, count
from typing import NamedTuple

import msgspec

from ...core.rows import Entry
from ...core.turn import Turn
from ...errors import try_decode
from ...keyspaces.definitions import CONFLICT_LOG_KEYSPACE
from ...limits import HISTORY_BYTES_MAX, HISTORY_RECORD_OVERHEAD_BYTES, HISTORY_SLOTS, LOOKUP_KEYS_MAX
from ...replica.replica import Replica
from ...replica.store import Store
from .records import HISTORY_PREFIX, NODE_PART_BYTES, SUFFIX_BYTES, Record

UNCHANGED_SLOT = bytes([HISTORY_SLOTS])
"""The slot of the last write that has changed nothing, so that repeated imports displace no value."""


class RowUse(NamedTuple):
    """When a row was written, relative to the others, and how much of the node's limit it takes."""

    order: int
    size: int


class NewRecord(NamedTuple):
    """A record, the stem of its key, and the time at which it expires."""

    stem: bytes
    record: Record
    until_ms: int


def charged_bytes(key: bytes, value: bytes | None) -> int:
    """Return what the record of a value counts toward `HISTORY_BYTES_MAX`."""
    return HISTORY_RECORD_OVERHEAD_BYTES + 2 * len(key) + len(value or b"")


class OwnRows:
    """Chooses the slot of each new record. It is built from the store when the node first makes a record."""

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica = replica
        self._node = replica.origin[0][:NODE_PART_BYTES]
        self._rows: tuple[OrderedDict[bytes, RowUse], ...] = OrderedDict(), OrderedDict()
        """The rows that only a rule has asked for, and those that a writer has, each oldest first."""
        self._order = count()
        self._bytes = 0
        rows = store.scan(CONFLICT_LOG_KEYSPACE, HISTORY_PREFIX, None, corrupt=[])
        found = [
            (row.hlc, row.key, charged_bytes(record.key, record.value), record.is_asked)
            for row in chain.from_iterable(replica.progress.slices(rows, LOOKUP_KEYS_MAX))
            if row.key[-SUFFIX_BYTES:-1] == self._node and (record := try_decode(row.value, Record))
        ]
        for _, row_key, size, is_asked in sorted(found):
            self._add(row_key, size, is_asked=is_asked)

    def put_many(self, turn: Turn, records: Sequence[NewRecord]) -> None:
        """Stage each record in a free slot of its key, or else in place of the key's oldest record."""
        row_keys = []
        for stem, record, _ in records:
            row_key = stem + self._node + UNCHANGED_SLOT if record.is_unchanged else self._choose_slot(stem)
            self.forget(row_key)
            self._add(row_key, charged_bytes(record.key, record.value), is_asked=record.is_asked)
            row_keys.append(row_key)
        values = [msgspec.msgpack.encode(new.record) for new in records]
        self._replica.put_many(
            turn, CONFLICT_LOG_KEYSPACE, row_keys, values, [new.until_ms for new in records]
        )

    def last_unchanged(self, stem: bytes) -> Record | None:
        """Return the record of this node's last write that has not changed a key."""
        row_key = stem + self._node + UNCHANGED_SLOT
        row = self._newest(row_key) if self._use_of(row_key) else None
        return try_decode(row.value, Record) if row else None

    def trim(self, turn: Turn, time_ms: int) -> int:
        """Delete the oldest rows beyond the node's limit, and return how many values a writer had asked for."""
        evicted = 0
        while self._bytes > HISTORY_BYTES_MAX:
            is_asked = not self._rows[False]
            row_key = next(iter(self._rows[is_asked]))
            self.forget(row_key)
            if (row := self._newest(row_key)) is not None and row.is_live_at(time_ms):
                self._replica.put(turn, (CONFLICT_LOG_KEYSPACE, row_key), None, 0)
                evicted += is_asked
        return evicted

    def forget(self, row_key: bytes) -> None:
        for rows in self._rows:
            if (use := rows.pop(row_key, None)) is not None:
                self._bytes -= use.size

    def _add(self, row_key: bytes, size: int, *, is_asked: bool) -> None:
        self._rows[is_asked][row_key] = RowUse(next(self._order), size)
        self._bytes += size

    def _choose_slot(self, stem: bytes) -> bytes:
        taken = []
        for slot in range(HISTORY_SLOTS):
            row_key = b"%b%b%c" % (stem, self._node, slot)
            if (use := self._use_of(row_key)) is None:
                return row_key
            taken.append((use.order, row_key))
        return min(taken)[1]

    def _use_of(self, row_key: bytes) -> RowUse | None:
        return self._rows[False].get(row_key) or self._rows[True].get(row_key)

    def _newest(self, row_key: bytes) -> Entry | None:
        return self._replica.newest((CONFLICT_LOG_KEYSPACE, row_key))

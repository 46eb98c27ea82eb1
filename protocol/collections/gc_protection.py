"""Protects the floor of a collection from tombstone garbage collection.

The entry under a collection's key supplies its *floor*: rows written at or before that timestamp are deleted,
although they may still be on disk. Losing the entry too early would resurrect those rows, and moving the floor
would delete others. Collections therefore need exceptions from the rules for purging (replica/gc_horizon.py) and
for *pre-horizon* entries, which are incoming entries that a purged tombstone may have superseded
(antientropy/pre_horizon.py):

- A key's tombstone is purged only when no row with a value is left under the key.
- Before a manifest removes a key's entry, the rows below its floor are deleted. The manifest's sender may have
  received such a row only after it had purged the delete.
- A header is never treated as pre-horizon. It refreshes an old floor, so it looks like the TTL refresh of a deleted
  value, but lifting it above the horizon or deleting it would move that floor. The rows decide whether the
  collection exists, and they are evaluated one by one.
- A pre-horizon tombstone of a key is stored, because the peer that sends it may not have swept the key's rows yet.
- Such a header or tombstone proves nothing about the tombstones that this node has purged. A string that is older
  than the GC horizon is therefore still pre-horizon if it replaces one of them.
- A row converted from a packed value is a refresh of that value, and is deleted if it is pre-horizon: its member
  must have been removed on this node. That only follows if this node has converted the value too, so it converts
  the value before it evaluates the row.
- Deleting a packed value leaves no row tombstones. So a converted row is also pre-horizon if it is older than the
  GC horizon of its key's keyspace. Otherwise a conversion on a disconnected node would undo the delete.
- A TTL row is a refresh of a member (see ttl.py). If the row is pre-horizon and this node has had that member, the
  row is deleted unless a member from that time remains. Otherwise the TTL could apply to a collection that was
  created after a purged delete.
"""

from contextlib import suppress
from itertools import islice
from typing import Protocol

from ..core.rows import Entry
from ..core.turn import Turn
from ..keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from ..replica.gc_horizon import is_before_horizon
from ..replica.messages import Horizon
from ..replica.replica import Replica
from ..types import FullKey
from .cache import ROW_ERRORS
from .format_upgrade import FormatGate
from .layout import (
    CollectionKind,
    added_at,
    is_header,
    is_ttl_command,
    owner_of,
    prefix_of,
    row_kind,
    written_of,
)
from .packed import MalformedValue, packed_kind
from .reader import CollectionReader
from .sweeper import CollectionSweeper
from .writer import CollectionWriter

TTL_EVIDENCE_ROWS_MAX = 100
"""The most members that are checked to decide whether a TTL row older than the GC horizon still applies.

Stored rows are read oldest first.
"""


class CollectionParts(Protocol):
    """The store's components for Redis collections, as `FloorGuard` needs them.

    The guard is constructed before them, because the replica needs it.
    """

    replica: Replica
    collection_gate: FormatGate
    collection_reader: CollectionReader
    collection_writer: CollectionWriter
    collection_sweeper: CollectionSweeper


class FloorGuard:
    """Implements the exceptions that collections need from tombstone GC (see replica/gc_horizon.py).

    It has no effect in a cluster that has never stored a collection as rows.
    """

    def __init__(self, parts: CollectionParts) -> None:
        self._parts = parts

    def hides_rows(self, entry: Entry) -> bool:
        if entry.keyspace == MEMBERS_KEYSPACE:
            return entry.value is not None and row_kind(entry.key) is None
        return self._parts.collection_gate.has_rows and self._parts.collection_reader.has_rows(
            (entry.keyspace, entry.key)
        )

    def newest_row_timestamp(self, full_key: FullKey, after: int) -> int:
        if full_key[0] in INTERNAL_KEYSPACES or not self._parts.collection_gate.has_rows:
            return 0
        return self._parts.collection_reader.newest_written(prefix_of(full_key), after)

    def sweep(self, turn: Turn, entry: Entry, rows_max: int) -> bool:
        with suppress(*ROW_ERRORS):
            is_row = entry.keyspace == MEMBERS_KEYSPACE
            return is_row or self._parts.collection_sweeper.sweep(turn, (entry.keyspace, entry.key), rows_max)
        return True

    def is_exempt(self, entry: Entry) -> bool:
        if (
            entry.keyspace in INTERNAL_KEYSPACES
            or entry.is_counter
            or not self._parts.collection_gate.has_rows
        ):
            return False
        return is_header(entry) or not entry.is_live_at(self._parts.replica.digests.swept_ms)

    def is_pre_horizon(self, entry: Entry) -> bool:
        horizons = self._parts.replica.horizons.by_keyspace
        if entry.refreshes and (self._converted_key(entry) is not None or self._may_be_deleted(entry)):
            return True
        if not is_before_horizon(entry, horizons) or entry.is_counter or self.is_exempt(entry):
            return False
        current = self._parts.replica.newest((entry.keyspace, entry.key))
        return current is not None and self.is_exempt(current) and current.write_hlc < entry.write_hlc

    def keeps_live_members(self, entry: Entry) -> bool:
        full_key = owner_of(entry) if entry.keyspace == MEMBERS_KEYSPACE and is_ttl_command(entry) else None
        if full_key is None:
            return False
        with suppress(*ROW_ERRORS):
            floor = self._parts.collection_reader.floor_of(self._parts.collection_reader.entry(full_key))
            for kind in CollectionKind:
                rows = self._parts.collection_reader.rows_above(
                    prefix_of(full_key), kind, floor, self._parts.replica.digests.swept_ms
                )
                if any(added_at(row) <= written_of(entry) for row in islice(rows, TTL_EVIDENCE_ROWS_MAX)):
                    return True
        return False

    def prepare(self, turn: Turn, entries: list[Entry]) -> None:
        for entry in entries:
            if entry.refreshes and (full_key := self._converted_key(entry)) is not None:
                with suppress(*ROW_ERRORS, MalformedValue):
                    self._parts.collection_writer.convert(turn, full_key)
            if entry.refreshes and self._may_be_deleted(entry):
                self._parts.replica.advance_gc_horizon(
                    turn, {}, [Horizon(MEMBERS_KEYSPACE, entry.value_hlc, 0)]
                )

    def _may_be_deleted(self, row: Entry) -> bool:
        """Return whether `row` was converted from a packed value that a purged tombstone may have deleted."""
        full_key = owner_of(row) if row.keyspace == MEMBERS_KEYSPACE and not row.is_lifted else None
        if full_key is None or row.write_hlc > self._horizon(full_key[0]):
            return False
        return self._parts.replica.newest((MEMBERS_KEYSPACE, row.key)) is None

    def _horizon(self, keyspace: int) -> int:
        """Return the GC horizon for converted rows: the later of the horizons of `keyspace` and `MEMBERS`."""
        horizons = self._parts.replica.horizons.by_keyspace
        return max(
            (
                horizons[keyspace_id].timestamp
                for keyspace_id in (MEMBERS_KEYSPACE, keyspace)
                if keyspace_id in horizons
            ),
            default=0,
        )

    def _converted_key(self, entry: Entry) -> FullKey | None:
        """Return the key whose packed value must be converted locally before `entry` is merged, or None.

        That is necessary if `entry` comes from a conversion of a packed value that this node still holds, and is
        not newer than the GC horizon.
        """
        is_row = entry.keyspace == MEMBERS_KEYSPACE
        if is_row:
            full_key = owner_of(entry)
        else:
            full_key = (entry.keyspace, entry.key) if entry.value is None or is_header(entry) else None
        if full_key is None or entry.write_hlc > self._horizon(full_key[0]):
            return None
        current = self._parts.replica.newest(full_key)
        if current is None or packed_kind(current.value) is None:
            return None
        return full_key if current.write_hlc + is_row == entry.write_hlc else None

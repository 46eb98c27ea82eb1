"""Repairs a new collection at once if it loses against a tombstone that other nodes may have purged.

A collection's *header* is the entry under its key. In last-write-wins order, it ranks at the timestamp of the key's
last delete or overwrite. A node that has purged a key's tombstone no longer knows that timestamp, so the header of a
collection that it creates ranks below the tombstone. A node that still has the tombstone, or receives it later, then
differs from the others although it has the same version vector, and a watcher that moves between them would miss the
collection. The delayed repair (see maintenance_scheduler.py) would leave that state visible for a second or two, so
this node writes a header in the same commit.

It also does so for the rows that a leaf has uploaded and that are live under a tombstone, whose author would
otherwise be told that the collection is gone.
"""

from contextlib import suppress

from ..antientropy.write_readiness import Readiness
from ..core.rows import Entry
from ..core.turn import Turn
from ..expiry_encoding import EARLIEST_HLC
from ..keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from ..replica.entry import dead_since_ms
from ..replica.observers import AdoptedKey, DataTypeRepair
from ..replica.replica import Replica
from ..types import FullKey
from .cache import ROW_ERRORS
from .format_upgrade import FormatGate
from .layout import is_header
from .reader import CollectionReader
from .writer import CollectionWriter


class SupersededHeaders(DataTypeRepair):
    """Collects the old tombstones that win during a turn, and rewrites the collection headers they supersede."""

    def __init__(
        self,
        replica: Replica,
        reader: CollectionReader,
        writer: CollectionWriter,
        gate: FormatGate,
        readiness: Readiness,
    ) -> None:
        self._replica = replica
        self._reader = reader
        self._writer = writer
        self._gate = gate
        self._readiness = readiness
        self._tombstones: list[tuple[Entry, Entry | None]] = []
        """The old tombstones that won in this turn, each with the incoming header that lost against it.

        The header is None if the tombstone was the incoming entry.
        """
        self._adopted: dict[FullKey, None] = {}
        """The keys in the current batch of a leaf's uploads whose collection rows may lack a header."""

    def repair_pending(self, turn: Turn) -> None:
        """Rewrite the collection headers that old tombstones superseded in this turn.

        If this node may not write yet, the work is left to `RepairQueue`.
        """
        if not self._tombstones:
            return
        tombstones, self._tombstones = self._tombstones, []
        if self._readiness.may_write_keys(turn):
            for tombstone, header in tombstones:
                with suppress(*ROW_ERRORS):
                    self._repair(turn, tombstone, header)

    def _repair(self, turn: Turn, tombstone: Entry, header: Entry | None) -> None:
        full_key = tombstone.keyspace, tombstone.key
        if self._replica.newest(full_key) != tombstone or self._replica.retractions.is_retracted(tombstone):
            return
        if self._replica.is_mirrored(full_key):
            return
        if header is not None:  # the header's rows may arrive in a later turn
            self._writer.restore_header(turn, header, tombstone)
        elif self._reader.has_rows(full_key):
            self._writer.update_header(turn, full_key)

    def on_outranked(self, entry: Entry, current: Entry) -> None:
        if entry.refreshes == EARLIEST_HLC and is_header(entry) and self._is_old_tombstone(current):
            self._tombstones.append((current, entry))

    def on_displaced(self, old: Entry, new: Entry | None) -> None:
        if new is not None and new.value is None and self._is_old_tombstone(new):
            self._tombstones.append((new, None))

    def on_adopted(self, turn: Turn, key: AdoptedKey) -> None:
        if any(
            entry.keyspace == MEMBERS_KEYSPACE or (entry.refreshes and not entry.value)
            for entry in key.entries
        ):
            self._adopted[key.full_key] = None

    def finish_adoption(self, turn: Turn) -> None:
        adopted, self._adopted = self._adopted, {}
        if not self._gate.has_rows:
            return
        for full_key in adopted:
            entry = self._replica.newest(full_key)
            if entry is None or not (is_header(entry) or self._replica.retractions.is_retracted(entry)):
                with suppress(*ROW_ERRORS):
                    self._writer.update_header(turn, full_key)

    def _is_old_tombstone(self, entry: Entry) -> bool:
        """Return whether `entry` is a tombstone old enough that other nodes may have purged it.

        The threshold is half the retention period, to allow for clock skew.
        """
        if not self._gate.has_rows or entry.keyspace in INTERNAL_KEYSPACES:
            return False
        return (
            dead_since_ms(entry) + self._replica.horizons.tombstone_age_ms // 2
            < self._replica.digests.swept_ms
        )

"""Repairs one collection's header, finalizes its expiry, and deletes its dead rows.

maintenance_scheduler.py schedules this work.

Deleting a collection is a single write, which raises the key's *floor* above the timestamps of its rows. The rows
stay on disk until they are swept: each is replaced by a tombstone that ranks at the row's own timestamp. Such a
tombstone wins against that version of the row only, so a concurrent add of the same member survives.

Sweeping uses only the stored floor. An expiry also hides rows, but a concurrent `EXPIRE` or `PERSIST` may still
arrive and make them visible again, just as it would keep a string alive. *Finalizing* rules that out by storing the
expiry as the floor. A client's next write finalizes immediately. In the background this node waits until the
deadline is older than the tombstone retention period, and until it has a majority's writes up to that time. So an
isolated node cannot expire, say, a login session whose TTL the other nodes have refreshed.
"""

from ..clock import ClusterTime
from ..core.rows import Entry
from ..core.turn import Turn
from ..gc.expired_values import ExpiredValuePurger
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..limits import REPAIR_STEP_BYTES_MAX
from ..replica.entry import row_bytes
from ..replica.replica import Replica
from ..replica.store import Store, has_prefix
from ..types import FullKey, Instant
from .layout import HEADERS, deadline_of, is_header, prefix_of, written_of
from .majority_watermark import MajorityWatermark
from .reader import CollectionReader
from .writer import CollectionWriter


class CollectionSweeper:
    """Repairs the header and deletes the dead rows of one collection at a time.

    Its methods raise one of `ROW_ERRORS` or `MalformedValue` if the collection cannot be read.
    """

    def __init__(
        self,
        replica: Replica,
        store: Store,
        reader: CollectionReader,
        writer: CollectionWriter,
        time: ClusterTime,
        majority: MajorityWatermark,
        value_purger: ExpiredValuePurger,
    ) -> None:
        self._replica = replica
        self._reader = reader
        self._writer = writer
        self._store = store
        self._time = time
        self._majority = majority
        self._value_purger = value_purger

    def finalizable_ms(self, now: Instant) -> int:
        """Return the latest expiry time that background work may make permanent; negative if there is none."""
        return (
            min(self._value_purger.confirmed_ms(now), self._majority.time_ms(now))
            - self._replica.horizons.tombstone_age_ms
        )

    def repair(self, turn: Turn, full_key: FullKey, finalizable_ms: int) -> int:
        """Make a key's header agree with its rows, and make an expiry up to `finalizable_ms` permanent.

        Return the collection's expiry time if it has to be finalized later, otherwise 0.
        """
        reader = self._reader
        prefix = prefix_of(full_key)
        time_ms = self._time.time_ms(turn.now)
        entry = reader.entry(full_key)
        if entry is not None and self._replica.retractions.is_retracted(entry):
            return 0  # the floor is unknown until the author replaces the retracted entry
        if reader.packed_kind(entry, time_ms) is not None:
            if not self._has_ever_had_rows(prefix):
                return 0
            self._writer.convert(turn, full_key)
        self._repair_header(turn, full_key, time_ms)
        entry = reader.entry(full_key)
        ttl_row = reader.ttl_row(prefix, reader.floor_of(entry))
        if ttl_row is None or (self._replica.is_visible(entry, time_ms) and not is_header(entry)):
            return 0  # a TTL row without members does not expire a string
        if deadline_of(ttl_row) > finalizable_ms:
            return deadline_of(ttl_row)
        self._writer.finalize_expiry(turn, full_key)
        return 0

    def sweep(self, turn: Turn, full_key: FullKey, rows_max: int) -> bool:
        """Write tombstones for up to `rows_max` dead rows of a collection. Return whether none remain.

        A row is dead if it was written at or before the key's stored floor, the timestamp of its last delete or
        overwrite. The version of a corrupt row is unknown, so its tombstone ranks at the floor. A later version
        still wins.
        """
        floor = self._reader.floor_of(self._reader.entry(full_key))
        rows: list[Entry] = []
        corrupt: list[bytes] = []
        size, is_complete = 0, True
        for row in self._reader.rows_up_to(prefix_of(full_key), floor, corrupt):
            if written_of(row) > floor:  # a corrupt index must not make this node delete a member everywhere
                continue
            if len(rows) >= rows_max or size > REPAIR_STEP_BYTES_MAX:
                is_complete = False
                break
            rows.append(row)
            size += row_bytes(row)
        for row in rows:
            self._replica.put_over(turn, (MEMBERS_KEYSPACE, row.key), row, None, 0, row.value_hlc)
        remaining = rows_max - len(rows)
        for key in corrupt[:remaining]:
            self._replica.put_over(turn, (MEMBERS_KEYSPACE, key), None, None, 0, floor)
        return is_complete and len(corrupt) <= remaining

    def _repair_header(self, turn: Turn, full_key: FullKey, time_ms: int) -> None:
        """Rewrite a collection's header if it disagrees with the rows.

        Most headers are correct. The check bypasses the cache, so that a background scan does not evict indexes.
        The exception is a collection with staged rows: it is in use, and only the cache avoids reading past all of
        those rows at each check.
        """
        if self._reader.staged_rows(prefix_of(full_key)):
            self._writer.update_header(turn, full_key)
            return
        entry, bounds = self._reader.entry(full_key), self._reader.bounds(full_key, time_ms)
        kind = self._reader.visible_kind(prefix_of(full_key), bounds.effective_floor, time_ms)
        if kind is None:
            is_consistent = entry is None or not is_header(entry)
        else:
            is_consistent = entry is not None and (entry.value, entry.expires_ms) == (
                HEADERS[kind],
                bounds.deadline_ms,
            )
        if not is_consistent:
            self._writer.update_header(turn, full_key)

    def _has_ever_had_rows(self, prefix: bytes) -> bool:
        """Return whether a collection has any stored or staged row.

        Tombstones are included, because a tombstone may remove a member of the key's packed value.
        """
        return has_prefix(self._store, MEMBERS_KEYSPACE, prefix) or bool(self._reader.staged_rows(prefix))

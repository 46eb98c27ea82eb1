"""GC tasks (see gc/collector.py) for dead data that is not a tombstone: stray counter rows and ephemeral keys.

Both tasks delete with ordinary replicated writes that rank as refreshes of the deleted entries. So all nodes
converge no matter which one deletes first, and no later write is undone. The resulting tombstones are purged like
any others.
"""

from itertools import islice

from ..clock import timestamp_ms
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..expiry_encoding import ephemeral_expiry
from ..keyspaces.definitions import COUNTERS_KEYSPACE
from ..membership.node_ephemeral_keys import EphemeralOwners
from ..replica.replica import Replica
from ..replica.store import Store
from ..wire.fields import COUNTER_MAX
from .counters.layout import counter_of, generation_of, increment_key
from .counters.reset import CounterReset


class StrayCounterRowsTask:
    """Deletes counter rows that no longer belong to any counter.

    Such rows arrived after their counter expired or was deleted, or were left by earlier peernode versions.
    """

    interval_ages = 6.0

    def __init__(self, replica: Replica, store: Store, counter_reset: CounterReset) -> None:
        self._replica = replica
        self._store = store
        self._counter_reset = counter_reset
        self._after: bytes | None = None
        self._scanned_state: object = None
        """The version vector and GC horizons at the start of the last scan. Scans are skipped until they change."""

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        if self._after is None:
            state = self._scanned_state
            self._scanned_state = (
                self._replica.digest_history.vector_digest,
                dict(self._replica.horizons.by_keyspace),
            )
            if state == self._scanned_state:
                return True
        rows = list(islice(self._store.scan(COUNTERS_KEYSPACE, b"", self._after, corrupt=[]), rows_max))
        for row in rows:
            if (counter := counter_of(row)) is None or not self._is_stray(row, counter):
                continue
            # An interrupted sync may deliver a reset row before its increment row.
            is_covered = self._replica.is_durable(row)
            if (
                timestamp_ms(row.hlc) > cutoff_ms
                or self._replica.is_staged((COUNTERS_KEYSPACE, row.key))
                or not is_covered
                or self._replica.must_keep(row)
            ):
                self._scanned_state = None
            elif self._replica.is_mirrored((counter.keyspace, counter.key)):
                self._replica.drop(turn, row)
            else:
                self._counter_reset.delete_row(turn, row)
        self._after = rows[-1].key if len(rows) == rows_max else None
        return self._after is None

    def _is_stray(self, row: Entry, counter: Entry) -> bool:
        full_key = (counter.keyspace, counter.key)
        entry = self._replica.newest_or_error(full_key)
        if entry is None or isinstance(entry, RequestError):
            return entry is None and counter.keyspace in self._replica.horizons.gc_keyspaces
        if entry.is_counter and entry.value is None:
            return False  # an earlier peernode version erased the value, which held the generation
        if generation_of(entry) != generation_of(counter):
            return True
        if not entry.is_counter or entry.is_deleted_counter:
            self._counter_reset.schedule_check(full_key)
        increment_row = self._replica.newest_or_error((COUNTERS_KEYSPACE, increment_key(row.key)))
        if increment_row is None:
            return COUNTERS_KEYSPACE in self._replica.horizons.gc_keyspaces
        return isinstance(increment_row, Entry) and increment_row.value is None


class DeadEphemeralKeysTask:
    """Deletes ephemeral keys whose owner node has permanently ended the run (one start) that wrote them."""

    interval_ages = 1.0

    def __init__(self, replica: Replica, store: Store, owners: EphemeralOwners) -> None:
        self._replica = replica
        self._store = store
        self._owners = owners
        self._after_ms = ephemeral_expiry(0, 0) - 1

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        deleted, last_ms = 0, self._after_ms
        for scanned, entry in enumerate(self._store.expiring(self._after_ms, COUNTER_MAX)):
            if entry.expires_ms > last_ms and scanned >= rows_max:
                self._after_ms = last_ms
                return False
            last_ms, full_key = entry.expires_ms, (entry.keyspace, entry.key)
            if (
                self._owners.has_owner_exited(entry)
                and timestamp_ms(entry.hlc) <= cutoff_ms
                and not self._replica.is_staged(full_key)
            ):
                self._replica.put(turn, full_key, None, 0, entry.value_hlc)
                if (deleted := deleted + 1) == rows_max:
                    return False
        self._after_ms = ephemeral_expiry(0, 0) - 1
        return True

"""Remembers the counters that have at least half of `COUNTER_ROWS_MAX` rows, so that `health` can warn in time.

Like a member, a leaf neither reuses nor merges the counter rows of earlier starts. With reuse, a restored or cloned
disk would overwrite a later total. With merging, a concurrent set would not cancel an amount that had moved to
another row.
"""

from ....core.stored_state import StoredState
from ....core.turn import Turn
from ....kv.counters.layout import counter_prefix
from ....replica.replica import Replica
from ....replica.store import Store
from ....types import FullKey

CROWDED_META_KEY = "crowded counters"
CROWDED_COUNTERS_MAX = 16
"""How many counters near their row limit are remembered.

A counter that drops out of the list is added again when it gets its next new writer.
"""


class CrowdedCounters:
    """Remembers the counters that leaves' uploads have recently brought near the limit of rows, for `health`.

    They have at least half of `COUNTER_ROWS_MAX` rows. Each is stored with the key prefix of its rows.
    """

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica, self._stored = replica, StoredState(CROWDED_META_KEY)
        self._found = StoredState.decode(store.get_meta(CROWDED_META_KEY), list[tuple[FullKey, bytes]])

    def add(self, owner: FullKey, prefix: bytes) -> None:
        if (owner, prefix) not in self._found:
            self._found = [*self._found, (owner, prefix)][-CROWDED_COUNTERS_MAX:]
            self._stored.is_outdated = True

    def save(self, turn: Turn) -> None:
        if self._stored.is_outdated:
            self._stored.stage(turn, self._found)

    def live_at(self, time_ms: int) -> list[FullKey]:
        """Return the keys of the remembered counters that have not been deleted or replaced, and have not expired."""
        entries = ((self._replica.newest(owner), prefix) for owner, prefix in self._found)
        return [
            (entry.keyspace, entry.key)
            for entry, prefix in entries
            if entry and entry.is_counter and entry.is_live_at(time_ms) and counter_prefix(entry) == prefix
        ]

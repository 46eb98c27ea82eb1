"""Stores what a node knows about its machine's clock, by which the next run judges that clock.

A clock is behind if it has gone back since the last run. Stored timestamps alone cannot show that, because they carry
cluster time: a right clock is behind the timestamps of a cluster that has followed a fast one. The clock's own last
reading is therefore stored too, with commits that happen anyway. A clock that is behind only that reading was ahead
of the cluster, and has been corrected.
"""

from __future__ import annotations

from math import inf

import msgspec

from ..clock import SUSPECT_MS, ClusterTime
from ..core.component import Component
from ..core.rows import MetaRow
from ..core.turn import Turn
from ..replica.store import Store
from ..types import Instant

CLOCK_META_KEY = "clock"
SAVE_GAP_S = 1.0
"""The shortest interval between two stored readings."""


class ClockRecord(msgspec.Struct, frozen=True, array_like=True):
    """A reading of the steady clock, and the limit for purges as an offset and as a time. Infinity means none."""

    reading_ms: float = inf
    purge_limit_ms: float = inf
    purged_until_ms: float = inf

    @classmethod
    def load(cls, store: Store) -> ClockRecord:
        stored = store.get_meta(CLOCK_META_KEY)
        return msgspec.msgpack.decode(stored, type=cls) if stored else cls()

    @classmethod
    def of(cls, clock: ClusterTime, now: Instant) -> ClockRecord:
        return cls(clock.shown_ms, clock.purge_limit_ms, clock.steady_ms(now) + clock.purge_limit_ms)

    def resume(self, now: Instant, timestamp_ms: int) -> ClusterTime:
        """Return the cluster time of a node that starts, whose highest stored timestamp has the time given."""
        # If the clock has gone back since, the limit must not go with it.
        purge_limit_ms = max(self.purge_limit_ms, self.purged_until_ms - now.wall_ms)
        return ClusterTime(now, int(min(self.reading_ms, timestamp_ms)), purge_limit_ms)


class ClockRecorder(Component):
    """Adds the `ClockRecord` to a commit once a second, and makes a commit for it if the limit for purges falls."""

    def __init__(self, time: ClusterTime) -> None:
        self._time, self._stored_limit_ms = time, time.purge_limit_ms
        self._next_save_s = -inf

    def end_turn(self, turn: Turn) -> None:
        if turn.now.mono_s < self._next_save_s:
            return
        if turn.rows or self._time.purge_limit_ms < min(self._stored_limit_ms, 0) - SUSPECT_MS:
            record = ClockRecord.of(self._time, turn.now)
            turn.stage_bookkeeping(MetaRow(CLOCK_META_KEY, msgspec.msgpack.encode(record)))
            self._stored_limit_ms, self._next_save_s = record.purge_limit_ms, turn.now.mono_s + SAVE_GAP_S

"""Keeps a leaf's time equal to its member's, and repairs the timestamps that it has issued under a fast clock.

Each response has the member's time. When that time jumps, the member makes its leaves compare their keys again. A
time behind the member's own timestamps is adopted only if the member is synchronized, or if the leaf's clock is
nearer to it than to those timestamps. Nor does the leaf go back behind a time on which its own clock and a member's
have agreed (proven_time.py). Only its timestamps then follow the member's time, so that no upload waits.

Unsent rows that the member would not accept get new timestamps: the member's time or its highest timestamp, whichever
is later. Each therefore still wins against the value that it has replaced. While the member does not trust its time
enough to purge expired values, the leaf purges only those that have expired by its own clock too.
"""

from ....clock import AHEAD_MAX_MS, COUNTER_BITS, PLAUSIBLE_CLOCK_MIN_MS, floor_at
from ....core.turn import Turn
from ....store_wiring import StoreComponents
from ....types import FullKey
from ..messages import ClockState, Update
from .mirror import Mirror


class LeafTime:
    """Sets a leaf's cluster time from its member's responses."""

    def __init__(self, root: StoreComponents, mirror: Mirror) -> None:
        self._root, self._mirror = root, mirror
        self.is_member_synchronized = False

    def on_commit_failed(self, turn: Turn) -> None:
        if self._root.clock.is_ahead(self._root.clock.reached, turn.now):
            self._root.time.follow(None, turn.now)  # only `_repair_timestamps` may repeat a failed repair

    def on_link_down(self) -> None:
        self._root.clock.lag_ms = 0

    def follow(self, turn: Turn, update: Update, state: ClockState, asked_s: float) -> list[FullKey]:
        """Adopt the cluster time in a member's response, unless the round trip since `asked_s` explains the offset.

        Returns the keys that were dropped because their timestamps are now in the future. They must be fetched again.
        """
        root, now = self._root, turn.now
        self.is_member_synchronized = state.is_synchronized
        latest_ms = update.time_ms + 1000 * (now.mono_s - asked_s)
        if root.time.refutes(latest_ms, now, is_synchronized=state.is_synchronized) or (
            update.is_time_stale and _is_clock_behind(update.time_ms, state, root.time.steady_ms(now))
        ):
            root.time.follow(None, now)
            root.clock.lag_ms = max(0, root.time.time_ms(now) - update.time_ms)
        else:
            own_ms = root.time.time_ms(now)
            root.time.follow(own_ms if update.time_ms <= own_ms <= latest_ms else update.time_ms, now)
            root.time.confirm(now, is_synchronized=state.is_synchronized)
            root.clock.lag_ms = 0
            root.value_purger.is_member_unconfirmed = not state.is_confirmed
        self._mirror.member_highest_ms = max(root.time.time_ms(now) - root.clock.lag_ms, state.last_ms + 1)
        return self._repair_timestamps(turn, self._mirror.member_highest_ms)

    def _repair_timestamps(self, turn: Turn, cutoff_ms: int) -> list[FullKey]:
        """Restamp the unsent rows that are far beyond `cutoff_ms`, and drop the uploaded ones. Return their keys."""
        clock, limit = self._root.clock, floor_at(cutoff_ms + AHEAD_MAX_MS)
        if clock.highest <= limit or self._root.replica.retractions.rewriting:
            return []
        if clock.reached <= limit and not self._mirror.outbox.has_unsent_after(limit):
            return []
        dropped = self._mirror.drop_uploaded_after(turn, cutoff_ms << COUNTER_BITS)
        self._root.clock_repair.begin(turn, cutoff_ms << COUNTER_BITS, self._root.ttl_mover.set_back_at)
        return dropped


def _is_clock_behind(time_ms: int, state: ClockState, own_ms: int) -> bool:
    """Return whether a member's clock is probably slow, given that it is behind the member's own timestamps.

    The clock may instead have been fast when the member issued them. If the member's clock is not synchronized by a
    time service, the leaf's own clock (`own_ms`) decides which is more likely.
    """
    is_outvoted = state.last_ms - own_ms < own_ms - time_ms
    return not state.is_synchronized and (is_outvoted or time_ms < PLAUSIBLE_CLOCK_MIN_MS)

"""Keeps a leaf's time equal to its member's, and repairs the timestamps that it has issued under a fast clock.

Each response has the member's time. When that time jumps, the member makes its leaves compare their keys again. A
time behind the member's own timestamps is adopted only if the member is synchronized, or if the leaf's clock is
nearer to it than to those timestamps. Nor does the leaf go back behind a time on which its own clock and a member's
have agreed (proven_time.py). Its uploads then wait until the member's clock is right.

Unsent rows whose timestamps are in the future get new ones: the member's time or its highest timestamp, whichever is
later. While the member does not trust its time enough to purge expired values, the leaf purges only those that have
expired by its own clock too.
"""

from __future__ import annotations

from ....clock import COUNTER_BITS, PLAUSIBLE_CLOCK_MIN_MS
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
        if self._root.clock.is_ahead(self._root.clock.last, turn.now):
            self._root.time.follow(None, turn.now)  # only `_repair_timestamps` may repeat a failed repair

    def follow(self, turn: Turn, update: Update, state: ClockState, asked_s: float) -> list[FullKey]:
        """Adopt the cluster time in a member's response, unless the round trip since `asked_s` explains the offset.

        Returns the keys that were dropped because their timestamps are now in the future. They must be fetched again.
        """
        root, now = self._root, turn.now
        self.is_member_synchronized = state.is_synchronized
        latest_ms = update.time_ms + 1000 * (now.mono_s - asked_s)
        if root.time.refutes(latest_ms, now, is_synchronized=state.is_synchronized) or (
            update.is_time_stale and _is_clock_behind(update.time_ms, state, root.time.own_ms(now))
        ):
            root.time.follow(None, now)
            return []
        own_ms = root.time.time_ms(now)
        root.time.follow(own_ms if update.time_ms <= own_ms <= latest_ms else update.time_ms, now)
        root.time.confirm(now, is_synchronized=state.is_synchronized)
        root.clock.member_last_ms = state.last_ms + 1
        root.value_purger.is_member_unconfirmed = not state.is_confirmed
        return self._repair_timestamps(turn)

    def _repair_timestamps(self, turn: Turn) -> list[FullKey]:
        """Repair the rows whose timestamps are in the future: restamp the unsent ones, and drop the uploaded ones.

        `ClockRepair` stamps the unsent rows with the current cluster time. During the repair, that time is set to the
        member's highest timestamp if that is later, so that each write still wins against the values that it has
        replaced. Returns the dropped keys.
        """
        clock, now = self._root.clock, turn.now
        if not clock.is_ahead(clock.last, now):
            return []
        cutoff_ms = max(time_ms := clock.time.time_ms(now), clock.member_last_ms)
        dropped = self._mirror.drop_uploaded_after(turn, cutoff_ms << COUNTER_BITS)
        clock.time.follow(cutoff_ms, now)
        self._root.clock_repair.tick(turn)
        clock.time.follow(time_ms, now)
        return dropped


def _is_clock_behind(time_ms: int, state: ClockState, own_ms: int) -> bool:
    """Return whether a member's clock is probably slow, given that it is behind the member's own timestamps.

    The clock may instead have been fast when the member issued them. If the member's clock is not synchronized by a
    time service, the leaf's own clock (`own_ms`) decides which is more likely.
    """
    is_outvoted = state.last_ms - own_ms < own_ms - time_ms
    return not state.is_synchronized and (is_outvoted or time_ms < PLAUSIBLE_CLOCK_MIN_MS)

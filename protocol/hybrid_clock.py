"""Issues the timestamps of a store's writes.

*Timestamps* are hybrid logical clock (HLC) readings on cluster time: 48 bits of milliseconds and a 16-bit counter
(Kulkarni and Demirbas, "Logical Physical Clocks", 2014, section 3). A timestamp more than `AHEAD_MAX_MS` ahead of
cluster time is *in the future*. Its entry is merged like any other, but the clock does not follow it. Only a write
that replaces such an entry is stamped above it, so a write always wins against the value that its writer had read,
and a wrong year stays with its key.
"""

from .clock import AHEAD_MAX_MS, COUNTER_BITS, ClusterTime, floor_at, timestamp_ms
from .types import Instant

CLOCK_RANGE_MS = 300 * 365 * 24 * 3600 * 1000
"""How far two clocks can be apart. Operating systems count nanoseconds in 63 bits, from 1970 to 2262."""


class HybridClock:
    """A hybrid logical clock (HLC) on cluster time, which stays within `AHEAD_MAX_MS` of that time.

    `high_water` and `ahead` restore `reached` and `ahead` from before a restart.
    """

    def __init__(self, time: ClusterTime, high_water: int = 0, ahead: int = 0) -> None:
        self.time = time
        self.last = high_water
        self.ahead = ahead
        """The highest timestamp that was in the future when the store got it. No stored one exceeds both."""
        self.abandoned = 0
        """The highest reading from which the clock was set back, until that is known to have been wrong."""
        self.lag_ms = 0
        """On a leaf that does not follow the earlier time of its member, how far its timestamps do."""

    @property
    def reached(self) -> int:
        """The highest reading of this clock that may have been right."""
        return max(self.last, self.abandoned)

    @property
    def highest(self) -> int:
        """An upper bound of all timestamps in the store."""
        return max(self.last, self.ahead)

    def tick(self, now: Instant) -> int:
        """Return a new timestamp for a local write that replaces nothing from the future."""
        self.catch_up(now)
        self.last += 1
        return self.last

    def catch_up(self, now: Instant) -> None:
        """Set the clock so that each increment of `last` gives the timestamp that `tick(now)` would."""
        present = self.time.time_ms(now) - self.lag_ms << COUNTER_BITS
        if self.last < present:
            self.last = present - 1
        elif self.last >= present + (AHEAD_MAX_MS + 1 << COUNTER_BITS):
            self.abandoned, self.ahead = self.reached, self.highest
            self.last = present - 1

    def tick_above(self, timestamp: int, now: Instant) -> int:
        """Return a new timestamp that exceeds `timestamp`. If that is in the future, the clock does not follow.

        A `timestamp` that no clock can have shown is ignored.
        """
        self.catch_up(now)
        if timestamp <= self.last or self.try_observe(timestamp, now) or not self.is_possible(timestamp, now):
            self.last += 1
            return self.last
        self.ahead = max(self.ahead, timestamp + 1)
        return timestamp + 1

    def observe(self, timestamp: int) -> None:
        """Advance the clock to one of its own earlier readings."""
        self.last = max(self.last, timestamp)

    def try_observe(self, timestamp: int, now: Instant) -> bool:
        """Advance the clock to `timestamp` unless that is in the future, and return whether it was accepted."""
        if is_present := not self.is_ahead(timestamp, now):
            self.observe(timestamp)
        elif self.is_possible(timestamp, now):
            self.ahead = max(self.ahead, timestamp)
        return is_present

    def max_acceptable(self, now: Instant) -> int:
        """Return the highest timestamp that is not in the future."""
        return floor_at(self.time.time_ms(now) - self.lag_ms + AHEAD_MAX_MS)

    def is_ahead(self, timestamp: int, now: Instant) -> bool:
        """Return whether a timestamp is in the future."""
        return timestamp > self.max_acceptable(now)

    def is_possible(self, timestamp: int, now: Instant) -> bool:
        """Return whether any clock, however wrong, can have shown the time of a timestamp."""
        return timestamp_ms(timestamp) < self.time.time_ms(now) + CLOCK_RANGE_MS

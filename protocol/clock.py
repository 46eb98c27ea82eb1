"""A cluster-wide clock that tolerates a wrong local clock, and monotonic timestamps based on it.

*Steady time* is the wall clock at process start, advanced by a monotonic clock that keeps counting while the
machine sleeps. A jump of the wall clock is detected and reported, but has no effect for `JUMP_HOLD_S`. If the
difference lasts that long, steady time adopts it, on the assumption that the clock was wrong when the machine
booted.

*Cluster time* is steady time plus a correction: the median offset of all steady clocks from ours, including our own
offset of 0. For an even count, the median is the mean of the middle two. A disconnected peer keeps its vote in the
median. Nodes measure only steady clocks, never corrected ones, so corrections cannot feed back. Of the samples of a
peer, the one with the smallest possible error is used, which is half its round trip plus the drift since it was
taken, as in the clock filter of NTP. Heartbeats that a stall has delayed therefore replace no earlier sample.
If a round trip takes seconds, only the part of the offset that the delay cannot explain is used. Peers supply the
offsets of members without a direct link (membership/relays/clocks.py).

A clock that is more than a day behind its own node's timestamps has *lost* the time, as when a machine without a
battery boots at some old date. Such a clock has no vote unless all clocks have lost the time. Otherwise the time of
a two-node cluster would go back by half the error, and new writes would lose against older ones.

*Timestamps* are hybrid logical clock (HLC) readings on cluster time: 48 bits of milliseconds and a 16-bit counter
(Kulkarni and Demirbas, "Logical Physical Clocks", 2014, section 3). Each is greater than every timestamp that the
node has issued or merged, so a write always wins against the values that its writer had read. The highest timestamp
is persisted with the rows that carry it. A timestamp more than `AHEAD_MAX_MS` ahead of cluster time is not merged
(see replica/replica.py), because it would pull all later timestamps into the future.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from math import copysign
from typing import NamedTuple

from .types import Instant, NodeId

COUNTER_BITS = 16

AHEAD_MAX_MS = 10_000
"""How far a timestamp may be ahead of cluster time and still be merged.

Measured clocks agree to about 20 ms. The margin covers the first minute, before offsets have been measured.
"""

DRIFT_MS_PER_S = 1.0
"""How fast two clocks may drift apart. A time service slews a clock by up to half of this."""

NOISE_MS = 100
"""How far samples of one clock may differ beyond their round trip, before that clock counts as changed."""

JUMP_MS = 500
"""The difference between wall clock and steady time above which the wall clock is considered to have jumped.

Smaller differences are noise, or adjustments by a time service.
"""

JUMP_HOLD_S = 60.0
"""How long a jump of the wall clock must last before steady time adopts it."""

OFFSET_MS_MAX = 100 * 365 * 24 * 3600 * 1000
"""The largest clock offset that is used, a hundred years. Following a larger one could overflow timestamps."""

LOST_MS = 24 * 3600 * 1000
"""How far a clock must be behind its node's highest timestamp to be treated as reset to an old date.

A smaller difference may be a wrong time zone or an inaccurate clock, and then it is unknown which time is right.
"""

LOST_FLAG = 1 << 61
"""A flag added to the time that a node advertises while its clock has lost the time (see `LOST_MS`)."""

SUSPECT_MS = 1000
"""The clock error above which the operator is warned. Time services correct smaller errors on their own."""


class Sample(NamedTuple):
    """A measurement of how far a peer's steady clock is ahead of ours, taken at our steady time `taken_s`."""

    offset_ms: float
    round_trip_ms: float
    taken_s: float

    def replaces(self, earlier: Sample) -> bool:
        """Return whether this sample is more exact by now, or shows that the peer's clock has changed."""
        drift_ms = DRIFT_MS_PER_S * (self.taken_s - earlier.taken_s)
        has_changed = abs(self.offset_ms - earlier.offset_ms) > NOISE_MS + self.round_trip_ms
        return has_changed or self.round_trip_ms / 2 <= earlier.round_trip_ms / 2 + drift_ms


class ClusterTime:
    """This node's estimate of cluster time: its own steady clock plus the median offset of all clocks.

    `now` is a reading at process start. `high_water_ms` is the time of the highest timestamp of earlier runs.
    """

    def __init__(self, now: Instant, high_water_ms: int = 0) -> None:
        self._base_ms = now.wall_ms - now.steady_s * 1000
        self._high_water_ms = high_water_ms
        self._is_lost = now.wall_ms + LOST_MS < high_water_ms
        self._lost_peers: set[NodeId] = set()
        self._best: dict[NodeId, Sample] = {}
        self._clocks: list[tuple[bool, float]] = [(self._is_lost, 0.0)]
        """The sorted votes for the median: (has lost the time, offset from our clock) for every clock, ours too."""
        self._jumped_at_s: float | None = None
        self.correction_ms = 0.0
        """The offset that is added to steady time to get cluster time."""
        self.jump_ms = 0
        """The size of a wall clock jump that has not been adopted yet, or 0 if there is none."""

    def steady_ms(self, now: Instant) -> int:
        """Return steady time: the wall clock at process start, advanced by a monotonic clock."""
        return int(self._base_ms + now.steady_s * 1000)

    def advertised_ms(self, now: Instant) -> int:
        """Return the uncorrected time to send to peers, plus `LOST_FLAG` if our clock has lost the time."""
        return self.steady_ms(now) + (LOST_FLAG if self._is_lost else 0)

    def time_ms(self, now: Instant) -> int:
        """Return cluster time, in milliseconds since 1970."""
        return int(self._base_ms + self.correction_ms + (now.boot_s or now.mono_s) * 1000)

    def confirmed_ms(self, now: Instant, member_count: int) -> int:
        """Return the latest time that the clocks of a majority of `member_count` members have reached.

        Returns 0 if too few clocks are known.
        """
        count, needed = bisect_left(self._clocks, (True,)), member_count // 2 + 1
        if count < needed:
            return 0
        return int(self._base_ms + self._clocks[count - needed][1] + now.steady_s * 1000)

    @property
    def measured_peers(self) -> int:
        return len(self._best)

    @property
    def is_suspect(self) -> bool:
        """Whether this machine's clock is so far off that an operator should check it."""
        return max(abs(self.correction_ms), abs(self.jump_ms)) > SUSPECT_MS

    def check_for_jump(self, now: Instant) -> bool:
        """Detect a jump of the wall clock, and adopt one that has lasted for `JUMP_HOLD_S`.

        Returns True if a jump appeared, changed, disappeared or was adopted.
        """
        deviation_ms = round(now.wall_ms - self._base_ms - now.steady_s * 1000)
        jump_ms = deviation_ms if abs(deviation_ms) > JUMP_MS else 0
        has_changed = abs(jump_ms - self.jump_ms) > JUMP_MS
        if has_changed:
            self._jumped_at_s = now.mono_s if jump_ms else None
        self.jump_ms = jump_ms
        if self._jumped_at_s is not None and now.mono_s >= self._jumped_at_s + JUMP_HOLD_S:
            self._is_lost = now.wall_ms + LOST_MS < self._high_water_ms
            self._accept_jump(jump_ms)
            return True
        return has_changed

    def add_sample(self, peer: NodeId, round_trip_ms: float, advertised_ms: int, now: Instant) -> None:
        """Update a peer's clock offset from the time that it advertised in a message with a known round trip."""
        is_lost = advertised_ms >= LOST_FLAG
        steady_ms = advertised_ms - LOST_FLAG if is_lost else advertised_ms
        offset_ms = steady_ms + round_trip_ms / 2 - (self._base_ms + now.steady_s * 1000)
        if abs(offset_ms) > OFFSET_MS_MAX:
            return
        if (
            uncertainty_ms := round_trip_ms / 2 - JUMP_MS
        ) > 0:  # the whole delay may have been in one direction
            offset_ms = copysign(max(0.0, abs(offset_ms) - uncertainty_ms), offset_ms)
        if is_lost != (peer in self._lost_peers):
            self._remove_vote(peer)
            self._lost_peers ^= {peer}
        sample, best = Sample(offset_ms, round_trip_ms, now.steady_s), self._best.get(peer)
        if best is None or sample.replaces(best):
            self._remove_vote(peer)
            self._best[peer] = sample
            insort(self._clocks, (is_lost, offset_ms))
            self._update_correction()

    def set_indirect(self, node: NodeId, peer: NodeId, offset_ms: int, now: Instant) -> None:
        """Replace the sample of a node by its offset from a peer's clock. That peer has selected the best one."""
        if (best := self._best.get(peer)) is not None:
            self.forget(node)
            peer_ms = self.steady_ms(now) + round(best.offset_ms - best.round_trip_ms / 2)
            self.add_sample(node, best.round_trip_ms, peer_ms + offset_ms, now)

    def advertised_offset_ms(self, peer: NodeId) -> int | None:
        """Return what to add to our steady time to get the time that a peer advertises, or None if it is unknown."""
        best = self._best.get(peer)
        return None if best is None else round(best.offset_ms) + LOST_FLAG * (peer in self._lost_peers)

    def forget(self, peer: NodeId) -> None:
        """Remove the clock of a former member from the median."""
        if peer in self._best:
            self._remove_vote(peer)
            self._lost_peers.discard(peer)
            self._update_correction()

    def offsets_ms(self) -> dict[NodeId, float]:
        """Return how far each peer's clock is ahead of ours."""
        return {peer: sample.offset_ms for peer, sample in self._best.items()}

    def _remove_vote(self, peer: NodeId) -> None:
        best = self._best.pop(peer, None)
        if best is not None:
            del self._clocks[bisect_left(self._clocks, (peer in self._lost_peers, best.offset_ms))]

    def _update_correction(self) -> None:
        """Set the correction to the median clock offset. Clocks that lost the time count only if all have."""
        count = bisect_left(self._clocks, (True,)) or len(self._clocks)
        self.correction_ms = (self._clocks[(count - 1) // 2][1] + self._clocks[count // 2][1]) / 2

    def _accept_jump(self, jump_ms: int) -> None:
        """Shift steady time by a wall clock jump, and adjust the measured peer offsets to match."""
        self._base_ms += jump_ms
        self.jump_ms, self._jumped_at_s = 0, None
        for peer, sample in self._best.items():
            self._best[peer] = sample._replace(offset_ms=sample.offset_ms - jump_ms)
        peers = ((peer in self._lost_peers, offset_ms) for peer, offset_ms in self.offsets_ms().items())
        self._clocks = sorted([(self._is_lost, 0.0), *peers])
        self._update_correction()


class HybridClock:
    """A hybrid logical clock (HLC) on cluster time. `high_water` is the highest timestamp in the store."""

    def __init__(self, time: ClusterTime, high_water: int = 0) -> None:
        self.time = time
        self.last = high_water

    def tick(self, now: Instant) -> int:
        """Return a new timestamp for a local write."""
        self.last = max(self.last + 1, self.time.time_ms(now) << COUNTER_BITS)
        return self.last

    def catch_up(self, now: Instant) -> None:
        """Advance the clock so that each increment of `last` gives the timestamp that `tick(now)` would."""
        self.last = max(self.last, (self.time.time_ms(now) << COUNTER_BITS) - 1)

    def tick_above(self, timestamp: int, now: Instant) -> int:
        """Return a new timestamp that exceeds `timestamp`, even if `timestamp` is in the future.

        A `timestamp` that is `OFFSET_MS_MAX` or more ahead is ignored.
        """
        self.try_observe(timestamp, now)
        is_acceptable = timestamp_ms(timestamp) < self.time.time_ms(now) + OFFSET_MS_MAX
        return max(self.tick(now), timestamp + 1 if is_acceptable else 0)

    def observe(self, timestamp: int) -> None:
        """Advance the clock to a merged timestamp, so that all later timestamps are greater."""
        self.last = max(self.last, timestamp)

    def try_observe(self, timestamp: int, now: Instant) -> bool:
        """Advance the clock to `timestamp` unless it is too far in the future. Return whether it was accepted."""
        is_acceptable = not self.is_ahead(timestamp, now)
        if is_acceptable:
            self.observe(timestamp)
        return is_acceptable

    def max_acceptable(self, now: Instant) -> int:
        """Return the highest timestamp that may be merged now."""
        return (self.time.time_ms(now) + AHEAD_MAX_MS + 1 << COUNTER_BITS) - 1

    def is_ahead(self, timestamp: int, now: Instant) -> bool:
        """Return whether a timestamp is so far in the future that it must not be merged yet."""
        return timestamp > self.max_acceptable(now)


def timestamp_ms(timestamp: int) -> int:
    """Return the physical part of an HLC timestamp, in milliseconds since 1970."""
    return timestamp >> COUNTER_BITS


def floor_at(time_ms: int) -> int:
    """Return the last timestamp of a millisecond. All floors (replica/floors.py) have this form."""
    return time_ms << COUNTER_BITS | (1 << COUNTER_BITS) - 1


def is_floor(timestamp: int) -> bool:
    """Return whether a timestamp has the form of a floor."""
    return timestamp == floor_at(timestamp_ms(timestamp))

"""Keeps the time on which a majority of the members' clocks have agreed, for clusters without a synchronized clock.

The median of all members' clocks is right if more than half of them are, but the median of those that happen to be
connected is not. The connected clocks only put *bounds* on the former, which are wider the more clocks are missing.
If the bounds are at most `CONFIRMED_WIDTH_MS` apart, they *confirm* a time. A node then *holds* that time on its own
monotonic clock, and moves it only as far as later bounds require. While most clocks are right, no bound excludes the
right time, so it survives any absence of members.

Heartbeats carry the held time with its *age*, and a node takes a peer's if that is younger. Like the dispersion of
NTP, the age starts at the width of the bounds and grows from there. A copy is always older than its original, so no
time feeds back into itself, and nodes that drift apart follow the slowest oscillator. A virtual machine that is
paused stops its age too, so a time that lags further than drift explains is never taken (`HeldTime.was_paused`).

Until a time is confirmed, the median of the connected clocks decides. That time is held too, at an age that loses to
every confirmed one, for when a node is left with no peer, or only with clocks that are known to be behind.

All times here are offsets from the steady time of this node (see clock.py).
"""

from math import inf
from typing import NamedTuple

CONFIRMED_WIDTH_MS = 90_000
"""How far clocks may differ and still count as agreeing. Clocks that were set by hand differ by up to a minute."""

UNCONFIRMED_AGE_MS = 1 << 50
"""The initial age of a time that no majority of clocks has confirmed, so that it loses against any confirmed one."""

UNSUPPORTED_MS = 10_000
"""How far the remembered majority time may be ahead of the clocks of all members before it is given up."""

STEP_MS = 1000
"""A change of the remembered majority time by more than this is a step, and not a correction of drift."""

RESUME_S = 15.0
"""How long after a pause of the machine no clock sample counts, because it may be from before the pause."""

DRIFT_MAX = 0.001
"""The fraction by which the rates of two machines' clocks may differ."""


class HeldTime(NamedTuple):
    """The time that a majority of the members' clocks agreed on, as one node remembers it.

    `offset_ms` is relative to the node's steady clock. `age_ms` measures the uncertainty: it starts at the spread of
    the clocks that confirmed the time, and grows as time passes.
    """

    offset_ms: float
    age_ms: float
    stepped_ms: int = 0
    """When this time was first confirmed, or last jumped by more than `STEP_MS`.

    Two `HeldTime`s with the same value differ only by clock drift.
    """
    member_count: int = 0
    """In a heartbeat, the number of members that the sender knows of, including absent ones."""

    @property
    def is_confirmed(self) -> bool:
        return self.age_ms < UNCONFIRMED_AGE_MS

    def was_paused(self, other: HeldTime, error_ms: float) -> bool:
        """Return whether this time lags behind `other` by more than drift can explain, although the two once agreed.

        That happens if a virtual machine is paused.
        """
        lag_ms = other.offset_ms - self.offset_ms - error_ms
        is_same = self.is_confirmed and other.is_confirmed and self.stepped_ms == other.stepped_ms
        return is_same and lag_ms > STEP_MS + DRIFT_MAX * max(self.age_ms, other.age_ms)


class ConnectedClocks(NamedTuple):
    """The clocks that a node can currently measure, including its own, in a cluster of `member_count` members.

    All times are offsets from the node's steady clock.
    """

    offsets_ms: list[float]
    """The offsets of these clocks, in ascending order."""
    plausible_ms: list[float]
    """The offsets of the clocks that are not known to be behind, in ascending order."""
    member_count: int

    @property
    def are_all(self) -> bool:
        return len(self.offsets_ms) >= self.member_count

    @property
    def median_ms(self) -> float:
        """The median offset of the connected clocks, or the later of two middle ones.

        It is never before the earliest clock that is not known to be behind.
        """
        return max([self.offsets_ms[len(self.offsets_ms) // 2], *self.plausible_ms[:1]])

    @property
    def reached_ms(self) -> float:
        """The latest time that more than half of the connected clocks have reached."""
        return self._reached_by(len(self.offsets_ms) // 2 + 1)

    @property
    def proven_ms(self) -> float:
        """The latest time that most members' clocks have reached, and at least two, without those that are behind."""
        count = max(2, self.member_count // 2 + 1)
        return self.plausible_ms[-count] if count <= len(self.plausible_ms) else -inf

    @property
    def earliest_ms(self) -> float:
        """The lower bound of the median of all members' clocks: the latest time that half of them have reached."""
        return self._reached_by((self.member_count + 1) // 2)

    @property
    def latest_ms(self) -> float:
        """The upper bound of the median of all members' clocks: the earliest time that most have not passed.

        A clock that is known to be behind counts only if it is at most `CONFIRMED_WIDTH_MS` before the earliest clock
        that is not, as after a correction.
        """
        first_ms = min(self.plausible_ms, default=inf)
        credible_ms = [ms for ms in self.offsets_ms if ms >= first_ms - CONFIRMED_WIDTH_MS]
        index = self.member_count // 2
        return max(credible_ms[index], first_ms) if index < len(credible_ms) else inf

    def purge_limit_ms(self, earlier_limit_ms: float) -> float:
        """Return the time up to which a node may erase expired values if it loses contact with these clocks.

        Any set of clocks can lower the previous limit, `earlier_limit_ms`, but only a majority of all members can
        raise it. Clocks that are known to be behind cannot lower it below the earliest of the other clocks.
        Otherwise, losing contact with such a clock could stop all purges.
        """
        allowed_ms = max(self.reached_ms, min(self.plausible_ms, default=inf))
        if self.are_all:
            return allowed_ms
        return min(allowed_ms, max(earlier_limit_ms, self._reached_by(self.member_count // 2 + 1)))

    def _reached_by(self, count: int) -> float:
        return self.offsets_ms[-count] if count <= len(self.offsets_ms) else -inf


class MajorityTime:
    """Remembers the time that a majority of the members' clocks agreed on, and updates it from clocks and peers."""

    def __init__(self) -> None:
        self._held: HeldTime | None = None
        self._held_at_s = 0.0
        self._resumed_s = -inf
        """When a heartbeat last showed that this machine or its sender had been paused."""
        self._age_max_ms = inf
        """The upper limit of the remembered time's age, for as long as the connected clocks keep confirming it."""

    def held(self, now_s: float) -> HeldTime | None:
        """Return the remembered majority time with its present age, or None if there is none."""
        if self._held is None:
            return None
        age_ms = self._held.age_ms + (now_s - self._held_at_s) * 1000
        return self._held._replace(age_ms=min(age_ms, self._age_max_ms))

    def offer(self, offered: HeldTime, error_ms: float, now_s: float) -> bool:
        """Adopt a peer's majority time if its age is lower than that of ours, and return whether it was adopted.

        Of two times with the same age, the earlier one wins. If one of the two lags because its machine was paused,
        the later one wins. `error_ms` bounds the error in the offset and the age of `offered`.
        """
        held = self.held(now_s)
        if held and abs(offered.offset_ms - held.offset_ms) <= error_ms:
            # Two nodes may have confirmed the same time independently.
            stepped_ms = max(held.stepped_ms, offered.stepped_ms)
            held, offered = held._replace(stepped_ms=stepped_ms), offered._replace(stepped_ms=stepped_ms)
        if held is None:
            is_better = True
        elif held.was_paused(offered, error_ms) or offered.was_paused(held, error_ms):
            self._resumed_s, is_better = now_s, offered.offset_ms > held.offset_ms
        else:
            is_earlier = offered.offset_ms < held.offset_ms - error_ms
            is_better = held.age_ms - offered.age_ms > (-error_ms if is_earlier else error_ms)
        self._held, self._held_at_s = offered if is_better else held, now_s
        return is_better

    def update(self, clocks: ConnectedClocks, steady_ms: int, now_s: float) -> float:
        """Update the remembered majority time from the connected clocks.

        Return cluster time, as an offset from the steady clock.
        """
        held, is_alone = self.held(now_s), len(clocks.offsets_ms) == 1
        self._age_max_ms = inf
        if held and now_s < self._resumed_s + RESUME_S:
            self._held, self._held_at_s = held, now_s
            return held.offset_ms
        if held and clocks.are_all and (is_alone or held.offset_ms > clocks.offsets_ms[-1] + UNSUPPORTED_MS):
            held = None
        earliest_ms, latest_ms = clocks.earliest_ms, clocks.latest_ms
        if latest_ms - earliest_ms <= CONFIRMED_WIDTH_MS and not is_alone:
            self._age_max_ms = latest_ms - earliest_ms
            if not (held and held.is_confirmed):
                held = HeldTime(clocks.median_ms, self._age_max_ms, steady_ms + int(clocks.median_ms))
        if held and held.is_confirmed:
            offset_ms = min(max(earliest_ms, held.offset_ms), latest_ms)
            is_step = abs(offset_ms - held.offset_ms) > STEP_MS
            held = HeldTime(
                offset_ms, held.age_ms, steady_ms + int(offset_ms) if is_step else held.stepped_ms
            )
        elif clocks.plausible_ms and not is_alone:
            self._age_max_ms = UNCONFIRMED_AGE_MS
            held = HeldTime(clocks.median_ms, UNCONFIRMED_AGE_MS)
        elif clocks.are_all:
            held = None
        self._held, self._held_at_s = held, now_s
        return held.offset_ms if held else clocks.median_ms

    def on_clock_set(self, jump_ms: int, member_count: int) -> None:
        """Account for a jump of this node's clock.

        The remembered majority time is kept only if it is confirmed, and there are at least two other members.
        """
        if self._held and self._held.is_confirmed and member_count > 2:
            self._held = self._held._replace(offset_ms=self._held.offset_ms - jump_ms)
        else:
            self.release()

    def release(self) -> None:
        """Forget the remembered majority time."""
        self._held = None

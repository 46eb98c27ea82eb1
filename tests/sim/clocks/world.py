"""A few machines with the real `ClusterTime`, the events that befall them, and the promises about their time.

No clock is synchronized. Linked nodes exchange heartbeats after each event until nothing changes. The checks know the
true time, and what each machine has been through, but nothing of the state of `ClusterTime`:

- K1: while most clocks are roughly right, a node that has run since they agreed keeps that time, and passes it on.
- K2: if no such node is left, the median decides, and of two clocks the later.
- K3: a right clock wins if at most half are stale, or if each stale one has gone back since its last run.
- A1: linked nodes agree on one time.
- E1: no value is erased before most of the linked clocks have reached its expiry.
- E2: no loss of members and no restart alone brings an erasure before the true expiry (but see `was_rushed`).
- E3: erasures go on however many members are away. They lag only after wrong clocks, and not by their 57 years.

A clock that has gone back is either stale or was corrected, and nothing shows which. K3 takes it for stale, so K1 and
K2 need one right clock that has not gone back, and E2 does not count on one that has.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field
from itertools import permutations
from math import inf

from msgspec.structs import astuple

from peernode.protocol.clock import JUMP_HOLD_S, ClusterTime, Rules
from peernode.protocol.majority_time import RESUME_S
from peernode.protocol.recovery.clock_record import ClockRecord
from peernode.protocol.types import Instant, NodeId

EPOCH_MS = 1_800_000_000_000
MINUTE_MS, DAY_MS = 60_000, 86_400_000
RIGHT, SLOW, STALE, UNSET, FAST, FAR = 0, -MINUTE_MS, -DAY_MS // 2, -EPOCH_MS, 2 * MINUTE_MS, DAY_MS
NAMES = {RIGHT: "right", SLOW: "slow", STALE: "stale", UNSET: "1970", FAST: "fast", FAR: "far"}
"""The errors of clocks: none, a minute slow, half a day behind, in 1970, two minutes fast, and a day fast."""
EVENT_S = 200.0
"""The time between two events."""


def is_roughly_right(error_ms: float) -> bool:
    return SLOW <= error_ms <= RIGHT


def shifted(record: ClockRecord, by_ms: int) -> ClockRecord:
    return ClockRecord(record.shown_ms + by_ms, record.purge_limit_ms + by_ms)


@dataclass
class Machine:
    """One member. Its times are errors, which are differences from the true time."""

    node: NodeId
    error_ms: int
    time: ClusterTime | None = None
    side: int = 0
    lost_s: float = 0.0
    """For how long all its clocks have been paused."""
    record: ClockRecord = field(default_factory=lambda: ClockRecord(-2 * EPOCH_MS, inf))
    shown_ms: float = -inf
    """The time that both its clock and cluster time had last reached while that clock was not behind."""
    started_behind_ms: float = -inf
    """`shown_ms` as of the start of this run."""
    knows: bool = False
    """Whether it has run since most clocks were roughly right and agreed, or has since met a node that has."""
    has_met_majority: bool = False
    """Whether it has been linked to most members in this run, or to a node that has."""
    has_erased_early: bool | None = None
    """Whether it would have erased a value before its true expiry, after the last event.

    None if it has met no peer yet, or depended on clocks that have gone back.
    """

    @property
    def is_behind(self) -> bool:
        return self.error_ms == UNSET or self.error_ms < self.started_behind_ms


class World:
    """A cluster of stopped machines with the given clock errors, which have never run."""

    def __init__(self, errors_ms: tuple[int, ...]) -> None:
        self.machines = [Machine(NodeId(bytes([number])), error) for number, error in enumerate(errors_ms)]
        self.now_s = 0.0
        self.history = ("clocks: " + " ".join(NAMES[error] for error in errors_ms),)
        self.was_misled = False
        """Whether most clocks have ever been stale at once, and not all of those had gone back."""
        self.was_rushed = False
        """Whether most clocks have ever been fast at once. They can then allow early erasures."""
        self.was_always_right = True

    def clone(self) -> World:
        world = copy(self)
        world.machines = [copy(machine) for machine in self.machines]
        for machine in world.running:
            time = machine.time = copy(machine.time)
            time._best, time._votes, time._majority = (
                dict(time._best),
                list(time._votes),
                copy(time._majority),
            )
        return world

    def state(self) -> tuple:
        """Return what decides the future of this world, apart from the names of machines and the scale of ages."""
        helds = [machine.time and machine.time.held(self._now(machine)) for machine in self.machines]
        ages = sorted({round(held.age_ms / 1000) for held in helds if held})
        steps = sorted({held.stepped_ms for held in helds if held})
        described = [
            (
                (machine.error_ms, machine.side, *astuple(machine.record)),
                (machine.is_behind, machine.knows, machine.has_met_majority, machine.time is not None),
                (held.offset_ms, held.is_confirmed, ages.index(round(held.age_ms / 1000))) if held else (),
                steps.index(held.stepped_ms) if held else -1,
            )
            for machine, held in zip(self.machines, helds, strict=True)
        ]
        return self.was_misled, self.was_rushed, self.was_always_right, *sorted(described)

    @property
    def running(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.time]

    # Events, which yield the violations that they cause

    def stop(self, *numbers: int) -> Iterator[str]:
        for number in numbers:
            machine = self.machines[number]
            machine.time, machine.knows, machine.has_met_majority = None, False, False
        return self._settle(f"stop {numbers}", has_lost_members=True)

    def start(self, *numbers: int) -> Iterator[str]:
        for number in numbers:
            machine = self.machines[number]
            machine.started_behind_ms = machine.shown_ms
            machine.time = shifted(machine.record, self._true_ms).resume(self._now(machine))
        return self._settle(f"start {numbers}")

    def restart(self, number: int, error_ms: int, *, is_unnoticed: bool = False) -> Iterator[str]:
        """Start a machine with another clock. If that `is_unnoticed`, the clock shows the time of its shutdown."""
        machine = self.machines[number]
        if machine.time:
            yield from self.stop(number)
        if is_unnoticed:
            machine.shown_ms = min(machine.shown_ms, error_ms)
            purge_limit_ms = machine.record.purge_limit_ms + min(0, error_ms - machine.error_ms)
            machine.record = ClockRecord(min(machine.record.shown_ms, error_ms), purge_limit_ms)
        machine.error_ms = error_ms
        self.history += (f"{number} is {NAMES[error_ms]}{' unnoticed' * is_unnoticed}",)
        yield from self.start(number)

    def set_clock(self, number: int, error_ms: int) -> Iterator[str]:
        """Set the clock of a machine while its node runs."""
        machine = self.machines[number]
        machine.error_ms = error_ms
        machine.time.check_for_jump(self._now(machine))
        self.now_s += JUMP_HOLD_S
        machine.time.check_for_jump(self._now(machine))
        return self._settle(f"set {number} to {NAMES[error_ms]}")

    def pause(self, number: int) -> Iterator[str]:
        """Stop all clocks of a machine whose clock is right until it is stale, as a hypervisor does."""
        machine = self.machines[number]
        self.now_s -= STALE / 1000
        if not machine.is_behind:
            machine.started_behind_ms = -inf  # only a start or a jump shows that a clock has gone back
        machine.error_ms, machine.lost_s, machine.knows = STALE, machine.lost_s - STALE / 1000, False
        return self._settle(f"pause {number}")

    def partition(self, *numbers: int) -> Iterator[str]:
        """Cut the given machines off from the others, and end any other partition."""
        was_whole = not any(machine.side for machine in self.machines)
        for number, machine in enumerate(self.machines):
            machine.side = int(number in numbers)
        return self._settle(f"cut off {numbers}", has_lost_members=was_whole)

    # Heartbeats and checks

    @property
    def _true_ms(self) -> int:
        return EPOCH_MS + int(self.now_s * 1000)

    def _now(self, machine: Machine) -> Instant:
        return Instant(self.now_s - machine.lost_s, self._true_ms + machine.error_ms)

    def _time_ms(self, machine: Machine) -> int:
        return machine.time.time_ms(self._now(machine)) - self._true_ms

    def _is_majority(self, count: int) -> bool:
        return 2 * count > len(self.machines)

    def _settle(self, event: str, *, has_lost_members: bool = False) -> Iterator[str]:
        self.history += (event,)
        if not self._is_majority(sum(is_roughly_right(machine.error_ms) for machine in self.machines)):
            for machine in self.machines:
                machine.knows = False
        stale = [machine for machine in self.machines if machine.error_ms <= STALE]
        self.was_misled |= self._is_majority(len(stale)) and not all(machine.is_behind for machine in stale)
        self.was_rushed |= self._is_majority(sum(machine.error_ms > 0 for machine in self.machines))
        self.was_always_right &= all(is_roughly_right(machine.error_ms) for machine in self.machines)
        for side in (0, 1):
            if linked := [machine for machine in self.running if machine.side == side]:
                found = [*self._exchange(linked)]
                if any(machine.lost_s for machine in linked):
                    self.now_s += RESUME_S
                    found += self._exchange(linked)
                found += self._check_time(linked)
                found += self._check_erasure(linked, has_lost_members=has_lost_members)
                yield from (f"{violation}, after {'; '.join(self.history)}" for violation in found)
        for machine in self.running:
            record = ClockRecord.of(machine.time, self._now(machine))
            machine.record = shifted(record, -self._true_ms)
            if not machine.is_behind:
                machine.shown_ms = min(machine.error_ms, self._time_ms(machine))
        self.now_s += EVENT_S

    def _exchange(self, linked: list[Machine]) -> Iterator[str]:
        """Exchange heartbeats until no time changes. A node that knows the time must keep it throughout."""
        present, earlier = {machine.node for machine in linked}, None
        for _ in range(len(self.machines) + 2):
            for machine in linked:
                machine.time.review(
                    self._now(machine), lambda node: node not in present, Rules.MAJORITY, len(self.machines)
                )
            if earlier == (earlier := [machine.time.held(self._now(machine)) for machine in linked]):
                return
            for sender, receiver in permutations(linked, 2):
                sent = self._now(sender)
                advertised_ms, held = sender.time.advertised_ms(sent), sender.time.held(sent)
                receiver.time.add_sample(sender.node, 0.0, advertised_ms, self._now(receiver), held)
                if receiver.knows and not is_roughly_right(self._time_ms(receiver)):
                    yield f"K1: a heartbeat has moved the time by {self._time_ms(receiver)} ms"
        yield "A1: the time never settles"

    def _check_time(self, linked: list[Machine]) -> Iterator[str]:
        time_ms, *others_ms = map(self._time_ms, linked)
        if any(other_ms != time_ms for other_ms in others_ms):
            yield f"A1: linked nodes are off by {time_ms} and {others_ms} ms"
        right = [machine for machine in linked if is_roughly_right(machine.error_ms)]
        agree = self._is_majority(len(right)) and not all(machine.is_behind for machine in right)
        knows = agree or any(machine.knows for machine in linked)
        if knows and not is_roughly_right(time_ms):
            yield f"K1: the time that most clocks have agreed on is off by {time_ms} ms"

        errors_ms = sorted(machine.error_ms for machine in linked)
        median_ms, are_all = errors_ms[len(linked) // 2], len(linked) == len(self.machines)
        is_new = len(linked) > 1 and not any(machine.has_met_majority for machine in linked)
        is_supported = any(machine.error_ms <= median_ms and not machine.is_behind for machine in linked)
        is_clear = are_all and not any(machine.is_behind for machine in linked)
        is_as_right = is_roughly_right(time_ms) and is_roughly_right(median_ms) and not is_clear
        if ((is_new and is_supported) or is_clear) and time_ms != median_ms and not is_as_right:
            yield f"K2: the time is off by {time_ms} ms, and the median by {median_ms}"

        stale = [machine for machine in linked if machine.error_ms <= STALE]
        are_known = all(machine.is_behind for machine in stale) and not self.was_misled
        has_right = any(not machine.is_behind for machine in right)
        if are_all and time_ms <= STALE and (not self._is_majority(len(stale)) or (are_known and has_right)):
            yield f"K3: stale clocks have moved the time by {time_ms} ms"

        has_met = self._is_majority(len(linked)) or any(machine.has_met_majority for machine in linked)
        for machine in linked:
            machine.knows, machine.has_met_majority = knows, has_met

    def _check_erasure(self, linked: list[Machine], *, has_lost_members: bool) -> Iterator[str]:
        reached_ms = sorted(machine.error_ms for machine in linked)[(len(linked) - 1) // 2]
        are_all = len(linked) == len(self.machines)
        is_credible = any(not it.is_behind and (it.error_ms <= max(reached_ms, 0)) for it in linked)
        for machine in linked:
            purge_ms = machine.time.purge_time_ms(self._now(machine)) - self._true_ms
            if purge_ms > reached_ms:
                yield f"E1: values are erased {purge_ms - reached_ms} ms before most clocks allow it"
            if (
                (has_lost_members or len(linked) == 1)
                and purge_ms > 0
                and machine.has_erased_early is False
                and not self.was_rushed
            ):
                yield f"E2: a loss of members has brought erasures forward by {purge_ms} ms"
            lag_max_ms = 0 if are_all else MINUTE_MS if self.was_always_right else 30 * DAY_MS
            if purge_ms < min(reached_ms, self._time_ms(machine)) - lag_max_ms:
                yield f"E3: erasures lag by {-purge_ms} ms"
            has_met_peer = len(linked) > 1 or machine.has_erased_early is not None
            machine.has_erased_early = purge_ms > 0 if is_credible and has_met_peer else None

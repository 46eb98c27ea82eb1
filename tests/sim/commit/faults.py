"""Injects faults: random and targeted crashes, partitions, pauses, clock errors, and lost or rolled-back disks."""

from functools import partial
from random import Random
from typing import TYPE_CHECKING

from .peers import Peer
from .targeted_crashes import CrashPoint, CrashTrigger

if TYPE_CHECKING:
    from .model import Model

DOWNTIME_S = (0.05, 3.0)
"""The range of times for which a crashed node stays down."""
PAUSE_S = (0.3, 4.0)
PARTITION_S = (0.1, 2.5)
SKEWS_MS = (-600_000, -60_000, -7_000, 15_000, 60_000, 600_000)
"""Injected clock errors. Each is large enough that a voter rejects the transaction as `late` or `clock`."""


class FaultInjector:
    """Schedules and injects the faults of one run, until `end` is called."""

    def __init__(self, model: Model, random: Random, begin_s: float, end_s: float) -> None:
        self._model, self._random = model, random
        self.counts: dict[str, int] = {}
        self._crash_triggers = [
            CrashTrigger(random.choice(list(CrashPoint)), random.randint(1, random.choice([2, 10, 60])))
            for _ in range(random.choice([0, 0, 2, 5]))
        ]
        for _ in range(random.choice([0, 2, 6, 12])):
            model.after(random.uniform(begin_s, end_s), self._inject)

    def end(self) -> None:
        """Clear all faults: heal the network, correct the clocks, and resume or restart every node."""
        self._crash_triggers.clear()
        self._model.full_disk_probability = 0.0
        self._model.network.heal()
        for peer in self._model.peers:
            self._correct_clock(peer)
            peer.resume()
            self._restart(peer)

    def on_crash_point(self, point: CrashPoint, peer: Peer) -> None:
        """Record that `peer` reached a crash point, and kill it if a trigger fires."""
        for trigger in [trigger for trigger in self._crash_triggers if trigger.fires(point)]:
            self._crash_triggers.remove(trigger)
            if peer.is_up:
                self._count(f"killed where {point.value}")
                self._kill(peer)

    def _inject(self) -> None:
        if self._model.faults_on:
            kinds = [
                self._kill_one,
                self._kill_one,
                self._partition,
                self._partition,
                self._pause,
                self._pause,
            ]
            self._random.choice(
                [*kinds, self._skew_clock, self._roll_back, self._back_up_disk, self._shift_majority]
            )()

    def _count(self, kind: str) -> None:
        self._model.trace_external(f"fault: {kind}")
        self._model.liveness.restart_timer()
        self.counts[kind] = self.counts.get(kind, 0) + 1

    # Crashes

    def _kill_one(self) -> None:
        peer = self._random.choice(self._model.peers)
        if peer.is_up:
            self._count("killed")
            self._kill(peer)

    def _quick_restart(self, peer: Peer) -> None:
        if self._model.faults_on and peer.is_up:
            self._count("began a new run")
            self._kill(peer, (0.01, 0.1))

    def _kill(self, peer: Peer, downtime_s: tuple[float, float] = DOWNTIME_S) -> None:
        peer.crash()
        self._model.network.drop(peer, self._model.peers)
        self._model.after(self._random.uniform(*downtime_s), lambda: self._restart(peer))

    def _restart(self, peer: Peer) -> None:
        if not peer.is_up:
            self._model.liveness.restart_timer()
            peer.boot()
            self._model.network.link(peer)

    # Partitions and pauses

    def _partition(self) -> None:
        self._count("split")
        self._model.network.partition([peer for peer in self._model.peers if self._random.random() < 0.5])
        self._model.after(self._random.uniform(*PARTITION_S), self._heal)

    def _heal(self) -> None:
        self._model.liveness.restart_timer()
        self._model.network.heal()

    def _pause(self) -> None:
        self._pause_one(self._random.choice(self._model.peers))

    def _pause_one(self, peer: Peer) -> None:
        """Pause a node for a while. Its links stay open, and its messages and timers wait."""
        if self._model.faults_on and peer.is_up and not peer.is_paused:
            self._count("paused")
            self._model.trace_external(f"{peer} is paused")
            peer.is_paused = True
            boots = peer.boots
            self._model.after(
                self._random.uniform(*PAUSE_S), lambda: self._resume(peer) if peer.boots == boots else None
            )

    def _resume(self, peer: Peer) -> None:
        self._model.liveness.restart_timer()
        peer.resume()

    def _shift_majority(self) -> None:
        """Isolate one node, restart the others, then pause one of them as the isolated node returns.

        The new majority includes a node that missed recent decisions, so these must be durable on more than one
        disk.
        """
        isolated = self._random.choice(self._model.peers)
        others = [peer for peer in self._model.peers if peer is not isolated]
        step_s = self._random.uniform(0.2, 1.2)
        if not others:
            return
        self._count("change-over")
        self._model.network.partition([isolated])
        for peer in others:
            peer.backup = peer.disk.copy()
            self._model.after(step_s + self._random.uniform(0.0, 0.3), partial(self._quick_restart, peer))
        if self._random.random() < 0.5:
            self._model.after(step_s, lambda: self._roll_back_one(self._random.choice(others)))
        self._model.after(2 * step_s, lambda: self._pause_one(self._random.choice(others)))
        self._model.after(2 * step_s + self._random.uniform(-0.1, 0.1), self._heal)

    # Clocks

    def _skew_clock(self) -> None:
        """Skew the clock of a random node for a while, unless some node's clock is already wrong."""
        peer = self._random.choice(self._model.peers)
        if peer.is_up and not any(other.clock_error_ms for other in self._model.peers):
            peer.clock_error_ms = self._random.choice(SKEWS_MS)
            self._count("clock set ahead" if peer.clock_error_ms > 0 else "clock set back")
            self._model.trace_external(f"{peer} has a clock that is wrong by {peer.clock_error_ms} ms")
            peer.clock.time.correction_ms += peer.clock_error_ms
            self._model.after(self._random.uniform(0.2, 3.0), lambda: self._correct_clock(peer))

    def _correct_clock(self, peer: Peer) -> None:
        """Correct a node's clock. If it was ahead, restart the node to clear future timestamps from memory."""
        if not peer.clock_error_ms:
            return
        self._model.trace_external(f"{peer} has its clock corrected")
        error_ms, peer.clock_error_ms = peer.clock_error_ms, 0
        if peer.is_up and error_ms < 0:
            peer.clock.time.correction_ms -= error_ms
        elif peer.is_up:
            self._kill(peer)

    # Disks

    def _back_up_disk(self) -> None:
        peer = self._random.choice(self._model.peers)
        self._model.trace_external(f"{peer} is backed up")
        peer.backup = peer.disk.copy()
        self._model.after(self._random.uniform(0.2, 3.0), self._roll_back)

    def _roll_back(self) -> None:
        self._roll_back_one(self._random.choice(self._model.peers))

    def _roll_back_one(self, peer: Peer) -> None:
        """Restore a node's disk from its backup, or wipe the disk if there is no backup.

        This happens at most once per run. Otherwise a majority could lose its state, and committed data with it.
        """
        if (
            not self._model.faults_on
            or self._is_indispensable(peer)
            or any(other.lost_store for other in self._model.peers)
        ):
            return
        self._count("set back" if peer.backup.run else "lost its disk")
        run = peer.disk.run
        peer.disk = peer.backup.copy()
        peer.disk.run = run
        peer.store_losses += 1
        peer.must_disown = True
        if peer.is_up:
            self._kill(peer)

    def _is_indispensable(self, peer: Peer) -> bool:
        """Return whether `peer` is the only voter of some past, current or proposed voter group."""
        sets = [*self._model.checks.all_voters, *self._model.changes.proposed]
        return any(len(voters) < 3 and peer.voter in voters for voters in sets)

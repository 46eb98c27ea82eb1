"""The daemon's only source of time and randomness. Lower layers receive both as values."""

import os
import random
import time
from collections.abc import Callable
from math import inf
from typing import Protocol

import trio

from peernode.protocol.types import Instant

from ..system import clock_sync
from ..system.boot_clock import SuspendDetector, boot_time_s

CLOCK_SYNC_POLL_S = 1.0
"""How long the kernel's answer to whether the clock is synchronized is reused."""


class Environment(Protocol):
    """The clocks and randomness of a daemon. The simulator has its own implementation.

    `run_blocking` runs disk I/O outside the event loop. It belongs to this interface because its completion time is
    nondeterministic too.
    """

    def now(self) -> Instant: ...
    def take_slept_s(self) -> float: ...
    def entropy(self, size: int) -> bytes: ...
    def random(self) -> random.Random: ...
    async def run_blocking(self, work: Callable[[], None]) -> None: ...


class MachineClock(trio.abc.Clock):
    """The machine's boot clock, so that every timeout, lease and TTL of the daemon counts a suspend.

    The event loop's own wait stops during a suspend, but the core's timers end it within a second.

    All processes on the machine share this clock, so their times are comparable and their heartbeats can be
    aligned.
    """

    def start_clock(self) -> None:
        pass

    current_time = staticmethod(boot_time_s)

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - boot_time_s()


class RealEnvironment:
    """This machine's clocks and randomness. Monotonic time is `trio.current_time`, which timeouts also use."""

    def __init__(self) -> None:
        self.take_slept_s = SuspendDetector().take_slept_s
        self._is_synchronized, self._next_poll_s = False, -inf

    def now(self) -> Instant:
        """Return the monotonic time, the wall time, and whether the wall clock is synchronized.

        The kernel is asked about synchronization before the wall clock is read. A reading from before a time service
        stepped the clock therefore never counts as synchronized.
        """
        if (mono_s := trio.current_time()) >= self._next_poll_s:
            self._is_synchronized = clock_sync.is_synchronized()
            self._next_poll_s = mono_s + CLOCK_SYNC_POLL_S
        return Instant(mono_s, time.time_ns() // 1_000_000, self._is_synchronized)

    def entropy(self, size: int) -> bytes:
        return os.urandom(size)

    def random(self) -> random.Random:
        return random.Random(os.urandom(16))

    async def run_blocking(self, work: Callable[[], None]) -> None:
        """Call `work` in a thread. A call that has begun is not cancelled, and callers must limit their number.

        A transfer makes several calls for each megabyte. This omits the limiter, the context variables and the
        renaming of the thread, which make up most of the cost of `trio.to_thread.run_sync`.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        token, task = trio.lowlevel.current_trio_token(), trio.lowlevel.current_task()
        trio.lowlevel.start_thread_soon(
            work, lambda result: token.run_sync_soon(trio.lowlevel.reschedule, task, result)
        )
        await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)


async def sleep_aligned(interval_s: float) -> None:
    """Sleep until the next multiple of `interval_s`, so that periodic tasks share the wake-up of a heartbeat."""
    await trio.sleep_until(next_multiple_s(interval_s))


def next_multiple_s(interval_s: float) -> float:
    """Return the time at which `sleep_aligned` would wake up."""
    return (trio.current_time() // interval_s + 1) * interval_s

"""Emulates a suspend of the machine for chosen processes, by shifting the clocks that they read."""

import os
import signal
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from peernode.system.boot_clock import SUSPEND_S_MIN

from ...waiting import wait_until
from .patched_daemon import patched

SHIFTS = struct.Struct("dd")
FAKE = """
import mmap, struct, time
with open({path!r}, "rb") as file:
    shifts = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).cast("d")
read_clock = time.clock_gettime
time.clock_gettime = lambda clock: read_clock(clock) + shifts[0] * (clock == time.CLOCK_BOOTTIME)
time.monotonic = lambda: read_clock(time.CLOCK_MONOTONIC) - shifts[1]
"""


class Machine:
    """The clocks of the processes that are started with `prefix`, or that run `patch`."""

    def __init__(self, directory: Path, name: str) -> None:
        self._file = directory / f"{name}.suspends"
        self._file.write_bytes(SHIFTS.pack(0, 0))
        self.patch = FAKE.format(path=str(self._file))
        self.prefix = patched(self.patch)

    def skip(self, slept_s: float) -> None:
        """Advance the boot clock at once. As in a real suspend, waits in the kernel do not notice."""
        self._shift(slept_s, 0)

    @contextmanager
    def suspended(self, pid: int) -> Iterator[None]:
        """Stop a process and its monotonic clock during the block, while the time of its peers goes on."""
        os.kill(pid, signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
        stopped_s = time.monotonic()
        try:
            yield
            wait_until(lambda: time.monotonic() > stopped_s + 2 * SUSPEND_S_MIN)
        finally:
            self._shift(0, time.monotonic() - stopped_s)
            os.kill(pid, signal.SIGCONT)

    def _shift(self, boot_ahead_s: float, monotonic_behind_s: float) -> None:
        ahead_s, behind_s = SHIFTS.unpack(self._file.read_bytes())
        with self._file.open("r+b") as file:
            file.write(SHIFTS.pack(ahead_s + boot_ahead_s, behind_s + monotonic_behind_s))

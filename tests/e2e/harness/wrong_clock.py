"""A daemon whose wall clock is wrong, and can be set while it runs."""

from pathlib import Path

from .patched_daemon import patched

FAKE = """
import os, time
from peernode.system import clock_sync
real_ns, offset_file = time.time_ns, {path!r}
def offsets_s():
    with open(offset_file) as file:
        return [*map(float, file.read().split())]
def time_ns():
    return real_ns() + int(sum(offsets_s()) * 1e9)
def passing(read):
    return lambda *clock: read(*clock) + offsets_s()[1]
time.time_ns = time_ns
time.clock_gettime, time.monotonic = passing(time.clock_gettime), passing(time.monotonic)
clock_sync.is_synchronized = lambda: os.path.exists(offset_file + ".synchronized")
"""
DRIFTS = """
began_ns = real_ns()
def gained_s():
    until_ns = os.stat(offset_file + ".synchronized").st_mtime_ns if clock_sync.is_synchronized() else real_ns()
    return {drift} * max(0, until_ns - began_ns) / 1e9
def drifting(read, ticks_per_s):
    return lambda *clock: (it := read(*clock)) + type(it)(gained_s() * ticks_per_s)
time.time_ns = lambda fast=drifting(time_ns, 1e9): time_ns() if clock_sync.is_synchronized() else fast()
time.clock_gettime, time.monotonic = drifting(time.clock_gettime, 1), drifting(time.monotonic, 1)
"""
SHORT_HOLD = "from peernode.protocol import clock\nclock.JUMP_HOLD_S = 3"


class Clock:
    """The fake wall clock of one daemon. Its offset from real time is read from a file on every use.

    The daemon's kernel seems to call it synchronized only after `synchronize`, whatever the real one says. With
    a `drift`, its wall clock and its monotonic clock run faster by that fraction until then.
    """

    def __init__(self, directory: Path, name: str, off_s: float, drift: float = 0) -> None:
        self._drifts = DRIFTS.format(drift=drift) if drift else ""
        self._file = directory / f"{name}.clock"
        self._synchronized = Path(f"{self._file}.synchronized")
        self._passed_s = 0.0
        self.set(off_s)

    def set(self, off_s: float) -> None:
        self._off_s, aside = off_s, self._file.with_suffix(".new")
        aside.write_text(f"{off_s} {self._passed_s}")
        aside.rename(self._file)

    def synchronize(self, off_s: float = 0) -> None:
        """Correct the clock, as a time service does. `off_s` is the time that has passed on other machines."""
        self.set(off_s)
        self._synchronized.touch()

    def lose_power(self, behind_s: float) -> None:
        """Set the clock as that of a machine without a battery, which has not reached a time server yet."""
        self._synchronized.unlink(missing_ok=True)
        self.set(-behind_s)

    def let_pass(self, duration_s: float) -> None:
        """Advance all clocks of the daemon at once. Other daemons then seem to have been paused for that long."""
        self._passed_s += duration_s
        self.set(self._off_s)

    def prefix_with(self, code: str) -> tuple[str, ...]:
        """Return a prefix for a daemon that has this clock, and first runs `code`."""
        return patched(FAKE.format(path=str(self._file)) + code)

    @property
    def prefix(self) -> tuple[str, ...]:
        return self.prefix_with(self._drifts)

    @property
    def short_hold_prefix(self) -> tuple[str, ...]:
        """Like `prefix`, for a daemon that adopts a jump of its clock after three seconds."""
        return self.prefix_with(SHORT_HOLD)

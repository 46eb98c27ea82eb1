"""The monotonic clocks of deadlines, one of which keeps running during a suspend, and waits that end by that one."""

import time
from collections.abc import Iterator

BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that includes suspended time.

Only Linux has a separate one, because its CLOCK_MONOTONIC stops during suspend: see clock_gettime(2).
"""

AWAKE_CLOCK = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
"""The clock of `time.monotonic`. On macOS that is not CLOCK_MONOTONIC."""

WAKE_CHECK_S = 0.25
"""The longest single wait, and so how long a wait may overrun its deadline after a suspend."""
SUSPEND_S_MIN = 0.5
"""The shortest suspend that is noticed. A smaller difference between two clocks may be a delay in reading them."""


def boot_time_s() -> float:
    return time.clock_gettime(BOOT_CLOCK)


def monotonic_s() -> float:
    """Return what `time.monotonic` does, even while an application's tests have stopped that, as freezegun does."""
    return time.clock_gettime(AWAKE_CLOCK)


def wait_steps(deadline_s: float) -> Iterator[float]:
    """Yield the timeouts of one or more short waits, until the boot clock has reached `deadline_s`.

    The timeouts of locks, sockets and event loops stop during a suspend, so a single wait would end that much later.
    """
    yield max(0.0, min(deadline_s - boot_time_s(), WAKE_CHECK_S))
    while (left_s := deadline_s - boot_time_s()) > 0:
        yield min(left_s, WAKE_CHECK_S)


class SuspendDetector:
    """Notices a suspend by the boot clock's lead over the monotonic clock."""

    def __init__(self) -> None:
        self._lead_s = boot_time_s() - time.monotonic()

    def take_slept_s(self) -> float:
        """Return for how long the machine has been suspended since the last call, or 0."""
        # In this order, a delay between the readings can only make the lead appear smaller.
        slept_s = boot_time_s() - time.monotonic() - self._lead_s
        if slept_s < SUSPEND_S_MIN:
            return 0.0
        self._lead_s += slept_s
        return slept_s

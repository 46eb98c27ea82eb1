"""Lets tests wait for a condition with a deadline, instead of sleeping for a fixed time."""

import os
import time
from collections.abc import Callable

DEADLINE_S = 60.0
"""How long a test waits for something that must happen eventually.

The deadline only turns a hang into a failure with a useful message, so it is far longer than a loaded machine needs.
It is half of pytest's timeout for a whole test. A test that expects a wait to expire passes its own short timeout.
"""

POLL_S, POLL_MAX_S = 0.01, 0.05
"""The initial and the final polling interval. It grows because polling takes CPU from the awaited work."""
POLL_FRACTION = 1 / 40


def wait_until[T](
    condition: Callable[[], T], timeout_s: float = DEADLINE_S, what: str = "the condition"
) -> T:
    """Poll until the condition is true and return its value; fail with `what` otherwise."""
    began_s, commands_s = time.monotonic(), _children_cpu_s()
    while not (value := condition()):
        waited_s, before_s, commands_s = time.monotonic() - began_s, commands_s, _children_cpu_s()
        assert waited_s < timeout_s, f"waited {timeout_s:g} s for {what}"
        time.sleep(max(POLL_S, min(POLL_MAX_S, waited_s * POLL_FRACTION), min(commands_s - before_s, 0.2)))
    return value


def _children_cpu_s() -> float:
    """Return the CPU time used by child processes. Polling slows down if the condition runs commands."""
    times = os.times()
    return times.children_user + times.children_system

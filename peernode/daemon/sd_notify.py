"""Sends readiness, status and watchdog notifications to systemd through NOTIFY_SOCKET; see sd_notify(3)."""

import os
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from ..runtime.runtime import Runtime
from ..runtime.time_and_random import sleep_aligned
from ..system.service_manager import Stage, notify

STATUS_S = 1.0
"""The interval between checks of whether the status line for systemd has changed."""
BOOT_DELAY_S = 5.0
"""How long the daemon's wait for other machines or for disk space may delay the systemd units that start after it."""


def watchdog_us() -> int:
    """Return the service manager's watchdog timeout in microseconds, or 0 if there is none."""
    period, own = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(period) if period.isdecimal() and os.environ.get("WATCHDOG_PID", own) == own else 0


def notify_pause(why: str, **fields: object) -> None:
    """Report a status and disable the systemd watchdog, before work of unbounded length outside the event loop."""
    notify(STATUS=Stage.WAITING.line(why), **fields, **({"WATCHDOG_USEC": 0} if watchdog_us() else {}))


@contextmanager
def without_delaying_boot(why: str) -> Iterator[None]:
    """Report readiness early if the block takes long, because it waits for something that may never come.

    systemd starts `multi-user.target`, and all that is ordered after it, only when the daemon has reported that.
    """
    timer = threading.Timer(BOOT_DELAY_S, notify_pause, [why], {"READY": 1})
    if "NOTIFY_SOCKET" in os.environ:
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
        if timer.is_alive():
            timer.join()  # or it could disable the watchdog after `keep_notified` has enabled it


async def keep_notified(runtime: Runtime) -> None:
    """Report readiness to systemd, then send status changes and watchdog pings.

    The pings come from the event loop, so they stop if the loop is stuck.
    """
    period_us, last_status = watchdog_us(), status_of(runtime)
    notify(READY=1, STATUS=last_status, **({"WATCHDOG_USEC": period_us} if period_us else {}))
    while "NOTIFY_SOCKET" in os.environ:
        await sleep_aligned(min(STATUS_S, period_us / 2e6) if period_us else STATUS_S)
        if period_us:
            notify(WATCHDOG=1)
        if (status := status_of(runtime)) != last_status:
            notify(STATUS=(last_status := status))


def status_of(runtime: Runtime) -> str:
    states = Counter(["alive", *(member.state.value for member in runtime.node.members.values())])
    members = ", ".join(f"{count} {state}" for state, count in sorted(states.items()))
    full = "; its disk is full" if runtime.disk.measure().full_reason else ""
    return Stage.RUNNING.line(
        f"{runtime.node.config.name} at {runtime.node.record.address}; members: {members}{full}"
    )

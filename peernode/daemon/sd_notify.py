"""Sends readiness, status and watchdog notifications to systemd through NOTIFY_SOCKET; see sd_notify(3)."""

from __future__ import annotations

import os
import socket
from collections import Counter
from contextlib import suppress

from ..runtime.runtime import Runtime
from ..runtime.time_and_random import sleep_aligned
from ..text.terminal import one_line

STATUS_S = 1.0
"""The interval between checks of whether the status line for systemd has changed."""


def notify(**fields: object) -> None:
    """Send fields to the service manager without blocking. The notification is dropped if it cannot be sent."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        text = "\n".join(f"{name}={one_line(str(value))}" for name, value in fields.items())
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.sendto(text.encode(errors="replace"), f"\0{address[1:]}" if address[0] == "@" else address)


def watchdog_us() -> int:
    """Return the service manager's watchdog timeout in microseconds, or 0 if there is none."""
    period, own = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(period) if period.isdecimal() and os.environ.get("WATCHDOG_PID", own) == own else 0


def notify_pause(why: str) -> None:
    """Report a status and disable the systemd watchdog, before work of unbounded length outside the event loop."""
    notify(STATUS=why, **({"WATCHDOG_USEC": 0} if watchdog_us() else {}))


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
    return f"{runtime.node.config.name} at {runtime.node.record.address}; members: {members}{full}"

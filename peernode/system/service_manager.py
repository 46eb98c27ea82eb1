"""Tells systemd how its service is doing, through NOTIFY_SOCKET; see sd_notify(3).

A status line starts with a `Stage`, which `service --install` reads back with `systemctl show`.
"""

import os
import socket
from contextlib import suppress
from enum import StrEnum

from ..text.terminal import one_line

EXIT_RETRY = 75
"""EX_TEMPFAIL, the exit code of a service after a temporary error. After 2, systemd would not restart it."""
OWN_SOCKET_VARIABLE = "PEERNODE_OWNS_NOTIFY_SOCKET"
"""The environment variable that marks the units which `peernode service` writes for client commands.

In a unit that a user has written, NOTIFY_SOCKET may be meant for a child process.
"""


class Stage(StrEnum):
    """The state that a service reports to systemd, as the first word of its status line."""

    WAITING = "waiting"
    RUNNING = "running"
    FAILED = "failed"

    def line(self, text: str) -> str:
        return f"{self}: {text}" if text else str(self)


def is_service() -> bool:
    """Return whether systemd has started this very process. Its children inherit the variables, and do not count."""
    if pid := os.environ.get("SYSTEMD_EXEC_PID"):  # since systemd 248
        return pid == str(os.getpid()) and not os.isatty(0)
    return "INVOCATION_ID" in os.environ and os.getppid() == 1 and not os.isatty(0)


def child_environment() -> dict[str, str]:
    """Return the environment for a user's child process, without the variables for notifying systemd.

    They are removed only in units that `peernode service` has written. A container runtime that finds NOTIFY_SOCKET
    would wait for a readiness notification.
    """
    hidden = (OWN_SOCKET_VARIABLE, "NOTIFY_SOCKET") if OWN_SOCKET_VARIABLE in os.environ else ()
    return {name: value for name, value in os.environ.items() if name not in hidden}


def report_stage(stage: Stage, *texts: str) -> None:
    """Set the status line of this command's systemd unit, if it has one."""
    if is_service():
        notify(STATUS=stage.line("; ".join(filter(None, texts))))


def notify(**fields: object) -> None:
    """Send fields to the service manager without blocking. The notification is dropped if it cannot be sent."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        text = "\n".join(f"{name}={one_line(str(value))}" for name, value in fields.items())
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.sendto(text.encode(errors="replace"), f"\0{address[1:]}" if address[0] == "@" else address)

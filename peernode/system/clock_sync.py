"""Asks the Linux kernel whether a time service keeps the wall clock right. See adjtimex(2).

Reading needs no privilege, and a container sees the state of its host. Where the call is missing or forbidden, the
clock counts as not synchronized.
"""

from __future__ import annotations

import ctypes
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

UNSYNCHRONIZED_ERROR_US = 16_000_000
"""The maximum error that the kernel reports after a boot, a step of the clock, or nine hours without a time server.

`timedatectl` uses the same test. The flag STA_UNSYNC would not do, because chrony may leave it set.
"""

PROBE = "import ctypes; ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))"
PROBE_TIMEOUT_S = 10


class Timex(ctypes.Structure):
    """The start of `struct timex`, and room for the rest. A `modes` of 0 changes nothing."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("rest", ctypes.c_char * 512),
    )


def is_synchronized() -> bool:
    """Return whether the kernel considers the wall clock synchronized."""
    state = Timex(maxerror=UNSYNCHRONIZED_ERROR_US)
    if (adjtimex := _find_adjtimex()) is not None:
        adjtimex(ctypes.byref(state))  # a call that fails leaves the state as it is
    return bool(state.maxerror < UNSYNCHRONIZED_ERROR_US)


@cache
def _find_adjtimex() -> Callable[[object], int] | None:
    return (
        getattr(ctypes.CDLL(None), "adjtimex", None) if sys.platform == "linux" and _is_survivable() else None
    )


def _is_survivable() -> bool:
    """A seccomp filter, such as systemd's `SystemCallFilter=`, may kill the caller, so a child tries first."""
    try:
        if b"Seccomp:\t2" not in Path("/proc/self/status").read_bytes():
            return True
        command = (sys.executable, "-I", "-S", "-c", PROBE)
        return (
            subprocess.run(command, capture_output=True, timeout=PROBE_TIMEOUT_S, check=False).returncode == 0
        )
    except (OSError, subprocess.TimeoutExpired):
        return False

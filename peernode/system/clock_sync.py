"""Asks the Linux kernel whether a time service keeps the wall clock right. See adjtimex(2).

Reading needs no privilege, and a container sees the state of its host. Where the call is missing or forbidden, the
clock counts as not synchronized.
"""

import ctypes
import subprocess
import sys
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path

UNSYNCHRONIZED_ERROR_US = 16_000_000
"""The maximum error that the kernel reports after a boot, a step of the clock, or nine hours without a time server.

`timedatectl` uses the same test. The flag STA_UNSYNC would not do, because chrony may leave it set.
"""
ERROR_GROWTH_US = 500
"""The microseconds that the kernel adds to the clock's maximum error each second."""
NTPD_START_ERROR_US = 16
"""The value of `maxerror` and `esterror` at the start of NTPsec before 1.2.5, and of older ntp.

It means 16 seconds.
"""
STA_PLL = 0x1
STA_UNSYNC = 0x40
STA_NANO = 0x2000

PROBE = """
import ctypes
libc = ctypes.CDLL(None)
libc.prctl(4, ctypes.c_ulong(0))  # PR_SET_DUMPABLE: leave no core dump
libc.adjtimex(ctypes.create_string_buffer(512))
print("survived")
"""
PROBE_TIMEOUT_S = 10


class Timex(ctypes.Structure):
    """The first fields of `struct timex`, and padding for the rest. With `modes` 0, adjtimex(2) only reads."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("constant", ctypes.c_long),
        ("precision", ctypes.c_long),
        ("tolerance", ctypes.c_long),
        ("time_s", ctypes.c_ulong),
        ("rest", ctypes.c_char * 512),
    )


def is_synchronized() -> bool:
    """Return whether the kernel considers the wall clock synchronized, and this process sees that clock.

    A library such as libfaketime shows a process another time, of which the kernel knows nothing.
    """
    state, before_s = Timex(maxerror=UNSYNCHRONIZED_ERROR_US), time.time_ns() // 10**9
    if (adjtimex := _find_adjtimex()) is not None:
        adjtimex(ctypes.byref(state))  # a call that fails leaves the state as it is
    is_same_clock = before_s <= state.time_s <= time.time_ns() // 10**9
    return is_same_clock and _has_server(state)


def _has_server(state: Timex) -> bool:
    """Return whether the kernel's state shows that a time service has heard from a server in the last hours."""
    if state.maxerror >= UNSYNCHRONIZED_ERROR_US:
        # The ntpd of BusyBox reports no errors, but only offsets in microseconds, which the kernel works off.
        return bool(state.offset and state.status & (STA_PLL | STA_NANO) == STA_PLL)
    if state.esterror >= UNSYNCHRONIZED_ERROR_US:
        # OpenNTPD and phc2sys give no estimate, but clear the flag. A starting chrony briefly sets `maxerror` to 0.
        return not state.status & STA_UNSYNC
    return bool(
        (state.esterror, state.maxerror % ERROR_GROWTH_US) != (NTPD_START_ERROR_US, NTPD_START_ERROR_US)
    )


@cache
def _find_adjtimex() -> Callable[[object], int] | None:
    return (
        getattr(ctypes.CDLL(None), "adjtimex", None) if sys.platform == "linux" and _is_survivable() else None
    )


def _is_survivable() -> bool:
    """Return whether this process can call adjtimex(2) without being killed.

    A seccomp filter, such as systemd's `SystemCallFilter=`, may kill the caller, so under a filter a child process
    tries first. The child's output decides, because its exit status reads as 0 if this process has inherited an
    ignored SIGCHLD.
    """
    try:
        if b"Seccomp:\t2" not in Path("/proc/self/status").read_bytes():
            return True
        command = (sys.executable, "-I", "-S", "-c", PROBE)
        return bool(subprocess.run(command, capture_output=True, timeout=PROBE_TIMEOUT_S, check=False).stdout)
    except OSError, subprocess.TimeoutExpired:
        return False

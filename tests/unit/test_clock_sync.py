"""Tests of how the kernel is asked whether the clock is synchronized."""

import ctypes
import platform
import subprocess
import sys
import time

import pytest

from peernode.system import clock_sync

CLOCK_CALLS = {"x86_64": (159, 305), "aarch64": (171, 266)}
"""The numbers of the system calls adjtimex and clock_adjtime."""
KILL, EPERM, ALLOW = 0x80000000, 0x00050001, 0x7FFF0000

FILTERED = """
import ctypes, signal, struct, sys
action, on_child, first, second = map(int, sys.argv[1:])
rules = [(0x20, 0, 0, 0), (0x15, 2, 0, first), (0x15, 1, 0, second), (6, 0, 0, 0x7FFF0000), (6, 0, 0, action)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in rules))
libc, zero = ctypes.CDLL(None), ctypes.c_long(0)
assert libc.prctl(38, ctypes.c_long(1), zero, zero, zero) == 0  # no new privileges
assert libc.prctl(22, ctypes.c_long(2), struct.pack("HP", len(rules), ctypes.addressof(code))) == 0
signal.signal(signal.SIGCHLD, signal.Handlers(on_child))
from peernode.system import clock_sync
print(clock_sync.is_synchronized(), clock_sync._find_adjtimex() is not None)
"""


def report_error(monkeypatch: pytest.MonkeyPatch, error_us: int | None) -> None:
    """Replace the maximum error in the kernel's answer. With None, the call is refused."""

    def adjtimex(pointer) -> int:
        assert pointer._obj.modes == 0
        if error_us is None:
            return -1
        ctypes.CDLL(None).adjtimex(pointer)
        pointer._obj.maxerror = error_us
        return 0

    monkeypatch.setattr(clock_sync, "_find_adjtimex", lambda: adjtimex)


@pytest.mark.parametrize(
    ("error_us", "expected"), [(0, True), (900_000, True), (16_000_000, False), (None, False)]
)
def test_the_maximum_error_decides(
    monkeypatch: pytest.MonkeyPatch, error_us: int | None, expected: bool
) -> None:
    """A clock is synchronized while the kernel bounds its error. A refused call, given as None, proves nothing."""
    report_error(monkeypatch, error_us)
    assert clock_sync.is_synchronized() == expected


@pytest.mark.parametrize("shift_s", [-12 * 3600, -5, 3600])
def test_shifted_process_is_not_synchronized(monkeypatch: pytest.MonkeyPatch, shift_s: int) -> None:
    """The kernel's verdict does not cover the time that a library such as libfaketime shows to one process."""
    report_error(monkeypatch, 0)
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + shift_s * 10**9)
    assert not clock_sync.is_synchronized()


@pytest.mark.parametrize("on_child", [0, 1], ids=["sigchld-default", "sigchld-ignored"])
@pytest.mark.parametrize("action", [KILL, EPERM, ALLOW], ids=["kill", "eperm", "allow"])
def test_process_survives_a_seccomp_filter(action: int, on_child: int) -> None:
    """`SystemCallFilter=` kills, `ProtectClock=` refuses, and Docker allows. An exit status may be lost."""
    numbers = (action, on_child, *CLOCK_CALLS[platform.machine()])
    command = [sys.executable, "-c", FILTERED, *map(str, numbers)]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert output.split() == [str(action == ALLOW and clock_sync.is_synchronized()), str(action != KILL)]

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


PLL, UNSYNC, NANO = 0x1, 0x40, 0x2000
UNSET = 16_000_000
STATES = {
    # (maxerror, esterror, status, offset), and whether the clock is synchronized
    "boot, or a step by hand": ((UNSET, UNSET, UNSYNC, 0), False),
    "NTPsec 1.2.2 or older ntp, at its start": ((16, 16, PLL, 0), False),
    "NTPsec 1.2.2 or older ntp, an hour without a server": ((1_800_016, 16, PLL, 0), False),
    "NTPsec 1.2.2, restarted without a server": ((516, 16, PLL | NANO, 0), False),
    "newer ntp, without a server": ((UNSET, UNSET, PLL | UNSYNC, 0), False),
    "ntpd": ((41_730, 412, PLL | NANO, -93_000), True),
    "ntpd, with a jitter of 16 microseconds": ((2_250, 16, PLL | NANO, 4_000), True),
    "ntpd, nine hours after its last server": ((UNSET, 412, PLL | NANO | UNSYNC, 35), False),
    "chrony, while it probes the kernel at its start": ((0, UNSET, UNSYNC, 0), False),
    "chrony, without a server or with `local`": ((UNSET, UNSET, UNSYNC | NANO, 0), False),
    "chrony, with 16 s or more left to slew": ((UNSET, UNSET, UNSYNC | NANO, 0), False),
    "chrony": ((12_400, 85, UNSYNC | NANO, 0), True),
    "chrony with `rtcsync`": ((12_400, 85, NANO, 0), True),
    "systemd-timesyncd": ((512_000, 0, PLL | NANO, 1_200_000), True),
    "systemd-timesyncd, with the RTC in local time": ((0, 0, PLL | NANO | UNSYNC, 1_200_000), True),
    "OpenNTPD": ((30_000, UNSET, 0, 0), True),
    "OpenNTPD, while it slews": ((30_000, UNSET, UNSYNC, 0), False),
    "OpenNTPD, after NTPsec 1.2.2": ((30_000, 16, 0, 0), True),
    "busybox ntpd": ((UNSET, UNSET, PLL | UNSYNC, -740), True),
    "busybox ntpd, after a step or long without a server": ((UNSET, UNSET, PLL | UNSYNC, 0), False),
    "ntpd-rs, without a server": ((UNSET, UNSET, UNSYNC, 0), False),
    "ntpd-rs": ((9_100, 240, NANO, 0), True),
    "phc2sys": ((500, UNSET, 0, 0), True),
    "a refused call": (None, False),
}
"""What each time service leaves in the kernel, by its source code. Those without such a row leave the state of the
boot alone until a server has answered. The kernel adds 500 to `maxerror` each second."""


def report_state(monkeypatch: pytest.MonkeyPatch, fields: tuple[int, int, int, int] | None) -> None:
    """Replace the fields of `STATES` in the kernel's answer. With None, the call is refused."""

    def adjtimex(pointer) -> int:
        state = pointer._obj
        assert state.modes == 0
        if fields is None:
            return -1
        ctypes.CDLL(None).adjtimex(pointer)
        state.maxerror, state.esterror, state.status, state.offset = fields
        return 0

    monkeypatch.setattr(clock_sync, "_find_adjtimex", lambda: adjtimex)


@pytest.mark.parametrize("service", STATES)
def test_only_a_clock_with_a_server_is_synchronized(monkeypatch: pytest.MonkeyPatch, service: str) -> None:
    """A clock counts as synchronized if a time service has set it by a server, and not if one has merely started."""
    fields, expected = STATES[service]
    report_state(monkeypatch, fields)
    assert clock_sync.is_synchronized() == expected


@pytest.mark.parametrize("shift_s", [-12 * 3600, -5, 3600])
def test_shifted_process_is_not_synchronized(monkeypatch: pytest.MonkeyPatch, shift_s: int) -> None:
    """The kernel's verdict does not cover the time that a library such as libfaketime shows to one process."""
    report_state(monkeypatch, (0, 0, 0, 0))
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

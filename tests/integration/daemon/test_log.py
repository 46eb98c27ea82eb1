"""Tests of the daemon's log under rate limiting, and when its output is blocked or full."""

import os
from io import StringIO
from pathlib import Path

import pytest

from peernode import PeernodeError
from peernode.log import KIND_LINES_MAX, REPEAT_SUBJECTS_MAX, Log

from ...e2e.harness.daemons import Daemon, Daemons
from ...waiting import wait_until


def test_stalled_log_reader_does_not_block_the_daemon() -> None:
    """Log lines are dropped while the pipe is full. Their number is logged once the pipe has drained."""
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as read, os.fdopen(writer, "w") as out:
        log = Log("info", lambda: 0, out)
        for number in range(1000):
            log.event("test.line", number=str(number), padding="x" * 200)
        kept = os.read(read.fileno(), 1 << 20).splitlines()
        log.event("test.again")
        lost, again = os.read(read.fileno(), 1 << 20).splitlines()

    assert 0 < len(kept) < 1000
    assert lost == b"1970-01-01T00:00:00.000Z warning log.lost lines=%d" % (1000 - len(kept))
    assert again.endswith(b" info test.again")


def test_repeated_warning_is_rate_limited() -> None:
    """A repeated warning is logged at once, then every ten seconds with a count, separately per event name."""
    out, times_ms = StringIO(), [0]
    log = Log("info", lambda: times_ms[-1], out)
    while times_ms[-1] < 20_000:
        log.repeated("test.full", why="no room")
        times_ms.append(times_ms[-1] + 100)
    log.repeated("test.other")

    assert [line.split(" ", 2)[2] for line in out.getvalue().splitlines()] == [
        'test.full why="no room"',
        'test.full why="no room" times=100',
        "test.other",
    ]


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="a disk that is always full")
def test_daemon_serves_when_its_output_cannot_be_written(daemons: Daemons) -> None:
    """The daemon serves clients even if its log, its startup notices and the `ready` line cannot be written."""
    a = daemons("a")
    a.out = a.log = Path("/dev/full")
    a.launch()
    wait_until(lambda: is_serving(a), what="a to serve")
    assert a.terminate() == 0


def is_serving(daemon: Daemon) -> bool:
    assert daemon.process is not None
    assert daemon.process.poll() is None
    try:
        with daemon.connect() as node:
            return bool(node.status())
    except PeernodeError:
        return False


def test_a_flood_of_one_kind_does_not_fill_the_disk() -> None:
    """A flood of one kind of log line is suppressed and counted, while other kinds are still written.

    Any process that can connect to the daemon can cause log lines.
    """
    times_ms, out = [0], StringIO()
    log = Log("info", lambda: times_ms[-1], out)
    for _ in range(KIND_LINES_MAX + 500):
        log.event("peer.refused", reason="malformed")
    log.event("peer.refused", reason="not_a_member")
    times_ms.append(1000)
    log.event("peer.refused", reason="malformed")

    lines = [line.partition(" info ")[2] for line in out.getvalue().splitlines()]
    assert lines == [
        *["peer.refused reason=malformed"] * KIND_LINES_MAX,
        "peer.refused reason=not_a_member",
        "peer.refused reason=malformed times=501",
    ]


def test_repeated_warning_has_an_interval_for_each_subject() -> None:
    """One subject's warnings hide no other's, and any number of subjects causes a bounded number of lines."""
    log = Log("info", lambda: 0, StringIO())
    for subject in ("a", "a", "b"):
        log.repeated("test.full", subject, who=subject)
    assert [it.fields["who"] for it in log.recent] == ["a", "b"]

    for number in range(1000):
        log.repeated("test.full", str(number))
    assert log.written == REPEAT_SUBJECTS_MAX + 1

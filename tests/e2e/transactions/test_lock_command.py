"""The command of `peernode lock` has ended before the next holder's begins, whatever stops the renewals."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, cut, daemons_in
from ..harness.locking import locked

STUBBORN = """
import fcntl, os, signal, sys
file = open(sys.argv[1], "w")
fcntl.flock(file, fcntl.LOCK_EX)
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"told\\n"))
if os.fork() == 0:
    os.setsid()
    os.write(1, b"running\\n")
while True:
    signal.pause()
"""
"""A program and its detached child, which keep a file locked until they are killed, and report each SIGTERM."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemons]:
    with daemons_in(tmp_path_factory.mktemp("lock")) as daemons:
        first, *_ = daemons.start("abc", may_be_cut=True)
        with first.connect() as node:
            node.create_keyspace("locks", "coordinated", voters=["b"])
        yield daemons


@contextmanager
def holding(cluster: Daemons, name: str, ttl: str, *command: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command under a lock on the node a, and yield once it has printed `running`."""
    with locked(cluster, name, "--ttl", ttl, "--", *command) as holder:
        try:
            assert holder.stdout.readline() == "running\n"
            yield holder
        finally:
            holder.kill()  # its watchdog ends the command


@contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@contextmanager
def partitioned(alone: Daemon, *others: Daemon) -> Iterator[None]:
    cut(alone, *others)
    for other in others:
        cut(other, alone)
    try:
        yield
    finally:
        for daemon in (alone, *others):
            cut(daemon)


@pytest.mark.parametrize("fault", ["paused-daemon", "paused-lock", "partition"])
def test_commands_do_not_overlap(cluster: Daemons, tmp_path: Path, fault: str) -> None:
    """Each process gets one SIGTERM, and is dead when the next holder's command looks at the file."""
    file = str(tmp_path / "resource")
    with holding(cluster, fault, "3s", sys.executable, "-c", STUBBORN, file) as holder:
        faults = {
            "paused-daemon": paused(cluster.all[0].pid),
            "paused-lock": paused(holder.pid),
            "partition": partitioned(*cluster.all),
        }
        with faults[fault]:
            successor = cluster.command(
                "lock", fault, "--node", "b", "--", "flock", "--nonblock", file, "true"
            )
        assert successor.returncode == 0
        output, errors = holder.communicate(timeout=DEADLINE_S)
    assert (holder.returncode, output, "was lost" in errors) == (6, "told\ntold\n", True)


def test_command_that_has_finished_in_time_keeps_its_exit_code(daemons: Daemons, tmp_path: Path) -> None:
    """A command that exits by itself is not reported as stopped, even if `lock` notices only after the lease."""
    daemons("a").start()
    script = f"echo running; until [ -e {tmp_path}/leave ]; do sleep 0.02; done; exit 3"
    with holding(daemons, "job", "3s", "sh", "-c", script) as holder:
        with paused(holder.pid):
            (tmp_path / "leave").touch()
            assert daemons.command("lock", "job", "--", "true").returncode == 0
        assert holder.wait(DEADLINE_S) == 3


def test_restart_of_the_daemon_does_not_stop_the_command(daemons: Daemons, tmp_path: Path) -> None:
    """The lease is renewed through the new process of the daemon."""
    daemon = daemons("a").start()
    script = f"echo running; until [ -e {tmp_path}/leave ]; do sleep 0.02; done"
    with holding(daemons, "job", "10s", "sh", "-c", script) as holder:
        daemon.kill()
        with daemon.start().connect() as node:
            before = wait_until(lambda: node.get("job", keyspace="locks"), what="the recovery").version
            wait_until(lambda: node.get("job", keyspace="locks").version != before, what="a renewal")
        (tmp_path / "leave").touch()
        assert holder.wait(DEADLINE_S) == 0

"""Tests of `peernode lock NAME -- CMD` with an unresponsive daemon, and of how CMD is terminated."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from peernode.cli.commands.lock import run_with_lease
from peernode.client import Lease, TimedOut, lock_timing
from peernode.system.daemon_registry import process_started

from ...waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.fixture
def lease(monkeypatch: pytest.MonkeyPatch) -> Lease:
    """A lease that is soon due for renewal but never expires, because its clock is stopped."""
    monkeypatch.setattr(lock_timing, "boot_time_s", lambda: 0.0)
    return Lease("job", 0.3, 1, 0.0)


def test_a_lease_is_renewed_long_before_it_expires(lease: Lease) -> None:
    """The first renewal is due after a third of the TTL, which leaves time to repeat one that fails."""
    assert lock_timing.next_renewal_s(lease, None) == pytest.approx(lease.ttl_s / 3)


class Silent:
    """A fake client whose lease renewals time out. A renewal attempt creates the file `asked`."""

    timeout_s = 5.0

    def __init__(self, asked: Path) -> None:
        self._asked = asked

    def renew(self, lease: Lease) -> None:
        self._asked.touch()
        raise TimedOut("no answer", retryable=True)


def test_command_exit_code_is_returned_despite_failed_renewal(tmp_path: Path, lease: Lease) -> None:
    """If the command exits before the lease expires, `lock` returns its exit code without awaiting renewal."""
    asked = tmp_path / "asked"
    silent: Any = Silent(asked)
    script = f"until [ -e {asked} ]; do sleep 0.02; done; exit 3"

    assert run_with_lease(silent, lease, ["sh", "-c", script], 5.0) == 3


class InterruptedClient(Silent):
    """A fake client that raises SIGINT during each lease renewal, which then times out."""

    def renew(self, lease: Lease) -> None:
        wait_until(self._asked.with_name("trapped").exists)
        signal.raise_signal(signal.SIGINT)
        super().renew(lease)


def test_sigint_during_renewal_waits_for_the_command(tmp_path: Path, lease: Lease) -> None:
    """After Ctrl-C during a renewal, the lock stays held until the command exits by itself."""
    asked = tmp_path / "asked"
    interrupted: Any = InterruptedClient(asked)
    script = f"trap : INT; : > {tmp_path}/trapped; until [ -e {asked} ]; do sleep 0.02; done; exit 3"

    assert run_with_lease(interrupted, lease, ["sh", "-c", script], 5.0) == 3


HOLDER = """
import sys
from pathlib import Path
from peernode.client import Lease, lock_timing
from tests.integration.cli.test_lock_command import Silent
from tests.integration.cli.test_lock_command import run_with_lease
asked, ttl_s = Path(sys.argv[1]), float(sys.argv[2])
lock_timing.boot_time_s = lambda: ttl_s if asked.with_name("expired").exists() else 0.0
code = run_with_lease(Silent(asked), Lease("job", ttl_s, 1, 0.0), sys.argv[3:], 5.0)
sys.exit(6 if code is None else code)
"""


@contextmanager
def lock_holder(
    directory: Path, ttl_s: float, script: str
) -> Iterator[tuple[subprocess.Popen[bytes], list[int]]]:
    """Yield a process that holds a lock, and the process ids that its command has printed.

    The lease's clock is stopped, with `ttl_s` left, until a file named `expired` appears in `directory`.
    """
    out = directory / "pids"
    with out.open("wb") as stdout:
        command = [
            sys.executable,
            "-P",
            "-c",
            HOLDER,
            str(directory / "asked"),
            str(ttl_s),
            "sh",
            "-c",
            script,
        ]
        holder = subprocess.Popen(command, stdout=stdout, env={**os.environ, "PYTHONPATH": "."})
    try:
        wait_until(lambda: out.read_text().endswith("in\n"))
        yield holder, [int(pid) for pid in out.read_text().split()[:-1]]
    finally:
        holder.kill()
        holder.wait()


SPAWN_CHILDREN = """
sleep 600 & echo $!
(setsid sh -c 'trap "" TERM; echo $$ in; while :; do sleep 0.05; done' &)
"""
"""A shell script that starts two children: one obeys SIGTERM, and the other detaches and ignores it."""


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_terminating_the_holder_terminates_its_process_tree(tmp_path: Path, number: int) -> None:
    """On SIGTERM or SIGHUP, `lock` terminates the command and its descendants before releasing the lock."""
    with lock_holder(tmp_path, 2.0, f"{SPAWN_CHILDREN} wait") as (holder, pids):
        holder.send_signal(number)
        assert holder.wait(DEADLINE_S) == 128 + number
        assert [process_started(pid) for pid in pids] == [None, None]


@pytest.mark.long
def test_killing_the_holder_kills_its_process_tree(tmp_path: Path) -> None:
    """SIGKILL of `peernode lock` also ends the command's process tree. The lock is then left to expire."""
    with lock_holder(tmp_path, 60.0, f"{SPAWN_CHILDREN} wait") as (holder, pids):
        holder.kill()
        wait_until(lambda: [process_started(pid) for pid in pids] == [None, None])


@pytest.mark.slow
def test_lost_lock_terminates_the_process_tree(tmp_path: Path) -> None:
    """When the lease expires, all descendants of the command are terminated, including detached ones."""
    with lock_holder(tmp_path, 0.5, f"{SPAWN_CHILDREN.replace('trap', ': ')} wait") as (holder, pids):
        (tmp_path / "expired").touch()
        assert holder.wait(DEADLINE_S) == 6
        assert [process_started(pid) for pid in pids] == [None, None]


@pytest.mark.long
def test_background_processes_survive_a_normal_exit(tmp_path: Path) -> None:
    """Background processes outlive a command that exits normally, so it can start a service under a lock."""
    with lock_holder(tmp_path, 5.0, SPAWN_CHILDREN) as (holder, pids):
        try:
            assert holder.wait(DEADLINE_S) == 0
            assert None not in {process_started(pid) for pid in pids}
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGKILL)

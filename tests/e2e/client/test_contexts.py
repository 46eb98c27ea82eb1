"""Tests of client objects that are used in a different thread, task or process, or after a system suspend."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import pytest

import peernode

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemons
from ..harness.old_releases import ROOT

ClientFactory = Callable[[str], AbstractAsyncContextManager[peernode.AsyncClient]]


@pytest.mark.long
def test_public_classes_work_in_every_execution_context() -> None:
    """Each public class works across threads, contexts, event loops and forks, and after signals."""
    command = [sys.executable, "-m", "tests.soak.client_contexts", "--forks", "25", "--signals", "25"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=110, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    "opening", [peernode.connect, lambda path: peernode.Cluster([path])], ids=["one", "several"]
)
def test_context_manager_may_be_exited_by_another_task(daemons: Daemons, opening: ClientFactory) -> None:
    """An async client can be entered, used and exited in three different tasks, as in a pytest-asyncio fixture."""
    block = opening(str(daemons("a").start().directory / "sock"))

    async def use(node: peernode.AsyncClient) -> list[bytes | None]:
        node.reply("twice", lambda request: 2 * request.data)
        return [reply.data for reply in await node.request("twice", "ab")]

    with asyncio.Runner() as runner:
        node = runner.run(block.__aenter__())
        assert runner.run(use(node)) == [b"abab"]
        assert not runner.run(block.__aexit__(None, None, None))
        assert asyncio.all_tasks(runner.get_loop()) == set()


def test_lease_expires_during_system_suspend(daemons: Daemons, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease counts time spent in system suspend.

    Linux's monotonic clock stops during a suspend, but the clocks of the voters keep running.
    """
    with daemons("a").start().connect() as node:
        lease = node.acquire("leader", ttl=600, wait=DEADLINE_S)
    assert lease.left_s > 0
    real = time.clock_gettime
    monkeypatch.setattr(
        time, "clock_gettime", lambda clock: real(clock) + 600 * (clock == time.CLOCK_BOOTTIME)
    )
    assert lease.left_s < 0

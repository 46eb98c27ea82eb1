"""Tests of daemons, commands and clients on a machine that is suspended.

The leases last so long that a wait which ignores the suspend outlasts the test.
"""

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from ...waiting import DEADLINE_S, wait_until
from ..harness.clusters import value
from ..harness.daemons import Daemons, cut, environment
from ..harness.patched_daemon import patched
from ..harness.suspend import Machine

HOUR_S = 3600
STUBBORN = "trap '' TERM; echo held; exec sleep 600"
BLOCKING_HOLDER = """
import peernode
with peernode.connect_sync() as node, node.lock("job", ttl=3000, wait=30):
    print("held", flush=True)
    input()
"""
ASYNC_HOLDER = """
import anyio, asyncio, peernode
async def hold():
    async with peernode.connect() as node, node.lock("job", ttl=3000, wait=30):
        await anyio.wait_all_tasks_blocked()
        print("held", flush=True)
        await asyncio.sleep(600)
asyncio.run(hold())
"""
NEAR_READER = """
import peernode
with peernode.connect_sync(near=1 << 20) as node:
    node.get("key")
    print("held", flush=True)
    input()
    node.get("key")
    print(node.near.hits)
"""
LONG_GRACE = "import peernode.child_command as child\nchild.GRACE_S = 600\n"


@contextmanager
def holder(daemons: Daemons, *command: str) -> Iterator[subprocess.Popen[str]]:
    """Run a program against the daemons, and yield its process once it has printed `held`."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env=environment(daemons.home), text=True, **pipes) as process:
        try:
            assert process.stdout.readline() == "held\n", process.stderr.read()
            yield process
        finally:
            process.kill()


def test_lock_stops_its_command_after_waking(daemons: Daemons) -> None:
    """A command whose lease has ended during a suspend gets neither the rest of a wait nor the usual grace period."""
    daemons("a").start()
    machine = Machine(daemons.home, "laptop")
    command = (sys.executable, "-P", "-m", "peernode", "lock", "job", "--ttl=50m", "--", "sh", "-c", STUBBORN)
    with holder(daemons, *patched(machine.patch + LONG_GRACE), *command) as process:
        machine.skip(HOUR_S)
        process.communicate(timeout=DEADLINE_S)  # the command has the same pipes
        assert process.returncode == 6


@pytest.mark.parametrize("program", [BLOCKING_HOLDER, ASYNC_HOLDER], ids=["blocking", "async"])
def test_clients_report_a_lease_that_ended_in_a_suspend(daemons: Daemons, program: str) -> None:
    """The async client cancels its block, and the blocking one raises even if its block ends at once."""
    daemons("a").start()
    machine = Machine(daemons.home, "laptop")
    with holder(daemons, sys.executable, "-P", "-c", machine.patch + program) as process:
        machine.skip(HOUR_S)
        assert "LockLost" in process.communicate("\n", timeout=DEADLINE_S)[1]


def test_near_cache_serves_nothing_from_before_a_suspend(daemons: Daemons) -> None:
    """The bound on the age of a cached value includes a suspend."""
    with daemons("a").start().connect() as node:
        node.put("key", "value")
    machine = Machine(daemons.home, "laptop")
    with holder(daemons, sys.executable, "-P", "-c", machine.patch + NEAR_READER) as process:
        machine.skip(HOUR_S)
        assert process.communicate("\n", timeout=DEADLINE_S) == ("0\n", "")


def test_keep_stops_its_command_after_waking(daemons: Daemons) -> None:
    """The watchdog of `sql keep` ends the writer's command, even if the bridge itself does not run."""
    daemons("a").start()
    machine = Machine(daemons.home, "laptop")
    with closing(sqlite3.connect(path := daemons.home / "kept.db")) as database:
        database.execute("CREATE TABLE t (x)")
    command = (sys.executable, "-P", "-m", "peernode", "sql", "keep", str(path), "--ttl=50m", "--")
    script = "echo held; echo $$; exec sleep 600"
    with holder(daemons, *machine.prefix, *command, "sh", "-c", script) as process:
        status = Path(f"/proc/{int(process.stdout.readline())}/stat")
        assert any(
            "fencing token" in line for line in process.stderr
        )  # the watchdog has its deadline by then
        process.send_signal(signal.SIGSTOP)
        machine.skip(HOUR_S)
        wait_until(lambda: status.read_text().split()[2] == "Z", what="the command to end")


def test_ttl_cache_counts_a_suspend(daemons: Daemons) -> None:
    """The first request after waking finds an item of the local TTL cache expired."""
    machine = Machine(daemons.home, "laptop")
    with daemons("a").start(prefix=machine.prefix).connect() as node:
        node.cache_put("key", "value", ttl=600)
        machine.skip(HOUR_S)
        assert node.cache_get("key") is None


def test_daemon_makes_no_claim_from_before_a_suspend(daemons: Daemons) -> None:
    """A site that wakes without a network is not healthy, and it catches up when the network is back."""
    machine, hub, site = Machine(daemons.home, "site"), daemons("hub"), daemons("site")
    for daemon in (hub, site):
        daemon.faults.write_text("{}")
    hub.start()
    site.start("--seed", hub.address, "--network=metered", prefix=machine.prefix)
    with hub.connect() as at_hub, site.connect() as at_site:
        wait_until(lambda: at_site.health()["healthy"], what="the site to be healthy")
        cut(site, hub)
        with machine.suspended(site.pid):
            at_hub.put("key", "new")
        assert not at_site.health()["healthy"]
        cut(site)
        wait_until(lambda: at_site.health()["healthy"], what="the site to be healthy again")
        assert value(at_site, "key") == b"new"


@pytest.mark.long
def test_silence_timeout_applies_on_a_metered_link(daemons: Daemons) -> None:
    """The hub hides the key of a silent metered site while the site's profile still lets it count as alive."""
    hub, site = daemons("hub").start(), daemons("site")
    site.start("--seed", hub.address, "--network=metered")
    with hub.connect() as at_hub, site.connect() as at_site, at_site.register("key", "up", silence=2):
        wait_until(lambda: value(at_hub, "key"), what="the key")
        wait_until(lambda: "node.silence" in site.log.read_text(), what="the site to ping more often")
        os.kill(site.pid, signal.SIGSTOP)
        wait_until(lambda: not value(at_hub, "key"), what="the key to be hidden")
        assert hub.state_of("site") == "alive"
        os.kill(site.pid, signal.SIGCONT)
        wait_until(lambda: value(at_hub, "key"), what="the key to return")

"""Tests of `follow`, whose mapping stays readable through an outage and says whether it is current."""

from __future__ import annotations

import shutil
import subprocess
import sys

import anyio
import pytest
from anyio.to_thread import run_sync

import peernode

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, environment
from ..harness.ordering import paused


@pytest.fixture(autouse=True)
def home(daemons: Daemons, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))


@pytest.mark.fast
def test_mirror_follows_its_prefix(daemons: Daemons, caplog: pytest.LogCaptureFixture) -> None:
    """The mapping is full on return, and then follows. A callback gets only differences, and may fail."""
    changes = []

    def on_change(key: bytes, value: bytes | None) -> None:
        changes.append((key, value))
        raise LookupError("a bug in the application")

    with daemons("a").start().connect() as node:
        node.put_many({"config/color": "red", "other": "1"})
        mirror = node.follow("config/", on_change=on_change)
        assert mirror.is_current and mirror == {b"config/color": b"red"}
        assert (mirror["config/color"], mirror.get("other", 5), "config/color" in mirror) == (b"red", 5, True)
        node.put("config/color", "red")
        node.put("config/sale", "", ttl=DEADLINE_S)
        wait_until(lambda: len(changes) == 2)
        node.touch("config/sale", 0.01)
        wait_until(lambda: len(changes) == 3)
        assert changes == [(b"config/color", b"red"), (b"config/sale", b""), (b"config/sale", None)]
        assert "a bug in the application" in caplog.text
    assert not mirror.is_current and mirror == {b"config/color": b"red"}


def test_mirror_outlasts_its_daemon(daemons: Daemons) -> None:
    """The mapping starts empty, keeps its values through a pause and a crash, and drops what the node has lost."""
    with peernode.connect_sync(lazy=True, timeout_s=DEADLINE_S) as node, node.follow("config/") as mirror:
        assert (mirror.is_current, len(mirror)) == (False, 0)
        a = daemons("a").start()
        node.put("config/color", "red")
        wait_until(lambda: mirror.is_current and mirror)
        with paused(a.pid):
            wait_until(lambda: not mirror.is_current)
        wait_until(lambda: mirror.is_current)
        a.kill()
        wait_until(lambda: not mirror.is_current)
        assert mirror == {b"config/color": b"red"}
        shutil.rmtree(a.directory)
        a.start()
        wait_until(lambda: mirror.is_current)
        assert not mirror


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_async_mirror_outlasts_its_daemon(daemons: Daemons, backend: str) -> None:
    """A task keeps the mapping, which threads may read, and awaits the callback. `close` ends it."""
    changes = []

    async def on_change(key: bytes, value: bytes | None) -> None:
        await anyio.lowlevel.checkpoint()
        changes.append((key, value))

    async def main() -> None:
        async with (
            peernode.connect(lazy=True, timeout_s=DEADLINE_S) as node,
            node.follow("config/", on_change=on_change) as mirror,
        ):
            assert not mirror.is_current
            a = await run_sync(daemons("a").start)
            await node.put("config/color", "red")
            await run_sync(wait_until, lambda: mirror.is_current and changes)
            a.kill()
            await run_sync(wait_until, lambda: not mirror.is_current)
            assert mirror["config/color"] == b"red"
            await run_sync(a.start)
            await node.delete("config/color")
            await run_sync(wait_until, lambda: mirror.is_current and len(changes) == 2)
            mirror.close()
            assert not mirror.is_current
            await run_sync(wait_until, lambda: not node._channel.subscriptions)
        assert changes == [(b"config/color", b"red"), (b"config/color", None)]

    anyio.run(main, backend=backend)


def test_mirror_of_a_cluster_moves_to_another_node(daemons: Daemons) -> None:
    """Blocking and async mirrors of a `Cluster` follow on whichever node runs."""
    a, b = daemons.start("ab")

    def fail_over(*mirrors: peernode.Mirror) -> None:
        for dead, alive in ((a, b), (b, a)):
            dead.kill()
            with alive.connect() as node:
                node.put("config/node", alive.name)
            wait_until(lambda name=alive.name: all(m.get("config/node") == name.encode() for m in mirrors))
            dead.start("--seed", alive.address).await_serving()

    async def main() -> None:
        async with peernode.Cluster(["a", "b"]) as tasks, tasks.follow("config/") as second:
            await run_sync(fail_over, first, second)

    with peernode.Cluster(["a", "b"]) as cluster, cluster.follow("config/") as first:
        anyio.run(main)


def test_refused_mirror_is_not_current(daemons: Daemons, caplog: pytest.LogCaptureFixture) -> None:
    """A missing grant is logged with its remedy, and the empty mapping does not claim to be current."""
    with daemons("a").start().connect() as owner:
        password = add_user(owner, "app", "read --keyspace other")
    with (
        peernode.connect_sync(password=password, timeout_s=DEADLINE_S) as node,
        node.follow("config/") as mirror,
    ):
        assert not mirror.is_current
    assert "peernode user grant" in caplog.text


def test_forked_worker_follows_too(daemons: Daemons) -> None:
    """A mirror from before a fork follows in the worker, and closing it there spares the parent."""
    program = """
import os, time, peernode
node = peernode.connect_sync(lazy=True, timeout_s=60)
mirror = node.follow("config/")
def change(value):
    node.put("config/color", value)
    while mirror.get("config/color") != value:
        time.sleep(0.01)
if not os.fork():
    change(b"child")
    mirror.close()
    os._exit(0)
assert os.wait()[1] == 0
change(b"parent")
"""
    daemons("a").start()
    subprocess.run(
        [sys.executable, "-c", program], env=environment(daemons.home), timeout=DEADLINE_S, check=True
    )

"""Tests of `follow`, whose mapping stays readable through an outage and says whether it is current."""

import gc
import json
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack
from functools import partial

import anyio
import pytest
from anyio.to_thread import run_sync

import peernode
from peernode.client.mirror import CURRENT_S
from peernode.system.boot_clock import boot_time_s

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, cut, environment
from ..harness.ordering import paused
from .background_forms import FORMS, opened, output_of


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


@pytest.mark.parametrize("form", ["blocking", "async"])
def test_a_value_that_does_not_decode_is_ignored(
    daemons: Daemons, form: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Its key keeps the last good value, also through a new listing, or stays absent. A null is a value."""
    a, changes = daemons("a").start(), []
    options = {"decode": json.loads, "on_change": lambda *change: changes.append(change)}
    with a.connect() as node:
        node.put_many({"bad": "{", "flag": "false", "null": "null"})
        with opened(form, a, "follow", **options) as mirror:
            assert mirror == {b"flag": False, b"null": None} and "b'bad'" in caplog.text
            node.put("flag", b"\xff")
            wait_until(lambda: "b'flag'" in caplog.text)
            a.kill()
            a.start()
            node.put("bad", "1")
            wait_until(lambda: "bad" in mirror)
            assert mirror["flag"] is False
            node.delete("flag")
            wait_until(lambda: len(changes) == 4)
            assert mirror == {b"bad": 1, b"null": None}
    assert changes == [(b"flag", False), (b"null", None), (b"bad", 1), (b"flag", None)]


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
    """A mirror from before a fork follows in the worker before any read, and closing it there spares the parent."""
    program = """
import os, time, peernode
node = peernode.connect_sync(lazy=True, timeout_s=60)
reported = {}
mirror = node.follow("config/", on_change=reported.__setitem__)
def change(value):
    node.put("config/color", value)
    while reported.get(b"config/color") != value:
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


@pytest.mark.parametrize("options", [{"policy": "coordinated"}, {"shards": 2, "replicas": 1}], ids=str)
def test_keyspace_may_be_created_later(daemons: Daemons, options: dict) -> None:
    """A mirror and a watch that precede their keyspace get its keys, and follow the name to the next keyspace."""
    with (
        daemons("a").start().connect() as node,
        node.follow(keyspace="late") as mirror,
        node.watch(keyspace="late", changes_only=True) as changes,
    ):
        created = node.create_keyspace("late", **options)
        node.put("first", "1", keyspace="late")
        wait_until(lambda: mirror == {b"first": b"1"})
        assert [changes.hear(DEADLINE_S).type, next(iter(changes)).key] == ["resync", b"first"]
        node.drop_keyspace("late", created["id"])
        node.create_keyspace("late", "fww")
        node.put("second", "2", keyspace="late")
        wait_until(lambda: mirror.is_current and mirror == {b"second": b"2"})


def test_slow_callback_gets_the_latest_value(daemons: Daemons) -> None:
    """Changes that arrive during a callback are taken in together, so the mirror is not current with an old one."""
    values, may_return = [], threading.Event()

    def on_change(_: bytes, value: bytes | None) -> None:
        values.append(value)
        may_return.wait(DEADLINE_S)

    with daemons("a").start().connect() as node, node.follow("count", on_change=on_change) as mirror:
        node.put("count", "0")
        wait_until(lambda: values)
        for count in range(1, 30):
            node.put("count", str(count))
        for _ in range(2):  # the daemon has then sent its notifications
            node.token()
        may_return.set()
        wait_until(lambda: mirror["count"] == values[-1] == b"29")
    assert values == [b"0", b"29"]


def test_cluster_outlasts_a_write_that_died_with_its_node(daemons: Daemons) -> None:
    """Mirrors and calls continue without that write, even if the client's timeout is shorter than the node's."""
    a, b = daemons.start("ab", may_be_cut=True)
    with peernode.Cluster(["a"], timeout_s=DEADLINE_S) as cluster, cluster.follow("config/") as mirror:
        cut(b, a)
        cluster.put("config/color", "lost")
        wait_until(lambda: mirror)
        a.kill()
        cluster.add("b")
        cluster.timeout_s = 1
        wait_until(lambda: mirror.is_current and not mirror)

        def is_missing() -> bool:
            try:
                return cluster.get("config/color") is None
            except peernode.PeernodeError as failure:
                assert failure.retryable
                return False

        wait_until(is_missing)


@pytest.mark.parametrize("options", [{}, {"shards": 2, "replicas": 1}], ids=["plain", "sharded"])
def test_mirror_behind_a_slow_callback_is_not_current(daemons: Daemons, options: dict) -> None:
    """Notifications that have waited in the socket during a callback are no evidence that a mirror is current."""
    mirrors, claims, may_return = {}, {form: [] for form in FORMS}, threading.Event()

    def on_change(form: str, _: bytes, value: bytes) -> None:
        claims[form].append((value[:2], mirrors[form].is_current))
        may_return.wait(DEADLINE_S)

    a = daemons("a").start()
    with a.connect() as node, ExitStack() as stack:
        node.create_keyspace("site", **options)
        for form in FORMS:
            mirrors[form] = stack.enter_context(
                opened(form, a, "follow", "page", keyspace="site", on_change=partial(on_change, form))
            )
        node.put("page", "00", keyspace="site")
        wait_until(lambda: all(claims.values()))
        for number in range(1, 21):  # more than the sockets hold
            node.put("page", b"%02d" % number + bytes(250_000), keyspace="site")
        outdated_s = boot_time_s() + CURRENT_S
        wait_until(lambda: boot_time_s() > outdated_s)
        may_return.set()
        wait_until(lambda: all(mirrors[form].is_current and claims[form][-1][0] == b"20" for form in FORMS))
    for form in FORMS:
        assert {value for value, is_current in claims[form][1:] if is_current} <= {b"20"}, form


@pytest.mark.parametrize("form", ["blocking", "cluster", "ticket"])
def test_first_read_after_a_fork_without_hooks_is_fresh(daemons: Daemons, form: str) -> None:
    """In a worker that a server such as uWSGI has forked without hooks, the first read waits for a new listing.

    The program registers no hooks, instead of calling `fork` in C. After that call, CPython itself can deadlock, if a
    thread of the client was waiting for the interpreter's lock.
    """
    program = """
import threading
is_parked, parent = threading.Event(), os.getpid()
def on_change(key, value):
    if os.getpid() != parent:
        mirror.get(key)
    elif value == b"old":
        is_parked.set()
        threading.Event().wait()
mirror = node.follow("config/", on_change=on_change)
node.put("config/color", "old")
is_parked.wait()
node.put("config/color", "new")
while mirror.is_current:
    time.sleep(0.01)
if not os.fork():
    print(mirror["config/color"], mirror.is_current, flush=True)
    os._exit(0)
os.wait()
"""
    no_hooks = "import os\nos.register_at_fork = lambda **hooks: None\n"
    assert output_of(daemons, form, program, prelude=no_hooks) == "b'new' True\n"


def test_unreferenced_mirror_stops(daemons: Daemons) -> None:
    """A mirror's thread ends with its last reference, unless it has a callback to serve."""
    changes = {}
    with daemons("a").start().connect() as node:
        node.follow("config/", on_change=changes.__setitem__)
        before = set(sys._current_frames())
        mirror = node.follow("config/")
        (thread,) = sys._current_frames().keys() - before
        del mirror
        wait_until(lambda: thread not in sys._current_frames())
        gc.collect()
        assert len(node._channels._subscriptions) == 1
        node.put("config/color", "red")
        wait_until(lambda: changes)

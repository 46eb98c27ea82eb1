"""Tests that a client starts before its daemon and outlives it: `lazy`, and the handlers of `on` and `reply`."""

import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import anyio
import pytest
from anyio.to_thread import run_sync

import peernode
from peernode import Closed, NoDaemon, NotAllowed, PeernodeError, TimedOut

from ...waiting import DEADLINE_S, wait_until
from ..access.users import add_user
from ..harness.daemons import Daemons, environment
from ..harness.ordering import paused

BACKENDS = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@pytest.fixture(autouse=True)
def home(daemons: Daemons, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    """Wait until `condition` is true, repeating it after retryable errors."""
    with anyio.fail_after(DEADLINE_S):
        while True:
            try:
                if await condition():
                    return
            except PeernodeError as failure:
                if not failure.retryable:
                    raise
            await anyio.sleep(0.02)


@pytest.mark.parametrize("near", [pytest.param(None, marks=pytest.mark.fast), 1 << 20])
def test_lazy_client_starts_before_its_daemon(daemons: Daemons, near: int | None) -> None:
    """Each call raises a retryable `NoDaemon` until the daemon runs, and a closed client's error is final."""
    with peernode.connect_sync(lazy=True, near=near, timeout_s=DEADLINE_S) as node:
        for call in (
            node.get,
            node.watch,
            node.transaction,
            node.acquire,
            lambda name: node.lock(name).__enter__(),
        ):
            with pytest.raises(NoDaemon) as raised:
                call("name")
            assert raised.value.retryable
        daemons("a").start()
        node.put("greeting", "hello")
        assert node.get("greeting").value == b"hello"
    with pytest.raises(Closed) as raised:
        node.get("greeting")
    assert not raised.value.retryable


def test_lazy_client_stays_with_its_daemon(daemons: Daemons) -> None:
    """During an outage, a lazy client does not move to another cluster on the same machine."""
    first = daemons("a").start()
    with peernode.connect_sync(lazy=True) as node:
        node.put("greeting", "hello")
        first.kill()
        daemons("b", cluster="other").start()
        with pytest.raises(NoDaemon):
            node.put("greeting", "elsewhere")


def test_lazy_client_registers_when_its_daemon_starts(daemons: Daemons) -> None:
    """`register` does not halt a server that starts first. A refusal still raises."""

    async def main() -> None:
        async with peernode.connect(lazy=True) as tasks, tasks.register("workers/async"):
            await run_sync(daemons("a").start)
            await until(lambda: tasks.get("workers/async"))

    with peernode.connect_sync(lazy=True) as node, node.register("workers/blocking"):
        anyio.run(main)
        wait_until(lambda: node.get("workers/blocking"))
        with pytest.raises(PeernodeError, match="key"):
            node.register("x" * 100_000)


def test_lazy_subscription_outlasts_a_lost_directory(daemons: Daemons) -> None:
    """A lazy client's watch waits beyond its timeout, even for a node that is set up again."""
    a = daemons("a").start()
    with peernode.connect_sync(lazy=True) as node, node.watch("config/", changes_only=True) as changes:
        a.kill()
        shutil.rmtree(a.directory)
        assert changes.hear(0.3) is None
        a.start()
        node.put("config/color", "green")
        assert next(change for change in changes if change.type == "put").value == b"green"


def test_lazy_client_redeems_its_ticket_at_the_first_contact(daemons: Daemons) -> None:
    """A member that is paused or down fails only the calls that are made meanwhile."""
    a = daemons("a").start()
    with a.connect() as owner:
        ticket = owner.call("ticket.create", client=True)["ticket"]

    async def main() -> None:
        async with peernode.connect(ticket=ticket, lazy=True, timeout_s=0.2) as tasks:
            with paused(a.pid):
                with pytest.raises(NoDaemon, match=r"within 0\.2 s"):
                    await tasks.get("greeting")
                with pytest.raises(NoDaemon, match=r"within 0\.2 s"):
                    node.get("greeting")
            await until(lambda: tasks.put("greeting", "hello"))

    with peernode.connect_sync(ticket=ticket, lazy=True, timeout_s=0.2) as node:
        anyio.run(main)
        node.timeout_s = DEADLINE_S
        assert node.get("greeting").value == b"hello"


def test_gevent_is_told_how_to_use_a_ticket(daemons: Daemons) -> None:
    """Under gevent, greenlets share a local client, and a ticket's error names the tunnel."""
    program = """
from gevent import monkey; monkey.patch_all()
import gevent, peernode
node = peernode.connect_sync(timeout_s=60)
with node.follow("g/") as mirror:
    gevent.joinall([gevent.spawn(node.put, f"g/{number}", "1") for number in range(200)], raise_error=True)
    while len(mirror) < 200:
        gevent.sleep(0.01)
try:
    peernode.connect_sync(ticket=node.call("ticket.create", client=True)["ticket"])
except peernode.PeernodeError as error:
    print(error.message, error.hint)
"""
    daemons("a").start()
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=environment(daemons.home), capture_output=True, text=True, check=False)
    assert "gevent" in done.stdout and "peernode tunnel" in done.stdout, done.stderr


def test_gevent_notices_a_restart_between_calls(daemons: Daemons) -> None:
    """The first call after a restart of the daemon succeeds, and a fork leaves one quiet follower in the child."""
    program = """
from gevent import monkey; monkey.patch_all()
import os, gevent, peernode
node = peernode.connect_sync(timeout_s=60)
mirror = node.follow("g/")
if not os.fork():
    node.put("g/child", "1")
    while not mirror:
        gevent.sleep(0.01)
    os._exit(0)
os.waitpid(-1, 0)
mirror.close()
print("ready", flush=True)
input()
print(node.get("g/child").value)
"""
    a = daemons("a").start()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(
        [sys.executable, "-c", program], env=environment(daemons.home), text=True, **pipes
    ) as child:
        child.stdout.readline()
        a.kill()
        a.start()
        output, errors = child.communicate("\n", DEADLINE_S)
    assert output == "b'1'\n" and "Traceback" not in errors, errors


@BACKENDS
@pytest.mark.parametrize("lazy", [False, True])
def test_handlers_outlast_the_timeout(
    daemons: Daemons, caplog: pytest.LogCaptureFixture, backend: str, lazy: bool
) -> None:
    """Handlers keep the client open through an outage of any length, also one in which the data is lost."""
    a = daemons("a") if lazy else daemons("a").start()
    heard: list[bytes] = []

    async def main() -> None:
        async with peernode.connect(lazy=lazy, timeout_s=0.3) as node:

            async def is_served() -> bool:
                heard.clear()
                await node.publish("news", "hello")
                return [reply.data for reply in await node.request("greet")] == [b"hi"] and bool(heard)

            node.on("news", lambda event: heard.append(event.data))
            node.reply("greet", lambda _: "hi")
            if lazy:
                await run_sync(wait_until, lambda: caplog.text.count("waiting for it") == 2)
                await run_sync(a.start)
            await until(is_served)
            a.kill()
            shutil.rmtree(a.directory)
            await run_sync(a.start)  # takes longer than the timeout
            await until(is_served)

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("lazy", [False, True])
def test_explicit_limit_ends_a_handler(daemons: Daemons, lazy: bool) -> None:
    """With `reconnect_s`, the client's block raises `NoDaemon` when the daemon stays away."""
    a = daemons("a") if lazy else daemons("a").start()

    async def main() -> None:
        async with peernode.connect(lazy=lazy, reconnect_s=0.2) as node:
            node.on("news", print)
            if not lazy:
                await node.token()
                a.kill()
            await anyio.sleep(DEADLINE_S)

    with pytest.raises(NoDaemon):
        anyio.run(main)


def test_final_refusal_ends_a_handler(daemons: Daemons) -> None:
    """A handler without its grant raises `NotAllowed`, instead of waiting in silence."""
    with daemons("a").start().connect() as owner:
        password = add_user(owner, "app", "read --keyspace default")

    async def main() -> None:
        async with peernode.connect(lazy=True, password=password) as node:
            node.on("news", print)
            await anyio.sleep(DEADLINE_S)

    with pytest.raises(NotAllowed):
        anyio.run(main)


def test_paused_daemon_does_not_end_a_responder(daemons: Daemons) -> None:
    """A reply that times out leaves the client open."""
    a = daemons("a").start()

    async def main() -> None:
        async with peernode.connect(timeout_s=0.3) as node:
            has_paused = anyio.Event()

            def respond(_: peernode.Event) -> str:
                if not has_paused.is_set():
                    pause.enter_context(paused(a.pid))
                    has_paused.set()
                return "hi"

            async def ask() -> bool:
                with suppress(TimedOut):
                    return [reply.data for reply in await node.request("greet")] == [b"hi"]
                return False

            node.reply("greet", respond)
            while not has_paused.is_set():
                await ask()
            for _ in range(3):
                assert not await ask()
            pause.close()
            await until(ask)

    with ExitStack() as pause:
        anyio.run(main)


def test_callers_do_not_queue_for_a_login(daemons: Daemons) -> None:
    """While a daemon ignores logins, each of many callers fails after one timeout, and not after all of theirs."""
    a = daemons("a").start()
    with a.connect() as owner:
        password = add_user(owner, "app", "read --keyspace default")
    timeout_s = 1.0
    callers = round(2 * DEADLINE_S / timeout_s)  # One after the other, they would miss the deadline.

    async def main() -> None:
        async with peernode.connect(password=password, timeout_s=DEADLINE_S) as tasks:

            async def fail() -> None:
                with pytest.raises(TimedOut):
                    await tasks.get("key")

            a.kill()
            await run_sync(a.start)
            node.timeout_s = tasks.timeout_s = timeout_s
            with paused(a.pid), anyio.fail_after(DEADLINE_S), ThreadPoolExecutor(callers) as threads:
                calls = [threads.submit(node.get, "key") for _ in range(callers)]
                async with anyio.create_task_group() as group:
                    for _ in range(callers):
                        group.start_soon(fail)
                await run_sync(wait_until, lambda: all(call.done() for call in calls))
            assert all(isinstance(call.exception(), TimedOut) for call in calls)

    with peernode.connect_sync(password=password, timeout_s=DEADLINE_S) as node:
        anyio.run(main)


def test_plain_client_does_not_load_the_mirror() -> None:
    """`connect_sync` stays quick to import, because it leaves out `follow`, with its logging, and the tunnel."""
    program = "import sys, peernode; peernode.connect_sync(lazy=True); print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout
    assert not {"peernode.client.mirror", "logging", "trio", "anyio"} & set(loaded.split())

"""Tests that subscriptions resume after a daemon restart and miss nothing that a member still buffers."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from threading import Thread

import anyio
import pytest

import peernode
from peernode.client import Closed, NoDaemon, TimedOut

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in, environment
from ..harness.shell import reached

Pair = tuple[Daemon, Daemon]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    """Two daemons: `a`, which tests restart, and `b`, which buffers events meanwhile."""
    with daemons_in(tmp_path) as daemons:
        a = daemons("a").start()
        b = daemons("b").start("--seed", a.address)
        wait_until(lambda: b.state_of("a") == "alive")
        yield a, b


def publish(daemon: Daemon, topic: str, *data: str) -> None:
    with daemon.connect() as node:
        for each in data:
            node.publish(topic, each)


def test_event_subscription_resumes_after_a_restart(pair: Pair) -> None:
    """Events from before, during and after a restart arrive once and in order, with or without replay."""
    a, b = pair
    publish(a, "news", "1")
    with a.connect() as node, node.subscribe("news", replay=True) as replay, node.subscribe("news") as events:
        publish(a, "news", "2")
        publish(b, "news", "3")
        a.kill()
        publish(b, "news", "4", "5")
        a.start()
        publish(b, "news", "6")
        for each, first in ((replay, 1), (events, 2)):
            received = list(islice(each, 7 - first))
            assert [(event.data, event.lost) for event in received] == [
                (b"%d" % n, 0) for n in range(first, 7)
            ]
            assert each.hear(0.1) is None


def test_missed_member_changes_are_delivered(pair: Pair) -> None:
    """After reconnecting, a membership subscriber receives the changes it missed, and no unchanged members."""
    a, b = pair
    with a.connect() as node, node.members_subscribe() as members:
        a.kill()
        a.start()
        wait_until(
            lambda: reached(a, "b") and reached(b, "a")
        )  # a node announces its departure only on open links
        b.terminate()
        wait_until(lambda: a.state_of("b") == "left")
        assert next(iter(members)).params["state"] == "left"
        assert members.hear(0.1) is None


def test_possible_event_loss_is_logged(daemons: Daemons, caplog: pytest.LogCaptureFixture) -> None:
    """The client warns that undelivered events are lost when a daemon without peers restarts."""
    a = daemons("a").start()
    with a.connect() as node, node.subscribe("news") as events:
        a.kill()
        a.start()
        node.publish("news", "1")
        assert next(iter(events)).data == b"1"
    assert "any events that the daemon had not yet delivered are lost" in caplog.text


def test_restart_invalidates_all_cache_keys(pair: Pair) -> None:
    """After a daemon restart, cache subscribers get a `*` invalidation, because invalidations are not replayed."""
    a, _ = pair
    with a.connect() as node, node.cache_subscribe("user/*") as stale:
        a.terminate()
        a.start()
        assert next(iter(stale)).params["pattern"] == b"*"
        node.cache_invalidate("user/1")
        assert next(iter(stale)).params["key"] == b"user/1"


def test_subscription_fails_after_the_reconnect_timeout(pair: Pair) -> None:
    """A subscription raises `NoDaemon` after `reconnect_s` without a daemon. A shorter wait returns None."""
    a, _ = pair
    with (
        peernode.connect_sync(a.directory / "sock", reconnect_s=5) as node,
        node.subscribe("news") as events,
    ):
        a.kill()
        assert events.hear(0.1) is None
        with pytest.raises(NoDaemon, match="no daemon answers"):
            events.hear()


def test_closing_wakes_a_reconnecting_subscriber(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    """Closing a client raises `Closed` in a thread that is waiting for the daemon to return."""
    a, _ = pair
    errors: list[Exception] = []
    node = peernode.connect_sync(a.directory / "sock", reconnect_s=float("inf"))
    notices = node.members_subscribe()

    def listen() -> None:
        try:
            notices.hear()
        except NoDaemon as error:
            errors.append(error)

    a.kill()
    thread = Thread(target=listen, daemon=True)
    thread.start()
    wait_until(lambda: "waiting for it" in caplog.text)
    node.close()
    thread.join(DEADLINE_S)
    assert [type(error) for error in errors] == [Closed]


def test_reply_command_resumes_after_a_restart(pair: Pair, tmp_path: Path) -> None:
    """After a daemon restart, `peernode reply` drops the request in progress and serves the next one."""
    a, b = pair
    log, begun = tmp_path / "reply.err", tmp_path / "begun"
    script = f"if [ -e {begun} ]; then echo yes; else touch {begun}; sleep 0.5; fi"
    command = [sys.executable, "-P", "-m", "peernode", "reply", "up", "--node", "a", "--", "sh", "-c", script]
    with log.open("w") as stderr:
        replying = subprocess.Popen(command, stderr=stderr, env=environment(tmp_path))
    try:
        wait_until(lambda: "answering" in log.read_text())
        with b.connect_hurried(1) as node:
            asking = Thread(target=publish_request, args=(b,), daemon=True)
            asking.start()
            wait_until(begun.exists)
            a.kill()
            a.start()
            wait_until(lambda: node.request("up") == [("a", b"yes", None)])
            asking.join(DEADLINE_S)
    finally:
        replying.kill()
        replying.wait()


def publish_request(daemon: Daemon) -> None:
    with daemon.connect_hurried(5) as node:
        node.request("up")


@pytest.mark.long
@pytest.mark.anyio
async def test_async_subscriptions_resume_after_a_restart(pair: Pair) -> None:
    """Async iterators and handlers for events, requests, members and the cache resume after a daemon restart."""
    a, b = pair
    handled, calls = anyio.create_memory_object_stream[bytes](1)
    with handled, calls, anyio.fail_after(DEADLINE_S):
        async with (
            peernode.connect(a.directory / "sock", reconnect_s=20) as node,
            node.subscribe("news") as events,
            node.members_subscribe() as members,
            node.cache_subscribe() as stale,
        ):
            node.on("news", lambda event: handled.send_nowait(event.data))
            node.reply("up", lambda request: b"yes")
            await node.status()
            a.kill()
            b.kill()
            b.start()
            publish(b, "news", "1")
            a.start()
            assert ((await anext(events)).data, await calls.receive()) == (b"1", b"1")
            assert (await anext(members)).params["name"] == "b"
            assert (await anext(stale)).params["pattern"] == b"*"
            node.timeout_s = 1
            replies = []
            while not replies:  # the handler may not be registered again yet
                with suppress(TimedOut):
                    replies = await node.request("up")
            assert replies == [("a", b"yes", None)]

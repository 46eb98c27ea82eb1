"""Tests that threads which share a blocking client neither wait for each other's calls nor fail them."""

import os
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import anyio
import pytest

import peernode
from peernode import Client, TimedOut, UnknownOutcome
from peernode.client.blobs import Blobs
from peernode.client.transport.connection import DaemonConnection

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, daemons_in
from ..harness.ordering import paused

pytestmark = pytest.mark.fast


class Setup(NamedTuple):
    daemon: Daemon
    foreign_token: str
    """A session token of another cluster. A call that waits for it takes seconds, although the daemon is well."""


@pytest.fixture(scope="module")
def setup(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setup]:
    with daemons_in(tmp_path_factory.mktemp("threads")) as daemons:
        with daemons("b", cluster="other").start().connect() as other:
            other.put("key", "value")
            token = other.token()
        with daemons("a").start().connect() as node:
            node.create_keyspace("bank", "coordinated")
        yield Setup(daemons.all[1], token)


@pytest.fixture
def node(setup: Setup) -> Iterator[Client]:
    """A client that two threads have used."""
    with setup.daemon.connect() as client, ThreadPoolExecutor(1) as other:
        other.submit(client.put, "greeting", "hello").result()
        yield client


def connection_of(node: Client) -> DaemonConnection:
    return node._channels.call_channel()._connection


def test_call_overtakes_a_slow_one(node: Client) -> None:
    """A call returns while another thread's call, on the same connection, waits for something that comes later."""
    with node.subscribe("question", answers=True) as requests, ThreadPoolExecutor(1) as other:
        slow = other.submit(node.request, "question")
        request = requests.hear(DEADLINE_S)
        assert node.get("greeting").value == b"hello"
        assert not slow.done()
        requests.reply(request, "answer")
        assert [reply.data for reply in slow.result()] == [b"answer"]


def test_timeouts_fail_no_other_thread(setup: Setup, node: Client) -> None:
    """Calls that time out on a quiet connection end neither a slower call nor an upload between two chunks."""
    with (
        node.subscribe("question", answers=True) as requests,
        ThreadPoolExecutor(1) as other,
        Blobs(node).upload(3) as upload,
    ):
        slow = other.submit(node.request, "question")
        request = requests.hear(DEADLINE_S)
        node.timeout_s = 0.2
        with pytest.raises(TimedOut):
            node.get("greeting", after=setup.foreign_token)
        wait_until(lambda: connection_of(node).pinged_s == float("inf"), what="the answer to the ping")
        with pytest.raises(TimedOut):
            node.get("greeting", after=setup.foreign_token)
        node.timeout_s = DEADLINE_S
        requests.reply(request, "answer")
        assert [reply.data for reply in slow.result()] == [b"answer"]
        upload.add(b"abc")
        node.put("photo", upload.finish().packed)


def test_wait_for_a_token_can_be_short(setup: Setup, node: Client) -> None:
    """Both clients give up on a useless token after `wait`, and keep their timeout for other calls."""

    async def main() -> None:
        async with peernode.connect(node.path, timeout_s=DEADLINE_S) as tasks:
            await tasks.token(after=setup.foreign_token, wait=0.1)

    for call in (lambda: node.token(after=setup.foreign_token, wait=0.1), lambda: anyio.run(main)):
        with pytest.raises(TimedOut, match=r"within 0\.1 s"):
            call()
    assert node.token(after=node.token(), wait=DEADLINE_S)


def test_silent_connection_is_replaced(setup: Setup, node: Client) -> None:
    """A connection on which even a ping gets no answer is closed, so that requests do not pile up in it."""
    first = connection_of(node)
    node.timeout_s = 0.1
    with paused(setup.daemon.pid):
        for _ in range(2):
            assert not first.is_lost
            with pytest.raises(TimedOut):
                node.get("greeting")
        assert first.is_lost
    node.timeout_s = DEADLINE_S
    assert node.get("greeting").value == b"hello"


def test_interrupted_commit_fails_no_other_thread(setup: Setup, node: Client) -> None:
    """Ctrl-C during a commit spares another thread's call, and a repeat waits for the first commit's response."""
    transaction = node.transaction("bank")
    transaction.put("counter", "1" + (transaction.get("counter") or b"").decode())
    rpc = connection_of(node).rpc

    def interrupt() -> None:
        wait_until(lambda: rpc.is_committing(transaction.request_id))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with ThreadPoolExecutor(2) as others, paused(setup.daemon.pid):
            read = others.submit(node.get, "greeting")
            wait_until(lambda: connection_of(node).has_waiters)
            with pytest.raises(KeyboardInterrupt):
                others.submit(interrupt)
                transaction.commit()
            node.timeout_s = 0.1
            with pytest.raises(UnknownOutcome):
                transaction.commit()
            assert list(rpc._commits.values()) == [transaction.request_id]
            node.timeout_s = DEADLINE_S
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert read.result().value == b"hello"
    transaction.commit()
    assert node.get("counter", keyspace="bank", level="quorum").value == b"1"


def test_async_commit_is_not_repeated_while_it_is_in_flight(setup: Setup) -> None:
    """After a cancelled commit, a repeat is sent only once the daemon has answered the first."""

    async def main() -> None:
        async with peernode.connect(setup.daemon.directory / "sock", timeout_s=DEADLINE_S) as node:
            transaction = node.transaction("bank")
            transaction.put("task", "1")
            with paused(setup.daemon.pid):
                node.timeout_s = 0.1
                for _ in range(3):
                    with pytest.raises(UnknownOutcome):
                        await transaction.commit()
                assert len(node._channel._rpc._commits) <= 1
            node.timeout_s = DEADLINE_S
            await transaction.commit()
            assert (await node.get("task", keyspace="bank", level="quorum")).value == b"1"

    anyio.run(main)


def test_threads_share_one_connection(node: Client) -> None:
    """Many threads get their own responses, without opening further connections."""

    def count_up(key: str) -> list[int]:
        return [node.incr(key) for _ in range(10)]

    files = len(os.listdir("/dev/fd"))  # noqa: PTH208
    with ThreadPoolExecutor(16) as threads:
        assert list(threads.map(count_up, "abcdefghijklmnop")) == [list(range(1, 11))] * 16
    assert len(os.listdir("/dev/fd")) <= files  # noqa: PTH208

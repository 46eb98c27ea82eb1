"""Tests of a client that is inherited through `fork`, as in a pre-forking web server."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from threading import Event, Thread

import anyio
import pytest

import peernode
from peernode.client import Client, Conflict

from ...waiting import DEADLINE_S
from ..harness.daemons import Daemon, Daemons, daemons_in
from .children import FORK, STUCK_S, in_child

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("forks")) as daemons:
        yield started(daemons)


def started(daemons: Daemons) -> Daemon:
    daemon = daemons("a").start()
    with daemon.connect() as node:
        node.create_keyspace("bank", "coordinated", voters=["a"])
    return daemon


@pytest.fixture
def node(daemon: Daemon) -> Iterator[Client]:
    with daemon.connect(timeout_s=20) as client:
        yield client


def mismatched_keys(node: Client, prefix: str) -> list[str]:
    """Write and read back keys under `prefix`. Return the keys whose value did not match."""
    found = []
    for number in range(100):
        key = f"{prefix}/{number}"
        node.put(key, key, durability="memory")
        item = node.get(key)
        if item is None or item.value != key.encode():
            found.append(key)
    return found


LOADED: list[Client] = []
"""The client that the simulated application opened before the server forked."""


def work(number: int) -> list[str]:
    """Use the inherited client from three threads. Return the keys that read back a wrong value."""
    with ThreadPoolExecutor(3) as threads:
        found = threads.map(
            lambda thread: mismatched_keys(LOADED[0], f"{os.getpid()}/{number}/{thread}"), range(3)
        )
        return [key for keys in found for key in keys]


def test_workers_get_their_own_answers(node: Client) -> None:
    """Each thread of each forked worker reads its own writes while the parent also uses the client."""
    LOADED[:] = [node]
    with ProcessPoolExecutor(3, mp_context=FORK) as workers:
        served = [workers.submit(work, number) for number in range(6)]
        assert mismatched_keys(node, "parent") == []
        assert [each.result(STUCK_S) for each in served] == [[]] * 6


@pytest.mark.long
def test_a_fork_while_threads_wait(node: Client) -> None:
    """A child can use the client even if other threads held its internal locks at the time of the fork."""
    over = Event()

    def keep_busy() -> None:
        while not over.is_set():
            mismatched_keys(node, "busy")

    busy = [Thread(target=keep_busy) for _ in range(3)]
    for thread in busy:
        thread.start()
    try:
        for number in range(20):
            assert in_child(lambda n=number: mismatched_keys(node, f"child{n}")[:1]) == [[]]
    finally:
        over.set()
        for thread in busy:
            thread.join()


def test_a_subscription_stays_with_the_parent(node: Client) -> None:
    """A forked child can neither read from nor terminate its parent's subscription."""
    with node.subscribe("news") as events, node.cache_subscribe() as notices:
        node.publish("news", "1")
        assert (
            in_child(
                lambda: events.hear(1),
                lambda: next(iter(events)),
                lambda: next(iter(notices)),
                events.close,
                notices.close,
                node.close,
            )
            == ["other_process"] * 3 + [None] * 3
        )
        node.publish("news", "2")
        node.cache_invalidate("stale")

        assert [events.hear(DEADLINE_S).data, events.hear(DEADLINE_S).data] == [b"1", b"2"]
        assert notices.hear(DEADLINE_S).params["key"] == b"stale"


def test_a_lock_stays_with_the_parent(daemon: Daemon, node: Client) -> None:
    """A forked child can neither renew nor release its parent's lock, even by exiting the `with` block."""
    held = node.lock("door", ttl=30)
    lease = held.__enter__()
    assert (
        in_child(
            lambda: lease.left_s,
            lambda: node.release(lease),
            lambda: node.renew(lease),
            lambda: held.__exit__(None, None, None),
        )
        == ["other_process"] * 4
    )

    with daemon.connect() as other:
        with pytest.raises(Conflict):
            other.acquire("door")
        held.__exit__(None, None, None)
        other.release(other.acquire("door"))


def test_a_transaction_stays_with_the_parent(node: Client) -> None:
    """A forked child can neither add to nor commit its parent's transaction."""
    with node.transaction("bank") as transfer:
        transfer.put("account", "1")
        assert in_child(
            lambda: transfer.put("account", "2"),
            lambda: transfer.get("account"),
            transfer.commit,
            lambda: transfer.__exit__(None, None, None),
            lambda: node.get("account", keyspace="bank"),
        ) == ["other_process"] * 4 + [None]

    assert node.get("account", keyspace="bank").value == b"1"


def test_an_iterator_stays_with_the_parent(node: Client) -> None:
    """Continuing the parent's `scan` or `get_many` in a child raises, even if items are already buffered."""
    node.put_many((f"walk/{number}", "x") for number in range(10))
    items, found = node.scan("walk/", page=5), node.get_many(f"walk/{number}" for number in range(10))
    next(items), next(found)

    assert in_child(lambda: next(items), lambda: next(found)) == ["other_process"] * 2
    assert (len(list(items)), len(list(found))) == (9, 9)


UNWINDING = """
import os, sys, peernode

node = peernode.connect_sync(sys.argv[1])
with node, node.lock("door"), node.subscribe("news") as events, node.transaction("bank") as transfer:
    transfer.put("left", "by the parent")
    if os.fork() == 0:
        sys.exit()
    assert os.wait()[1] == 0
    with peernode.connect_sync(sys.argv[1]) as other:
        assert other.get("left", keyspace="bank") is None
        try:
            other.acquire("door")
        except peernode.Conflict:
            other.publish("news", "still")
    print(events.hear(10).data.decode())
"""


def test_exiting_child_does_not_affect_the_parent(daemon: Daemon, node: Client) -> None:
    """A child that exits through its parent's `with` blocks leaves the lock, subscription and transaction intact."""
    command = [sys.executable, "-P", "-W", "ignore::DeprecationWarning", "-c", UNWINDING]
    done = subprocess.run(
        [*command, str(daemon.directory / "sock")],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("still\n", "")
    assert node.get("left", keyspace="bank").value == b"by the parent"


@pytest.mark.anyio
async def test_async_client_raises_in_a_child(daemon: Daemon) -> None:
    """In a forked child, each call of an async client raises, because Trio cannot continue after a fork.

    The parent's client keeps working.
    """
    async with peernode.connect(daemon.directory / "sock") as node, node.subscribe("news") as events:
        transfer = node.transaction("bank")
        lease = await node.acquire("gate", ttl=30)
        assert (
            in_child(
                lambda: node.put("k", "child").send(None),
                lambda: node.release(lease).send(None),
                lambda: events.__anext__().send(None),
                lambda: node.on("news", print),
                lambda: transfer.put("k", "child"),
                lambda: transfer.commit().send(None),
            )
            == ["other_process"] * 6
        )
        await node.publish("news", "1")
        with anyio.fail_after(DEADLINE_S):
            assert (await anext(events)).data == b"1"
        await node.release(lease)
        assert await node.get("k") is None

"""Tests that a closed client raises `Closed`, both in blocked calls and in later calls."""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from threading import Thread
from typing import Any

import anyio
import pytest

import peernode
from peernode.async_client.client import AsyncClient
from peernode.client import Client, Closed, Events, Lease

from ...waiting import DEADLINE_S, wait_until
from ..harness.daemons import Daemon, Daemons, daemons_in

pytestmark = pytest.mark.fast

ARGUMENTS = {
    "acks": 0,
    "handler": print,
    "items": {"k": "v"},
    "keys": ["k"],
    "lease": Lease("door", 10, 1, 0),
    "method": "status",
    "params": {"writes": []},
    "requests": [("status", {})],
    "ttl": 10,
    "voters": ["a"],
}
"""Sample arguments for client methods, by parameter name. Other parameters get a string."""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with daemons_in(tmp_path_factory.mktemp("closed")) as daemons:
        yield started(daemons)


def started(daemons: Daemons) -> Daemon:
    daemon = daemons("a").start()
    with daemon.connect() as node:
        node.put_many({"k1": "v", "k2": "v"})
    return daemon


def calls_of(node: Client | AsyncClient) -> dict[str, Callable[[], Any]]:
    """Return a call with valid arguments for each public method except `close` and `aclose`."""
    calls = {}
    for name, method in inspect.getmembers(node, inspect.ismethod):
        if not name.startswith("_") and name not in ("close", "aclose"):
            needed = [
                ARGUMENTS.get(each.name, "k")
                for each in inspect.signature(method).parameters.values()
                if each.default is each.empty and each.kind is not each.VAR_KEYWORD
            ]
            calls[name] = lambda method=method, needed=needed: method(*needed)
    assert {"put", "get_many", "scan", "lock", "transaction", "subscribe", "members", "call"} <= calls.keys()
    return calls


def is_in(thread: Thread, function: str) -> bool:
    """Return whether the named function is on the thread's call stack."""
    frame = sys._current_frames().get(thread.ident or 0)
    while frame is not None and frame.f_code.co_name != function:
        frame = frame.f_back
    return frame is not None


@pytest.mark.parametrize(
    ("function", "wait"),
    [
        ("request", lambda node: node.request("nobody.answers", want=1)),
        ("hear", lambda node: node.subscribe("news").hear()),
        ("hear", lambda node: next(iter(node.subscribe("news")))),
        ("hear", lambda node: next(iter(node.members_subscribe()))),
    ],
    ids=["a call", "hear", "events", "notices"],
)
def test_closing_wakes_a_thread(daemon: Daemon, function: str, wait: Callable[[Client], object]) -> None:
    """Closing a client immediately raises `Closed` in a thread that is blocked on it."""
    errors: list[str] = []

    def listen() -> None:
        try:
            wait(node)
        except Closed as error:
            errors.append(error.message)

    with daemon.connect(timeout_s=100) as answering, answering.subscribe("nobody.answers", answers=True):
        node = daemon.connect(timeout_s=100)
        thread = Thread(target=listen, daemon=True)
        thread.start()
        wait_until(lambda: is_in(thread, function))
        if function == "hear":  # closing spares a subscription on which no thread is waiting yet
            wait_until(lambda: any(it().has_waiters for it in node._channels._subscriptions))
        node.close()
        thread.join(DEADLINE_S)

    assert errors == [f"this client is closed ({node.path})"]


def test_a_subscription_can_be_closed_alone(daemon: Daemon) -> None:
    """Closing a subscription raises `Closed` in its reader. The client and its other subscriptions still work."""
    errors: list[str] = []

    def listen() -> None:
        try:
            list(closed)
        except Closed as error:
            errors.append(error.message)

    with daemon.connect() as node, node.subscribe("news") as events, node.subscribe("news") as closed:
        thread = Thread(target=listen, daemon=True)
        thread.start()
        wait_until(lambda: is_in(thread, "hear"))
        closed.close()
        thread.join(DEADLINE_S)
        node.publish("news", "1")
        assert events.hear(DEADLINE_S).data == b"1"

    assert errors == [f"this subscription is closed ({node.path})"]


def test_a_subscription_may_outlive_its_client(daemon: Daemon) -> None:
    """A subscription survives its client's close if no thread is waiting on it at that moment.

    A function can therefore return a subscription that it created in a `with` block.
    """

    def news() -> Events:
        with daemon.connect() as node:
            return node.subscribe("news")

    with news() as events, daemon.connect() as node:
        node.publish("news", "1")
        assert events.hear(DEADLINE_S).data == b"1"


def test_every_method_of_a_closed_client_raises(daemon: Daemon) -> None:
    """After `close`, all methods, open iterators and transactions raise `Closed`. Closing twice is harmless."""
    node = daemon.connect()
    transaction = node.transaction("bank")
    scan, found = node.scan(), node.get_many(["k1", "k2"])
    next(scan), next(found)
    node.close()
    node.close()
    begun = {
        "walk": lambda: next(scan),
        "found": lambda: next(found),
        "add": lambda: transaction.put("k", "v"),
        "end": transaction.commit,
    }

    for name, call in (calls_of(node) | begun).items():
        with pytest.raises(Closed, match="this client is closed"):
            match call():
                case AbstractContextManager() as block:
                    block.__enter__()
                case Iterator() as items:
                    next(items)
                case returned:
                    pytest.fail(f"{name} returned {returned!r}")


@pytest.mark.anyio
async def test_closing_wakes_a_task(daemon: Daemon) -> None:
    """Closing an async client raises `Closed` in waiting tasks, and stops event handlers silently."""
    errors: list[str] = []

    async def hear(node: AsyncClient) -> None:
        async with node.subscribe("news") as events:
            await anext(events)

    async def ask(node: AsyncClient) -> None:
        await node.request("nobody.answers", want=1)

    async def listen(wait: Callable[[AsyncClient], Any], node: AsyncClient) -> None:
        with pytest.raises(Closed) as refused:
            await wait(node)
        errors.append(refused.value.message)

    with daemon.connect() as answering, answering.subscribe("nobody.answers", answers=True) as requests:
        with anyio.fail_after(DEADLINE_S):
            async with peernode.connect(daemon.directory / "sock", timeout_s=100) as node:
                node.on("news", print)
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(listen, hear, node)
                    tasks.start_soon(listen, ask, node)
                    await anyio.to_thread.run_sync(requests.hear)
                    await node.aclose()

    assert errors == [f"this client is closed ({daemon.directory / 'sock'})"] * 2


@pytest.mark.anyio
async def test_every_method_of_a_closed_async_client_raises(daemon: Daemon) -> None:
    """An async client raises `Closed` after `aclose` and after its `connect` block has exited."""
    async with peernode.connect(daemon.directory / "sock") as node:
        scan, found = node.scan(), node.get_many(["k1", "k2"])
        await anext(scan), await anext(found)
        await node.aclose()
        for iterator in (scan, found):
            with pytest.raises(Closed):
                await anext(iterator)
    for name, call in calls_of(node).items():
        with pytest.raises(Closed, match="this client is closed"):
            match call():
                case AbstractAsyncContextManager() as block:
                    await block.__aenter__()
                case items if inspect.isasyncgen(items):
                    await anext(items)
                case answer if inspect.isawaitable(answer):
                    await answer
                case returned:
                    pytest.fail(f"{name} returned {returned!r}")

"""Every form of the Python client behind one async interface, so that a case is written once.

The calls of a blocking client run in threads, so concurrent tasks become concurrent threads.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial, wraps
from inspect import isawaitable
from typing import NamedTuple

import anyio

import peernode
from peernode import PeernodeError

from ....waiting import DEADLINE_S
from ...harness.daemons import Daemon

THREADS_MAX = 200


class Form(NamedTuple):
    """A way to use the client. `loop` is None for blocking code."""

    loop: str | None
    is_pooled: bool
    has_ticket: bool

    @property
    def name(self):
        return "-".join(
            [self.loop or "blocking"] + ["cluster"] * self.is_pooled + ["ticket"] * self.has_ticket
        )

    def run(self, case, *args):
        anyio.run(case, *args, backend=self.loop or "asyncio")

    @asynccontextmanager
    async def connect(self, *daemons: Daemon, ticket: str, timeout_s=DEADLINE_S, lazy=False):
        """Yield a client. A `Cluster` uses all `daemons`, and any other client the first, or any with a ticket."""
        options = {"timeout_s": timeout_s, "ticket": ticket if self.has_ticket else None}
        if self.is_pooled:
            opened = peernode.Cluster([*map(self.node_name, daemons)], **options)
        else:
            connect = peernode.connect if self.loop else peernode.connect_sync
            opened = connect(None if self.has_ticket else daemons[0].directory / "sock", lazy=lazy, **options)
        if self.loop:
            async with opened as client:
                yield AsyncNode(client, opened)
        else:
            with opened:
                yield ThreadedNode(opened, opened)

    def node_name(self, daemon: Daemon) -> str:
        return daemon.address if self.has_ticket else str(daemon.directory / "sock")


FORMS = [
    Form(loop, is_pooled, has_ticket)
    for loop in (None, "asyncio", "trio")
    for is_pooled in (False, True)
    for has_ticket in (False, True)
    if loop != "trio"
    or is_pooled == has_ticket  # the pool and the tunnel are the same under both event loops
]


class AsyncNode:
    """An async client whose iterators are read to their end. `pool` is the `Cluster`, if it has one."""

    def __init__(self, client, pool):
        self.client, self.pool = client, pool

    def __getattr__(self, name):
        return partial(self.invoke, getattr(self.client, name))

    async def invoke(self, method, *args, **options):
        result = method(*args, **options)
        if isinstance(result, AsyncIterator):
            return [item async for item in result]
        return await result if isawaitable(result) else result

    async def watched(self, prefix):
        async with self.client.watch(prefix) as changes:
            return await changes.initial()

    @asynccontextmanager
    async def watching(self, prefix):
        """Yield a function that waits for the next change."""
        async with self.client.watch(prefix) as changes:
            with anyio.fail_after(DEADLINE_S):
                yield partial(anext, changes)

    async def increment(self, keyspace, key, **options):
        async def work(transaction):
            transaction.put(key, str(int(await transaction.get(key) or 0) + 1))

        await self.client.transact(keyspace, work, **options)


class ThreadedNode(AsyncNode):
    """A blocking client, each of whose calls runs in a thread."""

    def __init__(self, client, pool):
        super().__init__(client, pool)
        self._limiter = anyio.CapacityLimiter(THREADS_MAX)

    async def invoke(self, method, *args, **options):
        def call():
            result = method(*args, **options)
            return list(result) if hasattr(result, "__next__") else result

        return await anyio.to_thread.run_sync(call, limiter=self._limiter)

    async def watched(self, prefix):
        def watch():
            with self.client.watch(prefix) as changes:
                return changes.initial()

        return await self.invoke(watch)

    @asynccontextmanager
    async def watching(self, prefix):
        with self.client.watch(prefix) as changes:
            changes.initial()
            yield partial(in_thread, changes.hear, DEADLINE_S)

    async def increment(self, keyspace, key, **options):
        def work(transaction):
            transaction.put(key, str(int(transaction.get(key) or 0) + 1))

        await self.invoke(self.client.transact, keyspace, work, **options)


def case(test):
    """Run an async test under the event loop of its `form`."""

    @wraps(test)
    def run(**fixtures):
        fixtures["form"].run(partial(test, **fixtures))

    return run


def unique(name):
    return f"{name}/{os.urandom(4).hex()}"


async def outcome_of(call):
    """Await `call()`, and return its result or its `PeernodeError`."""
    try:
        return await call()
    except PeernodeError as error:
        return error


async def gather(calls):
    """Start all calls at once, in order, and return their outcomes."""
    outcomes = [None] * len(calls)

    async def run(index):
        outcomes[index] = await outcome_of(calls[index])

    async with anyio.create_task_group() as tasks:
        for index in range(len(calls)):
            tasks.start_soon(run, index)
    return outcomes


def errors_in(outcomes):
    return [outcome for outcome in outcomes if isinstance(outcome, PeernodeError)]


async def in_thread(function, *args, **options):
    return await anyio.to_thread.run_sync(partial(function, *args, **options))

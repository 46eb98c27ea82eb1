"""Tests of connecting to a daemon that is too busy to accept, and of reconnecting after a restart."""

import socket
import tracemalloc
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from threading import Thread

import msgpack
import pytest
import trio

import peernode
from peernode.async_client.connection import AsyncChannel, open_socket
from peernode.client import Client, NoDaemon, TimedOut
from peernode.client.calls import requests
from peernode.client.transport.channel import Channel
from peernode.client.transport.rpc import BUFFER_BYTES, RpcClientState

from ...waiting import wait_until

TIMEOUT_MESSAGE = "accepted no connection within 0.05 s"


@pytest.fixture
def crowded(tmp_path: Path) -> Iterator[Path]:
    """Yield the path of a Unix socket whose accept backlog is full."""
    path = tmp_path / "sock"
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(str(path))
        listener.listen(0)
        waiting = stack.enter_context(socket.socket(socket.AF_UNIX))
        waiting.connect(str(path))
        yield path


def test_a_connection_takes_little_memory() -> None:
    """A connection's RPC state uses little memory, because an application may have one per thread."""
    tracemalloc.start()
    calls = RpcClientState()
    allocated_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert calls.is_idle
    assert allocated_bytes < 2 * BUFFER_BYTES


def test_full_backlog_raises_timed_out(crowded: Path) -> None:
    """If the daemon's accept backlog stays full, the client raises `TimedOut` instead of `NoDaemon`."""
    with pytest.raises(TimedOut, match=TIMEOUT_MESSAGE):
        Client(crowded, timeout_s=0.05)


def test_full_backlog_raises_timed_out_in_async_client(crowded: Path) -> None:
    """If the accept backlog stays full, `peernode.connect` times out instead of assuming it is connected."""

    async def connect() -> None:
        async with peernode.connect(crowded, timeout_s=0.05) as node:
            await node.put("greeting", "hello")

    with pytest.raises(TimedOut, match=TIMEOUT_MESSAGE):
        trio.run(connect)


@pytest.fixture
def fickle(tmp_path: Path) -> Iterator[Path]:
    """Yield the socket path of a fake daemon that keeps closing connections.

    It closes the first connection after three unanswered requests, and each later one after one response.
    """
    path = tmp_path / "sock"

    def serve(listener: socket.socket) -> None:
        count = 3
        with suppress(OSError):  # the listener is shut down at the end of the test
            while True:
                connection, _ = listener.accept()
                with connection, connection.makefile("rb", buffering=0) as incoming:
                    *_, last = islice(msgpack.Unpacker(incoming), count)
                    if count == 1:
                        connection.sendall(msgpack.packb([1, last[1], None, {"name": "fickle"}]))
                count = 1

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        server = Thread(target=serve, args=(listener,))
        server.start()
        yield path
        listener.shutdown(socket.SHUT_RDWR)
        server.join()


@contextmanager
def socket_moved_away(path: Path) -> Iterator[None]:
    """Rename a socket file for the duration of the block, so that connecting to `path` fails."""
    aside = path.rename(path.with_name("aside"))
    yield
    aside.rename(path)


def test_client_reconnects_after_daemon_restart(fickle: Path) -> None:
    """A disconnect fails every in-flight request. Later calls reconnect and succeed."""
    status = requests.RpcRequest("node.status", {})
    with Channel(fickle) as channel:
        for number in [channel.send(status) for _ in range(3)]:
            with pytest.raises(NoDaemon):
                channel.wait_response(number)
        with socket_moved_away(fickle):
            for _ in range(2):
                with pytest.raises(NoDaemon, match="no daemon answers"):
                    channel.call(status)
        for _ in range(3):
            assert channel.call(status) == {"name": "fickle"}
            wait_until(channel.is_lost)
    with pytest.raises(NoDaemon, match="is closed"):
        channel.call(status)


def test_async_client_reconnects_after_daemon_restart(fickle: Path) -> None:
    """A disconnect fails the requests of all tasks that share a connection. Later calls reconnect."""
    errors: list[str] = []
    status = requests.RpcRequest("node.status", {})

    async def fail(channel: AsyncChannel) -> None:
        try:
            await channel.call(status)
        except NoDaemon as error:
            errors.append(error.message)

    async def ask() -> None:
        with closing(AsyncChannel(await open_socket(fickle, 5), fickle, 5)) as channel:
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(fail, channel)
            with socket_moved_away(fickle):
                for _ in range(2):
                    with pytest.raises(NoDaemon, match="no daemon answers"):
                        await channel.call(status)
            for _ in range(3):
                assert await channel.call(status) == {"name": "fickle"}
                wait_until(channel.is_lost)

    trio.run(ask)
    assert errors == [f"the daemon at {fickle} closed the connection"] * 3

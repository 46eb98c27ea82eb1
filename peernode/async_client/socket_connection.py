"""One socket connection to a daemon, on which many tasks may wait at the same time.

There is no background task. One waiting task, the leader, sends and receives on behalf of all, and wakes each
follower when its response has arrived (the leader/followers pattern). The leader waits for both directions at once,
because a daemon stops reading from a client that leaves its responses unread.
"""

import socket as sockets
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Any

import anyio

from ..client.answers import Notice
from ..client.calls.requests import RpcRequest
from ..client.errors import PeernodeError, abandoned_error, disconnected_error
from ..client.transport.connection import (
    RECEIVE_BYTES,
    SocketCheck,
    is_from_signal_handler,
    is_readable,
    send_queued,
)
from ..client.transport.fork_safety import is_disowned
from ..client.transport.rpc import RpcClientState
from .tasks import open_task_group


class AsyncConnection:
    """An RPC connection over one socket, which does not reconnect. It appends notifications to `notices`.

    Once the connection has ended, `wait` raises the `PeernodeError` that ended it.
    """

    def __init__(self, sock: sockets.socket, path: Path, rpc: RpcClientState, notices: deque[Notice]) -> None:
        self._sock, self._path = sock, path
        self._check = SocketCheck(sock)
        self.rpc, self._notices = rpc, notices
        self.failure: PeernodeError | None = None
        self._leader: anyio.CancelScope | None = None
        """The scope in which the leader waits for the socket, or None without a leader."""
        self._is_leader_sending = False
        self._followers: OrderedDict[object, anyio.Event] = OrderedDict()
        """The event that wakes each follower, by the message id of its response if it awaits one."""
        self._observers: set[object] = set()
        """The keys of the followers that await no response. Each read wakes them."""
        self._successor: anyio.Event | None = None
        """The event of the follower that was woken to become the leader, until it runs."""

    @property
    def is_lost(self) -> bool:
        """Whether the connection has ended, so that no more responses can arrive."""
        return self.failure is not None or self._check.is_broken(self.rpc.is_idle)

    def close_with(self, reason: PeernodeError) -> None:
        """Close the connection and wake all waiting tasks, which raise `reason`."""
        self.failure = self.failure or reason.with_traceback(None)
        if self._sock.fileno() >= 0 and not is_disowned(self._sock):
            anyio.notify_closing(self._sock)
            self._sock.close()
        while self._followers:
            self._followers.popitem(last=False)[1].set()

    async def call(self, request: RpcRequest[Any]) -> Any:
        """Send a request at once, and return the raw response. The caller must limit the wait."""
        rpc = self.rpc
        msgid = rpc.queue(request.method, request.params)
        try:
            self._send()
            await self.wait(lambda: msgid in rpc.responses, msgid)
            return rpc.pop_response(msgid)
        finally:
            rpc.discard((msgid,))
            if rpc.abandoned and rpc.strands_write:
                self.close_with(abandoned_error(self._path))

    def send_one_way(self, request: RpcRequest[Any]) -> None:
        """Send a request, and discard its response."""
        self.rpc.discard([self.rpc.queue(request.method, request.params)])
        self._send()

    def poll(self) -> bool:
        """Process data that has already arrived, and return whether there was any."""
        if self.failure is not None or not is_readable(self._sock):
            return False
        self._read()
        if self._leader is not None:
            self._leader.cancel()  # what it waits for may have been among that data
        return True

    async def wait(self, predicate: Callable[[], bool], msgid: int | None = None) -> None:
        """Send and receive until `predicate` is true. Raises `PeernodeError` if the connection ends.

        Pass `msgid` if only the response to that request can make it true.
        """
        try:
            while not predicate():
                if self.failure is not None:
                    raise copy(self.failure)
                await (self._lead() if self._leader is None else self._follow(msgid))
        finally:
            if self._followers and self._leader is None and self._successor is None:
                _, self._successor = self._followers.popitem()  # the last one will probably stay longest
                self._successor.set()

    async def _follow(self, msgid: int | None) -> None:
        woken = anyio.Event()
        key = woken if msgid is None else msgid
        self._followers[key] = woken
        if msgid is None:
            self._observers.add(key)
        try:
            await woken.wait()
        finally:
            self._followers.pop(key, None)
            self._observers.discard(key)
            if self._successor is woken:
                self._successor = None

    async def _lead(self) -> None:
        """Wait until the socket can make progress in either direction, and then receive and send once."""
        self._is_leader_sending = self.rpc.has_unsent
        try:
            with anyio.CancelScope() as self._leader:
                await (self._wait_either() if self._is_leader_sending else anyio.wait_readable(self._sock))
        except anyio.ClosedResourceError:
            self.close_with(disconnected_error(self._path))
        finally:
            self._leader = None
        if self.failure is None:
            self._read()
        if self.failure is None and self.rpc.has_unsent:
            send_queued(self._sock, self.rpc)

    async def _wait_either(self) -> None:
        async def wait_writable() -> None:
            if self.failure is None:  # the socket may have been closed before this task started
                with suppress(anyio.ClosedResourceError):
                    await anyio.wait_writable(self._sock)
            tasks.cancel_scope.cancel()

        async with open_task_group() as tasks:
            tasks.start_soon(wait_writable)
            await anyio.wait_readable(self._sock)

    def _send(self) -> None:
        """Send what is queued, and leave to the leader what the socket does not accept."""
        if self._leader is None:
            send_queued(self._sock, self.rpc)
        elif not self._is_leader_sending and not send_queued(self._sock, self.rpc):
            self._leader.cancel()

    def _read(self) -> None:
        try:
            chunk = self._sock.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            if is_from_signal_handler(error):
                raise
            chunk = b""
        try:
            self.rpc.unpacker.feed(chunk)
            self.rpc.process(self._notices)
        except PeernodeError as rejection:
            self.close_with(rejection)
        if not chunk:
            self.close_with(disconnected_error(self._path))
        elif self._followers:
            for key in (*self.rpc.responses, *self._observers):
                if (woken := self._followers.pop(key, None)) is not None:
                    woken.set()

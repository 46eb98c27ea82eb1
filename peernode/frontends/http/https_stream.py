"""Adapts a `TlsSocket` to the methods of `trio.SocketStream` that an HTTP connection uses.

`trio.SSLStream` cannot close only its sending side, which a server must do before it discards a refused request.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio
from trio.lowlevel import checkpoint, notify_closing, wait_readable, wait_writable

from ..tls_socket import TlsSocket

T = TypeVar("T")


class HttpsStream:
    """A client's TLS connection. Sending and receiving raise `trio.BrokenResourceError`.

    A cancelled `receive_some` loses no data. After a cancelled `send_all`, the stream can only be closed.
    """

    def __init__(self, tls: TlsSocket) -> None:
        self._tls, self.socket = tls, tls.socket

    async def receive_some(self, max_bytes: int) -> bytes:
        return await self._retry(lambda: self._tls.recv(max_bytes), wait_readable)

    async def send_all(self, data: bytes) -> None:
        remaining = memoryview(data)

        def send() -> None:
            nonlocal remaining
            if remaining := remaining[self._tls.send(remaining) :]:
                raise BlockingIOError

        await self._retry(send, wait_writable)

    async def send_eof(self) -> None:
        def shut_down() -> None:
            self._tls.flush()
            self.socket.shutdown(socket.SHUT_WR)

        self._tls.end_output()
        await self._retry(shut_down, wait_writable)

    def close(self) -> None:
        notify_closing(self.socket)
        self._tls.close()

    async def _retry(self, operation: Callable[[], T], wait: Callable[[int], Awaitable[None]]) -> T:
        await checkpoint()
        while True:
            try:
                return operation()
            except BlockingIOError:
                await wait(self.socket.fileno())
            except OSError as error:
                raise trio.BrokenResourceError from error

"""The byte stream of an HTTP client, with or without TLS.

trio's streams return to the scheduler in every call, which costs as much as serving a small request. Also,
`trio.SSLStream` cannot close only its sending side, which a server must do before it discards a refused request.
"""

import socket
from contextlib import suppress

import trio
from trio.lowlevel import checkpoint_if_cancelled, notify_closing, wait_readable, wait_writable

from ...limits import HTTP_WAIT_S
from ..tls_socket import TlsSocket


class ClientStream:
    """Wraps a non-blocking socket. All methods raise `OSError`.

    A cancelled `receive_some` loses no data. After a cancelled `send_all`, the stream can only be closed.
    """

    def __init__(self, wire: socket.socket | TlsSocket) -> None:
        self._wire = wire
        self.socket = wire.socket if isinstance(wire, TlsSocket) else wire
        self._must_wait = False
        """False until the first read, because a TLS handshake may have taken the first request from the socket."""

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return the next bytes, or b"" at the end of input. Other tasks run between any two reads."""
        while True:
            if self._must_wait:
                await wait_readable(self.socket.fileno())
            self._must_wait = True
            try:
                return self._wire.recv(max_bytes)
            except BlockingIOError:
                pass

    async def send_all(self, data: bytes) -> None:
        """Send `data` within `HTTP_WAIT_S`. Other tasks run only if the socket is full."""
        await checkpoint_if_cancelled()
        if remaining := self._send_some(memoryview(data)):
            with trio.move_on_after(HTTP_WAIT_S):
                while remaining:
                    await wait_writable(self.socket)
                    remaining = self._send_some(remaining)
                return
            raise TimeoutError

    async def send_eof(self) -> None:
        if isinstance(self._wire, TlsSocket):
            self._wire.end_output()
            while True:
                with suppress(BlockingIOError):
                    self._wire.flush()
                    break
                await wait_writable(self.socket)
        self.socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        notify_closing(self.socket)
        self._wire.close()

    def _send_some(self, data: memoryview) -> memoryview:
        try:
            return data[self._wire.send(data) :]
        except BlockingIOError:
            return data

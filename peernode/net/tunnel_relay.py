"""Relays bytes between a TLS stream and a local socket, for clients on another machine than the daemon."""

from collections.abc import Callable
from contextlib import suppress

import trio

from ..limits import RECEIVE_BYTES_MAX
from .address import STREAM_ERRORS
from .tcp_info import while_acknowledged
from .tls_stream import TlsStream


async def relay(
    stream: TlsStream, sock: trio.socket.SocketType, is_urgent: Callable[[], bool] = lambda: False
) -> None:
    """Copy bytes in both directions until either connection closes or the remote machine stops responding.

    Data that was received before the close is still forwarded. While `is_urgent` returns True, the remote machine is
    probed as often on an idle connection as on a busy one.
    """

    async def forward_to_stream() -> None:
        with suppress(OSError, *STREAM_ERRORS):  # one of the connections has closed
            while chunk := await sock.recv(RECEIVE_BYTES_MAX):
                monitor.on_use()
                await stream.send_all(chunk)
        nursery.cancel_scope.cancel()

    async with while_acknowledged(stream.socket, is_urgent) as monitor, trio.open_nursery() as nursery:
        nursery.start_soon(forward_to_stream)
        with suppress(OSError, *STREAM_ERRORS):
            while chunk := await stream.receive_some():
                monitor.on_use()
                while chunk:
                    chunk = chunk[await sock.send(chunk) :]
        nursery.cancel_scope.cancel()

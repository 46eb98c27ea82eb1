"""Lingering close: closes a connection so that the peer can still read the reason.

Closing a socket with unread input makes the kernel reset the connection, and a reset discards data that the peer
has not read yet. These functions therefore send the final bytes, shut down the sending side, and briefly discard
input until the peer closes too.
"""

import socket
from contextlib import suppress

import trio

from ..limits import CLOSE_S, RECEIVE_BYTES_MAX
from .address import STREAM_ERRORS
from .tls_stream import TlsStream


async def lingering_close(stream: TlsStream, final_bytes: bytes) -> None:
    """Send `final_bytes` and close the stream.

    This is shielded from cancellation, and takes at most `CLOSE_S` even if the peer does not read.
    """
    with trio.move_on_after(CLOSE_S, shield=True):
        with suppress(OSError, *STREAM_ERRORS):  # the connection is already closed
            if final_bytes:
                await stream.send_all(final_bytes)
                await _shutdown_and_drain(stream.socket)
    stream.socket.close()


async def reject_plain_connection(sock: trio.socket.SocketType, final_bytes: bytes) -> None:
    """Send `final_bytes` on a socket without TLS, and wait up to `CLOSE_S` for the peer to close.

    The caller closes the socket.
    """
    with trio.move_on_after(CLOSE_S):
        with suppress(OSError, trio.ClosedResourceError):  # the connection is already closed
            await sock.send(final_bytes)  # one send suffices: a few bytes, into an empty buffer
            await _shutdown_and_drain(sock)


async def _shutdown_and_drain(sock: trio.socket.SocketType) -> None:
    sock.shutdown(socket.SHUT_WR)
    while await sock.recv(RECEIVE_BYTES_MAX):
        pass

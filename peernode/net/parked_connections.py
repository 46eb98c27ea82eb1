"""Keeps connections open to stalled peers, whose kernel accepts while their process is paused or blocked.

One connection per address is kept for as long as the remote kernel acknowledges it. Until data arrives on it, there
is no need to dial that address again. Further connections would pile up in the peer's listen backlog, which may be
small (net.core.somaxconn). Once the backlog is full, the kernel drops new connections, and the paused process looks
like a lost host.
"""

from __future__ import annotations

import socket

import trio

from ..limits import STALLED_DIALS_MAX
from .tcp_info import enable_keepalive, read_ack_state

ACK_TIMEOUT_KEEPALIVES = 3.5
"""The time without a TCP acknowledgement after which the remote machine may be down, in keepalive intervals."""


class StalledDials:
    """Open connections whose peer has not responded to the handshake, by dialled address."""

    def __init__(self) -> None:
        self._socks: dict[str, tuple[trio.socket.SocketType, float]] = {}
        """Each connection, with its timeout for acknowledgements."""

    async def hold(self, address: str, sock: trio.socket.SocketType, keepalive_s: int) -> None:
        """Keep a connection to a stalled peer open until data arrives or it breaks, and then close it."""
        held = sock, ACK_TIMEOUT_KEEPALIVES * keepalive_s
        try:
            if (
                address in self._socks
                or len(self._socks) >= STALLED_DIALS_MAX
                or read_ack_state(sock) is None
            ):
                return
            enable_keepalive(sock, keepalive_s)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(held[1] * 1000))
            self._socks[address] = held
            await trio.lowlevel.wait_readable(sock)
        finally:
            sock.close()
            if self._socks.get(address) is held:
                del self._socks[address]

    def is_stalled(self, address: str) -> bool:
        """Return whether a held connection to `address` is still acknowledged by TCP, but has had no response."""
        sock, timeout_s = self._socks.get(address, (None, 0.0))
        acks = read_ack_state(sock) if sock is not None else None
        return acks is not None and acks.since_ack_s < timeout_s

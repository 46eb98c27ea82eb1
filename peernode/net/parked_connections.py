"""Keeps connections open to stalled peers, whose kernel accepts while their process is paused or blocked.

One connection per address is kept for as long as the remote kernel acknowledges it. Until data arrives on it, there
is no need to dial that address again. Further connections would pile up in the peer's listen backlog, which may be
small (net.core.somaxconn). Once the backlog is full, the kernel drops new connections, and the paused process looks
like a lost host.

A proxy may keep such a connection open for ever. A site that searches for its hub therefore knocks in addition
(knock.py), and the held connection then tells a full backlog from a lost host.
"""

import socket
from contextlib import suppress

import msgspec
import trio

from peernode.protocol.network_profile import PING_MAX_S

from ..limits import STALLED_DIALS_MAX
from .tcp_info import enable_keepalive, read_ack_state

ACK_TIMEOUT_KEEPALIVES = 3.5
"""The time without a TCP acknowledgement after which the remote machine may be down, in keepalive intervals."""
EAGER_KEEPALIVE_S = 120.0
"""How long a connection to a stalled hub sends keepalives as often as a link sends pings.

That rate costs up to 9 MB a day, so `economize` lowers it afterwards.
"""


class HeldConnection(msgspec.Struct):
    """A connection that has been held since `since_s`, with its timeout for acknowledgements."""

    sock: trio.socket.SocketType
    since_s: float
    timeout_s: float = 0.0

    def keep_alive(self, interval_s: int) -> None:
        self.timeout_s = ACK_TIMEOUT_KEEPALIVES * interval_s
        enable_keepalive(self.sock, interval_s)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(self.timeout_s * 1000))


class StalledDials:
    """Open connections whose peer has not responded to the handshake, by dialled address."""

    def __init__(self) -> None:
        self._socks: dict[str, HeldConnection] = {}

    async def hold(self, address: str, sock: trio.socket.SocketType, keepalive_s: int) -> None:
        """Keep a connection to a stalled peer open until data arrives or it breaks, and then close it."""
        held = HeldConnection(sock, trio.current_time())
        try:
            if (
                address in self._socks
                or len(self._socks) >= STALLED_DIALS_MAX
                or read_ack_state(sock) is None
            ):
                return
            held.keep_alive(keepalive_s)
            self._socks[address] = held
            with suppress(trio.ClosedResourceError):
                await trio.lowlevel.wait_readable(sock)
        finally:
            sock.close()
            if self._socks.get(address) is held:
                del self._socks[address]

    def is_stalled(self, address: str) -> bool:
        """Return whether a held connection to `address` is still acknowledged by TCP, but has had no response."""
        if (held := self._socks.get(address)) is None:
            return False
        acks = read_ack_state(held.sock)
        return acks is not None and acks.since_ack_s < held.timeout_s

    def economize(self, address: str) -> None:
        """Send keepalives less often on a connection that has been held for `EAGER_KEEPALIVE_S`, to save traffic."""
        held = self._socks.get(address)
        if held is not None and trio.current_time() >= held.since_s + EAGER_KEEPALIVE_S:
            held.keep_alive(int(PING_MAX_S))

    def release(self, address: str) -> None:
        """Close the held connection to `address`, because the peer has responded on another connection."""
        if (held := self._socks.pop(address, None)) is not None:
            held.sock.close()

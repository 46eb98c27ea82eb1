"""Accepts connections on the peer port. The first byte distinguishes links, other connections, joiners and knocks.

A connection is unauthenticated until its handshake completes, which must happen within `HANDSHAKE_S`. At most
`UNAUTHENTICATED_MAX` such connections are open: a new one evicts the oldest from the host that has the most.
Connections that have sent nothing are counted separately from those that have begun a handshake, so a flood of one
kind does not evict the other kind.
"""

import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

import trio

from peernode.protocol.errors import CloseReason, ProtocolViolation

from ..limits import ACCEPT_RETRY_S, BACKLOG_MAX, HANDSHAKE_S
from ..log import Log
from .address import STREAM_ERRORS, closed_on_error, join_address
from .tcp_info import reset_if_unacked

TLS_HANDSHAKE, RELAY_PREFIX = b"\x16", b"R"
PEER_GONE_ERRORS = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionError)
"""The errors of a handshake whose peer has disconnected. Which one occurs depends on the version of Python."""

ServeConnection = Callable[[], Awaitable[None]]
HandshakeHandler = Callable[[trio.socket.SocketType], Awaitable[ServeConnection | None]]
"""Performs the handshake on a socket. Returns a function that serves the connection, or None to close it."""


async def open_listener(host: str, port: int) -> trio.socket.SocketType:
    """Bind a TCP socket and listen. `::` also accepts IPv4. Raises `OSError` if the port is in use."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = trio.socket.socket(family, socket.SOCK_STREAM)
    with closed_on_error(sock):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if host == "::":
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        await sock.bind((host, port))
        sock.listen(BACKLOG_MAX)
    return sock


async def accept(
    sock: trio.socket.SocketType, on_error: Callable[[OSError], None]
) -> tuple[trio.socket.SocketType, str]:
    """Accept the next connection, and return its socket and remote address.

    If accepting fails, typically for lack of file descriptors, call `on_error` and retry after a delay.
    """
    while True:
        try:
            accepted, address = await sock.accept()
        except OSError as error:
            on_error(error)
            await trio.sleep(ACCEPT_RETRY_S)
        else:
            return accepted, join_address(*address[:2])


class PendingHandshake:
    """An accepted connection whose handshake has not completed."""

    def __init__(self, host: str, timeout_s: float) -> None:
        self.host = host
        self.scope = trio.CancelScope(deadline=trio.current_time() + timeout_s)
        self.has_sent_data = False


class PeerListener:
    """Accepts connections on the peer port, and limits how many are unauthenticated.

    `handlers` perform the handshake that each first byte starts, and `on_refused` is called when one fails.
    At most `pending_max` connections are unauthenticated, each for `timeout_s`.
    """

    def __init__(
        self,
        handlers: Mapping[bytes, HandshakeHandler],
        on_refused: Callable[[ProtocolViolation, str], None],
        log: Log,
        pending_max: int,
        timeout_s: float = HANDSHAKE_S,
    ) -> None:
        self._handlers = handlers
        self._on_refused = on_refused
        self._log = log
        self._pending_max, self._timeout_s = max(1, pending_max), timeout_s
        self._pending: dict[PendingHandshake, None] = {}

    async def serve(self, sock: trio.socket.SocketType) -> None:
        """Accept and serve connections until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                accepted, address = await accept(sock, self._on_accept_error)
                nursery.start_soon(self.serve_accepted, accepted, address)

    def _on_accept_error(self, error: OSError) -> None:
        self._log.repeated("listener.not_accepted", why=str(error))

    def _evict_pending(self) -> None:
        while len(self._pending) >= self._pending_max:
            counts = Counter((handshake.host, handshake.has_sent_data) for handshake in self._pending)
            oldest = max(self._pending, key=lambda handshake: counts[handshake.host, handshake.has_sent_data])
            oldest.scope.cancel()
            del self._pending[oldest]

    async def serve_accepted(self, accepted: trio.socket.SocketType, address: str) -> None:
        """Perform the handshake of one connection, and serve it."""
        self._evict_pending()
        pending = PendingHandshake(address.rpartition(":")[0], self._timeout_s)
        self._pending[pending] = None
        serve: ServeConnection | None = None
        try:
            with pending.scope:
                serve = await self._handshake(accepted, pending)
        except ProtocolViolation as violation:
            self._on_refused(violation, address)
        except STREAM_ERRORS as error:
            self._on_handshake_error(error.__cause__ or error, address)
        finally:
            self._pending.pop(pending, None)
            if pending.scope.cancelled_caught:
                reset_if_unacked(accepted)
            if serve is None:
                accepted.close()
        if serve is not None:
            await serve()
        elif pending.scope.cancelled_caught:
            self._on_refused(
                ProtocolViolation(CloseReason.TIMEOUT, "the peer did not finish its handshake"), address
            )

    def _on_handshake_error(self, cause: BaseException, address: str) -> None:
        if isinstance(cause, PEER_GONE_ERRORS):
            # A member probed this node, and gave up before we responded.
            self._log.debug("peer.gone", address=address)
        else:
            self._on_refused(
                ProtocolViolation(CloseReason.NOT_A_MEMBER, f"the TLS handshake failed: {cause}"), address
            )

    async def _handshake(
        self, accepted: trio.socket.SocketType, pending: PendingHandshake
    ) -> ServeConnection | None:
        try:
            first = await accepted.recv(1, socket.MSG_PEEK)
            if first in self._handlers and first != TLS_HANDSHAKE:
                await accepted.recv(1)
        except OSError:
            return None  # the connection is already closed
        pending.has_sent_data = True
        if first in self._handlers:
            return await self._handlers[first](accepted)
        if first:
            raise ProtocolViolation(
                CloseReason.MALFORMED,
                "the first byte received starts neither a TLS handshake nor a join request",
            )
        return None

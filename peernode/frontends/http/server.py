"""The HTTP server: accepts a limited number of connections, and starts a session for each."""

from __future__ import annotations

import socket
from contextlib import closing

import trio

from ...api.api import Api
from ...api.connection_limit import files_for_clients
from ...limits import (
    HTTP_CLIENTS_MAX,
    HTTP_CLIENTS_RESERVED,
    HTTP_SEND_BUFFER_BYTES,
)
from ...net.listener import accept
from ..tls_socket import TlsSocket
from .config import HttpConfig
from .connection import HttpConnection
from .https_stream import HttpsStream
from .session import HttpSession


async def serve(config: HttpConfig, api: Api | None) -> None:
    """Serve HTTP until cancelled. `api` is None while the node starts or stops, when only the probes work."""
    scopes: dict[HttpConnection, trio.CancelScope] = {}
    sending_large: set[HttpConnection] = set()

    async def admit(stream: trio.SocketStream | HttpsStream) -> None:
        is_short_of_fds = (
            len(scopes) >= HTTP_CLIENTS_RESERVED and stream.socket.fileno() >= files_for_clients()
        )
        if is_short_of_fds or len(scopes) >= HTTP_CLIENTS_MAX:  # idle connections must not lock out a probe
            if (idle := next((it for it in scopes if it.is_idle), None)) is None:
                return
            scopes.pop(idle).cancel()
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, HTTP_SEND_BUFFER_BYTES)
        connection = HttpConnection(stream)
        with scopes.setdefault(connection, trio.CancelScope()):
            if not isinstance(stream, HttpsStream) or await stream.handshake():
                await HttpSession(config, api, connection, sending_large).serve()
        scopes.pop(connection, None)

    async def serve_one(sock: trio.socket.SocketType, address: str) -> None:
        with sock:
            stream = trio.SocketStream(sock)  # also sets TCP_NODELAY
            if config.certificate is None:
                await admit(stream)
                return
            detached = socket.socket(fileno=sock.detach())
            detached.setblocking(False)
            with closing(HttpsStream(TlsSocket(detached, config.certificate, "http", address))) as encrypted:
                await admit(encrypted)

    def on_accept_error(error: OSError) -> None:
        if api is not None:
            api.runtime.log.repeated("http.not_accepted", why=str(error))

    with trio.socket.from_stdlib_socket(config.listener.dup()) as listener:
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(serve_one, *await accept(listener, on_accept_error))

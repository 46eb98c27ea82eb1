"""The HTTP server: accepts a limited number of connections, and starts a session for each."""

import socket
from contextlib import closing

import trio

from ...api.api import Api
from ...limits import HTTP_CLIENTS_MAX, HTTP_LARGE_RESPONSES_MAX, HTTP_SEND_BUFFER_BYTES
from ...net.listener import accept
from ...runtime.connection_limit import ClientPort, ConnectionLimit, Permits, Slot, host_client
from ..tls_socket import TlsSocket
from .client_stream import ClientStream
from .config import HttpConfig
from .connection import HttpConnection
from .dashboard.bridge_memory import BRIDGE_MEMORY
from .session import HttpSession


async def serve(config: HttpConfig, api: Api | None) -> None:
    """Serve HTTP until cancelled. `api` is None while the node starts or stops, when only the probes work."""
    limit = ConnectionLimit(trio.current_time) if api is None else api.shared.connection_limit
    port = ClientPort(limit, "the HTTP port", HTTP_CLIENTS_MAX)
    large, handshake_turn = Permits(HTTP_LARGE_RESPONSES_MAX), trio.Lock()

    async def serve_one(sock: trio.socket.SocketType, address: str) -> None:
        with sock, trio.CancelScope() as scope:
            client = host_client(address.rpartition(":")[0].strip("[]"))
            slot = port.admit(Slot(client, (sock.fileno(),), scope.cancel))
            try:
                await serve_stream(trio.SocketStream(sock), slot, address)  # also sets TCP_NODELAY
            finally:
                slot.release()

    async def serve_stream(stream: trio.SocketStream, slot: Slot, address: str) -> None:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, HTTP_SEND_BUFFER_BYTES)
        wire = socket.socket(fileno=stream.socket.detach())
        wire.setblocking(False)
        tls = None if config.certificate is None else TlsSocket(wire, config.certificate, "http", address)
        with closing(ClientStream(tls or wire)) as client:
            if tls is None or await tls.handshake(handshake_turn):
                await HttpSession(config, api, HttpConnection(client), slot, large).serve()

    def on_accept_error(error: OSError) -> None:
        if api is not None:
            api.runtime.log.repeated("http.not_accepted", why=str(error))

    async def accept_clients(sock: socket.socket) -> None:
        with trio.socket.from_stdlib_socket(sock.dup()) as listener:
            while True:
                nursery.start_soon(serve_one, *await accept(listener, on_accept_error))

    async with trio.open_nursery() as nursery:
        if config.token is not None or (api is not None and api.node.config.requires_user):
            nursery.start_soon(port.enforce_login_deadline)
        if api is not None:
            nursery.start_soon(BRIDGE_MEMORY.get(api).run)
        for sock in config.listener.sockets:
            nursery.start_soon(accept_clients, sock)

"""Serves remote clients, which connect to the daemon's port with a certificate obtained through a ticket.

Each connection is relayed to the Unix socket frontend. It has the rights of its ticket's user or, if there is none,
those that `run --socket-group` grants. A client is disconnected when it is revoked, or when the member that admitted
it is revoked and the revocation does not list the client as kept.
"""

import socket
from contextlib import suppress

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.types import node_text

from ..limits import CLOSE_S, REMOTE_REFUSALS_MAX
from ..net.lingering_close import lingering_close
from ..net.tls import credential_of
from ..net.tls_stream import TlsStream
from ..net.tunnel_relay import relay
from ..runtime.runtime import Runtime
from .socket.rpc import connection_error, encode

_LINGERING = trio.lowlevel.RunVar[int]("lingering_refusals", 0)


async def serve_remote_client(runtime: Runtime, stream: TlsStream, client: ClientIdentity) -> None:
    """Relay a remote client's TLS connection to the socket frontend until it closes or access is revoked."""
    # A stopping daemon closes the socket, which ends the relay after it has forwarded the last responses.
    scope, reasons = trio.CancelScope(shield=True), list[str]()

    def on_revoked(reason: str) -> None:
        reasons.append(reason)
        scope.cancel()

    def end_relay() -> None:
        """Allow `CLOSE_S` for the last output, so that a client that does not read cannot hold descriptors."""
        scope.relative_deadline = CLOSE_S

    error, name = None, node_text(client.id)[:8]
    with runtime.revocation_watch.watching(client, credential_of(stream), on_revoked):
        if not reasons and runtime.attach_remote_client is not None:
            try:
                relay_end, server_end = socket.socketpair()
            except OSError as failure:
                runtime.log.repeated("client.not_accepted", why=str(failure))
                stream.socket.close()
                return
            with trio.socket.from_stdlib_socket(relay_end) as local:
                fds = stream.socket.fileno(), local.fileno()
                attached = runtime.attach_remote_client(server_end, fds, client, stream.peer_host, end_relay)
                if isinstance(attached, RequestError):
                    error = attached
                else:
                    runtime.log.event("program.connected", id=name)
                    with scope:
                        await relay(stream, local, is_urgent=attached)
                    runtime.log.event("program.disconnected", id=name, why=reasons[0] if reasons else "")
    if reasons:
        error = RequestError("not_allowed", f"this client no longer has access to the cluster: {reasons[0]}")
    with stream.socket:
        if error is not None:
            await _refuse(stream, encode(connection_error(error)))


async def _refuse(stream: TlsStream, reason: bytes) -> None:
    """Send the reason of a refusal. Only a few connections wait for it to arrive, because they count in no limit."""
    if _LINGERING.get() >= REMOTE_REFUSALS_MAX:
        with suppress(trio.BrokenResourceError):
            stream.send_now(reason)
        return
    _LINGERING.set(_LINGERING.get() + 1)
    try:
        await lingering_close(stream, reason)
    finally:
        _LINGERING.set(_LINGERING.get() - 1)

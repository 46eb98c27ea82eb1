"""Serves remote clients, which connect to the daemon's port with a certificate obtained through a ticket.

Each connection is relayed to the Unix socket frontend. It has the rights of its ticket's user or, if there is none,
those that `run --socket-group` grants. A client is disconnected when it is revoked, or when the member that admitted
it is revoked.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.types import NodeId, node_text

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
    access = RemoteClientAccess(runtime, client.id, credential_of(stream))
    error = None
    if not access.rejection_reason and runtime.attach_remote_client is not None:
        try:
            relay_end, server_end = socket.socketpair()
        except OSError as failure:
            runtime.log.repeated("client.not_accepted", why=str(failure))
            stream.socket.close()
            return
        scope = trio.CancelScope()

        def end_relay() -> None:
            """Limit the time for the last output, or a client that does not read would keep its descriptors."""
            scope.relative_deadline = CLOSE_S

        with trio.socket.from_stdlib_socket(relay_end) as local:
            fds = stream.socket.fileno(), local.fileno()
            error = runtime.attach_remote_client(server_end, fds, client, _peer_host(stream), end_relay)
            if error is None:
                runtime.log.event("program.connected", id=access.name)
                with scope, access.until_revoked():
                    await relay(stream, local)
                runtime.log.event("program.disconnected", id=access.name, why=access.rejection_reason)
    if access.rejection_reason:
        error = RequestError(
            "not_allowed", f"this client no longer has access to the cluster: {access.rejection_reason}"
        )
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


def _peer_host(stream: TlsStream) -> str:
    try:
        return str(stream.socket.getpeername()[0])
    except OSError:  # the client has disconnected already
        return ""


class RemoteClientAccess:
    """Tracks whether the access of a connected remote client has been revoked."""

    def __init__(self, runtime: Runtime, client_id: NodeId, credential: tuple[bytes, ...]) -> None:
        self._runtime, self._client_id, self._credential = runtime, client_id, credential
        self.name = node_text(client_id)[:8]
        self._checked_revocation_count = -1
        self.rejection_reason = ""
        """The reason why the client no longer has access, or an empty string while it has access."""
        self._check_revocation()

    @contextmanager
    def until_revoked(self) -> Iterator[None]:
        """Cancel the enclosed `with` block when the client's access is revoked."""
        with trio.CancelScope() as scope:

            def cancel_if_revoked() -> None:
                self._check_revocation()
                if self.rejection_reason:
                    scope.cancel()

            self._runtime.after_turn.append(cancel_if_revoked)
            try:
                yield
            finally:
                self._runtime.after_turn.remove(cancel_if_revoked)

    def _check_revocation(self) -> None:
        node = self._runtime.node
        # This runs after every turn, so recheck only after a new revocation.
        if node.revocation_count != self._checked_revocation_count:
            self._checked_revocation_count = node.revocation_count
            self.rejection_reason = node.rejection_reason(self._client_id, self._credential)

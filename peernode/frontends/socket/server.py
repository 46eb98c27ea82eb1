"""The Unix socket server for local applications: manages the socket file and admits clients."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress

import trio

from peernode.protocol.errors import STOPPING, RequestError
from peernode.protocol.identity.certificates import ClientIdentity
from peernode.protocol.types import node_text

from ...api.access.control import ClientOrigin, Login
from ...api.api import Api
from ...features.access.client_login import log_in_client
from ...limits import CLIENTS_MAX
from ...log import Log
from ...runtime.connection_limit import ClientPort, Slot, user_client
from ...runtime.time_and_random import sleep_aligned
from ...system.daemon_registry import peer_credentials, peer_uid
from ...system.peer_groups import is_peer_in_group
from ..poll_loop import PollLoop
from .connection import SocketConnection
from .connection_registry import ClientRegistry
from .rpc import connection_error, encode

SOCKET_CHECK_INTERVAL_S = 2.0

RestoreListener = Callable[[], socket.socket | None]
"""A function that returns a new listening socket if the socket file was removed, and otherwise None."""


async def serve(
    listener: socket.socket,
    api: Api,
    log: Log,
    group: int | None = None,
    restore: RestoreListener | None = None,
) -> None:
    """Accept and serve Unix socket clients until cancelled.

    Only root and the daemon's user are admitted, and processes in the Unix group `group`, whatever the mode of the
    socket file is.
    """
    async with trio.open_nursery() as nursery:
        await SocketServer(listener, api, log, nursery, group, restore).serve()


class SocketServer(PollLoop[SocketConnection]):
    """Serves all connections to the Unix socket."""

    def __init__(
        self,
        listener: socket.socket,
        api: Api,
        log: Log,
        nursery: trio.Nursery,
        group: int | None = None,
        restore: RestoreListener | None = None,
    ) -> None:
        super().__init__(listener, api, log)
        self._group, self._restore = group, restore
        self.registry = ClientRegistry(self, nursery)
        self._port = ClientPort(api.shared.connection_limit, "the local socket", CLIENTS_MAX)

    async def serve(self) -> None:
        self.api.runtime.attach_remote_client = self.admit_remote
        await super().serve()

    def start_tasks(self, tasks: trio.Nursery) -> None:
        super().start_tasks(tasks)
        if self.api.node.config.requires_user:
            tasks.start_soon(self._port.enforce_login_deadline)
        if self._restore is not None:
            tasks.start_soon(self.maintain_socket_file, self._restore)

    def has_shareable_writes(self) -> bool:
        return len(self.registry.puts) > 0

    def end_iteration(self) -> None:
        self.registry.puts.submit()

    def close(self) -> None:
        self.api.runtime.attach_remote_client = None
        if self._listener is not None and self.api.node.is_leaving:
            _refuse_all(self._listener)
        for client in list(self.registry.open):
            client.dismiss()

    async def maintain_socket_file(self, restore: RestoreListener) -> None:
        """Periodically recreate the socket file if it was removed. Existing connections are unaffected."""
        while True:
            await sleep_aligned(SOCKET_CHECK_INTERVAL_S)
            assert self._listener is not None
            if self._listener.fileno() in self._handlers and (listener := restore()) is not None:
                self.log.warning(
                    "socket.restored", why="the socket file was removed", socket=self.api.shared.socket
                )
                self.stop_listening(self._listener)
                self._listener.close()
                self._listener = listener
                self.listen(listener, self.on_accept)

    # New clients

    def on_accept(self, accepted: socket.socket, address: object) -> None:
        uid = peer_uid(accepted)
        is_owner = uid in (None, 0, os.getuid())
        if is_owner or (self._group is not None and is_peer_in_group(accepted, self._group)):
            process = peer_credentials(accepted)
            owner = f"process {process[0]}" if process else "the daemon's user"
            slot = Slot(
                owner if is_owner else f"the Unix user {uid}", (accepted.fileno(),), is_owner=is_owner
            )
            origin = ClientOrigin("socket", "" if uid is None else f"uid {uid}")
            if isinstance(refusal := self._admit(accepted, slot, origin), RequestError):
                _refuse(accepted, refusal)
        elif self._group is None:
            self.log.warning("client.refused", why="the client process belongs to another user")
            accepted.close()
        else:
            why = f"the client process (uid {uid}) is not in the group of --socket-group (gid {self._group})"
            self.log.warning("client.refused", why=why)
            _refuse(
                accepted, RequestError("not_allowed", why, "add its user to that group, and log in again")
            )

    def admit_remote(
        self,
        relayed: socket.socket,
        relay_fds: tuple[int, ...],
        client: ClientIdentity,
        host: str,
        on_close: Callable[[], None],
    ) -> RequestError | Callable[[], bool]:
        """Serve a remote client, as the user of its ticket if it has one. If that fails, close it and return why."""
        origin = ClientOrigin("ticket", host)
        slot = Slot(f"the remote client {node_text(client.id)[:8]}", (relayed.fileno(), *relay_fds))
        login = log_in_client(self.api, client, origin)
        admitted = (
            login if isinstance(login, RequestError) else self._admit(relayed, slot, origin, login, on_close)
        )
        if isinstance(admitted, RequestError):
            relayed.close()
            return admitted
        return admitted.owns_ephemeral_keys

    def _admit(
        self,
        accepted: socket.socket,
        slot: Slot,
        origin: ClientOrigin,
        login: Login | None = None,
        on_close: Callable[[], None] = lambda: None,
    ) -> RequestError | SocketConnection:
        """Start serving a new connection, or return why there is no room for it."""
        accepted.setblocking(False)
        self._port.admit(slot)
        is_known = login is not None or slot.is_owner or not self.api.node.config.requires_user
        if is_known and (refusal := slot.log_in(user_client(login.user) if login else slot.client)):
            slot.release()
            return refusal
        connection = SocketConnection(accepted, self.registry, slot.is_owner, origin, login, slot, on_close)
        self.registry.open.add(connection)
        return connection


def _refuse_all(listener: socket.socket) -> None:
    """Refuse waiting and further connections. Their clients could not tell that their requests were never read."""
    with suppress(OSError):  # raised once no connection is waiting
        listener.shutdown(socket.SHUT_RD)
        while True:
            _refuse(listener.accept()[0], STOPPING)


def _refuse(accepted: socket.socket, error: RequestError) -> None:
    with accepted, suppress(OSError):
        accepted.send(encode(connection_error(error)))

"""The Unix socket, to which the programs of this machine connect. One task serves all of them.

Waking a task costs more than answering a request. So all connections are watched by one epoll, trio watches only
that, and a woken task serves everybody who has something to say: a *round*. After a round it looks once more before
it sleeps, as a client that was just answered often has its next request ready.

A round is one burst: what it stages goes to the store together, and each client gets its answers in one write. Only
this machine can connect here, so the raw non-blocking socket is used.
"""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from peernode.protocol.errors import Refused

from ...api.api import Api
from ...limits import CLIENTS_BURST_S, CLIENTS_MAX, CLIENTS_TURN_S, CLOSE_S
from ...log import Log
from ...readiness import READ, Readiness
from ...registry import user_behind
from .connection import Client
from .ready import ReadyGets
from .rpc import complaint, encode

ACCEPT_AGAIN_S = 0.1
ACCEPTS_MAX = 64
"""How many new clients are accepted in one round."""
RESTORE_S = 1.0

Restore = Callable[[], socket.socket | None]
"""Returns a new listener if the file of the old one is gone."""


def open_listener(path: Path) -> socket.socket:
    """Bind the socket file, mode 0600. Takes the place of a socket that nobody answers at.

    Raises FileExistsError when another daemon listens there, or when it is no socket at all.
    """
    _remove_stale(path)
    listener = socket.socket(socket.AF_UNIX)
    mask = os.umask(0o177)
    try:
        listener.bind(str(path))
    finally:
        os.umask(mask)
    listener.listen(CLIENTS_MAX)  # where the queue is full a client without our library fails at once
    listener.setblocking(False)
    return listener


async def serve(
    listener: socket.socket, api: Api, log: Log, is_shared: bool = False, restore: Restore | None = None
) -> None:
    """Accept and serve clients until cancelled. `is_shared`: also those of users whom the socket file lets in."""
    async with trio.open_nursery() as nursery:
        clients = Clients(listener, api, log, nursery, is_shared)
        nursery.start_soon(clients.serve_waiting)
        if restore is not None:
            nursery.start_soon(clients.stay_reachable, restore)
        await clients.serve()


class Clients:
    """All connected clients. `held_bytes` counts requests without an answer, and answers that were not read."""

    def __init__(
        self, listener: socket.socket, api: Api, log: Log, nursery: trio.Nursery, is_shared: bool = False
    ) -> None:
        self._listener, self.api, self.log, self._nursery = listener, api, log, nursery
        self._is_shared = is_shared
        self.ready = ReadyGets(api)
        self.held_bytes = 0
        self._open: set[Client] = set()
        self._to_flush: dict[Client, None] = {}
        self._to_resume: dict[Client, None] = {}
        self._room = trio.lowlevel.ParkingLot()
        self._now: Callable[[], float] = trio.current_time
        self._round_until_s = 0.0
        self._readiness = Readiness()
        self._ready: dict[int, Callable[[int], None]] = {}

    async def serve(self) -> None:
        self.api.runtime.admit = self.admit
        self.api.runtime.after_turn.append(self.flush)
        self._now = trio.lowlevel.current_clock().current_time  # it is asked after each request
        self.watch(self._listener, 0, READ, self._accept)
        try:
            while True:
                await trio.lowlevel.wait_readable(self._readiness.fileno())
                until_s = trio.current_time() + CLIENTS_TURN_S
                while self._serve_round() and trio.current_time() < until_s:
                    pass
        finally:
            self.api.runtime.admit = None
            self.api.runtime.after_turn.remove(self.flush)
            for client in list(self._open):
                client.close()
            self._readiness.close()

    async def serve_waiting(self) -> None:
        """Go on with clients whose requests had to wait, as soon as there is room for them."""
        while True:
            ready = [client for client in self._to_resume if client.has_room()]
            if not ready:
                await self._room.park()
                continue
            self._begin_round()
            with self.api.runtime.burst:
                for client in ready:
                    del self._to_resume[client]
                    client.resume()
            self.flush()
            await trio.lowlevel.checkpoint()

    async def stay_reachable(self, restore: Restore) -> None:
        """Those who are connected stay so."""
        while True:
            await trio.sleep(RESTORE_S)
            if self._listener.fileno() in self._ready and (listener := restore()) is not None:
                self.log.warning("socket.restored", why="its file was removed", socket=self.api.socket)
                self.watch(self._listener, READ, 0, self._accept)
                self._listener.close()
                self._listener = listener
                self.watch(listener, 0, READ, self._accept)

    def flush(self) -> None:
        """Send the answers that were gathered in this round.

        Notifications that this makes room for go out with the next one.
        """
        to_flush, self._to_flush = self._to_flush, {}
        for client in to_flush:
            client.flush()

    def _serve_round(self) -> bool:
        """Handle what clients have sent. Returns whether there was anything."""
        ready = self._readiness.poll(0)
        self._begin_round()
        with self.api.runtime.burst:
            for number, events in ready:
                self._ready[number](events)
        self.flush()
        return bool(ready)

    def _begin_round(self) -> None:
        self._round_until_s = self._now() + CLIENTS_BURST_S

    def is_round_over(self) -> bool:
        """Whether the time of this round is over, so that others must have their turn before the next request."""
        return self._now() >= self._round_until_s

    # What connections ask for

    def watch(self, sock: socket.socket, before: int, events: int, ready: Callable[[int], None]) -> None:
        """Call `ready` when the socket can be read or written, as `events` says.

        `before` is what was watched until now.
        """
        number = sock.fileno()
        if not events:
            self._readiness.unregister(number)
            del self._ready[number]
        elif before:
            self._readiness.modify(number, events)
        else:
            self._readiness.register(number, events)
            self._ready[number] = ready

    def hold(self, size: int) -> None:
        """Count `size` more bytes as held, or fewer if it is negative: then clients that wait for room may go on."""
        self.held_bytes += size
        if size < 0 and self._to_resume:
            self._room.unpark()

    def flush_later(self, client: Client) -> None:
        self._to_flush[client] = None

    def resume_later(self, client: Client) -> None:
        """Call `client.resume` when there is room for its next request."""
        self._to_resume[client] = None
        self._room.unpark()

    def close_soon(self, client: Client) -> None:
        """Close a connection after a moment, in which the client can read why."""
        self._nursery.start_soon(self._close_later, client)

    def forget(self, client: Client) -> None:
        self._open.discard(client)
        self._to_resume.pop(client, None)

    async def _close_later(self, client: Client) -> None:
        await trio.sleep(CLOSE_S)
        client.close()

    # New clients

    def _accept(self, _: int) -> None:
        """Accept waiting clients, up to a bound: the rest has to wait for the next round."""
        try:
            for _ in range(ACCEPTS_MAX):
                self._welcome(self._listener.accept()[0])
        except BlockingIOError:
            return
        except OSError as error:
            self.log.repeated("client.not_accepted", why=str(error))
            self.watch(self._listener, READ, 0, self._accept)
            self._nursery.start_soon(self._accept_later)

    def _welcome(self, accepted: socket.socket) -> None:
        is_owner = user_behind(accepted) in (None, 0, os.getuid())
        if not is_owner and not self._is_shared:
            self.log.warning("client.refused", why="another user's process")
            accepted.close()
        else:
            self.admit(accepted, is_owner=is_owner)

    def admit(self, accepted: socket.socket, *, is_owner: bool = False) -> None:
        """Serve a new client, if there is room for it."""
        accepted.setblocking(False)
        if len(self._open) == CLIENTS_MAX:
            refused = Refused("overloaded", f"{CLIENTS_MAX} clients are connected already", retryable=True)
            with accepted, suppress(OSError):
                accepted.send(encode(complaint(refused)))
        else:
            self._open.add(Client(accepted, self, is_owner))

    async def _accept_later(self) -> None:
        """Accept again after a moment: there were no file descriptors left, and some will be freed."""
        await trio.sleep(ACCEPT_AGAIN_S)
        self.watch(self._listener, 0, READ, self._accept)


def _remove_stale(path: Path) -> None:
    """Remove a socket file that no process uses. Raises FileExistsError when one does, or when it is no socket."""
    try:
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise FileExistsError(f"{path} is there and is no socket")
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            probe.connect(str(path))
    except FileNotFoundError:
        return
    except ConnectionRefusedError:
        path.unlink(missing_ok=True)
        return
    raise FileExistsError(f"another daemon listens at {path}")

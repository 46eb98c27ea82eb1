"""The port for clients of Redis. One task serves all of them, in rounds, as that of the local socket does.

A round reads from everybody who has sent something, decides all of it in one turn of the node, and stages it as one
commit. Answers that tell of that wait for the disk; a connection's answers always leave in the order of its requests.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import trio

from peernode.protocol.inputs import Confirm, Settle
from peernode.protocol.limits import VALUE_BYTES_MAX

from ...api.api import Api
from ...limits import (
    CLIENTS_BURST_S,
    CLIENTS_MAX,
    CLIENTS_TURN_S,
)
from ...log import Log
from ...net.address import join_address
from ...readiness import READ, Readiness
from .changed import Changed
from .database import Database
from .hashes import Hashes
from .info import IDLE_SETTINGS
from .keys import Cursors
from .locks import Locks
from .messages import Messages
from .reply import error
from .scripts import Loaded
from .session import Session
from .setup import Setup
from .wire import Commit, Connection

ACCEPTS_MAX = 64
ACCEPT_AGAIN_S = 0.1
DATABASES = 16
CURSORS_MAX = 10_000
"""Cursors of SCAN that are remembered."""


class Face:
    """What all clients share. `has_to_wait`: the request under way has written, or read what is not stored yet."""

    def __init__(self, setup: Setup, api: Api, log: Log, nursery: trio.Nursery) -> None:
        self.setup, self.api, self.log, self._nursery = setup, api, log, nursery
        self.password = setup.password
        self.address = join_address(*setup.listener.getsockname()[:2])
        self.settings = dict(IDLE_SETTINGS)
        """What CONFIG SET may change."""
        self.connections = self.connections_told = self.requests = 0
        """How many there were, and how many connections when somebody began to count anew."""
        self.calls: Counter[str] = Counter()
        self.failed_calls: Counter[str] = Counter()
        """How often each command was called, and how often with an error."""
        self.too_large = (
            f"ERR the request is too large: a value has at most {VALUE_BYTES_MAX} bytes here; "
            "keep larger ones in files, and their names here"
        )
        self.round, self.time_ms = 0, api.node.time_ms(api.now())
        self._until_s = 0.0
        self.has_to_wait = False
        self.unsent_bytes = self.unread_bytes = 0
        """Of all clients: answers that were not sent yet, and requests that have not come whole."""
        self.cursors = Cursors(CURSORS_MAX)
        self.chance = api.runtime.world.random()
        self.commit = Commit()
        self.sessions: dict[int, Session] = {}
        self._databases: dict[int, Database] = {}
        self._to_flush: dict[Connection, None] = {}
        self._to_resume: dict[Connection, None] = {}
        self._room = trio.lowlevel.ParkingLot()
        self._readiness = Readiness()
        self._ready: dict[int, Callable[[int], None]] = {}
        self.messages = Messages(self, nursery)
        self.hashes = Hashes(self)
        self.locks = Locks(self, setup.locks) if setup.locks else None
        self.changed = Changed(self)
        self.scripts = Loaded()

    def has_database(self, number: int) -> bool:
        return 0 <= number < DATABASES

    @property
    def databases(self) -> list[Database]:
        return [self.database(number) for number in range(DATABASES)]

    def database(self, number: int) -> Database:
        """Database 0 is the keyspace `redis`, n is `redis/n`, unless the options say otherwise."""
        if number not in self._databases:
            name = self.setup.databases.get(number) or (f"redis/{number}" if number else "redis")
            self._databases[number] = Database(self, name)
        return self._databases[number]

    async def serve(self) -> None:
        settled = trio.Event()
        self.api.dispatch(Settle(lambda _: settled.set()))
        await settled.wait()  # until then writes would be put off, and reads not see them
        self.api.runtime.after_turn.append(self.flush)
        self.watch(self.setup.listener, 0, READ, self._accept)
        try:
            while True:
                await trio.lowlevel.wait_readable(self._readiness.fileno())
                until_s = trio.current_time() + CLIENTS_TURN_S
                while self._serve_round() and trio.current_time() < until_s:
                    pass
        finally:
            self.api.runtime.after_turn.remove(self.flush)
            for session in list(self.sessions.values()):
                session.connection.close()
            self.messages.close()
            self.changed.close()
            self._readiness.close()

    async def serve_waiting(self) -> None:
        """Go on with connections that were paused, in rounds of their own."""
        while True:
            if not self._to_resume:
                await self._room.park()
            to_resume, self._to_resume = self._to_resume, {}
            with self.api.runtime.burst:
                self._begin_round()
                for connection in to_resume:
                    connection.handle()
                self._end_round()
            self.flush()
            await trio.lowlevel.checkpoint()

    def _serve_round(self) -> bool:
        """Handle what clients have sent. Returns whether there was anything."""
        ready = self._readiness.poll(0)
        if not ready:
            return False
        with self.api.runtime.burst:
            self._begin_round()
            for number, events in ready:
                if number in self._ready:  # else somebody has ended it in this round
                    self._ready[number](events)
                if not self.has_time:
                    break  # the others are still ready in the next round
            self._end_round()
        self.flush()
        return True

    def _begin_round(self) -> None:
        self.look_around()
        self._until_s = trio.current_time() + CLIENTS_BURST_S
        self.commit = Commit()

    def look_around(self) -> None:
        """Note the time, and let databases see anew which keyspaces they are. It holds for the rest of a turn."""
        self.round += 1
        self.time_ms = self.api.node.time_ms(self.api.now())

    @property
    def now_s(self) -> float:
        return trio.current_time()

    @property
    def has_time(self) -> bool:
        """Whether others can wait a little longer."""
        return trio.current_time() < self._until_s

    def _end_round(self) -> None:
        if any(connection.has_to_wait for connection in self._to_flush):
            self.api.dispatch(Confirm(self.commit.end))

    def flush(self) -> None:
        """Send what was gathered. Called at the end of each turn of the node, too."""
        to_flush, self._to_flush = self._to_flush, {}
        for connection in to_flush:
            connection.flush(self.commit)

    # What connections ask for

    def watch(self, sock: socket.socket, before: int, events: int, ready: Callable[[int], None]) -> None:
        """Call `ready` when the socket can be read or written. `before` is what was watched until now."""
        number = sock.fileno()
        if not events:
            self._readiness.unregister(number)
            del self._ready[number]
        elif before:
            self._readiness.modify(number, events)
        else:
            self._readiness.register(number, events)
            self._ready[number] = ready

    def flush_later(self, connection: Connection) -> None:
        self._to_flush[connection] = None

    def resume_later(self, connection: Connection) -> None:
        self._to_resume[connection] = None
        self._room.unpark()

    def forget(self, session: Session) -> None:
        del self.sessions[session.number]

    # New clients

    def _accept(self, _: int) -> None:
        try:
            for _ in range(ACCEPTS_MAX):
                self._welcome(*self.setup.listener.accept())
        except BlockingIOError:
            return
        except OSError as failed:
            self.log.repeated("redis.not_accepted", why=str(failed))
            self.watch(self.setup.listener, READ, 0, self._accept)
            self._nursery.start_soon(self._accept_later)

    def _welcome(self, accepted: socket.socket, address: tuple[str, int]) -> None:
        accepted.setblocking(False)
        if len(self.sessions) >= CLIENTS_MAX:
            with accepted, suppress(OSError):
                accepted.send(error("ERR max number of clients reached"))
            return
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self.connections += 1
        Connection(accepted, self, self.connections, f"{address[0]}:{address[1]}")

    async def _accept_later(self) -> None:
        """There were no file descriptors left, and some will be freed."""
        await trio.sleep(ACCEPT_AGAIN_S)
        self.watch(self.setup.listener, 0, READ, self._accept)


async def serve(setup: Setup, api: Api, log: Log) -> None:
    """Accept and serve clients until cancelled."""
    async with trio.open_nursery() as nursery:
        face = Face(setup, api, log, nursery)
        nursery.start_soon(face.serve_waiting)
        await face.serve()

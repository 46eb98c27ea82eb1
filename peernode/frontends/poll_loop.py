"""The poll loop of a frontend, in which a single trio task serves all connections.

Waking a task costs more than handling a request. All connections are therefore registered with one epoll instance,
and trio waits only on that. In each *iteration*, the task serves the connections that are ready. It then polls
again before it sleeps, because a client that has just received a response often sends its next request immediately.
An iteration is one input batch for the core: its writes go to the store together, and each client receives its
responses in one socket write.

**Requests from a client that has disconnected are not started.** While this process was stalled, the client may
have retried them successfully on another node. A connection is notified of this case by `HANG_UP`. Over TCP, a
client that has only closed its sending side looks the same as a disconnected one. It is treated as disconnected
only if its requests were waiting in the socket while this process was stalled.
"""

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Protocol

import trio

from ..api.api import Api
from ..limits import ACCEPT_RETRY_S, CLIENTS_BATCH_S, CLIENTS_TURN_S, PAUSE_THRESHOLD_S
from ..log import Log
from ..net.tcp_info import received_ago_s
from ..system.epoll import HANG_UP, READ, READ_HANG_UP, Poller
from .read_streak import ReadStreaks

ACCEPTS_MAX = 64
"""The maximum number of new connections accepted in one poll iteration."""

AcceptCallback = Callable[[socket.socket, tuple[str, int]], None]
ReadyCallback = Callable[[int], None]


class PolledConnection(Protocol):
    """The interface that `PollLoop` requires of a client connection."""

    def flush(self) -> None:
        """Write the buffered responses to the client's socket."""

    def can_resume(self) -> bool: ...

    def resume(self) -> None:
        """Continue handling the requests that were paused by backpressure or by the iteration's time limit."""


class PollLoop[C: PolledConnection](ABC):
    """Base class for a frontend server that serves all its connections from one epoll loop.

    Subclasses implement `on_accept` and `close`, and may extend `start_tasks`, `begin_iteration` and `end_iteration`.
    """

    name = "client"
    """The prefix of this frontend's log event names."""

    _tasks: trio.Nursery
    """The tasks that use the poller. `serve` closes it only after they have ended, because a task that was woken
    before the cancellation still runs."""

    def __init__(self, listener: socket.socket | None, api: Api, log: Log) -> None:
        self._listener = listener
        self.api = api
        self.log = log
        self._to_flush: dict[C, None] = {}
        self._to_resume: dict[C, None] = {}
        self._resume_wakeup = trio.lowlevel.ParkingLot()
        self._now: Callable[[], float] = trio.current_time
        self._iteration_deadline_s = 0.0
        self._last_gap_s = 0.0, 0.0
        """The start and end of the latest long gap between poll iterations, when the process may have stalled."""
        self._readiness = Poller()
        self._handlers: dict[int, tuple[socket.socket, ReadyCallback]] = {}

    @abstractmethod
    def on_accept(self, accepted: socket.socket, address: Any) -> None:
        """Start serving a newly accepted client connection, or reject it."""

    @abstractmethod
    def close(self) -> None:
        """Close all client connections."""

    def start_tasks(self, tasks: trio.Nursery) -> None:
        """Start the tasks that poll or watch sockets."""
        tasks.start_soon(self.resume_paused)

    def begin_iteration(self) -> None:
        """Set the deadline of a new poll iteration, and record a long gap since the previous iteration."""
        now_s = self._now()
        if now_s > self._iteration_deadline_s + PAUSE_THRESHOLD_S:
            # Start the gap slightly before the last iteration: the kernel reports a request's age in ticks of up to
            # 10 ms.
            self._last_gap_s = self._iteration_deadline_s - 2 * CLIENTS_BATCH_S, now_s
        self._iteration_deadline_s = now_s + CLIENTS_BATCH_S

    def end_iteration(self) -> None:  # noqa: B027 - only some loops need it
        """Hook that runs after a poll iteration has served its clients, before the core's input batch ends."""

    def has_shareable_writes(self) -> bool:
        """Return whether further writes in this iteration could share a commit or a decision with earlier ones."""
        return False

    def is_iteration_over(self) -> bool:
        """Return whether this poll iteration has used up its time, so that a connection must yield to others."""
        return self._now() >= self._iteration_deadline_s

    async def serve(self) -> None:
        """Accept and serve client connections until cancelled, then close them."""
        self.api.runtime.after_turn.append(self.flush)
        # Bound once, because it is called after every request.
        self._now = trio.lowlevel.current_clock().current_time
        if self._listener is not None:
            self.listen(self._listener, self.on_accept)
        fd = self._readiness.fileno()
        streaks = ReadStreaks(fd, self.api.runtime, self._now)
        self.api.runtime.poller_fds.append(fd)
        try:
            async with trio.open_nursery() as self._tasks:
                self.start_tasks(self._tasks)
                while True:
                    await trio.lowlevel.wait_readable(fd)
                    woken_s = self._now()
                    while self._poll_once() and self._now() < woken_s + CLIENTS_TURN_S:
                        pass
                    streaks.serve(woken_s, self._poll_once)
        finally:
            self.api.runtime.poller_fds.remove(fd)
            self.api.runtime.after_turn.remove(self.flush)
            self.close()
            self._readiness.close()

    async def resume_paused(self) -> None:
        """Resume paused connections as soon as they can continue, in separate iterations, until cancelled."""
        while True:
            if not (resumable := [client for client in self._to_resume if client.can_resume()]):
                await self._resume_wakeup.park()
                continue
            with self.api.runtime.batch:
                self.begin_iteration()
                for client in resumable:
                    self._to_resume.pop(client, None)
                    client.resume()
                    if self.is_iteration_over():
                        break  # the remaining clients go first in the next iteration
                self.end_iteration()
            self.flush()
            if self.is_iteration_over():
                await trio.lowlevel.checkpoint()  # peers and timers wait for one full iteration, not for two
            # Poll now, so that new requests wait for at most one such iteration, whichever task trio schedules
            # next.
            self._poll_once()
            await trio.lowlevel.checkpoint()

    def flush(self) -> None:
        """Write the buffered output of every connection that requested a flush.

        Notifications that are queued because this frees buffer space are sent in the next poll iteration.
        """
        if not self._to_flush:
            return
        to_flush, self._to_flush = self._to_flush, {}
        for client in to_flush:
            client.flush()

    def _poll_once(self) -> bool:
        """Run one poll iteration over the ready sockets, and return whether any socket was ready."""
        if not (ready_fds := self._readiness.poll(0)):
            return False
        with self.api.runtime.batch:
            self.begin_iteration()
            self._serve_ready(ready_fds)
            if len(ready_fds) > 1 and self.has_shareable_writes():
                self._serve_latecomers({fd for fd, _ in ready_fds})
            self.end_iteration()
        self.flush()
        return True

    def _serve_ready(self, ready_fds: list[tuple[int, int]]) -> None:
        for fd, events in ready_fds:
            # There is no handler if the connection was closed earlier in this iteration.
            if (watched := self._handlers.get(fd)) is not None:
                sock, on_ready = watched
                on_ready(
                    self._with_hang_up(sock, events & ~READ_HANG_UP) if events & READ_HANG_UP else events
                )
            if self._now() >= self._iteration_deadline_s:
                break  # the remaining sockets stay ready, and epoll reports them first

    def _serve_latecomers(self, served: set[int]) -> None:
        """Serve the clients that have become ready during this iteration, so that their writes share its commit."""
        while not self.is_iteration_over() and (
            late := [event for event in self._readiness.poll(0) if event[0] not in served]
        ):
            served.update(fd for fd, _ in late)
            self._serve_ready(late)

    def _with_hang_up(self, sock: socket.socket, events: int) -> int:
        """Return the poll events to report for a client that has closed its sending side.

        `HANG_UP` is added if the client's last data sat unread while this process was stalled, because the client
        has probably given up on those requests.
        """
        ago_s, (since_s, until_s) = received_ago_s(sock), self._last_gap_s
        waited_through_stall = (
            ago_s is not None and since_s <= self._now() - ago_s < until_s - PAUSE_THRESHOLD_S
        )
        return events | HANG_UP if waited_through_stall else events

    # Methods called by connections

    def watch(self, sock: socket.socket, previous_events: int, events: int, on_ready: ReadyCallback) -> None:
        """Set the poll events (`READ`, `WRITE`) of a socket for which `on_ready` is called.

        `previous_events` is the mask registered so far, or 0 for a new socket. Passing 0 as `events` unregisters
        the socket.
        """
        fd, mask = sock.fileno(), events | READ_HANG_UP if events & READ else events
        if not events:
            self._readiness.unregister(fd)
            del self._handlers[fd]
        elif previous_events:
            self._readiness.modify(fd, mask)
        else:
            self._readiness.register(fd, mask)
            self._handlers[fd] = sock, on_ready

    def flush_later(self, client: C) -> None:
        self._to_flush[client] = None

    def resume_later(self, client: C) -> None:
        self._to_resume[client] = None
        self._resume_wakeup.unpark()

    def cancel_resume(self, client: C) -> None:
        self._to_resume.pop(client, None)

    def wake_paused(self) -> None:
        """Make the loop check again whether any paused connection can continue."""
        if self._to_resume:
            self._resume_wakeup.unpark()

    # New clients

    def listen(self, listener: socket.socket, on_accept: AcceptCallback) -> None:
        """Pass each client that connects to `listener` to `on_accept`."""
        self.watch(listener, 0, READ, lambda _: self._accept(listener, on_accept))

    def stop_listening(self, listener: socket.socket) -> None:
        self.watch(listener, READ, 0, lambda _: None)

    def _accept(self, listener: socket.socket, on_accept: AcceptCallback) -> None:
        """Accept up to `ACCEPTS_MAX` pending connections, leaving the rest for the next poll iteration."""
        try:
            for _ in range(ACCEPTS_MAX):
                on_accept(*listener.accept())
        except BlockingIOError:
            return
        except OSError as error:
            self.log.repeated(f"{self.name}.not_accepted", why=str(error))
            self.stop_listening(listener)
            self._tasks.start_soon(self._accept_later, listener, on_accept)

    async def _accept_later(self, listener: socket.socket, on_accept: AcceptCallback) -> None:
        """Resume accepting connections after a delay, following an error such as file descriptor exhaustion."""
        await trio.sleep(ACCEPT_RETRY_S)
        self.listen(listener, on_accept)

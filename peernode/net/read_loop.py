"""Reads the sockets of all links in a single task.

With one task per link, every message would cost a task wake-up and a system call to wait on the socket again. A
single task pays that once for all links, and lets the core handle messages from several links as one batch. That is
the usual case: in a cluster of ten nodes, nine heartbeats arrive at the same moment.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager

import trio

from ..system.epoll import READ, Poller

ReadCallback = Callable[[], bool]
"""Reads the available data from a socket without blocking. Returns False to stop further calls."""


class ReadRegistration:
    """The read callback of one socket in the `ReadLoop`. `error` is the exception that `read` raised, if any."""

    def __init__(self, read: ReadCallback) -> None:
        self.read = read
        self.done = trio.Event()
        self.error: Exception | None = None


class ReadLoop:
    """Polls the sockets of all links. Each pass reads all ready sockets inside the context manager `batch`."""

    def __init__(self, batch: AbstractContextManager[None]) -> None:
        self._batch = batch
        self._poller = Poller()
        self._registrations: dict[int, ReadRegistration] = {}

    def fileno(self) -> int:
        """Return a file descriptor that is readable whenever a link is."""
        return self._poller.fileno()

    async def serve(self) -> None:
        """Call the read callbacks of ready sockets until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._poller.fileno())
            with self._batch:
                for fd, _ in self._poller.poll(0):
                    self._read(self._registrations[fd])

    async def listen(self, sock: trio.socket.SocketType, read: ReadCallback) -> None:
        """Call `read` whenever `sock` is readable, until `read` returns False. Its exceptions are re-raised."""
        fd = sock.fileno()
        registration = self._registrations[fd] = ReadRegistration(read)
        self._poller.register(fd, READ)
        try:
            await registration.done.wait()
        finally:
            self._poller.unregister(fd)
            del self._registrations[fd]
        if registration.error is not None:
            raise registration.error

    def _read(self, registration: ReadRegistration) -> None:
        try:
            is_done = registration.done.is_set() or not registration.read()
        except Exception as error:  # noqa: BLE001 - the waiting task re-raises it
            registration.error, is_done = error, True
        if is_done:
            registration.done.set()

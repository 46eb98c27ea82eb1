"""The state that all connections to the Unix socket share, including their combined memory use."""

from typing import Protocol

import trio

from ...api.data.put_buffer import PutBuffer
from ...limits import CLOSE_S, LARGE_REQUESTS_MAX, UNREAD_BYTES_MAX
from ...runtime.connection_limit import Permits
from ..poll_loop import PolledConnection, PollLoop
from .fast_get import FastGetHandler


class ClosableConnection(PolledConnection, Protocol):
    """The interface that `ClientRegistry` requires of a client connection."""

    def close(self) -> None: ...


class ClientRegistry[C: ClosableConnection]:
    """Holds the open connections, and tracks their combined memory use.

    `held_bytes` is the total size of their in-flight requests and unsent responses.
    """

    def __init__(self, loop: PollLoop[C], nursery: trio.Nursery) -> None:
        self.loop = loop
        self._nursery = nursery
        self.puts = PutBuffer(loop.api)
        self.fast_get = FastGetHandler(loop.api, self.puts)
        self.held_bytes = 0
        self.sending_large = Permits(LARGE_REQUESTS_MAX)
        """The clients that may send the rest of a large request."""
        self.starved: dict[C, None] = {}
        """The clients for which a large notification waits until `held_bytes` has fallen."""
        self.open: set[C] = set()

    def adjust_held_bytes(self, size: int) -> None:
        """Add `size` to the total of buffered bytes. A decrease wakes connections that wait for capacity."""
        self.held_bytes += size
        if self.starved and self.held_bytes < UNREAD_BYTES_MAX:
            for client in self.starved:
                self.loop.resume_later(client)
            self.starved.clear()
        if size <= 0:
            self.loop.wake_paused()

    def end_large_request(self, client: C) -> None:
        """Release a connection's permit to send a large request, so that another connection can use it."""
        self.sending_large.release(client)
        self.loop.wake_paused()

    def close_soon(self, client: C) -> None:
        """Close a connection after a short delay, which gives the client time to read the error."""
        self._nursery.start_soon(self._close_later, client)

    def remove_connection(self, client: C) -> None:
        self.open.discard(client)
        self.starved.pop(client, None)
        self.end_large_request(client)
        self.loop.cancel_resume(client)

    async def _close_later(self, client: C) -> None:
        await trio.sleep(CLOSE_S)
        client.close()

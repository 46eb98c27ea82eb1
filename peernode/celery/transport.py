"""The transport of kombu, the messaging library of Celery. It waits for messages without polling."""

import os
import select
from contextlib import suppress
from io import FileIO
from queue import Empty
from typing import Any

from kombu.transport import virtual

from ..client.errors import NoDaemon, TimedOut
from ..client.locations import locate
from ..system.boot_clock import monotonic_s
from ..version import VERSION
from .channel import Channel

DELIVERY_S = 0.01
"""The time after which the event loop gets a turn, to shut down. The pool `solo` runs a task during its delivery."""


class Transport(virtual.Transport):
    """Delivers the messages of all channels in the consumer's thread. Other threads wake it through a pipe."""

    Channel = Channel
    driver_type = driver_name = "peernode"
    can_parse_url = True  # so kombu passes the whole URL as the host's name
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(("direct", "topic", "fanout"))
    )
    connection_errors = (*virtual.Transport.connection_errors, ConnectionError, NoDaemon, TimedOut)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.location = locate(client.hostname, "jobs")
        self._pipe: tuple[FileIO, FileIO] | None = None
        self._turn = 0

    def driver_version(self) -> str:
        return VERSION

    def establish_connection(self) -> Any:
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)
        self._pipe = FileIO(reader), FileIO(writer, "w")
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        for end in self._pipe or ():
            end.close()

    def wake(self) -> None:
        """Make the consumer's thread look for messages."""
        if self._pipe is not None:
            with suppress(ValueError, OSError):  # the connection has just been closed
                self._pipe[1].write(b".")

    @property
    def _reader(self) -> FileIO:
        assert self._pipe is not None
        return self._pipe[0]

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        loop.add_reader(self._reader.fileno(), self._deliver_some)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message, or raise `TimeoutError`."""
        deadline_s = None if timeout is None else monotonic_s() + timeout
        while not self._deliver_one():
            poller = select.poll()
            poller.register(self._reader, select.POLLIN)
            if not poller.poll(deadline_s and 1000 * max(0.0, deadline_s - monotonic_s())):
                raise TimeoutError
            self._reader.read(4096)

    def _deliver_some(self) -> None:
        self._reader.read(4096)
        until_s = monotonic_s() + DELIVERY_S
        while self._deliver_one():
            if monotonic_s() >= until_s:
                self.wake()
                return

    def _deliver_one(self) -> bool:
        """Deliver a message, if there is one. The queues take turns."""
        sources = [(channel, queue) for channel in self.channels for queue in channel.consumed_queues]
        for _ in sources:
            self._turn += 1
            channel, queue = sources[self._turn % len(sources)]
            try:
                message = channel.take(queue)
            except Empty:
                continue
            self._deliver(message, queue)
            return True
        return False

"""The load generator of the benchmarks: as lightweight as Python allows, and identical for every server.

One process runs one epoll loop over raw non-blocking sockets. Each connection pipelines `depth` requests in one
write, waits for their responses, and sends the next batch. Responses are counted by their leading bytes (see
protocols.py). An error response aborts the benchmark.
"""

import select
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path
from typing import Protocol

from .protocols import Request, joined

RECEIVE_BYTES = 1 << 18
TIMEOUT_S = 30.0


class BadResponse(Exception):
    """A benchmarked server returned an error or did not respond."""


class Connection:
    """A connection that sends the pre-encoded `batches` in order. Each batch contains `depth` requests."""

    def __init__(self, target: Path | int, sample: Request, batches: Iterator[bytes], depth: int) -> None:
        is_port = isinstance(target, int)
        self.sock = socket.socket(socket.AF_INET if is_port else socket.AF_UNIX)
        self.sock.connect(("127.0.0.1", target) if is_port else str(target))
        self.sock.setblocking(False)
        self._success, self._error = sample.success, sample.error
        self._overlap_bytes = len(sample.success) - 1
        """The number of trailing bytes that are scanned again, since a response prefix may span two reads."""
        assert len(sample.error) <= len(sample.success)
        self._batches, self._depth = batches, depth
        self._tail = b""
        self.awaited = 0

    def send(self) -> None:
        """Send the next batch."""
        batch = next(self._batches)
        if self.sock.send(batch) != len(batch):
            raise BadResponse("the socket does not take one batch whole")
        self.awaited = self._depth

    def receive(self) -> int:
        """Read from the socket once, and return the number of responses that arrived."""
        chunk = self.sock.recv(RECEIVE_BYTES)
        if not chunk:
            raise BadResponse("the server hung up")
        chunk = self._tail + chunk
        if self._error in chunk:
            raise BadResponse(repr(chunk[:300]))
        received = chunk.count(self._success)
        self._tail = chunk[-self._overlap_bytes :]
        self.awaited -= received
        return received


class DrivenConnection(Protocol):
    """The connection interface that `LoadDriver` uses."""

    sock: socket.socket
    awaited: int

    def send(self) -> None: ...
    def receive(self) -> int: ...


class LoadDriver:
    """Generates load on all connections of one measurement."""

    def __init__(self, connections: Iterable[DrivenConnection]) -> None:
        self._epoll = select.epoll()
        self._connections = {connection.sock.fileno(): connection for connection in connections}
        for connection in self._connections.values():
            self._epoll.register(connection.sock, select.EPOLLIN)

    def run(self, seconds: float) -> int:
        """Send requests for `seconds`, and at least until one response arrives. Return the number of responses."""
        responses = 0
        for connection in self._connections.values():
            if not connection.awaited:
                connection.send()
        until_s = time.perf_counter() + seconds
        while not responses or time.perf_counter() < until_s:
            responses += self._step(again=True)
        return responses

    def run_once(self) -> None:
        """Send one batch on each connection, and wait for all responses."""
        for connection in self._connections.values():
            connection.send()
        self.finish()

    def finish(self) -> None:
        """Wait for all outstanding responses."""
        while any(connection.awaited for connection in self._connections.values()):
            self._step(again=False)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.sock.close()
        self._epoll.close()

    def _step(self, *, again: bool) -> int:
        responses = 0
        ready = self._epoll.poll(TIMEOUT_S)
        if not ready:
            raise BadResponse(f"no answer within {TIMEOUT_S:g} s")
        for number, _ in ready:
            connection = self._connections[number]
            responses += connection.receive()
            if again and not connection.awaited:
                connection.send()
        return responses


@contextmanager
def open_driver(
    target: Path | int, requests: Sequence[Request], clients: int = 1, depth: int = 1
) -> Iterator[LoadDriver]:
    """Yield a load driver with `clients` connections, which cycle through `requests` in batches of `depth`."""
    batches = [joined(requests[start : start + depth]) for start in range(0, len(requests), depth)]
    rings = [islice(cycle(batches), number * len(batches) // clients, None) for number in range(clients)]
    driver = LoadDriver(Connection(target, requests[0], ring, depth) for ring in rings)
    try:
        yield driver
        driver.finish()
    finally:
        driver.close()

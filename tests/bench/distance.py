"""A TCP proxy that puts distance between local servers: `python -m tests.bench.distance PORT:TARGET ...`.

Server number N is reached through the Nth `PORT`. Once the servers have started, the proxy reads a line of JSON with
their process ids and the round-trip time of each pair. It tells by the owner of a connection's socket which server
has dialed, so it works for any system that can advertise another address.
"""

import json
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from heapq import heappop, heappush
from itertools import count
from pathlib import Path

from .servers import ROOT

RoundTripsMs = Sequence[Sequence[float]]
"""The round-trip time between each two servers, by their numbers."""


@contextmanager
def proxy(ports: Sequence[int], targets: Sequence[int]) -> Iterator[subprocess.Popen[str]]:
    """Run a proxy from each of `ports` to the target at the same position. It has no delay until `separate`."""
    command = [sys.executable, "-m", __name__, *map("{}:{}".format, ports, targets, strict=False)]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


def separate(process: subprocess.Popen[str], pids: Sequence[int], round_trips_ms: RoundTripsMs) -> None:
    """Make a proxy delay all further data between the servers `pids`."""
    assert process.stdin is not None and process.stdout is not None
    print(json.dumps([pids, round_trips_ms]), file=process.stdin, flush=True)
    assert process.stdout.readline() == "separated\n"


class Proxy:
    """Forwards each chunk of data half a round trip after it has arrived."""

    def __init__(self, pairs: list[tuple[int, int]]) -> None:
        self._listeners = {
            socket.create_server(("127.0.0.1", port)): (number, target)
            for number, (port, target) in enumerate(pairs)
        }
        self._other_end: dict[socket.socket, socket.socket] = {}
        self._dialed: dict[socket.socket, int] = {}
        """For each accepted connection, the number of the server to which it leads."""
        self._delay_s: dict[socket.socket, float] = {}
        self._pids: list[int] = []
        self._round_trips_ms: RoundTripsMs = []
        self._in_transit: list[tuple[float, int, socket.socket, bytes]] = []
        self._order = count()

    def run(self) -> None:
        print("ready", flush=True)
        while True:
            wait_s = max(0.0, self._in_transit[0][0] - time.monotonic()) if self._in_transit else None
            # Unlike epoll, select does not round its timeout up to a millisecond.
            for source in select.select([sys.stdin, *self._listeners, *self._other_end], [], [], wait_s)[0]:
                if source is sys.stdin:
                    self._pids, self._round_trips_ms = json.loads(sys.stdin.readline())
                    for accepted in self._dialed.keys() & self._other_end.keys():
                        self._set_delay(accepted)
                    print("separated", flush=True)
                elif source in self._listeners:
                    self._accept(source)
                else:
                    self._receive(source)
            while self._in_transit and self._in_transit[0][0] <= time.monotonic():
                _, _, target, chunk = heappop(self._in_transit)
                with suppress(OSError):  # the receiver has hung up, which its own `recv` reports
                    target.sendall(chunk) if chunk else target.shutdown(socket.SHUT_WR)

    def _accept(self, listener: socket.socket) -> None:
        number, target = self._listeners[listener]
        accepted, _ = listener.accept()
        try:
            onward = socket.create_connection(("127.0.0.1", target))
        except ConnectionRefusedError:
            accepted.close()
            return
        for end in (accepted, onward):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._other_end |= {accepted: onward, onward: accepted}
        self._dialed[accepted] = number
        self._set_delay(accepted)

    def _set_delay(self, accepted: socket.socket) -> None:
        name = remote_socket_name(accepted)
        for number, pid in enumerate(self._pids):
            if name in open_files(pid):
                delay_s = self._round_trips_ms[number][self._dialed[accepted]] / 2000
                self._delay_s |= {accepted: delay_s, self._other_end[accepted]: delay_s}

    def _receive(self, source: socket.socket) -> None:
        try:
            chunk = source.recv(1 << 16)
        except ConnectionResetError:
            chunk = b""
        target = self._other_end[source] if chunk else self._other_end.pop(source)
        due_s = time.monotonic() + self._delay_s.get(source, 0.0)
        heappush(self._in_transit, (due_s, next(self._order), target, chunk))


def remote_socket_name(accepted: socket.socket) -> str | None:
    """Return how /proc names the other end of a local connection, or None if that end is gone."""
    with suppress(OSError):
        ports = [f":{port:04X}" for _, port in (accepted.getpeername(), accepted.getsockname())]
        for fields in map(str.split, Path("/proc/net/tcp").read_text().splitlines()):
            if [address[-5:] for address in fields[1:3]] == ports:
                return f"socket:[{fields[9]}]"
    return None


def open_files(pid: int) -> Iterator[str]:
    for descriptor in Path("/proc").glob(f"{pid}/fd/*"):
        with suppress(FileNotFoundError):
            yield str(descriptor.readlink())


if __name__ == "__main__":
    Proxy([(int(port), int(target)) for port, target in (pair.split(":") for pair in sys.argv[1:])]).run()

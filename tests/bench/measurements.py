"""The main benchmarks. Each starts its servers, measures them in interleaved rounds, and stops them."""

import select
import socket
import subprocess
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from statistics import median
from threading import Event

from peernode.system.descriptors import sync_file

from .driver import RECEIVE_BYTES, LoadDriver, open_driver
from .protocols import Request, key_of, value_of
from .results import Row, Table, sound_rounds
from .servers import Server, ServerKind, cpu_s, resident_mib, running, seconds_until

KEYS = 10_000
"""The number of keys that the throughput benchmarks cycle through."""
MANY_KEYS = 100_000
ITEMS = 100
"""The number of items in one bulk write."""
WARMUP_FRACTION = 0.25
"""The warm-up time for sockets, caches and CPU clocks, as a fraction of a measurement's duration."""


@dataclass(frozen=True)
class LoadShape:
    """The number of client connections of a load, and their pipeline depth."""

    clients: int
    depth: int

    @property
    def label(self) -> str:
        if self.depth > 1:
            return f"1 client, {self.depth} at once"
        return f"{self.clients} client{'s' if self.clients > 1 else ''}"


SHAPES = (LoadShape(1, 1), LoadShape(50, 1), LoadShape(1, 16), LoadShape(1, 100))
TARGETS = {
    ("get", SHAPES[0]): "0.6x",
    ("get", SHAPES[1]): "0.7x",
    ("get", SHAPES[3]): "0.45x",
    ("set", SHAPES[1]): "0.33x",
    ("set", SHAPES[3]): "0.2x",
}


@dataclass
class Bench:
    """The settings of all benchmarks. `home` is an empty directory on the file system under test."""

    kinds: list[ServerKind]
    home: Path
    rounds: int = 15
    seconds: float = 0.2
    idle_seconds: float = 5.0
    sizes: tuple[int, ...] = (3, 10)
    many_keys: int = MANY_KEYS
    _directories: Iterator[int] = field(default_factory=count)

    @property
    def slow_rounds(self) -> int:
        """The reduced number of rounds for measurements that take seconds each."""
        return max(1, self.rounds // 3)

    def directory(self) -> Path:
        return self.home / str(next(self._directories))

    @contextmanager
    def running(self, count: int = 1) -> Iterator[list[tuple[ServerKind, list[Server]]]]:
        with ExitStack() as stack:
            yield [(kind, stack.enter_context(running(kind, self.directory(), count))) for kind in self.kinds]


def interleaved[T](systems: Sequence[T], rounds: int, rows: Collection[Row] = ()) -> Iterator[T]:
    """Yield every system once per round, reversing the order of all but the first in every second round.

    No system thus follows itself, which would leave it busy with its previous request, and each of three follows the
    other two equally often. A round that adds an outlier to one of `rows` is repeated (see `sound_rounds`).
    """
    for number in sound_rounds(rounds, rows):
        yield from systems if number % 2 == 0 else (systems[0], *reversed(systems[1:]))


# Rates


def rates(bench: Bench) -> list[Table]:
    """Measure `set` and `get` throughput for each load shape, and the server and client CPU per operation."""
    table = Table("Rates", "a second", "CPU us each", "client us each")
    with bench.running() as servers:
        for kind, (server,) in servers:
            load(kind, server, KEYS)
        for operation in ("get", "set"):
            for shape in SHAPES:
                row = table.row(f"`{operation}`, {shape.label}", TARGETS.get((operation, shape), ""))
                with ExitStack() as stack:
                    drivers = [
                        (kind, server, stack.enter_context(driver_for(kind, server, operation, shape)))
                        for kind, (server,) in servers
                    ]
                    for kind, server, driver in interleaved(drivers, bench.rounds, [row]):
                        rate(bench, row, kind, server, driver)
        row = table.row(f"the first `get` after a write, {SHAPES[-1].label}")
        for kind, (server,) in interleaved(servers, bench.rounds, [row]):
            first_gets(row, kind, server)
    return [table]


def first_gets(row: Row, kind: ServerKind, server: Server) -> None:
    """Measure reading each key once after it was written, so that no response is cached."""
    load(kind, server, KEYS)
    with (
        driver_for(kind, server, "get", SHAPES[-1]) as driver,
        recording_costs(row, kind, server) as responses,
    ):
        for _ in range(KEYS // SHAPES[-1].depth):
            driver.run_once()
        responses.append(KEYS)


def driver_for(
    kind: ServerKind, server: Server, operation: str, shape: LoadShape
) -> AbstractContextManager[LoadDriver]:
    return open_driver(server.path, requests_of(kind, operation), shape.clients, shape.depth)


def requests_of(kind: ServerKind, operation: str) -> list[Request]:
    if operation == "get":
        return [kind.wire.get(key_of(number)) for number in range(KEYS)]
    return [kind.wire.put(key_of(number), value_of(number + 1)) for number in range(KEYS)]


def rate(bench: Bench, row: Row, kind: ServerKind, server: Server, driver: LoadDriver) -> None:
    driver.run(bench.seconds * WARMUP_FRACTION)
    with recording_costs(row, kind, server) as responses:
        responses.append(driver.run(bench.seconds))
    driver.finish()


@contextmanager
def recording_costs(row: Row, kind: ServerKind, server: Server) -> Iterator[list[int]]:
    """Add the block's throughput and CPU cost to `row`. The block appends its response count to the list."""
    responses: list[int] = []
    began = time.perf_counter(), cpu_s(server.pid), time.process_time()
    yield responses
    ended = time.perf_counter(), cpu_s(server.pid), time.process_time()
    elapsed_s, server_s, client_s = (
        (end - start) / sum(responses) for start, end in zip(began, ended, strict=True)
    )
    row.add("a second", kind.name, 1 / elapsed_s)
    row.add("CPU us each", kind.name, server_s * 1e6)
    row.add("client us each", kind.name, client_s * 1e6)


def load(kind: ServerKind, server: Server, keys: int) -> float:
    """Write `keys` keys in sequential batches of `ITEMS`, and return the elapsed seconds."""
    items = [(key_of(number), value_of(number)) for number in range(keys)]
    requests = [kind.wire.put_many(items[first : first + ITEMS]) for first in range(0, keys, ITEMS)]
    with open_driver(server.path, requests) as driver:
        began_s = time.perf_counter()
        for _ in requests:
            driver.run_once()
        return time.perf_counter() - began_s


# Replication


def replication(bench: Bench, writes: int = 10) -> list[Table]:
    """Measure replication on three nodes: visibility delay, latency with two acknowledgements, and CPU use.

    Each sample is the median of `writes` writes. The servers alternate after every write, because disk latency
    varies over time.
    """
    table = Table("Three nodes", "")
    seen = table.row("a `set` is seen on both others after its answer, ms", "2.5x")
    held = table.row("a `set` is answered once both others hold it, ms")
    with bench.running(3) as servers, ExitStack() as stack:
        trios = [
            (kind, [stack.enter_context(connected(node.path)) for node in nodes]) for kind, nodes in servers
        ]
        for row, measure in ((seen, visibility_delay_s), (held, replicated_write_s)):
            took: dict[str, list[float]] = {kind.name: [] for kind, _ in trios}
            for number, (kind, nodes) in enumerate(interleaved(trios, bench.rounds * writes)):
                took[kind.name].append(1000 * measure(kind, nodes, number))
            for name, times_ms in took.items():
                for first in range(0, len(times_ms), writes):
                    row.add("", name, median(times_ms[first : first + writes]))
        received = table.row("CPU of a receiving node for each row of `kv.mput`, us")
        for (kind, nodes), (_, socks) in interleaved(list(zip(servers, trios, strict=True)), bench.rounds):
            before_s, keys = cpu_s(nodes[1].pid), bench.many_keys // 10
            load(kind, nodes[0], keys)
            replicated_write_s(kind, socks, 0)  # wait until the replicas have all earlier writes
            received.add("", kind.name, (cpu_s(nodes[1].pid) - before_s) / keys * 1e6)
    return [table]


def visibility_delay_s(kind: ServerKind, nodes: list[socket.socket], number: int) -> float:
    """Write to the first node. Return the seconds from its response until polling finds the value on the rest."""
    writer, *readers = nodes
    key, value = b"seen", value_of(number)
    put, get = kind.wire.put(key, value), kind.wire.get(key)
    writer.sendall(put.payload)
    response = writer.recv(RECEIVE_BYTES)
    answered_s = time.perf_counter()
    assert put.success in response, response
    waiting = {reader.fileno(): reader for reader in readers}
    for reader in readers:
        reader.sendall(get.payload)
    while waiting:
        for ready in select.select(list(waiting), (), ())[0]:
            if value in waiting[ready].recv(RECEIVE_BYTES):
                del waiting[ready]
            else:
                waiting[ready].sendall(get.payload)
    return time.perf_counter() - answered_s


def replicated_write_s(kind: ServerKind, nodes: list[socket.socket], number: int) -> float:
    """Return the latency of a write that two other nodes must acknowledge."""
    put = kind.wire.put_on(2, b"held", value_of(number))
    began_s = time.perf_counter()
    nodes[0].sendall(put.payload)
    response = b""
    while put.success not in response:
        response += nodes[0].recv(RECEIVE_BYTES)
        assert put.error not in response, response
    return time.perf_counter() - began_s


@contextmanager
def connected(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(30)
        sock.connect(str(path))
        yield sock


# Resources


def bulk(bench: Bench) -> list[Table]:
    """Measure bulk write throughput and CPU on a new server, and its memory before and after."""
    table = Table("Bulk and memory", "")
    imported = table.row(f"items a second, {ITEMS} in each request, durable")
    cpu = table.row("... CPU an item, us")
    empty, full = (table.row(f"resident, {keys:,} keys of 100 B, MiB") for keys in (0, bench.many_keys))
    for kind in interleaved(bench.kinds, bench.slow_rounds, table.rows.values()):
        with running(kind, bench.directory()) as (server,):
            empty.add("", kind.name, resident_mib(server.pid))
            before_s = cpu_s(server.pid)
            imported.add("", kind.name, bench.many_keys / load(kind, server, bench.many_keys))
            cpu.add("", kind.name, (cpu_s(server.pid) - before_s) / bench.many_keys * 1e6)
            full.add("", kind.name, resident_mib(server.pid))
    return [table]


def commands(bench: Bench, calls: int = 5) -> list[Table]:
    """Measure the server's startup time, and the duration of one `get` on the command line."""
    table = Table("Start and commands", "")
    start = table.row("from start to ready, ms")
    command = table.row("one `get` on the command line, ms")
    with bench.running() as servers:
        for kind, (server,) in servers:
            load(kind, server, 1)
        for kind, (server,) in interleaved(servers, bench.slow_rounds, table.rows.values()):
            home = bench.directory()
            home.mkdir()
            start.add("", kind.name, 1000 * seconds_until(*kind.start_command(home)))
            typed = kind.get_command(server, key_of(0).decode())
            command.add("", kind.name, 1000 * median(command_s(typed) for _ in range(calls)))
    return [table]


def command_s(command: list[str]) -> float:
    began_s = time.perf_counter()
    done = subprocess.run(command, capture_output=True, check=True)
    took_s = time.perf_counter() - began_s
    assert value_of(0) in done.stdout, done
    return took_s


def idle(bench: Bench) -> list[Table]:
    """Measure the CPU use of nodes that receive no client requests."""
    table = Table("Idle", "")
    for size in bench.sizes:
        row = table.row(f"CPU a node, n={size}, %")
        with bench.running(size) as servers:
            for _ in range(bench.slow_rounds):
                for kind, spent_s in idle_cpu(servers, bench.idle_seconds):
                    row.add("", kind.name, 100 * spent_s / bench.idle_seconds)
    return [table]


def idle_cpu(
    servers: list[tuple[ServerKind, list[Server]]], seconds: float
) -> list[tuple[ServerKind, float]]:
    """Wait for `seconds`, and return the median CPU time per node for each kind of server."""
    before = [[cpu_s(node.pid) for node in nodes] for _, nodes in servers]
    Event().wait(seconds)
    after = [[cpu_s(node.pid) for node in nodes] for _, nodes in servers]
    spent = [
        [end - start for start, end in zip(*pair, strict=True)] for pair in zip(before, after, strict=True)
    ]
    return [(kind, median(of_kind)) for (kind, _), of_kind in zip(servers, spent, strict=True)]


# Disk baseline


def sync_us(directory: Path, times: int = 200) -> list[float]:
    """Return the microseconds per 200-byte append and sync, the minimum latency of any durable write."""
    file = directory / "sync"
    took = []
    with file.open("wb", buffering=0) as out:
        for _ in range(times):
            began_s = time.perf_counter()
            out.write(bytes(200))
            sync_file(out.fileno(), is_data_enough=True)
            took.append((time.perf_counter() - began_s) * 1e6)
    file.unlink()
    return took

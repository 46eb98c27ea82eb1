"""Compares the cost of durable writes with another checkout and with Redis, and checks that reads keep their speed.

Each server is started once for a row, and the servers take turns in every round. CPU time and written bytes are
counted until the journal is empty, so they include the work that it defers to SQLite.
"""

import argparse
import csv
import os
import random
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory

from ..e2e.redis.resp import RespClient
from ..waiting import wait_until
from .coordinated import CLIENTS, LATENCY_SAMPLES, sample_latencies_ms, voters
from .driver import Connection, LoadDriver, open_driver
from .measurements import ITEMS, KEYS, MANY_KEYS, SHAPES, Bench, idle_cpu, interleaved, load
from .protocols import VALUE_BYTES, Request, Resp, key_of, value_of
from .read_cost import SLICES, cpu_per_request
from .results import Table
from .servers import (
    START_S,
    Node,
    Peernode,
    RedisProcess,
    Server,
    ServerKind,
    cpu_s,
    free_ports,
    kinds,
    running,
)

WRITES = 300_000
SINGLE_CLIENT_DIVISOR = 60
"""A row with one client makes this many times fewer requests than a row with many."""
GETS_PER_SLICE = 200
FLUSH_TIMEOUT_S = 3600
READER = """
import sys, time
{connect}
for line in sys.stdin:
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    for _ in range(int(line)):
        assert client.get(sys.argv[2])
    print(time.perf_counter() - began_s, time.process_time() - began_cpu_s, flush=True)
"""
"""A program that times `get`. It is a separate process so that each checkout uses its own client library."""
CONNECT_PEERNODE = "import peernode; client = peernode.connect_sync(sys.argv[1])"
CONNECT_REDIS = "import redis; client = redis.Redis(unix_socket_path=sys.argv[1])"


@dataclass
class Run:
    """The settings of one benchmark row, and the table that collects its samples."""

    bench: Bench
    writes: int
    table: Table

    def add(self, kind: ServerKind, quantity: str, value: float) -> None:
        self.table.row(quantity).add("", kind.name, value)

    def slices(self, requests_per_slice: int) -> int:
        """Return the number of slices into which a round with one client is divided."""
        return -(-self.writes // (SINGLE_CLIENT_DIVISOR * requests_per_slice))

    @contextmanager
    def recording_usage(self, kind: ServerKind, servers: Sequence[Server], writes: int) -> Iterator[None]:
        """Record what `servers` use per write, during the block and until their journals are empty."""
        wait_for_empty_journals(servers)
        before = usage(servers)
        yield
        wait_for_empty_journals(servers)
        for quantity, total in usage(servers).items():
            self.add(kind, quantity, (total - before[quantity]) / writes)


# Rows


def redis_sets(run: Run, depth: int) -> None:
    """Measure `SET` of random keys. The client is `redis-benchmark`, because one in Python would hold Redis back."""
    if shutil.which("redis-benchmark") is None:
        sys.exit("this row needs redis-benchmark: install it, or choose other rows with --only")
    options = f"-t set -c {CLIENTS} -P {depth} -r {MANY_KEYS} -d {VALUE_BYTES} -n {run.writes} --csv"
    with redis_ports(run.bench) as servers:
        for kind, server, port in interleaved(servers, run.bench.rounds):
            command = ["redis-benchmark", "-h", "127.0.0.1", "-p", str(port), *options.split()]
            with run.recording_usage(kind, [server], run.writes):
                output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            (result,) = csv.DictReader(line for line in output.splitlines() if line.startswith('"'))
            run.add(kind, "writes a second", float(result["rps"]))
            run.add(kind, "p99, ms", float(result["p99_latency_ms"]))


def socket_puts(run: Run) -> None:
    """Measure writes of random keys over the Unix socket."""
    numbers = random.Random(0).choices(range(MANY_KEYS), k=run.writes)
    with run.bench.running() as servers:
        loads = [
            (kind, server, [kind.wire.put(key_of(number), value_of(number)) for number in numbers])
            for kind, (server,) in servers
        ]
        for kind, server, requests in interleaved(loads, run.bench.rounds):
            payloads, times_ms = (request.payload for request in requests), []
            connections = [TimedConnection(server, requests[0], payloads, times_ms) for _ in range(CLIENTS)]
            with closing(LoadDriver(connections)) as driver, run.recording_usage(kind, [server], run.writes):
                began_s = time.perf_counter()
                while len(times_ms) < run.writes:
                    driver.run(0)
                took_s = time.perf_counter() - began_s
            run.add(kind, "writes a second", run.writes / took_s)
            run.add(kind, "p99, ms", quantiles(times_ms, n=100)[-1])


def received_rows(run: Run) -> None:
    """Measure one of two nodes that receive the bulk writes of a third."""
    rows = min(run.writes, MANY_KEYS)
    with run.bench.running(3) as clusters:
        for kind, (writer, receiver, _) in interleaved(clusters, run.bench.rounds):
            with run.recording_usage(kind, [receiver], rows):
                load(kind, writer, rows)
                with open_driver(writer.path, [kind.wire.put_on(2, b"last", b"row")]) as driver:
                    driver.run_once()


def flushes(run: Run) -> None:
    """Measure `FLUSHDB` of one key for each write of a round."""
    with redis_ports(run.bench, "cache") as servers:
        for kind, server, port in interleaved(servers, run.bench.rounds):
            with RespClient(port, FLUSH_TIMEOUT_S) as client:
                for first in range(0, run.writes, ITEMS):
                    numbers = range(first, min(first + ITEMS, run.writes))
                    words = (word for it in numbers for word in (key_of(it), value_of(it)))
                    assert client("MSET", *words) == b"+OK\r\n"
                with run.recording_usage(kind, [server], run.writes):
                    began_s = time.perf_counter()
                    assert client("FLUSHDB") == b"+OK\r\n"
                    run.add(kind, "time, s", time.perf_counter() - began_s)
                assert client("DBSIZE") == b":0\r\n"


def coordinated_writes(run: Run) -> None:
    """Measure the coordinated writes of one client. The checkouts alternate in short slices."""
    slices = run.slices(LATENCY_SAMPLES)
    with ExitStack() as stack:
        clusters = [
            (kind, stack.enter_context(voters(run.bench.directory(), kind)))
            for kind in run.bench.kinds
            if isinstance(kind, Peernode)
        ]
        drivers = [
            (kind, stack.enter_context(closing(LoadDriver([cluster.single(0)]))))
            for kind, cluster in clusters
        ]
        for _ in range(run.bench.rounds):
            times_ms = defaultdict(list)
            with ExitStack() as recordings:
                for kind, cluster in clusters:
                    recordings.enter_context(
                        run.recording_usage(kind, cluster.nodes, slices * LATENCY_SAMPLES)
                    )
                for kind, driver in interleaved(drivers, slices):
                    times_ms[kind] += sample_latencies_ms(driver)
            for kind, times in times_ms.items():
                run.add(kind, "p50, ms", median(times))
                run.add(kind, "p99, ms", quantiles(times, n=100)[-1])


def client_gets(run: Run) -> None:
    """Measure `get` of one key through each server's blocking Python client, alternating in short slices."""
    with run.bench.running() as servers, ExitStack() as stack:
        readers = []
        for kind, (server,) in servers:
            if isinstance(kind, Peernode) or find_spec("redis") is not None:
                load(kind, server, 1)
                readers.append((kind, server, stack.enter_context(start_reader(kind, server))))
            else:
                print("redis-py is not installed, so Redis is left out.\n")
        for _ in range(run.bench.rounds):
            samples_s = defaultdict(list)
            for kind, server, reader in interleaved(readers, run.slices(GETS_PER_SLICE)):
                before_s = cpu_s(server.pid)
                print(GETS_PER_SLICE, file=reader.stdin, flush=True)
                took_s, client_s = map(float, reader.stdout.readline().split())
                samples_s[kind, "time, us"].append(took_s)
                samples_s[kind, "CPU of the client, us"].append(client_s)
                samples_s[kind, "CPU of the server, us"].append(cpu_s(server.pid) - before_s)
            for (kind, quantity), values_s in samples_s.items():
                run.add(kind, quantity, median(values_s) / GETS_PER_SLICE * 1e6)


def reads(run: Run) -> None:
    """Measure the CPU time of `get` on the socket and of `GET` on the Redis port, alternating in short slices."""
    with redis_ports(run.bench) as servers, ExitStack() as stack:
        drivers = defaultdict(list)
        for kind, server, port in servers:
            load(kind, server, KEYS)
            for command, wire, target in (("get", kind.wire, server.path), ("GET", Resp(), port)):
                requests = [wire.get(key_of(number)) for number in range(KEYS)]
                with open_driver(target, requests, depth=ITEMS) as warm_up:
                    for _ in range(KEYS // ITEMS):
                        warm_up.run_once()
                for shape in SHAPES[:3]:
                    driver = stack.enter_context(open_driver(target, requests, shape.clients, shape.depth))
                    drivers[f"`{command}`, {shape.label}"].append((kind, server, driver))
        wait_for_empty_journals([server for _, server, _ in servers])
        for label, rivals in interleaved(list(drivers.items()), run.bench.rounds):
            samples_s = defaultdict(list)
            for kind, server, driver in interleaved(rivals, SLICES // 3):
                samples_s[kind].append(cpu_per_request(driver, server.pid))
            for kind, values_s in samples_s.items():
                run.add(kind, label, median(values_s) * 1e6)


def idle(run: Run) -> None:
    """Measure the CPU use of three nodes without clients."""
    with run.bench.running(3) as clusters:
        wait_for_empty_journals([node for _, nodes in clusters for node in nodes])
        for _ in range(run.bench.rounds):
            for kind, spent_s in idle_cpu(clusters, run.bench.idle_seconds):
                run.add(kind, "CPU of a node, %", 100 * spent_s / run.bench.idle_seconds)


ROWS: dict[str, tuple[str, Callable[[Run], None]]] = {
    "set": ("Durable `SET`, 50 clients, 100,000 keys", partial(redis_sets, depth=1)),
    "pipelined": ("Durable `SET`, 50 clients, 100,000 keys, 16 pipelined", partial(redis_sets, depth=16)),
    "put": ("`kv.put` on the socket, 50 clients, 100,000 keys", socket_puts),
    "receiver": ("A receiving node, per row of `kv.mput`", received_rows),
    "flush": ("`FLUSHDB`, in which each key counts as a write", flushes),
    "coordinated": ("Coordinated write, one client, sums over three nodes", coordinated_writes),
    "client": ("A plain `get` by the blocking Python client", client_gets),
    "reads": ("CPU per read, us", reads),
    "idle": ("Three idle nodes", idle),
}


# Clients and servers


class TimedConnection(Connection):
    """A connection that appends the latency of each request to `times_ms`, and stops when `payloads` ends."""

    def __init__(
        self, server: Server, sample: Request, payloads: Iterator[bytes], times_ms: list[float]
    ) -> None:
        super().__init__(server.path, sample, payloads, depth=1)
        self._times_ms, self._sent_s = times_ms, 0.0

    def send(self) -> None:
        self._sent_s = time.perf_counter()
        with suppress(StopIteration):
            super().send()

    def receive(self) -> int:
        if received := super().receive():
            self._times_ms.append((time.perf_counter() - self._sent_s) * 1000)
        return received


def start_reader(kind: ServerKind, server: Server) -> subprocess.Popen[str]:
    """Start `READER`, which exits when its standard input is closed."""
    prefix, connect = (kind.prefix, CONNECT_PEERNODE) if isinstance(kind, Peernode) else ((), CONNECT_REDIS)
    command = [*prefix, sys.executable, "-P", "-c", READER.format(connect=connect), server.path, key_of(0)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@contextmanager
def redis_ports(bench: Bench, keyspace: str = "default") -> Iterator[list[tuple[ServerKind, Server, int]]]:
    """Run one server of each kind, and yield each with the TCP port on which it accepts Redis clients."""
    servers = []
    with ExitStack() as stack:
        for kind, port in zip(bench.kinds, free_ports(len(bench.kinds)), strict=True):
            if isinstance(kind, Peernode):
                with_port = replace(kind, options=("--redis", str(port), "--redis-db", f"0={keyspace}"))
                (server,) = stack.enter_context(running(with_port, bench.directory()))
            else:
                server = RedisProcess(bench.directory(), port, None)
                stack.callback(server.stop)
                wait_until(server.is_ready, START_S, "Redis")
            servers.append((kind, server, port))
        yield servers


def usage(servers: Sequence[Server]) -> dict[str, float]:
    """Return the CPU time and the written bytes of `servers` since they started, by the label of each quantity."""
    totals: dict[str, float] = defaultdict(float)
    for server in servers:
        process = Path(f"/proc/{server.pid}")
        io = dict(line.split(": ") for line in (process / "io").read_text().splitlines())
        totals["CPU per write, us"] += cpu_s(server.pid) * 1e6
        totals["... of the main thread"] += int((process / "schedstat").read_text().split()[0]) / 1000
        totals["bytes to the disk per write"] += int(io["write_bytes"])
        totals["... passed to write calls"] += int(io["wchar"])
    return totals


def wait_for_empty_journals(servers: Sequence[Server]) -> None:
    """Wait until SQLite has all writes. A delete shortens the time for which a journal is kept to a few seconds."""
    for server in servers:
        if isinstance(server, Node) and not has_empty_journal(server):
            with server.connect() as client:
                client.put("end of the round", "")
                client.delete("end of the round")
    wait_until(lambda: all(map(has_empty_journal, servers)), START_S, "SQLite to catch up with the journal")


def has_empty_journal(server: Server) -> bool:
    try:
        return not any(file.stat().st_size for file in server.path.parent.glob("store.sqlite.journal-*"))
    except FileNotFoundError:
        return False


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.write_path", description=__doc__)
    parser.add_argument("--against", type=Path, metavar="DIR", help="another checkout")
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="the rows to measure")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--writes", type=int, default=WRITES, help="the writes of a round with 50 clients")
    parser.add_argument("--dir", type=Path, help="a directory on the disk to measure")
    options = parser.parse_args()
    if options.against and not (options.against / "peernode" / "__init__.py").exists():
        parser.error(f"{options.against} is not a checkout of peernode")
    servers = kinds(options.against and options.against.absolute())
    for name in options.only:
        title, measure = ROWS[name]
        with TemporaryDirectory(dir=options.dir) as home:
            run = Run(Bench(servers, Path(home), options.rounds), options.writes, Table(title, ""))
            measure(run)
        print(run.table.markdown([kind.name for kind in servers]))
        print(f"Load average: {os.getloadavg()[0]:.1f}.\n", flush=True)


if __name__ == "__main__":
    main()

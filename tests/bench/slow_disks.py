"""Compares commits with etcd, and durable writes with Redis, while each disk sync takes `SYNC_MS` longer.

Three voters run on a LAN, and behind a proxy that adds distance (distance.py). One client is at each member in turn,
and a figure is the mean of the three medians, so it includes etcd's followers as well as its leader.
"""

import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import mean, median
from threading import Event

from ..e2e.harness.system_calls import SLOW_DISK, SYNC_MS
from . import grpc
from .coordinated import KEYSPACE, PeernodeVoters, etcd, has_etcd, voters
from .distance import RoundTripsMs, proxy, separate
from .driver import Connection, DrivenConnection, LoadDriver
from .grpc import GrpcConnection
from .measurements import SHAPES, Bench, driver_for, interleaved, rate
from .protocols import key_of, value_of
from .results import Table
from .servers import Peernode, free_ports

PAUSE_MAX_S = 0.02
SAMPLES_PER_S = 100
"""The requests to each member in a round, for each second of `Bench.seconds`."""


@dataclass(frozen=True)
class Network:
    """The round-trip times of three members, or None for a LAN, and the targets for the rows of `LOADS`."""

    name: str
    round_trips_ms: RoundTripsMs | None
    targets: tuple[str, ...] = ("", "", "", "")


NETWORKS = (
    Network("on a LAN", None, ("1.3x", "1.3x", "2x", "1.15x")),
    Network("20 ms apart", ((0, 20, 20), (20, 0, 20), (20, 20, 0)), ("0.72x", "0.72x", "0.95x", "0.65x")),
    Network("2, 30 and 30 ms apart", ((0, 2, 30), (2, 0, 30), (30, 30, 0))),
)


@dataclass(frozen=True)
class Load:
    """What a client sends: writes or reads of `keys` keys, to one member after the other or to all in turn."""

    label: str
    keys: int = 1
    pause_max_s: float = 0.0
    alternates: bool = False
    reads: bool = False


LOADS = (
    Load("different keys, with pauses", keys=100, pause_max_s=PAUSE_MAX_S),
    Load("one key, without a pause"),
    Load("one key, through the members in turn", alternates=True),
    Load("a quorum read", reads=True),
)


@dataclass(frozen=True)
class System:
    """A running cluster. `connect` opens a connection to the member with that number."""

    name: str
    pids: list[int]
    connect: Callable[[int, Load], DrivenConnection]


def slow_disks(bench: Bench) -> list[Table]:
    """Measure the latency of each load on each network, and the rate of durable writes on one node."""
    if shutil.which("strace") is None:
        return []
    return [*(commits(bench, network) for network in NETWORKS), durable_writes(bench)]


def commits(bench: Bench, network: Network) -> Table:
    with ExitStack() as stack:
        kinds: list[Peernode | None] = [kind for kind in bench.kinds if isinstance(kind, Peernode)]
        kinds += [None] if has_etcd() else []
        systems = [stack.enter_context(cluster(bench.directory(), kind, network)) for kind in kinds]
        title = f"Latency in ms with syncs of {SYNC_MS} ms, {network.name}"
        table = Table(title, "", servers=[system.name for system in systems])
        rows = [table.row(load.label, target) for load, target in zip(LOADS, network.targets, strict=True)]
        samples, random = max(3, round(bench.seconds * SAMPLES_PER_S)), Random(1)
        for system in interleaved(systems, bench.slow_rounds, rows):
            for load, row in zip(LOADS, rows, strict=True):
                row.add("", system.name, latency_ms(system, load, samples, random))
        return table


def latency_ms(system: System, load: Load, samples: int, random: Random) -> float:
    """Return the mean of the three members' median latencies."""
    members = [0, 1, 2] * samples if load.alternates else sorted([0, 1, 2] * samples)
    times_ms: list[list[float]] = [[], [], []]
    with ExitStack() as stack:
        drivers = [stack.enter_context(closing(LoadDriver([system.connect(n, load)]))) for n in range(3)]
        for member in members:
            if load.pause_max_s:
                Event().wait(random.uniform(0, load.pause_max_s))
            began_s = time.perf_counter()
            drivers[member].run_once()
            times_ms[member].append((time.perf_counter() - began_s) * 1000)
    return mean(map(median, times_ms))


def durable_writes(bench: Bench) -> Table:
    table = Table(f"Durable writes with syncs of {SYNC_MS} ms", "a second", "CPU us each", "client us each")
    slow = replace(bench, kinds=[replace(kind, wrapper=SLOW_DISK) for kind in bench.kinds])
    with slow.running() as servers:
        for shape in SHAPES[:2]:
            row = table.row(f"`set`, {shape.label}")
            for kind, (server,) in interleaved(servers, bench.slow_rounds, [row]):
                with driver_for(kind, server, "set", shape) as driver:
                    rate(bench, row, kind, server, driver)
    return table


@contextmanager
def cluster(home: Path, kind: Peernode | None, network: Network) -> Iterator[System]:
    """Run three daemons of `kind`, or three members of etcd if it is None, with the leader as the first member."""
    first = 0
    ports = free_ports(6)
    listening = ports[:3]
    advertised = listening if network.round_trips_ms is None else ports[3:]
    addresses = list(zip(listening, advertised, strict=True))
    with ExitStack() as stack:
        between = network.round_trips_ms and stack.enter_context(proxy(advertised, listening))
        if kind is None:
            members = stack.enter_context(etcd(home, SLOW_DISK, addresses))
            first = members.ports.index(members.port)
            system = System(members.name, members.pids, lambda n, load: to_etcd(members.ports[n], load))
        else:
            daemons = stack.enter_context(voters(home, replace(kind, wrapper=SLOW_DISK, ports=addresses)))
            pids = [node.pid for node in daemons.nodes]
            system = System(kind.name, pids, lambda n, load: to_peernode(daemons, n, load))
        if between:
            places = [(number - first) % 3 for number in range(3)]
            separate(between, system.pids, [[network.round_trips_ms[a][b] for b in places] for a in places])
        yield system


def keys_of(load: Load) -> Sequence[bytes]:
    return [key_of(number) for number in range(load.keys)]


def to_peernode(daemons: PeernodeVoters, member: int, load: Load) -> Connection:
    method, fields = ("kv.get", {"level": "quorum"}) if load.reads else ("kv.put", {"value": value_of(0)})
    requests = [daemons.wire.request(method, keyspace=KEYSPACE, key=key, **fields) for key in keys_of(load)]
    return Connection(daemons.nodes[member].path, requests[0], cycle(each.payload for each in requests), 1)


def to_etcd(port: int, load: Load) -> GrpcConnection:
    calls = [grpc.get(key) if load.reads else grpc.put(key, value_of(0)) for key in keys_of(load)]
    return GrpcConnection(port, cycle(calls))

"""Compares coordinated writes with etcd and PySyncObj, each on three local nodes with durable storage.

peernode and etcd get their load from driver.py: one process sends pre-encoded requests on all connections. Requests
go to etcd's leader over gRPC, and to a peernode voter over its Unix socket. PySyncObj is a library, so it is driven
from inside one of its nodes.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import count, cycle, islice
from pathlib import Path
from statistics import median, quantiles
from typing import Protocol

from ..waiting import wait_until
from . import grpc
from .driver import Connection, DrivenConnection, LoadDriver
from .grpc import Call, GrpcConnection
from .measurements import KEYS, Bench, interleaved
from .protocols import MessagePackRpc, Request, key_of, value_of
from .results import Table
from .servers import ROOT, START_S, Node, Peernode, free_ports

KEYSPACE = "bench"
CLIENTS = 50
TRANSACTION_KEYS = 4
LATENCY_SAMPLES = 60
"""The number of writes from which one latency percentile is computed."""
SYNCOBJ_WRITES = 10


class ConsensusCluster(Protocol):
    """A benchmarked cluster. Each method opens one writing connection. With `hot`, all write the same key."""

    name: str

    def single(self, number: int, *, hot: bool = False) -> DrivenConnection: ...
    def together(self, number: int) -> DrivenConnection:
        """Open a connection whose requests each write `TRANSACTION_KEYS` keys atomically."""
        ...


def coordinated(bench: Bench) -> list[Table]:
    """Measure single-key and multi-key write latency, and throughput with and without key contention."""
    with ExitStack() as stack:
        kinds = [it for it in bench.kinds if isinstance(it, Peernode)]
        clusters = [stack.enter_context(voters(bench.directory(), it)) for it in kinds]
        if has_etcd():
            clusters.append(stack.enter_context(etcd(bench.directory())))
        names = [one.name for one in clusters]
        table = Table("Coordinated writes, three nodes", "", servers=names)
        p50 = table.row("one key, 1 client, p50 ms", "4x at most")
        p99 = table.row("... p99 ms")
        several = table.row(f"{TRANSACTION_KEYS} keys, 1 client, p50 ms")
        many = table.row(f"one key each, {CLIENTS} clients, a second", "0.75x")
        hot = table.row(f"one key for all, {CLIENTS} clients, a second", "0.7x")
        for one in interleaved(clusters, bench.rounds, table.rows.values()):
            times = latencies_ms(one.single(0))
            p50.add("", one.name, median(times))
            p99.add("", one.name, quantiles(times, n=100)[-1])
            several.add("", one.name, median(latencies_ms(one.together(0))))
            many.add("", one.name, rate(bench, [one.single(number) for number in range(CLIENTS)]))
            hot.add("", one.name, rate(bench, [one.single(number, hot=True) for number in range(CLIENTS)]))
        own = Table("Of its own", "", servers=names[:1])
        ratios = own.row(f"{TRANSACTION_KEYS} keys against one, p50", "2x at most")
        for whole, part in zip(several.values["", names[0]], p50.values["", names[0]], strict=True):
            ratios.add("", names[0], whole / part)
        return [table, own, *compare_with_syncobj(bench, clusters[0])]


def latencies_ms(connection: DrivenConnection) -> list[float]:
    with closing(LoadDriver([connection])) as driver:
        return sample_latencies_ms(driver)


def sample_latencies_ms(driver: LoadDriver) -> list[float]:
    times = []
    for _ in range(LATENCY_SAMPLES):
        began_s = time.perf_counter()
        driver.run_once()
        times.append((time.perf_counter() - began_s) * 1000)
    return times


def rate(bench: Bench, connections: Sequence[DrivenConnection]) -> float:
    driver = LoadDriver(connections)
    driver.run(bench.seconds)
    began_s = time.perf_counter()
    answers = driver.run(2 * bench.seconds)
    took_s = time.perf_counter() - began_s
    driver.finish()
    driver.close()
    return answers / took_s


# peernode


class PeernodeVoters:
    """Three daemons that vote on one keyspace."""

    wire = MessagePackRpc()

    def __init__(self, name: str, nodes: list[Node]) -> None:
        self.name, self.nodes = name, nodes

    def single(self, number: int, *, hot: bool = False) -> DrivenConnection:
        keys = [b"hot"] if hot else [key_of(key) for key in range(KEYS)]
        requests = [
            self.wire.request("kv.put", keyspace=KEYSPACE, key=key, value=value_of(number)) for key in keys
        ]
        return self._connection(requests, number)

    def together(self, number: int) -> DrivenConnection:
        starts = range(0, KEYS, TRANSACTION_KEYS)
        writes = [
            [
                {"keyspace": KEYSPACE, "key": key_of(s + k), "value": value_of(s)}
                for k in range(TRANSACTION_KEYS)
            ]
            for s in starts
        ]
        return self._connection([self.wire.request("txn.commit", writes=some) for some in writes], number)

    def _connection(self, requests: list[Request], number: int) -> Connection:
        ring = islice(
            cycle(request.payload for request in requests), start_offset(number, len(requests)), None
        )
        return Connection(self.nodes[0].path, requests[0], ring, 1)


@contextmanager
def voters(home: Path, kind: Peernode | None = None, *, has_faults: bool = False) -> Iterator[PeernodeVoters]:
    home.mkdir()
    for name in ("n1", "n2", "n3") if has_faults else ():
        Node(home, name).faults.write_text("{}")
    kind = kind or Peernode("peernode", ROOT)
    nodes: list[Node] = []
    try:
        kind.start(home, 3, nodes)  # type: ignore[arg-type]
        for node in nodes:
            node.await_ready()
        with nodes[0].connect(30) as client:
            client.create_keyspace(KEYSPACE, "coordinated", voters=["n1", "n2", "n3"])
            client.put("ready", "yes", keyspace=KEYSPACE)
        yield PeernodeVoters(kind.name, nodes)
    finally:
        for node in nodes:
            kind.stop(node)


# etcd


@dataclass
class Etcd:
    """The members of etcd. `port` is the leader's, and `ports` are the client ports of all."""

    name: str
    port: int
    ports: list[int]
    pids: list[int]

    def single(self, number: int, *, hot: bool = False) -> DrivenConnection:
        keys = [b"hot"] if hot else [key_of(key) for key in range(KEYS)]
        return self._connection([grpc.put(key, value_of(number)) for key in keys], number)

    def together(self, number: int) -> DrivenConnection:
        starts = range(0, KEYS, TRANSACTION_KEYS)
        items = [[(key_of(s + k), value_of(s)) for k in range(TRANSACTION_KEYS)] for s in starts]
        return self._connection([grpc.put_transaction(some) for some in items], number)

    def _connection(self, calls: list[Call], number: int) -> GrpcConnection:
        return GrpcConnection(self.port, islice(cycle(calls), start_offset(number, len(calls)), None))


@contextmanager
def etcd(
    home: Path, wrapper: Sequence[str] = (), peer_ports: Sequence[tuple[int, int]] = (), size: int = 3
) -> Iterator[Etcd]:
    """Run `size` members under the command `wrapper`. `peer_ports` are those that each listens on and advertises."""
    home.mkdir()
    ports = free_ports(2 * size)
    peer_ports = peer_ports or [(port, port) for port in ports[size:]]
    clients = [f"http://127.0.0.1:{port}" for port in ports[:size]]
    peers = [f"http://127.0.0.1:{advertised}" for _, advertised in peer_ports]
    members = ",".join(f"m{number}={url}" for number, url in enumerate(peers))
    processes = []
    try:
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            options = [
                "--name",
                f"m{number}",
                "--data-dir",
                str(home / f"m{number}"),
                "--initial-cluster",
                members,
            ]
            options += ["--listen-client-urls", client, "--advertise-client-urls", client]
            options += ["--listen-peer-urls", f"http://127.0.0.1:{peer_ports[number][0]}"]
            options += ["--initial-advertise-peer-urls", peer]
            with (home / f"m{number}.log").open("w") as log:
                processes.append(subprocess.Popen([*wrapper, "etcd", *options], stdout=log, stderr=log))
        leader = wait_until(lambda: leader_of(clients), START_S, "etcd to have a leader")
        yield Etcd(
            f"etcd {etcd_version()}",
            int(leader.rsplit(":", 1)[1]),
            ports[:size],
            [process.pid for process in processes],
        )
    finally:
        for process in processes:
            process.kill()
            process.wait()
        shutil.rmtree(home)


def leader_of(clients: list[str]) -> str | None:
    """Return the client URL of the etcd leader, or None if there is no leader yet."""
    command = ["etcdctl", "--endpoints", ",".join(clients), "endpoint", "status", "-w", "json"]
    done = subprocess.run(command, capture_output=True, env=os.environ | {"ETCDCTL_API": "3"}, check=False)
    if done.returncode:
        return None
    leaders = [one["Endpoint"] for one in json.loads(done.stdout) if is_leader(one["Status"])]
    return leaders[0] if leaders else None


def is_leader(status: dict[str, object]) -> bool:
    header = status["header"]
    assert isinstance(header, dict)
    return status.get("leader") == header["member_id"]


def etcd_version() -> str:
    output = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    return output.split("\n")[0].split()[-1]


# PySyncObj


def compare_with_syncobj(bench: Bench, ours: ConsensusCluster) -> list[Table]:
    if find_spec("pysyncobj") is None:
        return []
    table = Table("Beside a library", "", servers=[ours.name, "PySyncObj"])
    row = table.row("writes one after the other, a second", "20x")
    with syncobj(bench.directory()) as write:
        for _ in range(bench.slow_rounds):
            row.add("", ours.name, 1000 / median(latencies_ms(ours.single(0))))
            row.add("", "PySyncObj", SYNCOBJ_WRITES / write(SYNCOBJ_WRITES))
    return [table]


@contextmanager
def syncobj(home: Path) -> Iterator[SyncObjWriter]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    processes = []
    try:
        for number, me in enumerate(addresses):
            directory = home / str(number)
            directory.mkdir(parents=True)
            others = [address for address in addresses if address != me]
            command = [sys.executable, "-m", "tests.bench.syncobj", str(directory), me, *others]
            processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
        for process in processes:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
        yield SyncObjWriter(processes[0])
    finally:
        for process in processes:
            process.kill()
            process.communicate()


class SyncObjWriter:
    """A callable that makes a PySyncObj node perform a number of writes, and returns the elapsed seconds."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def __call__(self, writes: int) -> float:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(f"{writes}\n")
        self._process.stdin.flush()
        return float(self._process.stdout.readline())


def has_etcd() -> bool:
    return bool(shutil.which("etcd") and shutil.which("etcdctl"))


def missing_tools_notice() -> str:
    """Return a message that names the comparison systems that are not installed, or an empty string."""
    lacking = [] if has_etcd() else ["etcd and etcdctl"]
    lacking += [] if find_spec("pysyncobj") else ["pysyncobj"]
    return f"Not installed here: {' and '.join(lacking)}." if lacking else ""


_starts = count()


def start_offset(number: int, keys: int) -> int:
    """Return the index of a client's first key, which differs between clients and between rounds."""
    return (number * keys // CLIENTS + next(_starts)) % keys

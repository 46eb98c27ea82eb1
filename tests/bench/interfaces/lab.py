"""The servers of the cases, which start when a case first needs them, and the types in which cases are written."""

import json
import shutil
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cached_property
from http.client import HTTPConnection
from importlib import import_module
from importlib.util import find_spec
from itertools import count, islice
from pathlib import Path
from threading import Event
from typing import Any, NamedTuple

from peernode import Client

from ...waiting import wait_until
from ..coordinated import Etcd, etcd, has_etcd, voters
from ..servers import START_S, Node, Peernode, RedisProcess, cpu_s, free_ports, redis_version, running

VALUE = b"v" * 100
SERVER_CPU = "CPU us of the servers"
ALL_CPU = "CPU us of the servers and the client"
"""For these two measures, `Side.run` returns the number of its operations. For all others, it returns the figure."""
REDIS_PROGRAMS = {"Redis": "redis-server", "Valkey": "valkey-server"}
ETCD_TXN_OPS_MAX = 128
REST_S, REST_CPU_S = 0.25, 0.004
"""A server is at rest when it uses less than `REST_CPU_S` in `REST_S`."""


class Side(NamedTuple):
    """One system's part in a case. `pids` are its servers. `prepare` precedes each `run`, and is not measured."""

    name: str
    run: Callable[[], float]
    pids: Sequence[int] = ()
    prepare: Callable[[], object] = lambda: None


class Case(NamedTuple):
    """`sides` yields peernode's side first. The servers that it starts end with the case, unless `Lab` keeps them."""

    measure: str
    sides: Callable[[Lab], Iterator[Side]]
    target: str = ""


@dataclass
class Single:
    """A node without peers, and its ports."""

    node: Node
    client: Client
    http_port: int
    redis_port: int


@dataclass
class RedisPeer:
    """Redis or Valkey, with a client of redis-py on its Unix socket."""

    name: str
    process: RedisProcess
    client: Any
    port: int


class Lab:
    """Starts servers in `home`. Those of its properties last until `stack` closes, and others until `case` does."""

    def __init__(self, kind: Peernode, home: Path, stack: ExitStack, keys: int) -> None:
        self.kind, self.keys = kind, keys
        self.case = ExitStack()
        self._stack = stack
        self._directories = (home / str(number) for number in count())

    def directory(self) -> Path:
        return next(self._directories)

    @cached_property
    def single(self) -> Single:
        return self.start_single(self._stack)

    @cached_property
    def nodes(self) -> list[Node]:
        """Three voters of the keyspace `KEYSPACE`."""
        return self._stack.enter_context(voters(self.directory(), self.kind)).nodes

    @cached_property
    def redises(self) -> list[RedisPeer]:
        """Those of Redis and Valkey that are installed, if redis-py is."""
        if find_spec("redis") is None:
            return []
        return [self._start_redis(*item) for item in REDIS_PROGRAMS.items() if shutil.which(item[1])]

    @cached_property
    def single_etcd(self) -> Etcd | None:
        return self._stack.enter_context(etcd(self.directory(), size=1)) if has_etcd() else None

    @cached_property
    def etcds(self) -> Etcd | None:
        return self._stack.enter_context(etcd(self.directory())) if has_etcd() else None

    def start_single(self, stack: ExitStack) -> Single:
        http, redis = free_ports(2)
        kind = replace(self.kind, options=("--http", f"127.0.0.1:{http}", "--redis", f"127.0.0.1:{redis}"))
        (node,) = stack.enter_context(running(kind, self.directory()))
        assert isinstance(node, Node)
        return Single(node, stack.enter_context(node.connect()), http, redis)

    def connect(self, node: Node) -> Client:
        return self.case.enter_context(node.connect())

    def gateway(self, port: int) -> Gateway:
        return self.case.enter_context(closing(Gateway(port)))

    def peernode(self, node: Node, *words: object) -> None:
        """Run a command of peernode."""
        run_quietly(*self.kind.prefix, sys.executable, "-P", "-m", "peernode", "--socket", node.path, *words)

    def _start_redis(self, name: str, program: str) -> RedisPeer:
        (port,) = free_ports(1)
        process = RedisProcess(self.directory(), port, None, program=program)
        self._stack.callback(process.stop)
        wait_until(process.is_ready, START_S, name)
        client = self._stack.enter_context(import_module("redis").Redis(unix_socket_path=str(process.path)))
        return RedisPeer(f"{name} {redis_version(program)}", process, client, port)


class Gateway:
    """A client of etcd's JSON gateway."""

    def __init__(self, port: int) -> None:
        self._connection = HTTPConnection("127.0.0.1", port, timeout=START_S)

    def post(self, path: str, **fields: object) -> dict[str, Any]:
        self._connection.request("POST", f"/v3/{path}", json.dumps(fields))
        response = self._connection.getresponse()
        result = json.loads(response.read())
        assert response.status == 200, result
        return result

    def put_many(self, items: Iterator[tuple[str, bytes]]) -> None:
        while batch := list(islice(items, ETCD_TXN_OPS_MAX)):
            self.post("kv/txn", success=[put_operation(*item) for item in batch])

    def close(self) -> None:
        self._connection.close()


def put_operation(key: str, value: bytes) -> dict[str, object]:
    return {"request_put": {"key": base64(key), "value": base64(value)}}


def base64(data: str | bytes) -> str:
    return b64encode(data.encode() if isinstance(data, str) else data).decode()


def etcdctl(member: Etcd, *words: object) -> None:
    run_quietly("etcdctl", f"--endpoints=127.0.0.1:{member.port}", "--command-timeout=120s", *words)


def run_quietly(*words: object) -> None:
    done = subprocess.run([*map(str, words)], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False)
    assert done.returncode == 0, done.stderr.decode(errors="replace")


def pairs(prefix: str, size: int) -> Iterator[tuple[str, bytes]]:
    return ((f"{prefix}{number:07}", VALUE) for number in range(size))


def repeated(times: int, operation: Callable[..., object], *arguments: object) -> Callable[[], int]:
    """Return a `Side.run` that calls `operation` so many times."""

    def run() -> int:
        for _ in range(times):
            operation(*arguments)
        return times

    return run


def in_threads(functions: Sequence[Callable[[], Any]]) -> list[Any]:
    with ThreadPoolExecutor(len(functions)) as pool:
        return [future.result() for future in [pool.submit(function) for function in functions]]


def pids_of(nodes: Sequence[Node]) -> list[int]:
    return [node.pid for node in nodes]


def servers_cpu_s(pids: Sequence[int]) -> float:
    """Return the CPU time of these processes and of their running children, such as the worker for Lua."""
    lists = (path for pid in pids for path in Path(f"/proc/{pid}/task/{pid}").glob("children"))
    children = [int(child) for path in lists for child in path.read_text().split()]
    return sum(map(cpu_s, [*pids, *children]))


def rest(pids: Sequence[int]) -> None:
    """Wait until servers have finished the work that they do after responding."""

    def is_at_rest() -> bool:
        before_s = servers_cpu_s(pids)
        Event().wait(REST_S)
        return servers_cpu_s(pids) - before_s < REST_CPU_S * len(pids)

    wait_until(is_at_rest, what="the servers to rest")

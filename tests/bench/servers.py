"""Starts the benchmarked servers as real processes, and stops them by process id.

The servers are peernode daemons of this checkout, optionally those of another checkout (to evaluate a change), and
Redis if it is installed. All write to the same file system.
"""

import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from compileall import compile_dir
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Timer
from typing import Protocol

from peernode.sandbox.launcher import free_port

from ..e2e.harness.daemons import Daemon
from ..waiting import wait_until
from .protocols import MessagePackRpc, RequestEncoder, Resp

ROOT = Path(__file__).parents[2]
REDIS = "redis-server"
START_S = 60.0


class Server(Protocol):
    """A running server process. `path` is its Unix socket."""

    @property
    def path(self) -> Path: ...
    @property
    def pid(self) -> int: ...


class ServerKind(Protocol):
    """A kind of benchmarked server, which gets its own column in the result tables."""

    @property
    def name(self) -> str: ...
    @property
    def wire(self) -> RequestEncoder: ...

    def start(self, home: Path, count: int, started: list[Server]) -> None:
        """Start `count` servers in the empty `home` and append them to `started`.

        The first replicates to the rest.
        """
        ...

    def stop(self, server: Server) -> None: ...
    def start_command(self, home: Path) -> tuple[list[str], str]:
        """Return a command that starts a server, and the text that the server prints when it is ready."""
        ...

    def get_command(self, server: Server, key: str) -> list[str]:
        """Return the shell command that reads `key` from `server`."""
        ...


@dataclass(frozen=True)
class Peernode:
    """Runs peernode daemons from the checkout `tree`, passing `options` to each.

    Each runs under the command `wrapper`. `ports` can give each a port to listen on, and another to advertise.
    """

    name: str
    tree: Path
    options: tuple[str, ...] = ()
    wire: RequestEncoder = field(default_factory=MessagePackRpc)
    wrapper: tuple[str, ...] = ()
    ports: Sequence[tuple[int, int]] = ()

    @property
    def prefix(self) -> tuple[str, ...]:
        return (*self.wrapper, "env", f"PYTHONPATH={self.tree}")

    def start(self, home: Path, count: int, started: list[Server]) -> None:
        nodes = [Node(home, f"n{number}") for number in range(1, count + 1)]
        started += nodes
        for number, node in enumerate(nodes):
            options, listening = [*self.options], 0
            if self.ports:
                listening, advertised = self.ports[number]
                options += ["--advertise", f"127.0.0.1:{advertised}"]
            if number:
                options += ["--seed", f"127.0.0.1:{self.ports[0][1]}" if self.ports else nodes[0].address]
            launch = node.launch if number else node.start
            launch(*options, listen=f"127.0.0.1:{listening}", prefix=self.prefix)
        wait_until(lambda: all(count_alive(node) == count for node in nodes), START_S, "the cluster")

    def stop(self, server: Server) -> None:
        assert isinstance(server, Daemon)
        if server.process is not None:
            server.kill()

    def start_command(self, home: Path) -> tuple[list[str], str]:
        command = [*self.prefix, f"PEERNODE_HOME={home}", sys.executable, "-P", "-m", "peernode", "run"]
        return [*command, "--name", "n1", "--listen", "127.0.0.1:0", *self.options], "ready "

    def get_command(self, server: Server, key: str) -> list[str]:
        python = [*self.prefix, sys.executable, "-P", "-m", "peernode"]
        return [*python, "get", key, "--socket", str(server.path)]


class Node(Daemon):
    """A peernode daemon that implements the benchmark's `Server` interface."""

    @property
    def path(self) -> Path:
        return self.directory / "sock"


def count_alive(node: Node) -> int:
    """Return the number of members that `node` considers alive."""
    assert node.process is not None and node.process.poll() is None, node.log.read_text()
    if not node.path.exists():
        return 0
    with node.connect(timeout_s=30) as client:
        return sum(1 for member in client.members() if member["state"] == "alive")


class RedisProcess:
    """A Redis server process. With `port` 0 it has only a Unix socket, and no replication."""

    def __init__(
        self,
        directory: Path,
        port: int,
        primary_port: int | None,
        wrapper: Sequence[str] = (),
        program: str = REDIS,
    ) -> None:
        directory.mkdir(parents=True)
        self.path = directory / "sock"
        self._ready_text = b"role:master" if primary_port is None else b"master_link_status:up"
        options = redis_options(directory, port)
        if primary_port is not None:
            options += ["--replicaof", "127.0.0.1", str(primary_port)]
        with (directory / "log").open("w") as log:
            self._process = subprocess.Popen([*wrapper, program, *options], stdout=log, stderr=log)

    @property
    def pid(self) -> int:
        return self._process.pid

    def is_ready(self) -> bool:
        assert self._process.poll() is None, (self.path.parent / "log").read_text()
        try:
            return self._ready_text in self._request(b"INFO replication\r\n")
        except FileNotFoundError, ConnectionRefusedError:
            return False

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def _request(self, request: bytes) -> bytes:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(10)
            sock.connect(str(self.path))
            sock.sendall(request)
            return sock.recv(1 << 16)


def redis_options(directory: Path, port: int) -> list[str]:
    """Return options that make Redis as durable as peernode: it syncs its log before acknowledging a write."""
    return [
        *("--port", str(port), "--bind", "127.0.0.1", "--unixsocket", str(directory / "sock")),
        *("--dir", str(directory), "--save", "", "--appendonly", "yes", "--appendfsync", "always"),
        *("--repl-diskless-sync-delay", "0"),
    ]


@dataclass(frozen=True)
class Redis:
    name: str
    wire: RequestEncoder = field(default_factory=Resp)
    wrapper: tuple[str, ...] = ()

    def start(self, home: Path, count: int, started: list[Server]) -> None:
        ports = free_ports(count) if count > 1 else [0]
        for number, port in enumerate(ports):
            process = RedisProcess(home / f"redis{number}", port, ports[0] if number else None, self.wrapper)
            started.append(process)
            wait_until(process.is_ready, START_S, "Redis")

    def stop(self, server: Server) -> None:
        assert isinstance(server, RedisProcess)
        server.stop()

    def start_command(self, home: Path) -> tuple[list[str], str]:
        return [REDIS, *redis_options(home, 0)], "to accept connections"

    def get_command(self, server: Server, key: str) -> list[str]:
        return ["redis-cli", "-s", str(server.path), "get", key]


def kinds(other_tree: Path | None, *, with_http: bool = False) -> list[ServerKind]:
    """Return the servers to compare: this checkout, `other_tree` if given, and Redis if it is installed."""
    available: list[ServerKind] = [Peernode("peernode", ROOT)]
    if with_http:
        available.append(Peernode("peernode with HTTP", ROOT, ("--http", "127.0.0.1:0")))
    if other_tree is not None:
        available.append(Peernode(f"peernode in {other_tree.name}", other_tree))
    for tree in filter(None, (ROOT, other_tree)):
        for package in ("protocol", "peernode"):
            # Precompile as bin/peernode does, since writing bytecode on import may be disabled.
            compile_dir(tree / package, quiet=1)
    if shutil.which(REDIS) is not None:
        available.append(Redis(f"Redis {redis_version()}"))
    return available


def redis_version(program: str = REDIS) -> str:
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    return next(word[2:] for word in output.split() if word.startswith("v="))


@contextmanager
def running(kind: ServerKind, home: Path, count: int = 1) -> Iterator[list[Server]]:
    """Run `count` servers of one kind in the new directory `home`, and delete it after the block."""
    home.mkdir(parents=True)
    servers: list[Server] = []
    try:
        kind.start(home, count, servers)
        yield servers
    finally:
        for server in servers:
            kind.stop(server)
        shutil.rmtree(home)


def free_ports(count: int) -> list[int]:
    ports: list[int] = []
    while len(ports) < count:
        ports.append(free_port(ports))
    return ports


# Process statistics


def cpu_s(pid: int) -> float:
    """CPU time of all threads of a process, to the nanosecond (clock_getcpuclockid(3): `MAKE_PROCESS_CPUCLOCK`)."""
    return time.clock_gettime((~pid << 3) | 2)


def resident_mib(pid: int) -> float:
    """Return the resident memory of a process in MiB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise AssertionError(f"process {pid} has no VmRSS")


def seconds_until(command: list[str], word: str) -> float:
    """Return the seconds until a newly started command prints `word`, and kill the command."""
    began_s = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        watchdog = Timer(START_S, process.kill)
        watchdog.start()
        try:
            assert process.stdout is not None
            is_ready = any(word in line for line in process.stdout)
            took_s = time.perf_counter() - began_s
        finally:
            watchdog.cancel()
            process.kill()
    assert is_ready, f"{command} ended, or did not say {word!r}"
    return took_s

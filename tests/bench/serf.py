"""Compares a local peernode cluster with a cluster of serf agents that use the default LAN profile.

An agent's membership view is read from its log, as `serf monitor` streams it. Its event handlers and event streams
report member changes up to three seconds later, because serf coalesces them. User events are streamed immediately.
"""

import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any, Protocol

import msgpack

from ..waiting import wait_until
from .measurements import interleaved
from .observed_cluster import TIMEOUT_S, ObservedCluster, observed_cluster
from .results import Table
from .servers import START_S, cpu_s, free_ports, resident_mib
from .traffic import SETTLE_S, enter_private_network, mb_per_day, port_counter

JOINED, FAILED = "serf: EventMemberJoin: ", "serf: EventMemberFailed: "
SERF_TIMEOUT_S = 60.0


def is_installed() -> bool:
    return shutil.which("serf") is not None


def version() -> str:
    output = subprocess.run(["serf", "version"], capture_output=True, text=True, check=True).stdout
    return output.split()[0]


def compare_with_serf(home: Path, rounds: int, size: int = 10, idle_s: float = 60.0) -> Table:
    """Compare the failure detection, event latency and idle resource use of peernode and serf.

    Both clusters run at once and are measured alternately, and idle CPU covers the same interval. `rounds` is the
    number of events. There are a quarter as many kills and silent machines. Traffic is counted only as root.
    """
    if not (counts_bytes := enter_private_network()):
        print("counting IP bytes needs root, ip and nft: those rows are missing.\n")
    with observed_cluster(size) as ours, ExitStack() as stack:
        both: list[GossipCluster] = [peernode := PeernodeCluster(ours)]
        if is_installed():
            both.append(Serf(stack, home / "serf", size))
        else:
            print("serf is not installed here: its column is missing.\n")
        table = Table(f"Beside serf, n={size}", "", servers=[one.name for one in both])
        detection = table.row("a kill -9 is known everywhere, s", "0.029x")
        silence = table.row("a silent machine is known everywhere, s", "2.2 s at most")
        delivery = table.row("an event is heard everywhere, ms", "0.1x")
        idle = table.row(f"CPU of each idle node over {idle_s:g} s, %", "3x")
        resident = table.row("resident, MiB")
        counters = [port_counter(f"sent{at}", one.ports) for at, one in enumerate(both) if counts_bytes]
        Event().wait(SETTLE_S)
        before = [(one, pid, cpu_s(pid)) for one in both for pid in one.pids]
        for one, rate in zip(both, mb_per_day(counters, idle_s), strict=False):
            table.row("IP bytes sent by an idle node, MB a day", "below 1x").add("", one.name, rate / size)
        for one, pid, spent_s in before:
            idle.add("", one.name, 100 * (cpu_s(pid) - spent_s) / idle_s)
            resident.add("", one.name, resident_mib(pid))
        for number, one in enumerate(interleaved(both, rounds)):
            delivery.add("", one.name, 1000 * one.publish_s(number // len(both)))
        for number, one in enumerate(interleaved(both, max(1, rounds // 4))):
            detection.add("", one.name, one.kill_s(number // len(both)))
        for victim in ours.victims(max(1, rounds // 4)):
            silence.add("", peernode.name, peernode.silence_s(victim))
        if counters:
            peernode.use_features(stack, home / "files")
            Event().wait(SETTLE_S)
            (rate,) = mb_per_day(counters[:1], idle_s)
            label = "the same with a `primary` keyspace, a sharded one and `files`"
            table.row(label, "twice the above").add("", peernode.name, rate / size)
    return table


class GossipCluster(Protocol):
    """A benchmarked cluster. The `number` argument of its methods selects a node in rotation."""

    @property
    def name(self) -> str: ...
    @property
    def pids(self) -> list[int]: ...
    @property
    def ports(self) -> list[int]: ...
    def kill_s(self, number: int) -> float:
        """Kill a node, measure the seconds until all others have detected that, and restart the node."""
        ...

    def publish_s(self, number: int) -> float:
        """Publish an event on one node, and return the seconds until a subscriber on every node has it."""
        ...


class PeernodeCluster:
    name = "peernode"

    def __init__(self, cluster: ObservedCluster) -> None:
        self._cluster = cluster

    @property
    def pids(self) -> list[int]:
        return [self._cluster.pid(name) for name in self._cluster.names]

    @property
    def ports(self) -> list[int]:
        return [int(str(it["address"]).rpartition(":")[2]) for it in self._cluster.cluster.nodes()]

    def use_features(self, stack: ExitStack, directory: Path) -> None:
        """Create a `primary` and a sharded keyspace, and run a `files` bridge until `stack` is closed."""
        with self._cluster.cluster.connect(self._cluster.names[0], timeout_s=TIMEOUT_S) as client:
            client.create_keyspace("led", "primary")
            client.create_keyspace("spread", shards=16)
            for keyspace in ("led", "spread"):
                client.put("k", "v", keyspace=keyspace)
            directory.mkdir()
            (directory / "file").write_text("content")
            command = [sys.executable, "-m", "peernode", "--socket", client.path, "files", directory]
            bridge = stack.enter_context(subprocess.Popen(command))
            stack.callback(bridge.terminate)
            wait_until(lambda: any(it["name"].startswith("files") for it in client.keyspaces()))

    def silence_s(self, victim: str) -> float:
        """Drop all packets of a node of the idle cluster, and return the seconds until all others know it dead."""
        others = self._cluster.others(victim)
        Event().wait(SETTLE_S)
        self._cluster.expect_death(victim)
        cut_s = time.monotonic()
        self._cluster.cluster.partition([[victim], others])
        took_s = self._cluster.detection_s(others, victim, ("dead",), cut_s)
        self._cluster.cluster.heal()
        return max(TIMEOUT_S if each is None else each for each in took_s)

    def kill_s(self, number: int) -> float:
        victim = self._cluster.names[number % len(self._cluster.names)]
        Event().wait(SETTLE_S)  # the last restart has left the cluster at its full rate
        killed_s = self._cluster.kill(victim)
        took_s = self._cluster.detection_s(self._cluster.others(victim), victim, ("dead",), killed_s)
        self._cluster.restore()
        return max(TIMEOUT_S if each is None else each for each in took_s)

    def publish_s(self, number: int) -> float:
        with ExitStack() as stack:
            clients = [stack.enter_context(self._cluster.cluster.connect(n)) for n in self._cluster.names]
            subscriptions = [stack.enter_context(client.subscribe("bench")) for client in clients]
            published_s = time.monotonic()
            clients[number % len(clients)].publish("bench", str(number), acks=0)
            for subscription in subscriptions:
                event = subscription.hear(TIMEOUT_S)
                assert event is not None and event.data == str(number).encode()
            return time.monotonic() - published_s


class Agent:
    """A serf agent and its RPC connection. `alive` has its live members, `events` the received payloads."""

    def __init__(self, name: str, port: int, rpc_port: int, log: Path) -> None:
        self.name, self.address = name, f"127.0.0.1:{port}"
        self._rpc_address, self._log = f"127.0.0.1:{rpc_port}", log
        self.is_started = False

    def start(self, seed: str | None) -> None:
        command = ["serf", "agent", "-node", self.name, "-bind", self.address, "-rpc-addr", self._rpc_address]
        command += ["-join", seed] if seed else []
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)
        self.is_started = True
        wait_until(self._connect, START_S, f"{self.name} to answer")
        self._unpacker = msgpack.Unpacker(raw=False)
        self.alive: set[str] = set()
        self.events: list[bytes] = []
        self._send("handshake", Version=1)
        self._send("monitor", LogLevel="INFO")
        self._send("stream", Type="user")

    @property
    def pid(self) -> int:
        return self._process.pid

    def considers_down(self, name: str) -> bool:
        return name not in self.alive

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._sock.close()

    def publish(self, payload: bytes) -> None:
        self._send("event", Name="bench", Payload=payload, Coalesce=False)

    def receive_until(self, condition: Callable[[], bool]) -> None:
        until_s = time.monotonic() + SERF_TIMEOUT_S
        while not condition():
            self._sock.settimeout(max(0.001, until_s - time.monotonic()))
            self._unpacker.feed(self._sock.recv(1 << 16))
            for message in self._unpacker:
                self._handle_message(message)

    def _handle_message(self, message: dict[str, Any]) -> None:
        """Update `alive` or `events` from one serf RPC message. Fail if the message reports an error."""
        assert not message.get("Error"), message
        line = message.get("Log", "")
        if JOINED in line:
            self.alive.add(line.split(JOINED)[1].split()[0])
        elif FAILED in line:
            self.alive.discard(line.split(FAILED)[1].split()[0])
        elif message.get("Event") == "user":
            self.events.append(message["Payload"])

    def _connect(self) -> bool:
        assert self._process.poll() is None, self._log.read_text()
        host, port = self._rpc_address.split(":")
        with suppress(ConnectionRefusedError):
            self._sock = socket.create_connection((host, int(port)))
            return True
        return False

    def _send(self, command: str, **params: object) -> None:
        self._sock.sendall(msgpack.packb({"Command": command, "Seq": 1}) + msgpack.packb(params))


class Serf:
    """A cluster of `size` serf agents that runs until `stack` is closed."""

    def __init__(self, stack: ExitStack, home: Path, size: int) -> None:
        self.name = f"serf {version().removeprefix('v')}"
        home.mkdir()
        ports = free_ports(2 * size)
        self._agents = [
            Agent(f"s{number}", ports[number], ports[size + number], home / f"s{number}.log")
            for number in range(size)
        ]
        self.ports, self._events = ports[:size], 0
        stack.callback(self._close)
        for agent in self._agents:
            self._start(agent)

    @property
    def pids(self) -> list[int]:
        return [agent.pid for agent in self._agents]

    def _close(self) -> None:
        for agent in self._agents:
            if agent.is_started:
                agent.kill()

    def kill_s(self, number: int) -> float:
        victim = self._agents[number % len(self._agents)]
        killed_s = time.monotonic()
        victim.kill()
        for agent in self._others(victim):
            agent.receive_until(partial(agent.considers_down, victim.name))
        took_s = time.monotonic() - killed_s
        self._start(victim)
        return took_s

    def publish_s(self, number: int) -> float:
        self._events += 1
        payload = b"%d" % self._events
        published_s = time.monotonic()
        self._agents[number % len(self._agents)].publish(payload)
        for agent in self._agents:
            agent.receive_until(partial(agent.events.__contains__, payload))
        return time.monotonic() - published_s

    def _start(self, agent: Agent) -> None:
        """Start an agent, and wait until all running agents see each other as alive."""
        running = [other for other in self._others(agent) if other.is_started]
        agent.start(running[0].address if running else None)
        running.append(agent)
        names = {one.name for one in running}
        for one in running:
            one.receive_until(partial(names.issubset, one.alive))

    def _others(self, agent: Agent) -> list[Agent]:
        return [other for other in self._agents if other is not agent]

"""One node of a local cluster: its data directory, its process, and the state derived from them."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, TypedDict

from ..client import Client
from ..system import daemon_registry
from .process import DetachedProcess

TOTAL_LOSS = 100
"""The packet loss, in percent, of a link that is completely cut."""

LEAF_PREFIX = "leaf"
"""Leaves are named leaf1, leaf2 and so on, and members n1, n2 and so on."""

FRONTENDS = ("redis", "redis_cluster", "http")
"""The optional client protocols that a node can serve, each on its own port. Each is an option of `peernode run`."""


class RouteFaults(NamedTuple):
    """The packet loss and delay injected into the traffic from one node to another."""

    loss: int = 0
    """The percentage of packets dropped; 100 cuts the link."""
    late_ms: int = 0


class NodeView(TypedDict):
    """A node as shown by `cluster status`. `state` is running, paused, dead or stopped.

    `redis`, `redis_cluster` and `http` are the addresses of those frontends, or None if disabled. `faults` has the
    faults injected into inbound traffic, by sender: `{"n1": {"loss": 100, "late_ms": 0}}`. Nothing answers at the
    `address` of a node that is `behind_nat`.
    """

    name: str
    pid: int | None
    address: str
    redis: str | None
    redis_cluster: str | None
    http: str | None
    socket: str
    data_dir: str
    state: str
    faults: dict[str, dict[str, int]]
    behind_nat: bool


@dataclass(slots=True)
class SandboxNode:
    """A node of a local cluster.

    `process` is its most recently started process, even if that has died. It is None after a deliberate stop.
    """

    name: str
    data_dir: Path
    process: DetachedProcess | None = None
    address: str = ""
    ports: dict[str, int] = field(default_factory=dict)
    """The port of each enabled frontend, keyed by its name in `FRONTENDS`."""
    is_behind_nat: bool = False

    @property
    def is_leaf(self) -> bool:
        return self.name.startswith(LEAF_PREFIX)

    @property
    def private_host(self) -> str:
        """What the node advertises if it is behind NAT. It listens only on 127.0.0.1, so dials to it fail."""
        return f"127.0.1.{self.name.removeprefix('n')}"

    def address_of(self, frontend: str) -> str | None:
        return f"127.0.0.1:{self.ports[frontend]}" if frontend in self.ports else None

    @property
    def state(self) -> str:
        """One of running, paused, dead, stopped.

        A daemon that was stopped has removed its socket; a killed one cannot.
        """
        if self.process is None:
            return "stopped"
        if self.process.is_alive:
            return "paused" if self.process.is_paused else "running"
        return "dead" if self.socket.exists() else "stopped"

    @property
    def socket(self) -> Path:
        return daemon_registry.socket_path(self.data_dir)

    @property
    def log(self) -> Path:
        return self.data_dir / "daemon.log"

    @property
    def faults_file(self) -> Path:
        return self.data_dir / daemon_registry.SANDBOX_FILE

    @property
    def has_joined(self) -> bool:
        """Whether the node is already a cluster member, and so can start without a seed or a ticket."""
        return (self.data_dir / "chain.pem").exists()

    def connect(self, timeout_s: float = 5.0) -> Client:
        """Connect to the node. Raises NoDaemon."""
        return Client(self.socket, timeout_s=timeout_s, password=False)

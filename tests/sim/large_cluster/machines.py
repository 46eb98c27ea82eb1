"""Models machines, their processes and the network: latency, packet loss as seen through TCP, and failures.

A lost frame is retransmitted, and blocks all later frames on its connection. Several consecutive losses reset the
connection. Nothing crosses a partition, not even the close of a connection.

A slow reader is a process that reads its messages up to 2.5 s late while its timers keep running. A stalled process
does nothing until it resumes. In both cases the kernel still accepts connections and acknowledges data. The kernel
of a machine that is powered off or partitioned does not.
"""

from collections import deque
from dataclasses import dataclass
from itertools import count
from math import inf

from peernode.protocol.config import Config
from peernode.protocol.inputs import Input
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.node import Node
from peernode.protocol.types import LinkId

from ..cluster.fakes import Disk, FakeKeys

SLOW_READS_S = (0.5, 2.5)


@dataclass(frozen=True)
class Network:
    """The parameters of all connections. `latency_s` is the minimum and maximum one-way latency."""

    latency_s: tuple[float, float] = (0.0005, 0.003)
    loss: float = 0.0
    retransmit_s: float = 0.2
    """The initial TCP retransmission timeout, which doubles after each loss."""
    losses_max: int = 7
    """The number of consecutive losses that resets a connection."""
    exposes_acks: bool = True
    """Whether nodes can query their kernel for the TCP acknowledgement state, as on Linux."""


class Machine:
    """A simulated machine, whose disk persists across process restarts. `boots` counts the process starts."""

    def __init__(self, name: str, keys: FakeKeys, address: str, mesh_max: int) -> None:
        self.name, self.keys, self.address = name, keys, address
        self.config = Config(name, address, mesh_max=mesh_max)
        self.disk = Disk()
        self.node: Node | None = None
        self.seeds: tuple[str, ...] = ()
        self.boots = self.run = self.side = self.wall_offset_ms = 0
        self.has_power, self.reads_late, self.is_stalled = True, False, False
        self.queued_inputs: list[Input] = []
        self.endpoints: dict[LinkId, Endpoint] = {}
        self.arriving: dict[float, list[Endpoint]] = {}
        """Maps each arrival time to the remote endpoints whose messages reach this machine at that time."""
        self.link_ids = count(1)
        self.tick_due_s = float("inf")
        self.sent_bytes = self.received = 0


class Endpoint:
    """One end of a connection. `mail` holds the messages in flight to the other end, oldest first.

    `acked_s` is the time of the latest TCP acknowledgement. `ack_due_s` is when all sent data will be acknowledged.
    """

    __slots__ = ("ack_due_s", "acked_s", "far", "link", "machine", "mail", "ready_s")

    def __init__(self, machine: Machine) -> None:
        self.machine, self.link = machine, LinkId(next(machine.link_ids))
        self.mail: deque[tuple[float, list[bytes]]] = deque()
        self.ready_s = self.acked_s = self.ack_due_s = 0.0
        self.far: Endpoint | None = None

    @property
    def is_cut(self) -> bool:
        """Whether the remote machine is unreachable, because it is powered off or partitioned."""
        assert self.far is not None
        remote = self.far.machine
        return not remote.has_power or remote.side != self.machine.side

    def record_sent(self, now_s: float, arrives_s: float) -> None:
        """Record when sent data will be acknowledged: in order, whether or not the remote process reads it."""
        if self.ack_due_s <= now_s:
            self.acked_s = self.ack_due_s
        self.ack_due_s = max(self.ack_due_s, inf if self.is_cut else arrives_s)

    def acks(self, now_s: float) -> TcpAckState:
        if self.ack_due_s <= now_s:
            return TcpAckState(now_s - self.ack_due_s, 0)
        return TcpAckState(now_s - self.acked_s, 1)

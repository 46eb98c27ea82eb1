"""A discrete-event simulation around `peernode.protocol.commit`: nodes with disks, a faulty network, and clients.

The seed determines the whole run: the numbers of nodes, voters and keyspaces, the client requests, and every fault.
Faults stop after `FAULTS_S`, clients continue for a while, and then the system must become quiescent. The
invariants are in checks.py.
"""

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random

from peernode.protocol.config import Config
from peernode.protocol.types import NodeId

from .checks import InvariantChecker
from .clients import Client, Workload
from .faults import FaultInjector
from .liveness import LivenessChecker
from .network import Network
from .peers import Peer
from .reconfiguration import VoterChanges

FAULTS_S = 8.0
WORK_S = 10.0
END_S = 80.0

TraceSink = Callable[[str], None]


class Model:
    """One run of the commit simulation. `trace_sink`, if given, receives a line of text for each event."""

    def __init__(self, seed: int, trace_sink: TraceSink | None = None) -> None:
        self.seed, self._trace_sink = seed, trace_sink
        self.random = random = Random(f"commit/{seed}")
        self.now = 0.0
        self.faults_on, self.faults_end_s = True, FAULTS_S
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._tick_due_s: dict[int, float] = {}
        # The recorded seeds depend on these delays. The simulators of whole nodes use their defaults.
        self.config = Config("n", "n:1", busy_outcome_delay_s=0.003, record_deletion_delay_s=0.0)
        self.full_disk_probability = random.choice([0.0, 0.0, 0.0, 0.01])
        self.workload = Workload(random)
        self.network = Network(self, random)
        self.liveness = LivenessChecker(self)
        ids = [NodeId(bytes([index + 1]) * 32) for index in range(random.choice([1, 2, 3, 3, 3, 4, 5, 5]))]
        self.voters = _pick_voters(random, ids)
        self.faults = FaultInjector(self, random, 0.5, FAULTS_S)
        self.peers: list[Peer] = []
        for index in range(len(ids)):
            self.peers.append(Peer(self, index))
        self.first_voters = {
            keyspace: tuple(self.peer_of(node).voter for node in nodes)
            for keyspace, nodes in self.voters.items()
        }
        self.checks = InvariantChecker(self.first_voters)
        self.changes = VoterChanges(self, Random(f"voters/{seed}"), FAULTS_S)

    def run(self) -> None:
        """Run the simulation to its end. Raises `Violation` as soon as an invariant fails."""
        self._begin()
        while self._events and self._events[0][0] <= END_S:
            self.now, _, call = heappop(self._events)
            call()
        self.checks.check_final_state(self.peers)

    @property
    def is_traced(self) -> bool:
        return self._trace_sink is not None

    def trace(self, message: str) -> None:
        if self._trace_sink is not None:
            self._trace_sink(f"{self.now:8.4f} {message}")

    def trace_external(self, message: str) -> None:
        """Trace an event from outside the protocol, such as a fault. An asterisk highlights the line."""
        self.trace(f"* {message}")

    def peer_of(self, node: NodeId) -> Peer:
        return self.peers[self.index_of(node)]

    def index_of(self, node: NodeId) -> int:
        return node[0] - 1

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        self._count += 1
        heappush(self._events, (self.now + delay_s, self._count, call))

    def schedule_tick(self, peer: Peer) -> None:
        """Schedule a tick at the peer's next deadline, unless an earlier tick is already scheduled."""
        due_s = peer.commit.deadline_s
        if due_s >= self._tick_due_s.get(peer.index, float("inf")):
            return
        self._tick_due_s[peer.index] = due_s

        def tick() -> None:
            if self._tick_due_s.get(peer.index) == due_s:
                del self._tick_due_s[peer.index]
                peer.dispatch(lambda: peer.turn(peer.commit.tick))

        self.after(max(0.0, due_s - self.now), tick)

    def _begin(self) -> None:
        voters = {
            keyspace: " ".join(str(self.peer_of(node)) for node in nodes)
            for keyspace, nodes in self.voters.items()
        }
        self.trace_external(f"seed {self.seed}: {len(self.peers)} nodes, voters {voters}")
        for peer in self.peers:
            peer.boot()
            peer.alive_peers = {other.index for other in self.peers if other is not peer}
        for number in range(self.workload.clients):
            self.after(self.random.random(), Client(self, number, WORK_S).next)
        self.after(0.3, self.network.sync_random_pair)
        self.after(0.0, self.liveness.check)
        self.after(FAULTS_S, self._stop_faults)

    def _stop_faults(self) -> None:
        self.trace_external("the faults are over")
        self.faults_on = False
        self.liveness.restart_timer()
        self.faults.end()


def _pick_voters(random: Random, ids: list[NodeId]) -> dict[int, tuple[NodeId, ...]]:
    """Return random voter sets for one or two keyspaces."""
    return {
        keyspace: tuple(sorted(random.sample(ids, random.choice([n for n in (1, 3, 3, 5) if n <= len(ids)]))))
        for keyspace in range(1, 1 + random.choice([1, 1, 2]))
    }


def run(seed: int, trace_sink: TraceSink | None = None) -> Model:
    """Simulate one seed and return the finished model. Raises `Violation` if an invariant fails."""
    model = Model(seed, trace_sink)
    model.run()
    return model

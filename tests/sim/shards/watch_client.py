"""A client that mirrors the sharded keyspace through a watch, while replicas move and machines fail.

The watch, its tokens and the servers are the product's. Polls bypass the router, so that they can change replicas
more often than it would, and some of their responses are lost.
"""

from functools import partial
from random import Random

from msgspec.structs import replace

from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.features.sharding.replicas.local_replicas import ShardChanges
from peernode.protocol.features.sharding.watch.server import WatchServer
from peernode.protocol.features.sharding.watch.sharded_watch import ShardedWatch
from peernode.protocol.inputs import Input
from peernode.protocol.tokens.polls import PollResult, WatchPoll
from peernode.protocol.tokens.watch import TokenEncoder, decode_token

from ..cluster.checks import require
from .network import Machine
from .simulation import NAME, ShardCluster

CONVERGENCE_S = 30.0


class Process:
    """The watch server of one run of a machine."""

    def __init__(self, cluster: ShardCluster, machine: Machine, rng: Random) -> None:
        self.machine, self.node = machine, machine.node
        self.server = WatchServer(self, rng.randbytes(8), cluster.now_s)

    def dispatch(self, node_input: Input) -> None:
        self.machine.inbox.append(node_input)

    def version_of(self, entry: Entry) -> str:
        return ""


class WatchClient:
    """Applies the changes to `mirror`. `fault_rate` is the chance of a lost response or a reconnect."""

    def __init__(self, cluster: ShardCluster, seed: int = 0, fault_rate: float = 0) -> None:
        self._cluster, self._rng, self.fault_rate = cluster, Random(seed), fault_rate
        self._watch = ShardedWatch(cluster.placement, b"", {})
        self._tokens = TokenEncoder(cluster.definition.id, b"", [])
        self._processes: dict[Machine, Process] = {}
        self._polls: dict[int, tuple[Process, WatchPoll]] = {}
        self._retry_at_s = 0.0
        self.mirror: dict[bytes, bytes | None] = {}
        self.is_paused = False
        cluster.observers.append(self)

    def check(self) -> None:
        """Require that the mirror becomes equal to the replicas, which must have converged."""
        cluster, self.fault_rate, self.is_paused = self._cluster, 0, False
        deadline_s = cluster.now_s + CONVERGENCE_S
        while wrong := sorted({key for key, _ in self.mirror.items() ^ self._stored().items()}):
            require(cluster.now_s < deadline_s, f"watch: the client has missed changes of {wrong}")
            cluster.advance(1)

    def on_stored(self, machine: Machine, stage: Stage) -> None:
        pass

    def on_turn(self, machine: Machine, effects: list[Effect]) -> None:
        server = self._process_of(machine).server
        server.tick(self._cluster.now_s)
        for effect in effects:
            if isinstance(effect, ShardChanges) and (
                replica := self._cluster.ready(machine, effect.shard[1])
            ):
                server.on_changes(replica)
        if not self.is_paused:
            self._receive()
            self._send_polls()

    def _receive(self) -> None:
        if (update := self._watch.peek()) is None:
            return
        self._watch.advance(update)
        self._cluster.checks.counts.update(
            {"watched changes": len(update.changes), "resyncs": update.is_resync}
        )
        if update.is_resync:
            self.mirror.clear()
        for change in update.changes:
            self.mirror[change.key] = change.value
            if change.kind != "put":
                del self.mirror[change.key]
        if self._rng.random() < self.fault_rate:
            resumed = decode_token(self._tokens.encode(self._watch.positions))
            self._watch, self._polls = ShardedWatch(self._cluster.placement, b"", resumed.positions), {}

    def _send_polls(self) -> None:
        cluster, watch = self._cluster, self._watch
        for shard, (process, poll) in self._polls.items():
            if process.machine.node is not process.node:
                watch.on_failure(shard, poll)
        if cluster.now_s >= self._retry_at_s:
            self._retry_at_s = cluster.now_s + 1
            watch.retry_failed()
        for shard, poll in watch.take_polls():
            if not (ready := [it for it in cluster.machines if cluster.ready(it, shard)]):
                watch.on_failure(shard, poll)
                continue
            previous = self._polls[shard][0].machine if shard in self._polls else None
            machine = previous if previous in ready else self._rng.choice(ready)
            process = self._process_of(machine)
            if poll.mode != "close":
                self._polls[shard] = (process, poll)
            process.server.serve(
                cluster.ready(machine, shard), poll, partial(self._on_outcome, machine, shard, poll)
            )

    def _on_outcome(self, machine: Machine, shard: int, poll: WatchPoll, outcome: object) -> None:
        if isinstance(outcome, PollResult) and self._rng.random() >= self.fault_rate:
            self._cluster.note(
                "poll",
                machine,
                shard,
                poll.mode,
                outcome.state,
                [(it.kind, it.key) for it in outcome.changes],
            )
            # The simulation writes some keys to every shard, which no client of a daemon can do.
            changes = [replace(it, key=b"%d/%b" % (shard, it.key)) for it in outcome.changes]
            self._watch.on_result(shard, poll, replace(outcome, changes=changes))
        else:
            self._watch.on_failure(shard, poll)

    def _process_of(self, machine: Machine) -> Process:
        if machine not in self._processes or self._processes[machine].node is not machine.node:
            self._processes[machine] = Process(self._cluster, machine, self._rng)
        return self._processes[machine]

    def _stored(self) -> dict[bytes, bytes | None]:
        cluster, stored = self._cluster, {}
        for shard in range(cluster.placement.shards):
            components = next(filter(None, (cluster.ready(it, shard) for it in cluster.machines))).components
            page = components.key_reader.scan(NAME, b"", None, 1000, components.replica.digests.swept_ms)
            stored |= {b"%d/%b" % (shard, it.key): it.value for it in page.items}
        return stored

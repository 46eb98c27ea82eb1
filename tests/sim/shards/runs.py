"""Random schedules. A seed chooses the size of the cluster, the kinds of faults, and every event."""

from collections import Counter
from random import Random

from peernode.protocol.core.rows import ReplicaRow
from peernode.protocol.features.sharding.replicas.messages import Handoff, HandoffDone, ShardStatus
from peernode.protocol.membership.tags import ChangeTags
from peernode.protocol.replica.messages import Batch, Chunk, Pull

from ..cluster.fakes import Disk
from .clients import RoutedClients
from .network import Machine
from .simulation import ShardCluster, Table, ignore

SIZES = (("ab", 1), ("abx", 1), ("abc", 1), ("abc", 2), ("abc", 2), ("abcx", 2), ("abcd", 2), ("abcd", 3))
"""The machines of a cluster, and the number of replicas of each shard."""
STEPS = 44
FAULT_WEIGHTS = {
    "partition": 3, "unlink": 2, "hold": 4, "crash": 2, "restart": 2, "stall": 2, "fail": 2, "fail_table": 1,
    "wipe": 0.5, "backup": 1.5, "copy": 0.5, "believe": 3, "retag": 0.5, "skew": 1, "shed": 2,
}  # fmt: skip


class RandomRun:
    """One random schedule. Of ten seeds, three also run the planner, and one checks takeovers without faults."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._rng = rng = Random(f"shards {seed}")
        self.cluster = ShardCluster(*rng.choice(SIZES), shards=rng.choice((1, 1, 2)), seed=seed)
        self._weights = {name: weight * rng.choice((0, 1, 2)) for name, weight in FAULT_WEIGHTS.items()}
        self._weights |= {"assign": 7, "heal": 3}
        if seed % 10 < 3:
            self.cluster.has_planner, self._weights["believe"] = True, 0
        self._clients = RoutedClients(self.cluster)
        self._backups: dict[Machine, Disk] = {}

    def play(self) -> Counter[str]:
        """Run the schedule, and return counts of what happened. Raises `Violation` if an invariant does not hold."""
        cluster = self.cluster
        cluster.start()
        cluster.jitter = self._rng.choice((0, 0.2, 0.5))
        if self._seed % 10 == 9:
            self._play_takeovers()
        else:
            self._play_faults()
        cluster.heal()
        cluster.jitter = 0
        for machine in cluster.eligible:
            cluster.handle(machine, ChangeTags(ignore, machine.config.tags))
        cluster.settle(*self._table(cluster.eligible))
        self._clients.check_scan()
        deleted = [it for it in cluster.checks.facts.values() if it.deleted_on]
        cluster.checks.counts.update("exempt deletes" if it.may_return else "deletes" for it in deleted)
        return cluster.checks.counts

    def _play_takeovers(self) -> None:
        cluster, rng = self.cluster, self._rng
        cluster.advance(3)
        for step in range(STEPS // 2):
            cluster.begin_step()
            if step % 5 == 0:
                cluster.assign(rng.choice(cluster.machines), self._table(cluster.eligible))
            for _ in range(8):
                cluster.run_round()
                if rng.random() < 0.3:
                    cluster.update_at_primaries()
            cluster.drain()

    def _play_faults(self) -> None:
        cluster, rng = self.cluster, self._rng
        for _ in range(STEPS):
            for action in rng.sample((self._request, self._request, self._fault), rng.randint(1, 2)):
                for _ in range(rng.randrange(5)):  # so that the action interrupts an exchange of messages
                    cluster.run_round()
                action()
            cluster.drain()
            cluster.begin_step()

    def _table(self, machines: list[Machine]) -> Table:
        placement = self.cluster.placement
        return [self._rng.sample(machines, placement.replicas) for _ in range(placement.shards)]

    def _request(self) -> None:
        cluster, rng = self.cluster, self._rng
        shard, acks = rng.randrange(cluster.placement.shards), rng.randrange(cluster.placement.replicas)
        if not (holders := [it for it in cluster.machines if cluster.replica(it, shard)]):
            return
        machine = rng.choice(holders)
        replica = cluster.ready(machine, shard)
        facts = [it for it in cluster.checks.facts.values() if replica and it.is_on(replica.components.store)]
        match rng.choice(
            (
                "put",
                "put",
                "field",
                "increment",
                "overwrite",
                "delete",
                "delete",
                "touch",
                "read",
                "route",
                "route",
            )
        ):
            case "route":
                for fact in list(self._clients.written)[-2:]:
                    self._clients.read_back(fact)
                self._clients.put(rng.choice([it for it in cluster.machines if it.node]), shard)
            case "delete" if facts:
                cluster.delete(machine, rng.choice(facts), acks)
            case "touch" if facts:
                cluster.touch(machine, rng.choice(facts))
            case "read" if facts:
                cluster.read_twice(machine, rng.choice(holders), rng.choice(facts))
            case "field":
                cluster.add_field(machine, shard)
            case "increment":
                cluster.increment(machine, shard)
            case "overwrite":
                cluster.overwrite(machine, shard, rng.choice((None, 1500)))
            case _:
                cluster.put(machine, shard, acks)

    def _fault(self) -> None:
        cluster, rng = self.cluster, self._rng
        (name,) = rng.choices(list(self._weights), list(self._weights.values()))
        machine, other, *rest = rng.sample(cluster.machines, len(cluster.machines))
        cluster.note("fault", name, machine, other)
        cluster.boot(machine)
        match name:
            case "assign":
                cluster.assign(machine, self._table(cluster.machines))
            case "believe":
                cluster.believe(machine, *self._table(cluster.machines))
            case "heal":
                cluster.heal()
            case "partition":
                split = rng.randint(0, len(rest))
                for one in (machine, *rest[:split]):
                    cluster.cut(one, other, *rest[split:])
            case "unlink":
                cluster.unlink(machine, other)
            case "shed":
                cluster.shed(machine)
            case "hold":
                cluster.hold(
                    machine, other, rng.choice((Batch, Chunk, Pull, Handoff, HandoffDone, ShardStatus))
                )
            case "retag":
                cluster.handle(machine, ChangeTags(ignore, (("zone", "us"),)))
            case _:
                self._machine_fault(name, machine)

    def _machine_fault(self, name: str, machine: Machine) -> None:
        cluster, rng = self.cluster, self._rng
        match name:
            case "stall":
                machine.disk_stalled_until_s = cluster.now_s + rng.uniform(0.1, 4)
            case "fail":
                machine.fails_commit = lambda _: rng.random() < 0.3
            case "fail_table":
                machine.fails_commit = lambda stage: (
                    ReplicaRow in map(type, stage.rows) and rng.random() < 0.7
                )
            case "backup" if machine not in self._backups:
                self._backups[machine] = machine.disk.copy()
            case "backup" | "wipe":
                cluster.replace_disk(machine, self._backups.pop(machine) if name == "backup" else None)
            case "copy":
                cluster.crash(machine)
                machine.location = rng.randbytes(4)
            case "skew" if len(cluster.machines) > 2 and not any(it.skew_ms for it in cluster.machines):
                cluster.crash(machine)
                machine.skew_ms = rng.choice((-600_000, -3000, 3000, 600_000))
            case _:
                cluster.crash(machine)
        if name != "crash":
            cluster.boot(machine)

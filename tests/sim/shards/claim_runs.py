"""Random schedules in which nodes lose or lack data while clients ask for their claims."""

from collections import Counter
from random import Random

from peernode.protocol.replica.messages import Batch, Chunk

from ..cluster.fakes import Disk
from .claim_cluster import ClaimCluster
from .claims import DETECTION_S, NEWS_S
from .network import Machine
from .questions import WaitingClient
from .simulation import OUTSIDER
from .truth import ROOT, is_whole

SIZES = (
    ("a", 1, "bc"),
    ("ab", 1, ""),
    ("ab", 2, "cx"),
    ("abx", 2, ""),
    ("abc", 2, ""),
    ("abc", 3, ""),
    ("abcx", 2, ""),
)
"""The first members, the number of replicas of each shard, and the members that join later."""
STEPS = 30
FAULT_WEIGHTS = {
    "cut": 3, "isolate": 1, "slow": 3, "hold": 1, "crash": 2, "restart": 2, "full": 2, "assign": 1, "corrupt": 1,
    "wipe": 1, "replace": 1, "restore": 1.5, "roll_back": 1, "restore_all": 0.5, "shed": 1, "unlink": 1,
}  # fmt: skip


class ClaimRun:
    """One random schedule. At one point the faults stay as they are until every node must have heard of them."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = Random(f"claims {seed}")
        names, replicas, joiners = rng.choice(SIZES)
        self.cluster = ClaimCluster(names, replicas, rng.choice((1, 1, 2)), seed, joiners)
        self._weights = {name: weight * rng.choice((0, 1, 2)) for name, weight in FAULT_WEIGHTS.items()}
        self._weights |= {"heal": 3, "back_up": 2}
        self._clients: dict[Machine, WaitingClient] = {}
        self._backups: dict[Machine, Disk] = {}

    def play(self) -> Counter[str]:
        """Run the schedule, and return counts of what happened. Raises `Violation` if a claim is wrong."""
        cluster, rng = self.cluster, self._rng
        cluster.start()
        cluster.advance(3)
        self._back_up()
        cluster.jitter = rng.choice((0, 0.2, 0.5))
        join_step, calm_step = rng.randrange(4, STEPS // 2), rng.randrange(4, STEPS)
        for step in range(STEPS):
            if step == join_step:
                cluster.join()
            self._step(has_faults=step > 2 and len(cluster.machines) > 1)
            if step == calm_step:
                self._step(has_faults=False)
                cluster.advance(1 + rng.choice((NEWS_S, NEWS_S, NEWS_S, DETECTION_S)))
        cluster.jitter = 0
        cluster.settle_claims()
        cluster.write_continuously(6)
        return cluster.checks.counts

    def _step(self, *, has_faults: bool) -> None:
        cluster, rng = self.cluster, self._rng
        for action in rng.sample((self._write, self._write, self._ask, self._fault), 2):
            for _ in range(rng.randrange(5)):  # so that the action interrupts an exchange of messages
                cluster.run_round()
            if action == self._fault and has_faults:
                action()
            elif action != self._fault and cluster.running():
                action(rng.choice(cluster.running()))
        cluster.drain()
        cluster.begin_step()

    def _write(self, machine: Machine) -> None:
        cluster, store = self.cluster, self._rng.choice(self.cluster.truth.stores)
        if cluster.serving(machine, store) and (store == ROOT or self._rng.random() < 0.5):
            cluster.write(machine, store)
        else:
            self._clients.setdefault(machine, WaitingClient(cluster, machine)).put(store)

    def _ask(self, machine: Machine) -> None:
        self.cluster.ask(machine)
        for client in self._clients.values():
            client.wait()

    def _fault(self) -> None:
        cluster, rng = self.cluster, self._rng
        (name,) = rng.choices(list(self._weights), list(self._weights.values()))
        machine, other, *rest = rng.sample(cluster.machines, len(cluster.machines))
        cluster.note("fault", name, machine, other)
        cluster.boot(machine)
        match name:
            case "heal":
                cluster.heal()
            case "cut" | "isolate":
                cluster.cut(machine, other, *(rest if name == "isolate" else ()))
            case "slow":
                cluster.slow_down(machine, other, *rest[: rng.randint(0, len(rest))])
            case "hold":
                for item_type in (Batch, Chunk):
                    cluster.hold(other, machine, item_type)
            case "shed":
                cluster.on_change()
                cluster.shed(machine)
            case "unlink":
                cluster.on_change()
                cluster.unlink(machine, other)
            case "full":
                cluster.fill_disk(machine)
            case "assign":
                self._assign(machine)
            case "corrupt":
                self._corrupt(machine)
            case "back_up":
                self._back_up()
            case "crash" | "restart":
                cluster.crash(machine)
            case _:
                self._replace_disk(name, machine)
        if name != "crash":
            cluster.boot(machine)

    def _assign(self, machine: Machine) -> None:
        cluster, placement = self.cluster, self.cluster.placement
        eligible = [it for it in cluster.machines if it.name != OUTSIDER]
        cluster.on_change()
        cluster.assign(
            machine, [self._rng.sample(eligible, placement.replicas) for _ in range(placement.shards)]
        )

    def _corrupt(self, machine: Machine) -> None:
        truth = self.cluster.truth
        store = self._rng.choice(truth.stores)
        disk = truth.disk_of(machine, store)
        if disk and is_whole(disk) and not truth.damaged and (keys := sorted(truth.keys_on(disk, store))):
            self.cluster.corrupt(machine, store, self._rng.choice(keys))

    def _back_up(self) -> None:
        if all(is_whole(it.disk) for it in self.cluster.machines):
            self._backups = {it: it.disk.copy() for it in self.cluster.machines}

    def _replace_disk(self, name: str, machine: Machine) -> None:
        """Destroy a disk, unless it has the last copy of a store, which only an operator could declare lost."""
        cluster, backups = self.cluster, self._backups
        if name == "restore_all" and len(backups) == len(cluster.machines):
            for one, backup in backups.items():
                cluster.restore(one, backup)
            for one in backups:
                cluster.boot(one)
        elif not all(cluster.truth.whole_copies(it).keys() - {machine} for it in cluster.truth.stores):
            return
        elif name == "wipe":
            cluster.restore(machine, None)
        elif name == "replace" and machine not in cluster.predecessors:
            backups.pop(machine, None)
            cluster.replace_member(machine)
        elif name in ("restore", "roll_back") and machine in backups:
            cluster.restore(machine, backups[machine], is_recognizable=name == "restore")

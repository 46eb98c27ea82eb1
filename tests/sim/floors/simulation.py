"""`FloorSwarm`: the cluster simulation with keyspaces whose floors move every second, while members stay away longer.

A layout has a letter for each node: `v` is a voter, `w` a voting witness, and `n` does not vote at first. Besides the
invariants in history.py, these hold once the faults have stopped:

- Q5: every full replica holds exactly the values that the clients have left.
- Q6: few tombstones and no idle locks remain on any node.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from peernode.protocol.commit.request_types import ReadSnapshot
from peernode.protocol.inputs import CreateKeyspace, LinkUp, QuorumRead, SetVoters
from peernode.protocol.membership.table import MemberState
from peernode.protocol.outcomes import KeyspaceCreated

from ..cluster import faults
from ..cluster.checks import InvariantChecker, Violation, require
from ..cluster.hosts import Plan
from ..cluster.simulation import Swarm
from .history import DATA, LOCKS, Clients

LAYOUTS = ("v v v", "v v v n", "v v w n", "v v v n n", "v v w")
TOMBSTONES_LEFT_MAX = 4


@dataclass(frozen=True)
class FloorPlan(Plan):
    witnesses: tuple[str, ...] = ()

    def config_of(self, name, address):
        return replace(super().config_of(name, address), is_witness=name in self.witnesses)


class PurgingChecker(InvariantChecker):
    """Leaves it to the clients' oracle to say which entries a node must hold."""

    def check_coverage(self):
        pass

    def _keeps_timestamp(self, entry):
        return True  # a witness rewrites changes of voters


class FloorSwarm(Swarm):
    def __init__(self, seed, layout=None, **changes):
        self.roles = {f"n{n}": it for n, it in enumerate((layout or LAYOUTS[seed % len(LAYOUTS)]).split(), 1)}
        settings = {
            "faults_s": 21.0,
            "tombstones_kept": 4,
            "tombstone_age_s": 1.5,
            "jump_ms": 300,
            "sync_rows_max": 16,
        }
        witnesses = tuple(name for name, role in self.roles.items() if role == "w")
        plan = FloorPlan(
            len(self.roles),
            steps_max=2_000_000,
            witnesses=witnesses,
            **settings | changes,
        )
        super().__init__(seed, plan)
        self.checks, self.clients = PurgingChecker(self.hosts), Clients(self)
        self.full = [host for name, host in self.hosts.items() if name not in witnesses]
        self._restored = set()
        for host in self.hosts.values():
            host.data_dir_id = b"original"

    def form(self, policy="coordinated"):
        self.start()
        self.until(self._are_all_alive, 10.0, "the cluster does not form")
        self.advance(2.0)
        voters, outcomes = tuple(name for name, role in self.roles.items() if role != "n"), []
        self.handle(self.full[0], CreateKeyspace(outcomes.append, DATA, policy, voters))
        self.handle(self.full[0], CreateKeyspace(outcomes.append, LOCKS, "coordinated", voters))
        self.until(lambda: len(outcomes) == 2, 10.0, "the keyspaces are not created")
        self.advance(1.5)
        require([type(it) for it in outcomes] == [KeyspaceCreated] * 2, f"no keyspaces: {outcomes}")
        self.data, self.locks = (
            self.full[0].node.components.keyspaces.resolve(it).id for it in (DATA, LOCKS)
        )
        return self

    def _are_all_alive(self):
        pairs = ((one, other) for one in self.hosts for other in self.hosts if one != other)
        return all(self.views.state(*it) is MemberState.ALIVE for it in pairs)

    def run(self):
        try:
            self.form("primary" if self.seed % 3 == 2 else "coordinated")
            self._schedule()
            self._run_until(self.plan.faults_s)
            self.settle()
        except AssertionError as error:
            raise Violation(
                f"{error}\nreplay: python -m tests.sim.floors --first {self.seed} --seeds 1"
            ) from error

    def _schedule(self):
        faults.repeat(self, 0.09, lambda _: self.clients.act(self.rng.choice(self.full), self.rng))
        faults.repeat(self, 0.4, lambda _: self._lock())
        faults.repeat(self, 7.0, lambda _: self._stay_away(faults.random_host(self)))
        faults.repeat(self, 9.0, lambda _: self._change_voters())
        faults.repeat(self, 8.0, lambda _: self._restore(self.rng.choice(self.full)))
        for fault in (faults.crash_node, faults.pause_node, faults.partition_pair, faults.fill_disk):
            faults.repeat(self, 14.0, fault)
        faults.repeat(self, 3.0, faults.lose_link)
        faults.repeat(self, 6.0, faults.jump_clock)

    def _lock(self):
        name, delay_s = b"lock %d" % self.rng.randrange(6), self.rng.choice([0, 0, 0, self.rng.uniform(0, 9)])
        self.clients.acquire(self.rng.choice(self.full), name, delay_s, releases=self.rng.random() < 0.85)

    def paths_of(self, *hosts):
        names = {it.name for it in hosts}
        return [(a, b) for a in self.hosts for b in self.hosts if (a in names) != (b in names)]

    def _stay_away(self, host):
        """Stop or isolate a node for longer than tombstones are kept. It may then meet only one member at first."""
        away_s, paths = self.rng.uniform(3.0, 9.0), self.paths_of(host)
        first = faults.random_host(self).name
        self.block(*paths)
        if self.rng.random() < 0.5 and host.node is not None:
            self.crash(host)
        self.at(away_s, lambda: (self.unblock(*(it for it in paths if first in it)), self.boot(host)))
        self.at(away_s + self.rng.uniform(0.0, 3.0), lambda: self.unblock(*paths))

    def _change_voters(self):
        witnesses = [it for it in self.plan.witnesses if len(self.full) < 3 or self.rng.random() < 0.7]
        voters = [*witnesses, *(it.name for it in self.rng.sample(self.full, 3 - len(witnesses)))]
        self.handle(self.rng.choice(self.full), SetVoters(lambda _: None, DATA, tuple(voters)))

    def _restore(self, host):
        """Start one node of the run from its last backup. With two, a majority of the voters could be lost."""
        old, host.backup = host.backup, host.disk.copy()
        if old is not None and host.node is not None and not self._restored:
            self._restored.add(host.name)
            self.crash(host)
            host.disk, host.data_dir_id = old, b"restored"
            self.checks.restored(host)
            self.watchers.on_disk_rollback(host)
            self.stats["restores"] += 1
            self.at(self.rng.uniform(0.05, 2.0), lambda: self.boot(host))

    def handle(self, host, *inputs):
        super().handle(host, *(self._with_role(it) if isinstance(it, LinkUp) else it for it in inputs))

    def _with_role(self, up):
        is_witness = self.by_id[up.established.peer].name in self.plan.witnesses
        return replace(up, established=replace(up.established, is_witness=is_witness))

    def values_on(self, host, keyspace=None):
        entries = host.disk.entries.items()
        return {
            key: it.value for (of, key), it in entries if of == (keyspace or self.data) and key and it.value
        }

    def tombstones_on(self, host):
        return sum(
            it.value is None and it.keyspace in (self.data, self.locks) for it in host.disk.entries.values()
        )

    def heal(self):
        self.clear_faults()
        self.until(self._are_all_alive, 20.0, "the cluster does not heal")
        self.advance(7.0)

    def settle(self):
        """End the faults, read every key once more, and check the history and the replicas."""
        self.heal()
        for key in sorted({it.key for it in self.clients.writes}):
            self.clients.read(self.rng.choice(self.full), key)
        outcomes = []
        self.handle(
            self.full[0], QuorumRead(outcomes.append, tuple((DATA, it.receipt) for it in self.clients.writes))
        )
        self.advance(1.0)
        require(outcomes and isinstance(outcomes[0], ReadSnapshot), f"the voters do not recover: {outcomes}")
        receipts = {key: it.timestamp for (_, key), it in outcomes[0].values.items() if it.value}
        self.stats["commits"] += len(receipts)
        self.require_values(self.clients.judge(receipts))
        self.until(self._is_tidy, 20.0, "Q6: tombstones or idle locks do not go")

    def require_values(self, expected):
        for host in self.full:
            differing = sorted(set(self.values_on(host).items()) ^ set(expected.items()))
            require(not differing, f"Q5: {host.name} differs in {differing[:3]}")

    def _is_tidy(self):
        has_locks = any(self.values_on(it, self.locks) for it in self.full)
        return not has_locks and max(map(self.tombstones_on, self.hosts.values())) <= TOMBSTONES_LEFT_MAX

"""Simulation tests that an incremented counter never decreases on any node, and that all nodes converge."""

from collections.abc import Callable
from random import Random

import pytest

from peernode.protocol.inputs import Increment, SetExpiry
from peernode.protocol.kv.counters.layout import with_stored_sum
from peernode.protocol.node import Node
from peernode.protocol.outcomes import CountResult

from ..mutation import after_init, caught_by, mutants_of
from .checks import require
from .hosts import Host, Plan
from .scripted import ScriptedCluster
from .simulation import Swarm

INTERVAL_S = 0.05
FAR_MS = 1 << 50


class CounterClients:
    """Clients that increment one counter on all nodes, and periodically check that it has not decreased."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm, self._random = swarm, Random(f"counters {swarm.seed}")
        self._seen: dict[tuple[str, int], int] = {}
        self.requested = self.acknowledged = 0
        swarm.at(1.0, self._increment)

    def value_on(self, host: Host) -> int:
        """Return the counter's value on a host's disk, or 0 if the counter is absent."""
        assert host.node is not None
        entries = [it for it in host.disk.entries.values() if it.is_counter]
        return int(with_stored_sum(entries[0], host.disk).value) if entries else 0

    def _increment(self) -> None:
        for host in self._swarm.hosts.values():
            if host.node is None or host.is_paused:
                continue
            process, shown = (host.name, host.boot_count), self.value_on(host)
            before = self._seen.get(process, 0)
            require(shown >= before, f"K1: a counter goes back from {before} to {shown} on {host.name}")
            self._seen[process] = shown
            if self._swarm.now < self._swarm.plan.faults_s and self._random.random() < 0.3:
                self.requested += 1
                self._swarm.handle(host, Increment(self._on_response, "default", b"counter"))
                # Also change the counter's TTL, without ever letting it expire.
                if self._random.random() < 0.2 and shown:
                    ends_ms = self._random.choice((0, FAR_MS))
                    self._swarm.handle(host, SetExpiry(lambda _: None, "default", b"counter", ends_ms))
        self._swarm.at(INTERVAL_S, self._increment)

    def _on_response(self, outcome: object) -> None:
        self.acknowledged += isinstance(outcome, CountResult)


def plan(*, restores: bool) -> Plan:
    rare_s = 1e9
    return Plan(
        nodes=3,
        faults_s=15,
        quiet_s=10,
        writes_per_s=5,
        full_every_s=rare_s,
        restore_every_s=2 if restores else rare_s,
    )


def seed_runner(*, restores: bool) -> Callable[[int], None]:
    def run(seed: int) -> None:
        swarm = Swarm(seed, plan(restores=restores))
        counters = CounterClients(swarm)
        swarm.run()
        alive = [host for host in swarm.hosts.values() if host.node is not None]
        numbers = {counters.value_on(host) for host in alive}
        require(len(numbers) == 1, f"K2: the nodes show {numbers}")
        (number,) = numbers
        least = 0 if restores else counters.acknowledged
        require(
            least <= number <= counters.requested, f"K3: {number}, and {counters.acknowledged} were answered"
        )

    return run


@pytest.mark.long(except_for=["False"])
@pytest.mark.parametrize("restores", [False, True])
def test_acknowledged_increments_are_not_lost(restores: bool) -> None:
    """Increments survive crashes, partitions and pauses. A restored disk loses only unreplicated increments."""
    for seed in range(6):
        seed_runner(restores=restores)(seed)


def incremented_after_a_restore() -> None:
    """A node is restored from a backup that lacks its last increments, and counts on while it is isolated."""
    cluster = ScriptedCluster(2)
    CounterClients(cluster)
    a, _ = cluster.nodes
    cluster.increment(a, 1)
    cluster.advance(1)
    backup = a.disk.copy()
    cluster.increment(a, 5)
    cluster.advance(1)
    cluster.isolate(a)
    cluster.restore(a, backup)
    cluster.increment(a, 1)
    cluster.until(lambda: cluster.value(a) != b"1", 30, "the increment is not applied")
    cluster.heal()


@caught_by(incremented_after_a_restore, "K1")
def restart_reuses_counter_row(patch):
    """A node keeps its counter row across restarts. After a restore, it publishes an old sum as the newest."""

    def keep_writer_id(node):
        sums, node_id = node.components.counters._sums, node.queries.node_id
        sums._writer_id, sums._run_tag = node_id[:8], node_id[: len(sums._run_tag)]

    after_init(patch, Node, keep_writer_id)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """The counter decreases only with the mutant."""
    mutant.scenario()
    mutant.assert_caught()

"""Simulated daemons that start from a secret: a sample of seeds, directed scenarios, and a mutant for each rule."""

import shutil

import pytest
import trio

from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.lifecycle.formation import ClusterFormation
from peernode.protocol.lifecycle.known_peers import KnownPeers
from peernode.protocol.queries import NodeQueries

from .formation import Deployment, violation


async def formed(simulation, size):
    deployment = Deployment(simulation, size)
    for host in deployment.hosts:
        host.launch()
    assert await deployment.wait_for_one_cluster() < 4, "a pull from a forming node timed out"
    return deployment


async def two_pairs(simulation):
    """Start four nodes as two pairs that cannot reach each other."""
    deployment = Deployment(simulation, 4)
    deployment.partition(deployment.hosts[:2])
    for host in deployment.hosts:
        host.launch()
    await trio.sleep(5)
    deployment.check()
    simulation.network.heal()
    await deployment.wait_for_one_cluster()


async def first_lock_during_partition(simulation):
    """Cut off two of the three future voters, and request the first lock before they notice."""
    deployment = await formed(simulation, 5)
    await trio.sleep(1)
    hosts = sorted(deployment.hosts, key=lambda it: it.runtime.keys.node_id)
    deployment.partition(hosts[:2])
    await deployment.acquire(hosts[0])
    await trio.sleep(4)
    assert await deployment.acquire(hosts[-1]), "the majority grants no lock"


async def more_newcomers_than_expected(simulation):
    """Add four nodes with `--expect 2`, which reach each other sooner than they reach the existing cluster."""
    deployment = await formed(simulation, 2)
    await deployment.hosts[0].put(b"key", b"value")
    newcomers = [deployment.add_host() for _ in range(4)]
    deployment.partition(newcomers)
    for host in newcomers:
        host.launch()
    await trio.sleep(1.2)
    simulation.network.heal()
    assert await deployment.wait_for_one_cluster() < 3, "a pull from a forming node timed out"
    assert not any(it.runtime.node.has_formed_cluster for it in newcomers), "a second cluster"
    assert len({it.digest for it in deployment.hosts}) == 1


async def only_a_witness_keeps_its_volume(simulation):
    """Replace the only full member with an empty one, which must not declare the data to be complete."""
    deployment = Deployment(simulation, 2)
    full, witness = deployment.hosts
    witness.is_witness = True
    for host in deployment.hosts:
        host.launch()
    await deployment.wait_for_one_cluster()
    await full.kill()
    shutil.rmtree(full.directory)
    full.launch()
    await trio.sleep(5)
    assert full.is_forming, "a second cluster"


async def all_addresses_change(simulation):
    """Restart all nodes at new addresses, as two pairs that meet only later."""
    deployment = await formed(simulation, 4)
    for host in deployment.hosts:
        await host.kill()
        host.ip = host.ip.replace("10.0.0.", "10.0.1.")
    deployment.partition(deployment.hosts[:2])
    for host in deployment.hosts:
        host.launch()
    await trio.sleep(3)
    simulation.network.heal()
    await deployment.wait_for_one_cluster()


on_resolved = KnownPeers._on_resolved


def resolve_only_while_forming(self, turn, resolved):
    if self._first_sync.is_forming:
        on_resolved(self, turn, resolved)


MUTANTS = [
    (two_pairs, ClusterFormation, "_is_complete", lambda self, _: self._alive_peers(), "a cluster of only"),
    (first_lock_during_partition, NodeQueries, "is_known_to_every_majority", lambda *_: True, "two holders"),
    (more_newcomers_than_expected, KnownPeers, "has_tried_all_seeds", True, "a second cluster"),
    (more_newcomers_than_expected, SyncReceiver, "set_suspended", lambda *_, **__: None, "timed out"),
    (
        only_a_witness_keeps_its_volume,
        ClusterFormation,
        "_existing_members",
        lambda _: [],
        "a second cluster",
    ),
    (all_addresses_change, KnownPeers, "_on_resolved", resolve_only_while_forming, "one cluster"),
]


@pytest.mark.parametrize("seed", [0])
def test_starts_under_faults_give_one_cluster(seed):
    """Partitions and crashes during the start lead neither to two clusters nor to two holders of a lock."""
    assert violation(seed) == ""


@pytest.mark.parametrize("scenario", dict.fromkeys(it[0] for it in MUTANTS))
def test_scenario(scenario):
    """Each directed scenario passes."""
    assert violation(0, scenario) == ""


@pytest.mark.parametrize("mutant", MUTANTS, ids=[it[2] for it in MUTANTS])
def test_mutant_is_caught(monkeypatch, mutant):
    """Each rule is necessary: its scenario fails without it."""
    scenario, *patch, message = mutant
    monkeypatch.setattr(*patch)
    assert message in violation(0, scenario)


def test_slow_and_failing_name_lookups():
    """Nodes form a cluster although each lookup takes six seconds, and the log names a seed that does not exist."""

    async def scenario(simulation):
        deployment = Deployment(simulation, 2)
        first, second = deployment.hosts
        first.seeds = ("typo.test:7755",)
        first.launch()
        await simulation.until(
            lambda: "seed typo.test:7755: cannot resolve" in first.log.getvalue(), "the warning"
        )
        deployment.resolver.delay_s = 6
        second.launch()
        await deployment.wait_for_one_cluster()

    assert violation(0, scenario) == ""

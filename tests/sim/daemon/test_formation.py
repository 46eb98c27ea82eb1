"""Simulated daemons that start from a secret: a sample of seeds, directed scenarios, and a mutant for each rule."""

import shutil
from functools import cache

import pytest
import trio

from peernode.protocol.antientropy.receiver import SyncReceiver
from peernode.protocol.lifecycle.formation import ClusterFormation
from peernode.protocol.lifecycle.known_peers import KnownPeers
from peernode.protocol.queries import NodeQueries

from ..mutation import Scenario, caught_by, mutants_of, noop, scripts_of, wrap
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


@cache
def simulated(scenario) -> Scenario:
    def run():
        assert not (message := violation(0, scenario)), message

    run.__name__ = scenario.__name__
    return run


@caught_by(simulated(two_pairs), "failed: a cluster of only")
def forms_with_any_peer(patch):
    """A cluster forms as soon as two nodes have met."""
    patch.setattr(ClusterFormation, "_is_complete", lambda self, _: self._alive_peers())


@caught_by(simulated(first_lock_during_partition), "failed: two holders")
def uses_keyspace_known_to_minority(patch):
    """A new keyspace is used before every majority knows its definition."""
    patch.setattr(NodeQueries, "is_known_to_every_majority", lambda *_: True)


@caught_by(simulated(more_newcomers_than_expected), "failed: a second cluster")
def forms_before_trying_all_seeds(patch):
    """Enough newcomers form a cluster without looking for an existing one."""
    patch.setattr(KnownPeers, "has_tried_all_seeds", True)


@caught_by(simulated(more_newcomers_than_expected), "failed: .*timed out")
def pulls_from_forming_node(patch):
    """A node pulls from a peer that is still forming, and cannot respond."""
    patch.setattr(SyncReceiver, "set_suspended", noop)


@caught_by(simulated(only_a_witness_keeps_its_volume), "failed: a second cluster")
def forms_beside_existing_member(patch):
    """A node forms a cluster although a peer already belongs to one."""
    patch.setattr(ClusterFormation, "_existing_members", lambda _: [])


@caught_by(simulated(all_addresses_change), "failed: .*one cluster")
def resolves_seeds_only_while_forming(patch):
    """A member ignores the new addresses of its seeds."""

    def on_resolved(original, self, turn, resolved):
        if self._first_sync.is_forming:
            original(self, turn, resolved)

    wrap(patch, KnownPeers, "_on_resolved", on_resolved)


@pytest.mark.parametrize("seed", [0])
def test_starts_under_faults_give_one_cluster(seed):
    """Partitions and crashes during the start lead neither to two clusters nor to two holders of a lock."""
    assert violation(seed) == ""


@pytest.mark.parametrize("scenario", scripts_of(mutants_of(__name__)))
def test_scenario(scenario):
    """Each directed scenario passes."""
    scenario()


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each rule is necessary: its scenario fails without it."""
    mutant.assert_caught()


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

"""Random schedules of a sharded keyspace, and scripted ones whose outcome the invariants do not describe."""

import pytest

from peernode.protocol.core.rows import MetaRow, ReplicaRow
from peernode.protocol.features.sharding.placement.planner import Rebalance
from peernode.protocol.inputs import DropKeyspace, WaitForReplicas
from peernode.protocol.keyspaces.definitions import encode
from peernode.protocol.limits import SHARD_PULLS_MAX
from peernode.protocol.outcomes import CountResult
from peernode.protocol.recovery.first_sync import FIRST_SYNC_META_KEY, FirstSyncCause
from peernode.protocol.replica.messages import Batch, Pull

from .clients import RoutedClients
from .runs import RandomRun
from .scenarios import fill, founded, hand_off, put, stall_handoff
from .simulation import NAME, ignore

FAILED_SEEDS = (572, 840)
"""In both, a node with a slow clock loses its disk, and must restart above the run that its peers remember."""


@pytest.mark.seeds(150, sample=5, fast=1, pinned=FAILED_SEEDS)
def test_the_invariants_hold_in_a_random_schedule(seed):
    """Replay a failure with `python -m tests.sim.shards --first SEED --trace`."""
    RandomRun(seed).play()


def test_a_seed_always_gives_the_same_run():
    """A failure can be replayed."""
    first, second = RandomRun(4), RandomRun(4)
    assert first.play() == second.play()
    assert repr(first.cluster.trace) == repr(second.cluster.trace)


def test_a_dropped_keyspace_stops_its_replicas_and_keeps_their_rows():
    """Without the row of its options, no replica can run. The keys are served once it is defined again."""
    cluster, a, b = founded("ab", 2)
    fact = put(cluster, a)
    cluster.handle(a, DropKeyspace(ignore, NAME, cluster.definition.id))
    cluster.until(lambda: not (cluster.replica(a) or cluster.replica(b)))
    cluster.write_system_rows(a, {cluster.definition.key: encode(cluster.definition)})
    cluster.settle([a, b])
    assert fact.is_on(cluster.ready(b).components.store)


def test_a_replica_whose_drop_fails_serves_again():
    """It is opened again from the store, and is dropped by a later handoff."""
    cluster, a, b = founded("ab", 1)
    put(cluster, a)
    first = cluster.ready(a)
    a.fails_commit = lambda stage: ReplicaRow in map(type, stage.rows)
    cluster.assign(a, [[b]])
    cluster.until(lambda: cluster.ready(a) not in (None, first))
    cluster.settle([b])


def test_a_shard_with_only_damaged_replicas_waits_for_a_forced_rebalance():
    """Salvaged rows do not pass for a complete copy, but a forced rebalance keeps them."""
    cluster, a, b = founded("ab", 2)
    fact = put(cluster, a)
    for machine, disk in cluster.checks.disks(0).items():
        cluster.crash(machine)
        disk.apply((MetaRow(FIRST_SYNC_META_KEY, FirstSyncCause.COPIED.value),))
    cluster.heal()
    cluster.advance(6)
    assert [cluster.ready(a), cluster.ready(b)] == [None, None]
    cluster.handle(a, Rebalance(ignore, cluster.definition, force=True))
    cluster.until(lambda: cluster.ready(a) and cluster.ready(b))
    assert fact.is_on(cluster.ready(b).components.store)


def test_waiting_sync_sessions_start_as_soon_as_others_end():
    """More shards than may sync at once catch up without waiting for a timer."""
    shards = 3 * SHARD_PULLS_MAX
    cluster, a, b = founded("ab", 2, shards)
    cluster.cut(a, b)
    facts = [cluster.put(a, shard) for shard in range(shards)]
    cluster.advance()
    cluster.heal()
    cluster.advance()
    assert all(it.is_on(cluster.checks.disks(it.shard)[b]) for it in facts)


def test_a_draining_replica_reports_who_holds_its_writes():
    """A client may wait for the replication of a write that it made just before the freeze."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    put(cluster, a)
    stall_handoff(cluster, a, b)
    responses = []
    cluster.submit(a, 0, WaitForReplicas(responses.append, 1, 1000))
    assert responses == [CountResult(1)]


def test_waiting_for_replicas_does_not_wait_for_a_status():
    """The peer acknowledges as soon as it has the write, even if the request has overtaken the write."""
    cluster, a, b = founded("ab", 2)
    cluster.hold(a, b, Batch)
    put(cluster, a)
    responses = []
    cluster.submit(a, 0, WaitForReplicas(responses.append, 1, 1000))
    cluster.drain()
    assert responses == []
    cluster.heal()
    cluster.drain()
    assert responses == [CountResult(1)]


def test_a_refilled_replica_waits_for_what_its_predecessor_served():
    """A client reads its write although the same member has since been filled from a peer that lacks it."""
    cluster, a, b, c, x = founded("abcx", 1)
    clients = RoutedClients(cluster)
    fill(cluster, b, c)
    cluster.cut(c, a, b)
    fact = clients.put(x)
    cluster.advance()
    hand_off(cluster, a, b)
    cluster.cuts.remove(frozenset((a, c)))
    cluster.hold(a, b, Pull)
    fill(cluster, a)
    assert not fact.is_on(cluster.ready(a).components.store)
    clients.read_back(fact)
    cluster.advance()
    cluster.heal()
    cluster.unlink(a, b)
    cluster.until(lambda: cluster.checks.counts["routed reads"])

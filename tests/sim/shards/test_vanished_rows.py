"""A shard's move leaves no row behind that has vanished from a disk without a trace."""

import pytest

from peernode.protocol.features.sharding.replicas.replica import ShardReplica

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, scripts_of
from .scenarios import fill, founded, put


def rows(cluster, machine):
    return cluster.replica(machine).components.store


def successor_copies_a_damaged_replica():
    """The successor first reaches only the replica that has lost a row. Then both old replicas are to be dropped."""
    cluster, a, b, c, d = founded("abcd", 2)
    fact = put(cluster, a)
    cluster.advance(5)
    for machine in (a, c, d):
        cluster.cut(b, machine)
    rows(cluster, a).lose(fact.full_key)
    for successor in (c, d):
        cluster.believe(successor, [successor])
    cluster.advance(20)
    cluster.heal()
    for machine in cluster.machines:
        cluster.believe(machine, [c, d])
    cluster.until(lambda: not (cluster.replica(a) or cluster.replica(b)), 120)
    assert fact.is_on(rows(cluster, c)) and fact.is_on(rows(cluster, d))


def row_vanishes_before_the_handoff():
    """The last write is missing from the index that a sync reads, and the successor has yet to fetch it."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    cluster.cut(a, b)
    cluster.believe(a, [b])
    fact = put(cluster, a)
    cluster.advance(5)
    disk = rows(cluster, a)
    entry = disk.entries[fact.full_key]
    disk._by_origin[entry.origin].discard((entry.seq, fact.full_key))
    cluster.heal()
    cluster.until(lambda: not cluster.replica(a) or fact.is_on(rows(cluster, b)), 120)
    require(fact.is_on(rows(cluster, b)), "vanished: the replica is dropped with the only copy")


@caught_by(successor_copies_a_damaged_replica, "completeness")
@caught_by(row_vanishes_before_the_handoff, "vanished|handoff")
def move_trusts_the_disk(patch):
    """A session of a move ends although its sender has not checked that it has read every row."""
    patch.setattr(ShardReplica, "_needs_full_copy", noop)


MUTANTS = mutants_of(__name__)


@pytest.mark.parametrize("script", scripts_of(MUTANTS))
def test_schedule_passes(script):
    """Each schedule that catches a mutant passes without it."""
    script()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant violates the invariant that is meant to catch it."""
    mutant.assert_caught()

"""Moves of shard replicas that corrupt rows or a slow successor get in the way of."""

import pytest

from peernode.protocol.features.sharding.replicas.messages import HandoffDone
from peernode.protocol.inputs import Put
from peernode.protocol.replica.messages import Chunk

from .damaged_disk import damage
from .scenarios import fill, founded, hand_off, put
from .simulation import NAME, VALUE, ignore

any_damage = pytest.mark.parametrize("is_traceable", [True, False])


def rows(cluster, machine):
    return cluster.replica(machine).components.store


def write_several_chunks(cluster, machine):
    facts = [cluster.put(machine) for _ in range(20)]
    cluster.advance()
    return facts


@any_damage
def test_a_fill_waits_until_the_only_copy_of_a_key_is_repaired(is_traceable):
    """The new replica gets all intact rows, but does not serve until the corrupt key is written again."""
    cluster, a, b = founded("ab", 1)
    lost, *intact = write_several_chunks(cluster, a)
    damage(rows(cluster, a), lost.full_key, is_traceable=is_traceable)
    cluster.assign(a, [[b]])
    cluster.advance(20)
    assert cluster.ready(a) and not cluster.ready(b)
    assert all(it.is_on(rows(cluster, b)) for it in intact)

    cluster.submit(a, 0, Put(ignore, NAME, lost.key, VALUE))
    cluster.settle([b])


@any_damage
def test_a_fill_takes_a_corrupt_row_from_another_replica(is_traceable):
    """The earlier session with the damaged replica does not hide the row."""
    cluster, a, b, c = founded("abc", 2)
    lost, *_ = write_several_chunks(cluster, a)
    damage(rows(cluster, a), lost.full_key, is_traceable=is_traceable)
    cluster.cut(b, c)
    cluster.believe(c, [c])
    cluster.advance(10)
    assert not cluster.ready(c)

    cluster.heal()
    cluster.until(lambda: cluster.ready(c))
    assert lost.is_on(rows(cluster, c))


def test_an_interrupted_fill_does_not_resume_beyond_a_corrupt_row():
    """The next session must find the row again, or its cut would cover it."""
    cluster, a, b = founded("ab", 1)
    lost, second, *_ = write_several_chunks(cluster, a)
    damage(rows(cluster, a), lost.full_key)
    cluster.hold(a, b, Chunk)
    cluster.believe(b, [b])
    cluster.until(lambda: cluster.is_stalled(a, b))
    cluster.heal()
    while not second.is_on(rows(cluster, b)):
        assert cluster.run_round()
    cluster.unlink(a, b)
    cluster.advance(15)
    assert not cluster.ready(b)


@any_damage
def test_a_replica_is_not_dropped_while_its_successor_lacks_a_corrupt_row(is_traceable):
    """Writing the key at the successor lets the handoff finish."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    cluster.cut(a, b)
    lost = put(cluster, a)
    damage(rows(cluster, a), lost.full_key, is_traceable=is_traceable)
    cluster.heal()
    cluster.believe(a, [b])
    cluster.advance(25)
    assert cluster.replica(a)

    cluster.submit(b, 0, Put(ignore, NAME, lost.key, VALUE))
    cluster.until(lambda: not cluster.replica(a))


def test_a_corrupt_row_that_the_successor_has_does_not_delay_the_handoff():
    """A member with a failing disk can be replaced without a repair."""
    cluster, a, b = founded("ab", 1)
    fact = put(cluster, a)
    fill(cluster, b)
    damage(rows(cluster, a), fact.full_key)
    hand_off(cluster, a, b)


def test_a_handoff_finishes_although_every_confirmation_is_slow():
    """Each confirmation takes 8 s. The writes that the replica accepts between its attempts are handed off too."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    cluster.believe(a, [b])
    for _ in range(6):
        cluster.hold(b, a, HandoffDone)
        cluster.until(lambda: cluster.is_stalled(b, a) or not cluster.replica(a))
        for _ in range(16):
            put(cluster, a)
        cluster.holds = set()
        cluster.run_round()
    assert cluster.checks.counts["acknowledged"] and not cluster.replica(a)


def test_a_replica_that_lost_a_key_is_suspect_until_it_is_repaired():
    """`store.check` relies on this, because the scrub corrects the key count long before the repair."""
    cluster, a, _ = founded("ab", 2)
    fact, divergence = put(cluster, a), cluster.ready(a).components.divergence
    rows(cluster, a).lose(fact.full_key)
    cluster.ready(a).components.replica.digests.restart_scrub()
    cluster.until(lambda: divergence.is_suspect, within_s=2)
    cluster.until(lambda: not divergence.is_suspect, within_s=200)
    assert fact.is_on(rows(cluster, a))

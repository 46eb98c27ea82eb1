"""A leaving member first hands off its shard replicas."""

import pytest

from peernode.protocol.outcomes import Done

from ....sim.shards.damaged_disk import damage
from .cluster import PlacedCluster


def test_a_member_leaves_only_after_its_replicas_have_moved():
    """Its disk is empty by then. The next member is needed, and can leave only by force."""
    cluster = PlacedCluster("abc")
    cluster.create(shards=3, replicas=2)
    outcomes = cluster.leave("c")
    cluster.until(lambda: outcomes == [Done(), Done()])
    assert cluster.ready() == "aaabbb"
    assert not cluster.kill("c").disk.replicas()

    assert cluster.leave("b")[0].code == "not_allowed"
    outcomes = cluster.leave("b", force=True)
    cluster.until(lambda: outcomes == [Done(), Done()], within_s=10)
    assert len(cluster.kill("b").disk.replicas()) == 3


def test_simultaneous_departures_do_not_wait_for_each_other():
    """If only one member can be spared, at least one departure is cancelled."""
    cluster = PlacedCluster("abc")
    cluster.create(shards=3, replicas=2)
    of_b, of_c = cluster.leave("b"), cluster.leave("c")
    cluster.until(lambda: len(of_b) == len(of_c) == 2)
    assert [of_b[1], of_c[1]] != [Done(), Done()]
    cluster.until(lambda: cluster.ready() == cluster.assigned() and len(cluster.ready()) == 6)


def test_a_handoff_that_waits_for_a_dead_member_names_it():
    """The wait keeps its start time, and `force` ends it."""
    cluster = PlacedCluster("ab")
    shard = (cluster.create(replicas=2).definition.id, 0)
    cluster.add("c")
    cluster.advance(2)
    dead, outcomes = cluster.kill("b"), cluster.leave("a")
    cluster.advance(35)
    move = cluster.first.node.queries.shard_moves.pending[shard]
    assert (outcomes, move.waits_for) == ([Done()], {dead.keys.node_id})
    assert move.unchanged_since_s < cluster.now_s - 15
    cluster.leave("a", force=True)
    cluster.until(lambda: outcomes == [Done(), Done()])


def test_an_absent_member_without_replicas_is_no_successor():
    """The request is refused instead of waiting forever, with a warning that `force` abandons the only copy."""
    cluster = PlacedCluster("ab")
    cluster.kill("b")
    cluster.create(replicas=1)
    (refusal,) = cluster.leave("a")
    assert refusal.code == "not_allowed"
    assert "unavailable" in refusal.hint


@pytest.mark.parametrize("is_traceable", [True, False])
def test_only_a_forced_departure_gives_up_a_corrupt_key(is_traceable):
    """The successor keeps the intact keys, and serves them after a forced rebalance."""
    cluster = PlacedCluster("a")
    keyspace = cluster.create(replicas=1).definition.id
    cluster.put(b"corrupt")
    cluster.put(b"intact")
    damage(cluster.first.disk.shard(1), (keyspace, b"corrupt"), is_traceable=is_traceable)
    b = cluster.add("b")
    cluster.advance(2)
    outcomes = cluster.leave("a")
    cluster.advance(15)
    assert outcomes == [Done()]

    cluster.leave("a", force=True)
    cluster.until(lambda: outcomes == [Done(), Done()])
    cluster.stop("a")
    cluster.rebalance(force=True)
    cluster.until(lambda: cluster.ready() == "b")
    assert b.disk.shard(1).get(keyspace, b"intact")

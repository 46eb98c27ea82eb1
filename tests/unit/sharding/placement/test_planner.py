"""The assignment follows the members as they join, fail and leave."""

from .cluster import PlacedCluster


def test_a_new_member_gets_its_share_after_the_join_delay():
    """A member that only visits briefly causes no move."""
    cluster = PlacedCluster("ab", shard_join_s=10)
    cluster.create(shards=3, replicas=2)
    assert cluster.ready() == "aaabbb"
    cluster.add("c")
    cluster.advance(8)
    assert cluster.assigned() == "aaabbb"
    cluster.until(lambda: cluster.ready() == "aabbcc")


def test_a_new_member_supplies_missing_replicas_at_once():
    """The join delay does not prolong a degraded state."""
    cluster = PlacedCluster("a")
    cluster.create(shards=2, replicas=2)
    cluster.add("b")
    cluster.until(lambda: cluster.ready() == "aabb")


def test_rebalance_skips_the_join_delay():
    """The automatic planner does not undo the result."""
    cluster = PlacedCluster("ab")
    cluster.create(shards=3, replicas=2)
    cluster.add("c")
    cluster.advance(2)
    cluster.rebalance()
    cluster.until(lambda: cluster.ready() == cluster.assigned() == "aabbcc")


def test_an_unreachable_member_is_replaced_after_a_delay():
    """Until then, it keeps its replicas."""
    cluster = PlacedCluster("abc", shard_lost_s=10)
    cluster.create(shards=3, replicas=2)
    cluster.kill("c")
    cluster.advance(8)
    assert cluster.assigned() == "aabbcc"
    cluster.until(lambda: cluster.ready() == "aaabbb")


def test_a_minority_replaces_no_member_unless_forced():
    """A forced rebalance restarts only the shards without a replica, and records them."""
    cluster = PlacedCluster("ab", shard_lost_s=2)
    cluster.create(shards=2, replicas=1)
    cluster.kill("b")
    cluster.advance(6)
    cluster.rebalance()
    assert (cluster.assigned(), cluster.ready()) == ("ab", "a")
    cluster.rebalance(force=True)
    cluster.until(lambda: cluster.ready() == "aa")
    assert len(cluster.first.node.queries.shards.map.directory.founders[cluster.definition.id].forced) == 1


def test_former_members_do_not_block_planning():
    """Members that left before the keyspace was created do not count toward the planner's majority."""
    cluster = PlacedCluster("abc")
    cluster.stop("b")
    cluster.stop("c")
    cluster.create(replicas=2)
    cluster.add("d")
    cluster.until(lambda: cluster.ready() == "ad", within_s=15)

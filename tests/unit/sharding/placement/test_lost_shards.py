"""What operators and clients are told about a shard whose only replica is gone."""

from peernode.protocol.features.sharding.forwarding.inputs import RouteRequest
from peernode.text.placement import state_text

from .cluster import PlacedCluster


def test_the_error_names_only_members_that_have_the_shard():
    """The replacement of a lost member has nothing to copy from, so it is not reported as a replica."""
    cluster = PlacedCluster("abc", shard_lost_s=2)
    keyspace = cluster.create(shards=3, replicas=1).definition.id
    cluster.kill("c")
    cluster.until(lambda: "c" not in cluster.assigned())
    (lost,) = [it for it in range(3) if not cluster.first.node.queries.shards.map.servers((keyspace, it))]
    error = cluster.request(cluster.first, lambda ref: RouteRequest(ref, (keyspace, lost), b"", False))
    assert dict(error.details)["replicas"] == ["c"]


def test_the_state_does_not_wait_for_a_live_member_without_a_copy():
    """Waiting helps only if the assigned member is away."""
    shard = {"shard": 0, "state": "unavailable", "assigned": ["a"], "ready": []}
    for state, cause in ("alive", "alive, but serving no complete copy: a"), ("dead", "waiting for a"):
        members = [{"name": "a", "state": state, "assigned": 1}]
        assert cause in state_text({"state": "unavailable", "map": [shard], "members": members})

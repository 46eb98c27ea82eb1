"""Session tokens and watermarks of a shard whose replicas hold a row beyond a permanent gap."""

from peernode.protocol.features.sharding.forwarding.watermarks import has_reached
from peernode.protocol.inputs import WaitForHeads
from peernode.protocol.outcomes import Done

from .scenarios import with_row_behind_gap


def test_token_is_satisfied_on_the_other_replica():
    """The other replica accepts the token only together with the row."""
    cluster, fact = with_row_behind_gap(2)
    _, holder, other = cluster.machines
    token = tuple(cluster.replica(holder).components.key_reader.token_heads)
    assert not has_reached(cluster.replica(other), token)
    cluster.assign(holder, [[holder, other]])
    cluster.settle([holder, other])
    cluster.advance(3 * cluster.replica(holder).components.config.sync_idle_s)
    outcomes = []
    cluster.submit(other, fact.shard, WaitForHeads(outcomes.append, token))
    cluster.advance(0.1)
    assert outcomes == [Done()]
    assert has_reached(cluster.replica(other), token)
    assert fact.is_on(cluster.checks.disks(fact.shard)[other])

"""A node's replicas of a sharded keyspace share one budget of tombstones."""

import pytest

from peernode.protocol.gc.collector import fair_share

from . import simulation
from .scenarios import put
from .simulation import ShardCluster

KEPT = 24


def test_a_busy_shard_uses_what_the_others_leave(monkeypatch):
    """One busy shard keeps the whole budget, not an eighth. A second one takes half of it."""
    monkeypatch.setitem(simulation.TIMING, "tombstones_kept", KEPT)
    cluster = ShardCluster("ab", replicas=2, shards=8)
    cluster.start()
    cluster.advance(10)
    a, _ = cluster.machines

    def churn(shard):
        for _ in range(2 * KEPT):
            cluster.delete(a, put(cluster, a, shard))
        cluster.advance(30)
        stores = (cluster.replica(a, it).components.store for it in range(2))
        return [it.count_tombstones(cluster.definition.id, 0, 1 << 62) for it in stores]

    assert churn(0) == [KEPT, 0]
    assert churn(1) == [KEPT // 2] * 2


@pytest.mark.parametrize(("others", "share"), [([], 100), ([0, 10], 90), ([10, 80], 45), ([90, 90, 90], 25)])
def test_fair_share(others, share):
    """Stores that use less than an equal part leave the rest to the others."""
    assert fair_share(100, others) == share

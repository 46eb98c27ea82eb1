"""Sizes and replication lag of this node's shard replicas. Replicas of dropped keyspaces are left out."""

from collections import Counter

from peernode.protocol.features.sharding.replicas.messages import ReplicaState
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.types import NodeId
from peernode.protocol.wire.fields import COUNTER_MAX

from ...api.api import Api


class LagTotals:
    """The replication lag between this node and each member, summed over the shards that both hold.

    These are figures for operators. Whether the members are in sync is decided in protocol/features/claims/.
    """

    def __init__(self, api: Api) -> None:
        self.behind: Counter[NodeId] = Counter()
        self.ahead: Counter[NodeId] = Counter()
        self.pending: Counter[NodeId] = Counter()
        """The shards that cannot be compared with a member, because they are moving or not connected."""
        shards = api.node.shards
        for definition in shards.definitions.values():
            for shard in ((definition.id, index) for index in range(placement_of(definition).shards)):
                members = {*shards.map.assigned(shard), *shards.map.holders(shard)}
                if shards.map.me in members:
                    for node in members - {shards.map.me}:
                        self._add(api, shards.replicas.get(shard), node)

    def _add(self, api: Api, replica: ShardReplica | None, node: NodeId) -> None:
        peer = replica.peers.connected.get(node) if replica is not None else None
        if replica is None or peer is None or not (replica.state is peer.status.state is ReplicaState.READY):
            self.pending[node] += 1
            return
        lag = api.node.store_of(replica).lag(node)
        self.behind[node] = min(self.behind[node] + lag.behind, COUNTER_MAX)
        self.ahead[node] = min(self.ahead[node] + lag.ahead, COUNTER_MAX)


def local_replicas(api: Api) -> list[ShardReplica]:
    shards = api.node.shards
    return [replica for replica in shards.replicas.values() if replica.definition.id in shards.definitions]


def complete_replicas(api: Api) -> list[ShardReplica]:
    """Return the replicas that hold a full copy, including those being handed off."""
    return [replica for replica in local_replicas(api) if replica.state is not ReplicaState.FILLING]


def key_count(api: Api, replica: ShardReplica) -> int:
    return api.node.store_of(replica).content.keys


def divergent_peers(api: Api) -> dict[NodeId, bool]:
    """Return the peers that were found to differ in any store, and whether all differences were repaired."""
    peers = dict(api.store.queries.divergent_peers)
    for replica in local_replicas(api):
        for node, is_repaired in api.node.store_of(replica).divergent_peers.items():
            peers[node] = is_repaired and peers.get(node, True)
    return peers

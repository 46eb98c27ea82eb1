"""A single node with shard replicas."""

import msgspec

from peernode.protocol.inputs import Put, ShardInput
from peernode.protocol.keyspaces.definitions import define_sharded, encode
from peernode.protocol.keyspaces.placement import Placement
from peernode.protocol.keyspaces.shard_directory import (
    ASSIGNMENT_PREFIX,
    FOUNDERS_PREFIX,
    Assignment,
    Founders,
    directory_key,
)

from ....sim.churn.simulation import ChurnCluster
from .system_rows import write_system_rows


class LoneNode:
    """A single member that holds every shard of one keyspace."""

    def __init__(self):
        self.cluster = ChurnCluster()
        self.rig = self.cluster.start("a")
        self.cluster.advance(3)

    def create(self, count):
        big, queries = define_sharded("big", Placement(shards=count, replicas=1)), self.rig.node.queries
        assignment = Assignment.of([[queries.node_id]] * count)
        founders = Founders(assignment, [queries.store_id_of(queries.node_id)])
        rows = {
            big.key: encode(big),
            directory_key(ASSIGNMENT_PREFIX, big.id): msgspec.msgpack.encode(assignment),
            directory_key(FOUNDERS_PREFIX, big.id): msgspec.msgpack.encode(founders),
        }
        write_system_rows(self.cluster, self.rig, rows)
        self.cluster.until(lambda: len(queries.shards.replicas) == count)
        return list(queries.shards.replicas.values())

    def put(self, replica, value=b"v", **options):
        return self.cluster.request(
            self.rig, lambda ref: ShardInput(replica.shard, Put(ref, "big", b"k", value, **options))
        )

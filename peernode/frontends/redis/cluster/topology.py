"""The shard map as Redis Cluster clients see it: masters with addresses and ranges of hash slots."""

from peernode.protocol.features.sharding.replicas.shard_map import ShardMap
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.types import NodeId

from ....api.api import Api
from ....features.sharding.redis_addresses import (
    SHARED_ADDRESS_REMEDY,
    Master,
    find_master,
    is_offered,
    shared_addresses,
)
from ..resp.encoder import CommandError

NOT_SERVED = "CLUSTERDOWN Hash slot not served:"


def redis_id(node: NodeId) -> bytes:
    """Return a member's id in the form of a Redis Cluster node id."""
    return node.hex()[:40].encode()


def shards_by_primary(shard_map: ShardMap, keyspace: KeyspaceDefinition) -> dict[NodeId, list[int]]:
    """Return the shards of each member that is reachable or a primary."""
    shards: dict[NodeId, list[int]] = {node: [] for node in sorted(shard_map.reachable)}
    for index in range(placement_of(keyspace).shards):
        if (primary := shard_map.primary((keyspace.id, index))) is not None:
            shards.setdefault(primary, []).append(index)
    return shards


def slots_by_master(api: Api, keyspace: KeyspaceDefinition) -> dict[Master, list[range]]:
    """Return the hash slots of each member that is the primary of a shard and has a reachable Redis Cluster port."""
    shard_map = api.node.shards.map
    return {
        master: list(map(placement_of(keyspace).slots_of, shards))
        for node, shards in shards_by_primary(shard_map, keyspace).items()
        if (master := find_master(shard_map, node)) is not None and is_offered(api, master)
    }


def redirection(api: Api, shard: ShardId, slot: int) -> CommandError:
    """Return the error that sends a client to a shard's primary. Raises CLUSTERDOWN if it cannot go there."""
    master = master_of(api.node.shards.map, shard)
    check_addresses(api, [master])
    return CommandError(f"MOVED {slot} {master.host}:{master.port}")


def master_of(shard_map: ShardMap, shard: ShardId) -> Master:
    """Return the primary of a shard. Raises CLUSTERDOWN if there is none, or if it has no Redis Cluster port."""
    if (primary := shard_map.primary(shard)) is None:
        raise CommandError(f"{NOT_SERVED} no replica of shard {shard[1]} is reachable; see: peernode health")
    if (master := find_master(shard_map, primary)) is None:
        record = shard_map.record_of(primary)
        raise CommandError(
            f"{NOT_SERVED} {record.name if record else 'a former member'}, the primary of "
            f"shard {shard[1]}, has no Redis Cluster port; start it with --redis-cluster"
        )
    return master


def check_full_coverage(api: Api, keyspace: KeyspaceDefinition) -> None:
    """Raise CLUSTERDOWN if a client that visits every listed master would miss a shard."""
    shards = range(placement_of(keyspace).shards)
    check_addresses(api, [master_of(api.node.shards.map, (keyspace.id, index)) for index in shards])


def check_addresses(api: Api, masters: list[Master]) -> None:
    shared = shared_addresses(api.node.shards.map)
    for master in masters:
        if master.address in shared:
            raise CommandError(f"{NOT_SERVED} {shared[master.address]}; {SHARED_ADDRESS_REMEDY}")
        if not is_offered(api, master):
            raise CommandError(
                f"{NOT_SERVED} {master.host} does not lead to {master.name} from this network; use the port "
                "of --redis, which forwards requests, or give it a public address with --redis-cluster-advertise"
            )


def not_sharded_error(name: str) -> CommandError:
    return CommandError(
        f"{NOT_SERVED} the keyspace {name!r} is not sharded; "
        f"use the port of --redis, or run: peernode keyspace create {name} --shards 16"
    )

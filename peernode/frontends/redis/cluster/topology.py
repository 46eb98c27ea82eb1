"""The shard map as Redis Cluster clients see it: masters with addresses and ranges of hash slots."""

from __future__ import annotations

from typing import NamedTuple

from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.sharding.replicas.shard_map import ShardMap
from peernode.protocol.sharding.replicas.supervisor import placement_of
from peernode.protocol.types import NodeId

from ....net.address import split_address
from ..resp.encoder import CommandError


class Master(NamedTuple):
    """A member with a Redis Cluster port."""

    node: NodeId
    host: str
    port: int
    peer_port: int


def redis_id(node: NodeId) -> bytes:
    """Return a member's id in the form of a Redis Cluster node id."""
    return node.hex()[:40].encode()


def find_master(shard_map: ShardMap, node: NodeId) -> Master | None:
    """Return the Redis Cluster address of a member, or None if it advertises no valid one."""
    record = shard_map.record_of(node)
    if record is None or not record.redis_cluster:
        return None
    try:
        host, peer_port = split_address(record.address)
        return Master(node, *split_address(record.redis_cluster, default_host=host), peer_port)
    except ValueError:
        return None


def shards_by_primary(shard_map: ShardMap, keyspace: KeyspaceDefinition) -> dict[NodeId, list[int]]:
    """Return the shards whose primary each reachable member is."""
    shards: dict[NodeId, list[int]] = {node: [] for node in sorted(shard_map.reachable)}
    for index in range(placement_of(keyspace).shards):
        for primary in shard_map.servers((keyspace.id, index))[:1]:
            shards[primary].append(index)
    return shards


def slots_by_master(shard_map: ShardMap, keyspace: KeyspaceDefinition) -> dict[Master, list[range]]:
    """Return the hash slots of each reachable member that has a Redis Cluster port."""
    return {
        master: list(map(placement_of(keyspace).slots_of, shards))
        for node, shards in shards_by_primary(shard_map, keyspace).items()
        if (master := find_master(shard_map, node)) is not None
    }


def redirection(shard_map: ShardMap, shard: ShardId, slot: int) -> CommandError:
    """Return the error that sends a client to a shard's primary, or that explains why it cannot go there."""
    if not (servers := shard_map.servers(shard)):
        return CommandError(
            f"CLUSTERDOWN Hash slot not served: no replica of shard {shard[1]} is reachable; see: peernode health"
        )
    if (master := find_master(shard_map, servers[0])) is None:
        record = shard_map.record_of(servers[0])
        return CommandError(
            f"CLUSTERDOWN Hash slot not served: {record.name if record else 'a former member'}, the primary of "
            f"shard {shard[1]}, has no Redis Cluster port; start it with --redis-cluster"
        )
    return CommandError(f"MOVED {slot} {master.host}:{master.port}")


def check_full_coverage(shard_map: ShardMap, keyspace: KeyspaceDefinition) -> None:
    """Raise CLUSTERDOWN if a client that visits every listed master would miss a shard."""
    for index in range(placement_of(keyspace).shards):
        servers = shard_map.servers((keyspace.id, index))
        record = shard_map.record_of(servers[0]) if servers else None
        if record is None or not record.redis_cluster:
            raise redirection(shard_map, (keyspace.id, index), placement_of(keyspace).slots_of(index).start)


def not_sharded_error(name: str) -> CommandError:
    return CommandError(
        f"CLUSTERDOWN Hash slot not served: the keyspace {name!r} is not sharded; "
        f"use the port of --redis, or run: peernode keyspace create {name} --shards 16"
    )

"""The addresses at which the members tell Redis Cluster clients to connect."""

from collections.abc import Iterable
from typing import NamedTuple

from peernode.protocol.features.claims.wording import short_list
from peernode.protocol.features.sharding.replicas.shard_map import ShardMap
from peernode.protocol.membership.aliases import host_of, is_private
from peernode.protocol.types import NodeId

from ...api.api import Api
from ...api.reachability import is_reachable_here
from ...net.address import is_own_machine, join_address, split_address

SHARED_ADDRESS_REMEDY = (
    "start each with an address of its own that clients can reach, such as --redis-cluster 0.0.0.0:6380 "
    "with --redis-password-file, or correct --redis-cluster-advertise; "
    "if clients cannot reach a member behind NAT, use the port of --redis, which forwards requests"
)


class Master(NamedTuple):
    """A member with a Redis Cluster port."""

    node: NodeId
    name: str
    host: str
    port: int
    peer_port: int

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)


def find_master(shard_map: ShardMap, node: NodeId) -> Master | None:
    """Return the Redis Cluster address of a member, or None if it advertises no valid one."""
    record = shard_map.record_of(node)
    if record is None or not record.redis_cluster:
        return None
    try:
        host, peer_port = split_address(record.address)
        return Master(node, record.name, *split_address(record.redis_cluster, default_host=host), peer_port)
    except ValueError:
        return None


def find_masters(shard_map: ShardMap, nodes: Iterable[NodeId]) -> list[Master]:
    return [master for node in sorted(nodes) if (master := find_master(shard_map, node)) is not None]


def is_offered(api: Api, master: Master) -> bool:
    """Return whether Redis clients of this node may be redirected to `master`.

    They may not if the master's address could lead to a different machine in this node's network.
    """
    record = api.node.shards.map.record_of(master.node)
    is_members_host = record is not None and master.host == host_of(record.address)
    is_in_members_network = is_members_host or (is_private(master.host) and not is_own_machine(master.host))
    return not is_in_members_network or is_reachable_here(api, master.node)


def shared_addresses(shard_map: ShardMap) -> dict[str, str]:
    """Return a description of each address that several reachable members advertise.

    That is the result of the default address, 127.0.0.1:6380, on several machines.
    """
    names: dict[str, list[str]] = {}
    for master in find_masters(shard_map, shard_map.reachable):
        names.setdefault(master.address, []).append(master.name)
    return {
        address: f"{short_list(sorted(holders))} all advertise {address} to Redis Cluster clients, "
        "which can reach only one member there"
        for address, holders in names.items()
        if len(holders) > 1
    }

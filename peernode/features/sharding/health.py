"""The check of `health` for sharded keyspaces. Those that only `doctor` makes are in placement_checks.py."""

from collections import defaultdict
from collections.abc import Iterator
from shlex import quote

from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.types import NodeId

from ...api.api import Api
from ...api.display_names import name_of
from ...api.findings import problem
from ...responses import NodeFinding
from ...text.placement import shards_text, state_text
from .placement_view import placement_view
from .redis_addresses import SHARED_ADDRESS_REMEDY, shared_addresses


def check_health(api: Api) -> Iterator[NodeFinding]:
    """Report the sharded keyspaces in which a shard has too few reachable replicas, or none, or cannot move.

    Also report the members that Redis Cluster clients cannot tell apart.
    """
    for address, text in shared_addresses(api.node.shards.map).items():
        yield problem("clients", address, f"{text}; {SHARED_ADDRESS_REMEDY}", is_public=True)
    for definition in api.node.shards.definitions.values():
        yield from check_room(api, definition)
        if all(location.state in ("ok", "moving") for location in api.node.claims.locations(definition.id)):
            continue
        placement = placement_view(api, definition)
        assert placement is not None
        remedy = "start the missing members or add eligible ones; "
        if placement["state"] == "unavailable":
            remedy += (
                f"if all replicas are permanently lost, run: "
                f"peernode keyspace rebalance {quote(definition.name)} --force"
            )
        elif all(
            len(shard_placement["ready"]) >= placement["replicas"] for shard_placement in placement["map"]
        ):
            remedy = "check the disks of these members and the network between them: peernode doctor"
        else:
            remedy += "to replace a lost member at once, run: peernode forget NAME"
        yield problem(
            "keyspaces",
            definition.name,
            f"the keyspace {definition.name} is {state_text(placement)}",
            remedy,
            is_public=True,
        )


def check_room(api: Api, definition: KeyspaceDefinition) -> Iterator[NodeFinding]:
    """Report the moves that wait because their target has no room, and no other member can take its place."""
    waiting: defaultdict[NodeId, list[int]] = defaultdict(list)
    for index in range(placement_of(definition).shards):
        for node in api.node.shards.map.awaiting_room((definition.id, index)):
            waiting[node].append(index)
    for node, indexes in waiting.items():
        name = name_of(api, node)
        text = f"{name} has no room on its disk for {shards_text(indexes)} of the keyspace {definition.name}"
        yield problem(
            "disk",
            f"{definition.name} {name} room",
            text,
            f"free space on {name}, or add a member",
            is_public=True,
        )

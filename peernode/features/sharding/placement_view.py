"""Describes for clients where the shards of a keyspace are, as far as this node knows."""

from collections import Counter

from peernode.protocol.features.sharding.placement.assignments import ZONE_TAG
from peernode.protocol.features.sharding.placement.tag_rules import format_rules
from peernode.protocol.features.sharding.replicas.shard_map import ShardLocation, weight_of
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.types import node_text

from ...api.api import Api
from ...api.display_names import name_of
from ...responses import KeyspacePlacement, PlacementMember, PlacementState, ShardPlacement

STATES: tuple[PlacementState, ...] = ("ok", "moving", "degraded", "unavailable")
"""The states of a shard, from best to worst. A keyspace has the state of its worst shard."""


def placement_view(api: Api, definition: KeyspaceDefinition) -> KeyspacePlacement | None:
    """Describe the placement of a keyspace, or return None if it is not sharded."""
    if (placement := definition.placement) is None:
        return None
    locations = api.node.claims.locations(definition.id)
    founders = api.node.shards.map.directory.founders.get(definition.id)
    return {
        "shards": placement.shards,
        "replicas": placement.replicas,
        "on": format_rules(placement.on),
        "state": STATES[max(STATES.index(location.state) for location in locations)],
        "map": [shard_view(api, definition, location) for location in locations],
        "members": member_views(api, definition, locations),
        "forced": founders.forced if founders is not None else [],
    }


def shard_view(api: Api, definition: KeyspaceDefinition, location: ShardLocation) -> ShardPlacement:
    slots = placement_of(definition).slots_of(location.shard)
    # In the order of the assignment, so that the two lists are equal when nothing moves.
    ready = [node for node in dict.fromkeys(location.assigned + location.ready) if node in location.ready]
    view: ShardPlacement = {
        "shard": location.shard,
        "slots": [slots[0], slots[-1]],
        "state": location.state,
        "primary": name_of(api, location.ready[0]) if ready else None,
        "assigned": [name_of(api, node) for node in location.assigned],
        "ready": [name_of(api, node) for node in ready],
        "filling": [name_of(api, node) for node in location.filling],
    }
    if location.behind:
        view["behind"] = [name_of(api, node) for node in location.behind]
    if location.disconnected:
        view["disconnected"] = sorted(name_of(api, node) for node in location.disconnected)
    if location.last_holders:
        view["last_holders"] = sorted(name_of(api, node) for node in location.last_holders)
    return view


def member_views(
    api: Api, definition: KeyspaceDefinition, locations: list[ShardLocation]
) -> list[PlacementMember]:
    """Describe the members that are eligible for a keyspace, are assigned to it or hold replicas of it."""
    shard_map = api.node.shards.map
    assigned = Counter(node for location in locations for node in location.assigned)
    ready = Counter(node for location in locations for node in location.ready)
    primary = Counter(location.ready[0] for location in locations if location.ready)
    views: list[PlacementMember] = []
    for node in (shard_map.me, *api.node.members):
        is_eligible = shard_map.is_eligible(node, definition.id, placement_of(definition))
        if (record := shard_map.record_of(node)) and (is_eligible or assigned[node] or ready[node]):
            views.append(
                {
                    "name": name_of(api, node),
                    "id": node_text(node),
                    "zone": dict(record.tags).get(ZONE_TAG),
                    "weight": weight_of(record),
                    "state": "alive" if node == shard_map.me else api.node.members[node].state.value,
                    "eligible": is_eligible,
                    "ready": ready[node],
                    "assigned": assigned[node],
                    "primary": primary[node],
                }
            )
    return sorted(views, key=lambda view: view["name"])

"""The checks of `peernode doctor` for sharded keyspaces. Missing replicas are reported by health.py."""

from collections.abc import Iterator
from contextlib import suppress
from shlex import quote

from peernode.protocol.features.sharding.placement.assignments import ZONE_TAG
from peernode.protocol.features.sharding.replicas.shard_map import ShardLocation
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition, define, id_text
from peernode.protocol.membership.table import GONE_STATES
from peernode.protocol.types import node_text

from ...api.api import Api
from ...api.findings import problem, warning
from ...responses import NodeFinding, PlacementMember
from ...system.disk_usage import disk_usage
from ...text.placement import member_label, shards_text, short_list
from .limits import SHARD_MOVE_STUCK_S
from .local_shards import complete_replicas
from .placement_view import member_views


def check_placement(api: Api) -> Iterator[NodeFinding]:
    for definition in api.node.shards.definitions.values():
        locations = api.node.claims.locations(definition.id)
        members = member_views(api, definition, locations)
        yield from check_moves(api, definition)
        yield from check_zones(definition, locations, members)
        yield from check_zone_tags(definition, members)
        yield from check_members(definition, members)
        yield from check_shadowed_keys(api, definition)
    yield from check_disk_size(api)


def check_moves(api: Api, definition: KeyspaceDefinition) -> Iterator[NodeFinding]:
    """Report the moves to or from this node that have stopped, and the members that they wait for."""
    own_name, stuck_before_s = api.node.config.name, api.now().mono_s - SHARD_MOVE_STUCK_S
    for is_incoming, action in ((True, "receiving"), (False, "handing off")):
        stuck = {
            index: move.waits_for
            for (keyspace, index), move in api.node.shard_moves.pending.items()
            if (keyspace, move.is_incoming) == (definition.id, is_incoming)
            and move.unchanged_since_s <= stuck_before_s
        }
        if stuck:
            names = short_list(
                sorted({api.node.label_of(node) for nodes in stuck.values() for node in nodes})
            )
            awaited = names or ("a reachable replica" if is_incoming else "more eligible members")
            text = (
                f"{own_name} has made no progress in {action} {shards_text(sorted(stuck))} of the keyspace "
                f"{definition.name} for {SHARD_MOVE_STUCK_S / 60:.0f} minutes: it is waiting for {awaited}"
            )
            remedy = (
                f"check the disks, clocks and connections of these members, and run: "
                f"peernode keyspace show {quote(definition.name)} --shards"
            )
            yield problem("keyspaces", f"{definition.name} {own_name} {action}", text, remedy, is_public=True)


def check_zones(
    definition: KeyspaceDefinition, locations: list[ShardLocation], members: list[PlacementMember]
) -> Iterator[NodeFinding]:
    """Report replicas that share a zone, unless no zones are set or the keyspace is confined to one on purpose."""
    if len(dict(placement_of(definition).on).get(ZONE_TAG, ())) == 1:
        return
    zone_of = {member["id"]: member["zone"] for member in members}
    crowded = []
    for location in locations:
        zones = [zone for node in location.assigned if (zone := zone_of.get(node_text(node)))]
        if len(set(zones)) < len(zones):
            crowded.append(location.shard)
    if crowded:
        text = f"replicas of the keyspace {definition.name} share a zone, in {shards_text(crowded)}"
        remedy = (
            f"provide eligible members in {placement_of(definition).replicas} zones; "
            "the replicas then move automatically"
        )
        yield warning("keyspaces", f"{definition.name} zones", text, remedy, is_public=True)


def check_zone_tags(definition: KeyspaceDefinition, members: list[PlacementMember]) -> Iterator[NodeFinding]:
    """Report eligible members without a zone, if others have one."""
    eligible = [member for member in members if member["eligible"] and member["state"] not in GONE_STATES]
    untagged = [member["name"] for member in eligible if not member["zone"]]
    if placement_of(definition).replicas > 1 and 0 < len(untagged) < len(eligible):
        text = (
            f"some members of the keyspace {definition.name} have no zone tag: {short_list(untagged)}; "
            "they get replicas only if the other members have too few zones, and may then share a zone with them"
        )
        remedy = "on each of these members, run: peernode tags set zone=ZONE"
        yield warning("keyspaces", f"{definition.name} zone tags", text, remedy, is_public=True)


def check_members(definition: KeyspaceDefinition, members: list[PlacementMember]) -> Iterator[NodeFinding]:
    """Report replicas on members that should have none, and members for which there are too few shards."""
    name, placement = definition.name, placement_of(definition)
    if ineligible := [
        member_label(member, members)
        for member in members
        if not member["eligible"] and (member["ready"] or member["assigned"])
    ]:
        text = f"the keyspace {name} has replicas on members that are not eligible: {short_list(ineligible)}"
        remedy = (
            f"make sure that enough eligible members ({placement.replicas}) are running; "
            "they then take the replicas over"
        )
        yield warning("keyspaces", f"{name} eligible", text, remedy, is_public=True)
    # A single shard is the normal form of a keyspace that is only restricted to certain members.
    if 1 < placement.shards < (eligible := sum(member["eligible"] for member in members)):
        text = (
            f"the keyspace {name} has fewer shards ({placement.shards}) than eligible members ({eligible}), "
            "so its load is uneven"
        )
        remedy = "create a keyspace with more shards, and copy the keys with `kv export` and `kv import`"
        yield warning("keyspaces", f"{name} few shards", text, remedy, is_public=True)


def check_shadowed_keys(api: Api, definition: KeyspaceDefinition) -> Iterator[NodeFinding]:
    """Report keys that a member accepted under a sharded keyspace's name before it knew the definition."""
    shadowed = define(definition.name).id
    if api.store.queries.count_keys(shadowed, api.now()):
        text = (
            f"keys were written to {definition.name} on a member that did not yet know that it is sharded: "
            "all members store these keys, and the sharded keyspace hides them"
        )
        remedy = (
            f"save them with: peernode kv export FILE.jsonl --keyspace {id_text(shadowed)}; "
            "to erase them, stop the clients, drop the keyspace, create it unsharded, delete its keys, "
            "drop it, and create it with the original options"
        )
        yield problem("keyspaces", f"{definition.name} shadowed", text, remedy, is_public=True)


def check_disk_size(api: Api) -> Iterator[NodeFinding]:
    """Report if the replicas that this node has yet to receive will probably not fit on its disk."""
    total_bytes, used_bytes = api.runtime.disk.store_bytes()
    needed = round(used_bytes * expected_growth(api)) - (total_bytes - used_bytes)
    with suppress(OSError):  # the key file check reports a missing data directory
        if needed > (free := disk_usage(api.runtime.data_dir.path).free):
            text = (
                f"the disk is too small for the assigned shard replicas: they need about {needed >> 20} MiB more, "
                f"and {free >> 20} MiB are free"
            )
            remedy = "enlarge the disk, add members, or give this member a lower `weight` tag"
            yield problem("disk", f"{api.node.config.name} shards", text, remedy, is_public=True)


def expected_growth(api: Api) -> float:
    """Estimate the entries still to come, as a multiple of those stored, from each keyspace's complete replicas."""
    shards = api.node.shards
    entries = {
        shard: api.node.store_of(replica).content.entries for shard, replica in shards.replicas.items()
    }
    complete, to_come = {replica.shard for replica in complete_replicas(api)}, 0.0
    for keyspace in {keyspace for keyspace, _ in complete}:
        all_shards = {(keyspace, index) for index in range(placement_of(shards.definitions[keyspace]).shards)}
        held = all_shards & complete
        typical = sum(entries[shard] for shard in held) / len(held)
        incoming = [shard for shard in all_shards - complete if shards.map.me in shards.map.assigned(shard)]
        to_come += sum(max(0, typical - entries.get(shard, 0)) for shard in incoming)
    return to_come / max(1, api.store.queries.content.entries + sum(entries.values()))

"""Describes the state of a sharded keyspace, for both the command line and the daemon's diagnostics."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..responses import KeyspacePlacement, PlacementMember, ShardPlacement

ITEMS_SHOWN = 8


def state_text(placement: KeyspacePlacement) -> str:
    """Return the state of a keyspace, followed by the shards and members that cause it."""
    state = placement["state"]
    if state == "ok":
        return state
    shards = [shard for shard in placement["map"] if shard["state"] == state]
    if state == "moving":
        return f"moving, {_move_text(shards)}"
    if state == "degraded" and all(len(shard["ready"]) >= placement["replicas"] for shard in shards):
        return f"degraded in {shards_text([shard['shard'] for shard in shards])} ({_doubt_text(shards)})"
    lack = (
        "no reachable replica" if state == "unavailable" else f"fewer than {placement['replicas']} replicas"
    )
    text = f"{state}, with {lack} of {shards_text([shard['shard'] for shard in shards])}"
    if forgotten := sorted({name for shard in shards for name in shard.get("last_holders", ())}):
        return f"{text} (last held by {short_list(forgotten)}, which the cluster has forgotten)"
    if missing := sorted({name for shard in shards for name in _missing(shard)}):
        members = placement["members"]
        assigned = [member for member in members if member["assigned"]]
        alive = {member["name"] for member in assigned if member["state"] == "alive"}
        labels = {
            member["name"]: member_label(member, members)
            for member in assigned
            if member["name"] not in alive
        }
        if state == "unavailable" and alive.issuperset(missing):
            return f"{text} (alive, but serving no complete copy: {short_list(missing)})"
        return f"{text} (waiting for {short_list([labels.get(name, name) for name in missing])})"
    return f"{text} (too few eligible members are assigned)"


def member_label(member: PlacementMember, members: list[PlacementMember]) -> str:
    """Return a member's name, and also its id if it is gone and another of `members` has taken the name."""
    name, present = member["name"], [other for other in members if other["state"] not in ("dead", "left")]
    is_replaced = member not in present and any(other["name"] == name for other in present)
    return f"{name} (the former member {member['id'][:8]})" if is_replaced else name


def shards_text(shards: Sequence[int]) -> str:
    return f"shard{'s' * (len(shards) != 1)} {short_list(shards)}"


def short_list(items: Sequence[object]) -> str:
    """Join the first few items, and count the rest."""
    rest = f" and {len(items) - ITEMS_SHOWN} more" if len(items) > ITEMS_SHOWN else ""
    return ", ".join(map(str, items[:ITEMS_SHOWN])) + rest


def _doubt_text(shards: list[ShardPlacement]) -> str:
    """Explain why shards that have all their replicas are degraded."""
    behind = sorted({name for shard in shards for name in shard.get("behind", ())})
    disconnected = sorted({name for shard in shards for name in shard.get("disconnected", ())})
    texts = [f"replicas cannot reach each other: {short_list(disconnected)}"] if disconnected else []
    texts += [f"behind, damaged or out of disk space: {short_list(behind)}"] if behind else []
    return "; ".join(texts)


def _move_text(shards: list[ShardPlacement]) -> str:
    count = sum(max(1, len(_missing(shard))) for shard in shards)
    steps = [
        *(f"{name} is filling shard {shard['shard']}" for shard in shards for name in shard["filling"]),
        *(f"shard {shard['shard']} is waiting for {name}" for shard in shards for name in _missing(shard)),
        *(f"shard {shard['shard']} is being handed off" for shard in shards),
    ]
    return f"{count} replica{'s' * (count != 1)} to go ({steps[0]})"


def _missing(shard: ShardPlacement) -> list[str]:
    return [name for name in shard["assigned"] if name not in shard["ready"]]

"""Formats the placement of a sharded keyspace for the `keyspace` commands."""

from shlex import quote

from ..responses import KeyspacePlacement
from ..text.placement import shards_text, short_list, state_text
from .output import Output


def parameters_text(placement: KeyspacePlacement) -> str:
    """Return text such as "16 shards, 3 replicas on zone=eu"."""
    shards, replicas = placement["shards"], placement["replicas"]
    rules = f" on {' and '.join(placement['on'])}" if placement["on"] else ""
    return f"{shards} shard{'s' * (shards != 1)}, {replicas} replica{'s' * (replicas != 1)}{rules}"


def placement_fields(placement: KeyspacePlacement) -> dict[str, object]:
    fields: dict[str, object] = {"placement": f"{parameters_text(placement)}: {state_text(placement)}"}
    if placement["forced"]:
        fields["forced"] = f"keys may be lost in {shards_text(placement['forced'])}, restarted by force"
    return fields


def idle_member_fields(keyspace: str, placement: KeyspacePlacement) -> dict[str, object]:
    """Explain why members have no replicas, if others have some to spare and nothing else holds the moves up."""
    members = placement["members"]
    idle = [
        member["name"]
        for member in members
        if member["eligible"] and member["state"] == "alive" and not member["assigned"]
    ]
    if not idle or placement["state"] != "ok" or all(member["assigned"] <= 1 for member in members):
        return {}
    return {
        "note": f"no replicas are assigned to {short_list(idle)}: a new member gets its share after 5 minutes, "
        f"if zones and weights allow it; to skip the delay, run: peernode keyspace rebalance {quote(keyspace)}"
    }


def show_members(output: Output, placement: KeyspacePlacement) -> None:
    rows = [
        (
            member["name"],
            member["zone"] or "-",
            f"{member['weight']:g}",
            member["state"] if member["eligible"] else f"{member['state']}, not eligible",
            *map(str, (member["ready"], member["assigned"], member["primary"])),
        )
        for member in placement["members"]
    ]
    output.table(("MEMBER", "ZONE", "WEIGHT", "STATE", "READY", "ASSIGNED", "PRIMARY"), rows)


def show_shards(output: Output, placement: KeyspacePlacement) -> None:
    rows = [
        (
            str(shard["shard"]),
            "-".join(map(str, shard["slots"])),
            shard["state"],
            shard["primary"] or "-",
            *(",".join(names) or "-" for names in (shard["ready"], shard["assigned"], shard["filling"])),
        )
        for shard in placement["map"]
    ]
    output.table(("SHARD", "SLOTS", "STATE", "PRIMARY", "READY", "ASSIGNED", "FILLING"), rows)

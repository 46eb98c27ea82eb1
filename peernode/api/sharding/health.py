"""The check of `health` for sharded keyspaces. Those that only `doctor` makes are in placement_checks.py."""

from __future__ import annotations

from collections.abc import Iterator
from shlex import quote

from ...responses import NodeFinding
from ...text.placement import state_text
from ..api import Api
from ..diagnostics.findings import problem
from .placement_view import placement_view


def check_health(api: Api) -> Iterator[NodeFinding]:
    """Report the sharded keyspaces in which a shard has too few reachable replicas, or none."""
    for definition in api.node.shards.definitions.values():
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
        elif all(len(it["ready"]) >= placement["replicas"] for it in placement["map"]):
            remedy = "check the disks of these members and the network between them: peernode doctor"
        else:
            remedy += "to replace a lost member at once, run: peernode forget NAME"
        yield problem(
            "keyspaces", definition.name, f"the keyspace {definition.name} is {state_text(placement)}", remedy
        )

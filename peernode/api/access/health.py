"""The check of `health` for access control."""

from __future__ import annotations

from collections.abc import Iterator

from peernode.protocol.access.directory import DAMAGED_USERS
from peernode.protocol.membership.table import MemberState

from ...responses import NodeFinding
from ..api import Api
from ..diagnostics.findings import problem


def check_health(api: Api) -> Iterator[NodeFinding]:
    """Report damaged access rows, and members that serve anonymous clients although others refuse them."""
    node = api.node
    if node.users.damaged:
        remedy = (
            "connect a member that holds the row, which repairs it automatically; "
            "if there is none, restore a backup into a new cluster and add the users again"
        )
        yield problem("clients", f"{node.config.name} users", DAMAGED_USERS.message, remedy)
    # A dead member may return, unless it has been replaced.
    others = (
        it
        for it in node.members.values()
        if it.state is not MemberState.LEFT and not node.is_replaced(it.node)
    )
    records = [node.record, *(it.record for it in others)]
    if not any(it.requires_user for it in records):
        return
    for record in sorted((it for it in records if not it.requires_user), key=lambda it: it.name):
        name = record.name
        text = f"{name} lacks --require-user, which other members have: it serves clients that do not log in"
        remedy = f"{'restart' if record.knows_users else 'upgrade and restart'} {name} with --require-user"
        yield problem("clients", f"{name} anonymous", text, remedy)

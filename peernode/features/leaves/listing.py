"""`leaf.list`: the leaves that have contacted any member, with what each has said about itself."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Annotated, NamedTuple

import msgspec

from peernode.protocol.errors import RequestError
from peernode.protocol.features.leaves.link import KnownLeaf
from peernode.protocol.membership.table import MemberState
from peernode.protocol.types import NodeId, node_text

from ...api.api import Api
from ...api.display_names import name_of
from ...api.rpc_types import Params, Responder
from ...bridge_reports import OUT_OF_SYNC_FIELDS
from ...text.leaves import Leaf, LeafBridge, LeafPage, leaf_remarks, leaf_state, needs_attention
from .summary import BridgeSummary, bridge_reports, decode_summary, total_of

LEAF_PAGE_MAX = 200
"""The leaves in one response of `leaf.list`. With the largest summaries, it has about a megabyte."""

ON_A_LEAF = RequestError(
    "not_allowed", "this node is a leaf, and knows nothing of other leaves", "run the command on a member"
)


class LeafList(Params, frozen=True):
    """Parameters of `leaf.list`. `after` is the `next` of the previous page."""

    after: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1)] = LEAF_PAGE_MAX


class Outage(NamedTuple):
    """What is known about the end of a member's leaf links, if the member could not record that itself.

    `last_seen_ms` is when the member was last heard, or 0. `known_ms` is how long its links are known to be gone.
    """

    last_seen_ms: int
    known_ms: int


def list_page(api: Api, params: LeafList, respond: Responder[LeafPage]) -> None:
    if error := ON_A_LEAF if api.node.config.is_leaf else api.store.queries.filling_error:
        respond(error)
        return
    by_position = {f"{it.user} {node_text(it.client)}": it for it in api.node.known_leaves(api.now())}
    positions = sorted(it for it in by_position if it > params.after)
    page = positions[: min(params.limit, LEAF_PAGE_MAX)]
    items = list(leaf_views(api, (by_position[it] for it in page)))
    respond({"items": items, "next": page[-1] if len(page) < len(positions) else None})


def leaf_views(api: Api, leaves: Iterable[KnownLeaf]) -> Iterator[Leaf]:
    time_ms, outages, totals = api.node.time_ms(api.now()), _outages(api), None
    for leaf in leaves:
        contact_ms, away_ms = leaf.last_contact_ms, max(0, time_ms - leaf.last_contact_ms)
        if leaf.is_orphaned and (outage := outages.get(leaf.member)):
            contact_ms, away_ms = max(contact_ms, outage.last_seen_ms), min(away_ms, outage.known_ms)
        summary = decode_summary(leaf.summary)
        if summary and summary.bridges and totals is None:
            totals = _totals_on_members(api)
        view: Leaf = {
            "user": leaf.user,
            "id": node_text(leaf.client),
            "member": name_of(api, leaf.member),
            "connected": leaf.is_connected,
            "current": leaf.is_current,
            "cloned": leaf.is_cloned,
            "over_share": api.node.is_over_share(leaf.user, api.now()),
            "last_contact_ms": contact_ms or None,
            "last_upload_ms": leaf.last_upload_ms or None,
            "away_ms": 0 if leaf.is_connected else away_ms,
            "site_problems": [],
            "problem_ms": 0 if leaf.is_connected else away_ms,
            "replaced": False,
            "name": summary.name if summary else "",
            "version": summary.version if summary else "",
            "tags": summary.tags if summary else {},
            "healthy": summary.is_healthy if summary else None,
            "problems": summary.problems if summary else [],
            "bridges": [_bridge_view(it, totals or {}) for it in summary.bridges] if summary else [],
            "truncated": bool(summary and summary.is_cut),
        }
        if needs_attention(view):
            view["site_problems"] = [leaf_state(view)] * (not leaf.is_current) + leaf_remarks(view)
        yield view


def _outages(api: Api) -> dict[NodeId, Outage]:
    """Return an `Outage` for each member of the roster.

    For a member that is running again, it is known only that its earlier links had ended by the time of its return.
    """
    now, outages = api.now(), {}
    for node, attendance in api.node.attendance(now).items():
        member = api.node.members.get(node)
        if node == api.node.node_id:
            outages[node] = Outage(0, api.uptime_ms)
        elif member is not None and member.state is MemberState.ALIVE:
            outages[node] = Outage(0, max(0, now.wall_ms - member.entered_ms(now)))
        else:
            outages[node] = Outage(attendance.last_seen_ms or 0, attendance.away_ms)
    return outages


def _totals_on_members(api: Api) -> dict[str, set[str]]:
    """Return, by keyspace, the checksums that the bridges on members report. A bridge that is busy contributes ""."""
    totals = defaultdict[str, set[str]](set)
    for report in (it for _, it in bridge_reports(api) if "subdirectory" not in it):
        is_settled = not any(report.get(it) for it in (*OUT_OF_SYNC_FIELDS, "transfer"))
        totals[report["keyspace"]].add(total_of(report) if is_settled else "")
    return totals


def _bridge_view(bridge: BridgeSummary, totals: dict[str, set[str]]) -> LeafBridge:
    expected = totals.get(bridge.keyspace, set())
    is_comparable = bridge.state == "idle" and bridge.total and len(expected) == 1 and "" not in expected
    view: LeafBridge = {
        "command": bridge.command,
        "place": bridge.place,
        "keyspace": bridge.keyspace,
        "state": bridge.state,
        "equal": bridge.total in expected if is_comparable else None,
    }
    if bridge.subdirectory:
        view["subdirectory"], view["subtotal"] = bridge.subdirectory, bridge.subtotal
    return view

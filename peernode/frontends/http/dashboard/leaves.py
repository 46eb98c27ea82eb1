"""What the dashboard shows of the leaves: counts for all of them, and rows for those that matter most."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress

import trio

from ....api.api import Api
from ....bridge_reports import (
    REPORTS_KEYSPACE,
    Report,
    confirm_directories,
    equals_subtotal,
    subtotals_request,
    topic_of,
)
from ....features.access.redaction import visible_leaf
from ....features.leaves.listing import leaf_views
from ....features.leaves.summary import bridge_reports
from ....features.surveys import metered_names
from ....limits import DASHBOARD_ROWS_MAX
from ....text.leaves import Leaf, LeafBridge, leaf_remarks, leaf_state, needs_attention
from ..messages import HttpError, HttpRequest, HttpResponse, encode_json
from .bridges import request_reports
from .grants import may_read


async def leaves(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the `counts` of leaves in each state, and as `items` the first of those whose user starts with `prefix`.
    Leaves that need attention come first, and `matching` is the number before the cut."""
    prefix = request.query.get("prefix", b"").decode(errors="replace")
    views = list(leaf_views(api, api.node.known_leaves(api.now())))
    if may_read(request.login, REPORTS_KEYSPACE) and not metered_names(api):
        await _compare_subdirectories(api, request, views)
    matching = [it for it in views if it["user"].startswith(prefix)]
    matching.sort(key=lambda it: (not needs_attention(it), it["user"], it["id"]))
    shown = (visible_leaf(request.login, it) for it in matching[:DASHBOARD_ROWS_MAX])
    document = {
        "counts": Counter(map(leaf_state, views)),
        "attention": sum(map(needs_attention, views)),
        "matching": len(matching),
        "items": [{**it, "state": leaf_state(it), "remarks": leaf_remarks(it)} for it in shown],
    }
    return HttpResponse(encode_json(document))


async def _compare_subdirectories(api: Api, request: HttpRequest, views: list[Leaf]) -> None:
    """Set `equal` for the idle copies of subdirectories, with one request to the bridges of each keyspace."""
    copies, wholes = defaultdict[str, list[LeafBridge]](list), defaultdict[str, list[Report]](list)
    for bridge in (it for view in views for it in view["bridges"]):
        if bridge.get("subtotal") and bridge["state"] == "idle":
            copies[bridge["keyspace"]].append(bridge)
    for kind, report in bridge_reports(api) if copies else ():
        if kind == "files" and "subdirectory" not in report:
            wholes[report["keyspace"]].append(report)

    async def compare(keyspace: str) -> None:
        data = subtotals_request(it["subdirectory"] for it in copies[keyspace])
        with suppress(HttpError):  # the copies then stay "idle"
            replies = await request_reports(api, request, "files", topic_of(keyspace), data)
            current = confirm_directories(wholes[keyspace], replies)[0]
            for copy in copies[keyspace]:
                copy["equal"] = equals_subtotal(copy, current)

    async with trio.open_nursery() as nursery:
        for keyspace in copies.keys() & wholes.keys():
            nursery.start_soon(compare, keyspace)

"""What the dashboard shows of the leaves: counts for all of them, and rows for those that matter most."""

from collections import Counter, defaultdict
from contextlib import suppress
from typing import Annotated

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
from ....features.leaves.site_problems import expected_copies
from ....features.leaves.summary import bridge_reports, reachable_reports
from ....features.surveys import metered_names
from ....limits import DASHBOARD_ROWS_MAX
from ....text.leaves import Leaf, LeafBridge, leaf_remarks, leaf_state
from ..messages import HttpError, HttpRequest, HttpResponse, encode_json
from .answers import LeavesOverview
from .bridges import request_reports
from .grants import may_read
from .site_copies import site_copies


async def leaves(api: Api, request: HttpRequest) -> Annotated[HttpResponse, LeavesOverview]:
    """Return the `total` of leaves, their `counts` by state, how many need `attention`, how many are `connected` to
    each member, and the summaries of their `copies`. The old identities of replaced leaves are left out.

    `matching` counts those whose user starts with `prefix` and whose row contains `search`, and `matching_attention`
    those of them with problems. `items` has the first with problems, worst first, and then the first without.
    """
    prefix, search = (request.query.get(name, b"").decode(errors="replace") for name in ("prefix", "search"))
    views = _counted_views(api)
    may_compare = may_read(request.login, REPORTS_KEYSPACE)
    reports = list(bridge_reports(api)) if views and may_compare else []
    expected = [copy.keyspace for copy in expected_copies(api, reports)] if reports else []
    if not metered_names(api):
        await _compare_subdirectories(api, request, views, reachable_reports(api) if reports else [])
    views = sorted((visible_leaf(request.login, leaf) for leaf in views), key=_worst_first)
    matching = [leaf for leaf in views if leaf["user"].startswith(prefix) and _contains(leaf, search)]
    troubled = [leaf for leaf in matching if leaf["site_problems"]]
    fine = [leaf for leaf in matching if not leaf["site_problems"]]
    shown = (*troubled[:DASHBOARD_ROWS_MAX], *fine[:DASHBOARD_ROWS_MAX])
    document = {
        "total": len(views),
        "counts": Counter(map(leaf_state, views)),
        "attention": sum(bool(leaf["site_problems"]) for leaf in views),
        "connected": Counter(leaf["member"] for leaf in views if leaf["connected"]),
        "copies": site_copies(views, reports, expected) if may_compare else [],
        "matching": len(matching),
        "matching_attention": len(troubled),
        "items": [{**leaf, "state": leaf_state(leaf), "remarks": leaf_remarks(leaf)} for leaf in shown],
    }
    return HttpResponse(encode_json(document))


def _counted_views(api: Api) -> list[Leaf]:
    """Return the dashboard's rows for the leaves and for the expected sites, without replaced machines.

    A site is expected if a member has a receive-only database copy to which no member sends. If the cluster has no
    leaves at all, the row of such a site is included only if a user of the same name exists.
    """
    if api.node.config.is_leaf or api.store.queries.filling_error:
        return []
    known = api.node.known_leaves(api.now())
    return [
        leaf
        for leaf in leaf_views(api, known)
        if not leaf["replaced"] and (known or api.node.users.user(leaf["user"]))
    ]


def _worst_first(leaf: Leaf) -> tuple[bool, bool, int, str, str]:
    """Sort the leaves that are away before the others with problems, and each kind by how long that has lasted."""
    return not leaf["site_problems"], leaf["connected"], -leaf["problem_ms"], leaf["user"], leaf["id"]


def _contains(leaf: Leaf, text: str) -> bool:
    tags = (f"{name}={value}" for name, value in leaf["tags"].items())
    parts = (leaf["user"], leaf["name"], leaf["version"], *tags, *leaf["site_problems"])
    return text.casefold() in "\n".join(parts).casefold()


async def _compare_subdirectories(
    api: Api, request: HttpRequest, views: list[Leaf], reports: list[tuple[str, Report]]
) -> None:
    """Set `equal` for the leaves' idle copies of subdirectories, by asking `peernode files` on the members.

    This takes one request for each keyspace.
    """
    copies, wholes = defaultdict[str, list[LeafBridge]](list), defaultdict[str, list[Report]](list)
    for bridge in (bridge for view in views for bridge in view["bridges"]):
        if bridge.get("subtotal") and bridge["state"] == "idle":
            copies[bridge["keyspace"]].append(bridge)
    for kind, report in reports:
        if kind == "files" and "subdirectory" not in report:
            wholes[report["keyspace"]].append(report)

    async def compare(keyspace: str) -> None:
        data = subtotals_request(bridge["subdirectory"] for bridge in copies[keyspace])
        with suppress(HttpError):  # the copies then stay "idle"
            replies = await request_reports(api, request, "files", topic_of(keyspace), data)
            current = confirm_directories(wholes[keyspace], replies)[0]
            for copy in copies[keyspace]:
                copy["equal"] = equals_subtotal(copy, current)

    async with trio.open_nursery() as nursery:
        for keyspace in copies.keys() & wholes.keys():
            nursery.start_soon(compare, keyspace)

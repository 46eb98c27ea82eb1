"""What the dashboard shows of the leaves: counts for all of them, and rows for those that matter most."""

from __future__ import annotations

from collections import Counter

from ....api.api import Api
from ....features.access.redaction import visible_leaf
from ....features.leaves.listing import leaf_views
from ....limits import DASHBOARD_ROWS_MAX
from ....text.leaves import leaf_remarks, leaf_state, needs_attention
from ..messages import HttpRequest, HttpResponse, encode_json


async def leaves(api: Api, request: HttpRequest) -> HttpResponse:
    """Return the `counts` of leaves in each state, and as `items` the first of those whose user starts with `prefix`.
    Leaves that need attention come first, and `matching` is the number before the cut."""
    prefix = request.query.get("prefix", b"").decode(errors="replace")
    views = list(leaf_views(api, api.node.known_leaves(api.now())))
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

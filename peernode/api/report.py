"""Each daemon answers the requests of one topic with its report: so `status --all` needs no way to other machines."""

from __future__ import annotations

from typing import Any

import msgspec

from peernode.protocol.types import node_text

from ..catalogue import REPORT_TOPIC
from ..version import VERSION
from . import event
from .api import Api
from .notices import Outlet
from .status import reasons_for_concern


def follow(api: Api) -> None:
    """Answer from now on."""

    def answer(method: str, told: dict[str, Any], always: bool) -> bool:
        if method == "event":
            reply = event.EventReply(told["request"], msgspec.json.encode(report(api)))
            event.reply(api, reply, lambda _: None, outlet)
        return True

    outlet = Outlet(answer)
    event.subscribe(api, event.EventSubscribe(REPORT_TOPIC.encode(), answers=True), lambda _: None, outlet)


def report(api: Api) -> dict[str, object]:
    """`behind`: how many writes it lacks of the member that is furthest ahead."""
    node = api.node
    return {
        "id": node_text(node.node_id),
        "version": VERSION,
        "uptime_ms": api.uptime_ms,
        "keys": node.content.keys,
        "digest": f"{node.content.digest:032x}",
        "disk_bytes": api.runtime.store_bytes()[0],
        "behind": max((node.lag(member).behind for member in node.members), default=0),
        "reasons": reasons_for_concern(api),
    }

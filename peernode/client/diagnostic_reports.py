"""Collects the daemons' diagnostic reports from all members. The report types are in responses.py.

The daemon's side is in `admin/diagnostics/report_responder.py`.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ..method_table import REPORT_TOPIC
from .calls.requests import server_timeout_ms

if TYPE_CHECKING:
    from ..responses import Member
    from .blocking import Client


def collect_reports(node: Client, about: str, **params: object) -> list[tuple[Member, Any]]:
    """Request the report named `about` from all members. Raises `PeernodeError`.

    Returns (member, report) for each member that has not left. The report is None if the member sent none.
    """
    return [(member, reply and reply[about]) for member, reply in collect_replies(node, about, **params)]


def collect_replies(node: Client, about: str, **params: object) -> list[tuple[Member, Any]]:
    """Like `collect_reports`, but return each whole reply, which has the report under the key `about`."""
    replies = {}
    for reply in node.request(REPORT_TOPIC, json.dumps({"about": about, **params})):
        with suppress(ValueError, TypeError, KeyError):
            if about in (payload := json.loads(reply.data or b"")):
                replies[payload["id"]] = payload
    return _by_member(node, replies)


def watch_reports(node: Client, ask: Sequence[str]) -> list[tuple[Member, Any]]:
    """Return each member with its `figures` report, without causing traffic for each call on metered links.

    A metered member gets an older report, unless `ask` names it. Each report has `age_ms`, which is None if the
    report is new.
    """
    response = node.call("members.reports", ask=list(ask), timeout_ms=server_timeout_ms(node.timeout_s))
    reports = {}
    for reply in response["replies"]:
        with suppress(ValueError, TypeError, KeyError):
            payload = json.loads(reply["data"])
            reports[payload["id"]] = payload["figures"] | {"age_ms": reply["age_ms"]}
    return _by_member(node, reports)


def _by_member(node: Client, reports: dict[str, Any]) -> list[tuple[Member, Any]]:
    return [(member, reports.get(member["id"])) for member in node.members() if member["state"] != "left"]


def missing_report_reason(member: Member) -> str:
    """Return a message that gives the likely reason why `member` sent no report."""
    if member["state"] == "alive":
        return f"{member['name']} does not answer: it may be busy"
    return f"{member['name']} is {member['state']}: {member['why']}"

"""Removes key names, former values and member tags from the responses to a user whose grants do not cover them.

Diagnostics mention keys in passing, but a grant of `--status` does not include any. A finding is therefore replaced
by its summary unless it is declared public (see diagnostics/findings.py). The reports of other members are redacted
on the node that serves the user.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.keyspaces.policies import LWW

from ...activity_reports import LogPage
from ...api.access.control import Login
from ...api.access.needs import READ_ALL_KEYS, READ_STATUS
from ...api.reported_findings import reported_findings
from ...responses import CaughtUp, Conflicts, Member, NodeFinding, TransactionStatus
from ...text.leaves import PUBLIC_PROBLEMS, Leaf, LeafPage, MemberProblems
from ..events.requests import EventRequestResponse, ReplyView

HIDDEN = "(hidden)"
DETAILS_HINT = f"the details require the grant: {READ_ALL_KEYS.arguments()}"
KEY_LOG_FIELDS = ("key", "needs", "grant", "prefix")
"""The fields of log lines that can contain a key or its beginning."""


def visible_finding(login: Login | None, finding: NodeFinding) -> NodeFinding:
    """Return a finding of `health` or `doctor` as `login` may see it."""
    if _may_see_keys(login) or (summary := finding["summary"]) is None:
        return finding
    text = f"{summary}; {DETAILS_HINT}"
    return {**finding, "text": text, "about": text, "mend": ""}


def visible_reports(login: Login, response: EventRequestResponse) -> EventRequestResponse:
    """Return the replies to a request for diagnostic reports as `login` may see them."""
    if _may_see_keys(login):
        return response
    return {"replies": [_report(login, reply) for reply in response["replies"]]}


def visible_leaf(login: Login | None, leaf: Leaf) -> Leaf:
    """Return a row of `leaf.list` as `login` may see it. A leaf's problems can name its files and rows."""
    if _may_see_keys(login):
        return leaf
    problems = [f"the leaf has a problem; {DETAILS_HINT}"] * bool(leaf["problems"])
    return {**leaf, "problems": problems, "site_problems": _public_problems(leaf["site_problems"])}


def _caught_up(login: Login, response: CaughtUp) -> CaughtUp:
    if _may_see_keys(login):
        return response
    return {**response, "missing": [{**part, "reason": DETAILS_HINT} for part in response["missing"]]}


def _member_problems(login: Login, members: list[MemberProblems]) -> list[MemberProblems]:
    if _may_see_keys(login):
        return members
    return [{**member, "site_problems": _public_problems(member["site_problems"])} for member in members]


def _public_problems(problems: list[str]) -> list[str]:
    public = [problem for problem in problems if problem in PUBLIC_PROBLEMS]
    return public + [f"the site has a problem; {DETAILS_HINT}"] * (public != problems)


def _leaves(login: Login, page: LeafPage) -> LeafPage:
    return {**page, "items": [visible_leaf(login, leaf) for leaf in page["items"]]}


def _may_see_keys(login: Login | None) -> bool:
    return login is None or login.rights.allows(READ_ALL_KEYS)


def _report(login: Login, reply: ReplyView) -> ReplyView:
    if "data" not in reply:
        return reply
    try:
        report = msgspec.json.decode(reply["data"], type=dict[str, Any])
        if figures := report.get("figures"):
            findings = reported_findings(figures["reasons"], report["reason_kinds"])
            figures["reasons"] = [visible_finding(login, finding)["text"] for finding in findings]
        if report.get("log"):
            report["log"] = _log(login, report["log"])
        if examination := report.get("examination"):
            examination["concerns"] = [visible_finding(login, concern) for concern in examination["concerns"]]
    except (*DECODE_ERRORS, KeyError, TypeError, AttributeError):  # any client without a login may reply
        return {"origin": reply["origin"], "error": "the report is malformed"}
    return {**reply, "data": msgspec.json.encode(report)}


def _log(login: Login, page: LogPage) -> LogPage:
    if _may_see_keys(login):
        return page
    for line in page["lines"]:
        line["fields"] = {
            name: HIDDEN if name in KEY_LOG_FIELDS else text for name, text in line["fields"].items()
        }
    return page


def _members(login: Login, members: list[Member]) -> list[Member]:
    return members if login.rights.allows(READ_STATUS) else [{**member, "tags": {}} for member in members]


def _transaction(login: Login, status: TransactionStatus) -> TransactionStatus:
    for key in status["keys"]:
        if not login.rights.allows(Permission(Level.READ, Scope.KEYS, key["keyspace"], key["key"])):
            key["key"] = HIDDEN.encode()
    return status


def _conflicts(login: Login, page: Conflicts) -> Conflicts:
    """Hide the values that have lost under `lww` from a user who may not write the key, as its history is hidden."""
    for item in page["items"]:
        may_write = login.rights.allows(Permission(Level.WRITE, Scope.KEYS, item["keyspace"], item["key"]))
        if item["policy"] == LWW and not may_write:
            for sibling in item["siblings"]:
                if sibling["value"] is not None and not (sibling.get("current") or sibling.get("came_back")):
                    sibling["value"] = HIDDEN.encode()
    return page


Redaction = Callable[[Login, Any], object]

REDACTIONS: dict[str, Redaction] = {
    "kv.conflicts": _conflicts,
    "members.list": _members,
    "members.roster": _members,
    "members.reports": visible_reports,
    "members.problems": _member_problems,
    "leaf.list": _leaves,
    "node.log": _log,
    "sync.wait": _caught_up,
    "txn.status": _transaction,
    "txn.list": lambda login, statuses: [_transaction(login, status) for status in statuses],
}
"""For each method, the function that redacts a successful response. `node.health` redacts its response itself."""

"""What the dashboard shows of the cluster: this node's view, and the reports of all members."""

from contextlib import suppress
from typing import Annotated

import msgspec

from peernode.protocol.errors import DECODE_ERRORS
from peernode.protocol.types import node_text

from ....admin.diagnostics.advisories import advisory_findings
from ....admin.diagnostics.health import health_findings
from ....admin.key_counts import ShardCounts
from ....api.api import Api
from ....api.findings import bridge_prefix
from ....api.reported_findings import kind_of, reported_findings
from ....features.access.redaction import visible_finding
from ....features.sharding.placement_view import placement_view
from ....responses import FindingKind, NodeFinding
from ....text.placement import state_text
from ..api_adapter import call_for
from ..messages import HttpRequest, HttpResponse, encode_json
from .answers import OthersOverview, Overview
from .grants import keyspace_names, may_read
from .key_counts import key_counts

PEER_REPORT_TIMEOUT_MS, ASKED_TIMEOUT_MS = 1500, 8000
OVERVIEW_METHODS = {"status": "node.status", "members": "members.list", "roster": "members.roster"}


class ReportedHealth(msgspec.Struct, frozen=True):
    """The problems in a member's report."""

    reasons: list[str]


class MemberReport(msgspec.Struct, frozen=True):
    """A member's reply on the report topic."""

    id: str
    figures: ReportedHealth
    reason_kinds: list[FindingKind]
    links: list[str]
    shard_counts: ShardCounts = {}


async def overview(api: Api, request: HttpRequest) -> Annotated[HttpResponse, Overview]:
    """Return the dashboard's data: `status`, `members`, `roster`, `sync`, `troubles` (problems and how to fix
    them), the names of the `keyspaces`, the `placements` of the sharded ones, and `counts` (for computing rates)."""
    document = {name: await call_for(api, request, method, {}) for name, method in OVERVIEW_METHODS.items()}
    document["sync"] = await call_for(api, request, "sync.status", {"passive": True})
    hosts = {node_text(node): host for node, host in api.runtime.links.last_hosts.items()}
    for member in (*document["members"], *document["roster"]):
        member["seen_at"] = hosts.get(member["id"])
    document["now_ms"] = api.node.time_ms(api.now())
    traffic = api.runtime.links.traffic
    counts = {
        "entries": api.runtime.write_trace.stored_count,
        "events": api.node.event_counts[0],
        "bytes": traffic.sent + traffic.received,
    }
    document["placements"] = [
        {"keyspace": keyspace.name, "summary": state_text(placement), **placement}
        for keyspace in api.node.keyspaces()
        if may_read(request.login, keyspace.name) and (placement := placement_view(api, keyspace))
    ]
    findings = [
        visible_finding(request.login, finding)
        for finding in (*health_findings(api), *advisory_findings(api))
    ]
    document["troubles"] = [
        ". What to do: ".join(filter(None, (finding["text"], finding["mend"]))) for finding in findings
    ]
    return HttpResponse(
        encode_json(document | {"keyspaces": keyspace_names(api, request.login), "counts": counts})
    )


async def others(api: Api, request: HttpRequest) -> Annotated[HttpResponse, OthersOverview]:
    """Return as `troubles` the problems that only other members report, such as a full disk. `reports` has the
    `links` and `problems` of each member that responded, and `key_counts` the size of each keyspace.

    A report with `age_ms` is an older one, because asking would use a metered link. `ask` names a member to
    ask anyway.
    """
    ask = request.query.get("ask", b"").decode(errors="replace")
    params = {"ask": [ask] if ask else [], "timeout_ms": ASKED_TIMEOUT_MS if ask else PEER_REPORT_TIMEOUT_MS}
    seen: set[object] = set()
    for finding in health_findings(api):
        text = visible_finding(request.login, finding)["text"]
        seen |= {subject_of(kind_of(finding)), text}
    troubles = []
    reports = []
    shard_counts = {}
    replies = (await call_for(api, request, "members.reports", params))["replies"]
    for reply in sorted(replies, key=lambda reply: reply.get("age_ms") or 0):
        with suppress(*DECODE_ERRORS, KeyError):
            report = msgspec.json.decode(reply["data"], type=MemberReport)
            reasons = report.figures.reasons
            name = reply["origin"]
            age_ms = reply["age_ms"]
            findings = reported_findings(reasons, report.reason_kinds)
            row = {
                "id": report.id,
                "name": name,
                "links": report.links,
                "problems": [finding["text"] for finding in findings],
                "age_ms": age_ms,
            }
            reports.append(row | bridge_fields(findings))
            if age_ms is None:
                shard_counts[report.id] = report.shard_counts
            else:  # this node has newer knowledge of the members' states
                findings = [finding for finding in findings if finding["check"] != "members"]
                name += f", as of {age_ms // 60_000 + 1} min ago"
            for finding in findings:
                if seen.isdisjoint(marks := (subject_of(finding), finding["text"])):
                    troubles.append(f"On {name}: {finding['text']}")
                    seen.update(marks)
    counts = key_counts(api, request.login, shard_counts)
    return HttpResponse(encode_json({"troubles": troubles, "reports": reports, "key_counts": counts}))


def subject_of(kind: FindingKind) -> tuple[str, str]:
    """Return the key by which the findings of different members are recognized as the same problem."""
    return kind["check"], kind["about"]


def bridge_fields(findings: list[NodeFinding]) -> dict[str, object]:
    """Return the fields of a member's row that list its bridges' problems, and say whether some were omitted."""
    about_bridges = [finding for finding in findings if finding["check"] == "bridges"]
    problems = [
        {"bridge": finding["bridge"], "text": finding["text"].removeprefix(bridge_prefix(finding["bridge"]))}
        for finding in about_bridges
        if "bridge" in finding
    ]
    return {"bridge_problems": problems, "omits_bridge_problems": len(problems) < len(about_bridges)}

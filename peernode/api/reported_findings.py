"""Converts findings to and from the form in which members report them to each other.

The report `figures` has only the texts of a node's findings, in `reasons`. Since 0.5, the reply also has the
`FindingKind` of each, in `reason_kinds`. A node of 0.4 shows fields that it does not know to any user, so a kind must
never contain a key.
"""

from __future__ import annotations

from ..responses import FindingKind, NodeFinding
from ..text import legacy
from .findings import CORRUPT_ENTRIES, bridge_summary

UNKNOWN_CHECK = ""
"""The `check` of a finding from a member of 0.4 or earlier, which reports only a text. Bridges are an exception."""


def kind_of(finding: NodeFinding) -> FindingKind:
    """Return the part of one of this node's findings that any user may see in `reason_kinds`."""
    summary = finding["summary"]
    kind: FindingKind = {"check": finding["check"], "about": summary or finding["about"], "summary": summary}
    if finding.get("is_awaited"):
        kind["is_awaited"] = True
    return {**kind, "bridge": finding["bridge"]} if "bridge" in finding else kind


def reported_findings(reasons: list[str], kinds: list[FindingKind] | None) -> list[NodeFinding]:
    """Return the findings in a member's `figures`, without remedies. Raises `ValueError` if the lengths differ."""
    if kinds is None:
        kinds = [legacy_kind(reason) for reason in reasons]
    return [
        {**kind, "text": text, "mend": "", "level": "problem"}
        for text, kind in zip(reasons, kinds, strict=True)
    ]


def with_kind(finding: NodeFinding) -> NodeFinding:
    """Return a finding of a member's `examination`, with the summary that a member of 0.4 or earlier omits."""
    return (
        finding if "summary" in finding else {**finding, "summary": legacy_kind(finding["text"])["summary"]}
    )


def legacy_kind(text: str) -> FindingKind:
    """Return the kind of a finding that a member of 0.4 or earlier has reported as `text`."""
    subject, bridge, names_corrupt_key = legacy.parse_problem(text)
    if bridge is not None:
        return {"check": "bridges", "about": subject, "summary": bridge_summary(bridge), "bridge": bridge}
    if legacy.counts_omitted_bridge_problems(text):
        return {"check": "bridges", "about": subject, "summary": None}
    return {
        "check": UNKNOWN_CHECK,
        "about": subject,
        "summary": CORRUPT_ENTRIES if names_corrupt_key else None,
    }

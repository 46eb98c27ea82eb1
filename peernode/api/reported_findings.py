"""Converts findings to and from the form in which members report them to each other.

The report `figures` has only the texts of a node's findings, in `reasons`. The reply also has the `FindingKind` of
each, in `reason_kinds`. Any user may see those, so a kind must never contain a key.
"""

from ..responses import FindingKind, NodeFinding


def kind_of(finding: NodeFinding) -> FindingKind:
    """Return the part of one of this node's findings that any user may see in `reason_kinds`."""
    summary = finding["summary"]
    kind: FindingKind = {"check": finding["check"], "about": summary or finding["about"], "summary": summary}
    return {**kind, "bridge": finding["bridge"]} if "bridge" in finding else kind


def reported_findings(reasons: list[str], kinds: list[FindingKind]) -> list[NodeFinding]:
    """Return the problems in a member's `figures`, without remedies. Raises `ValueError` if the lengths differ.

    Version 1.0 also reports the findings that end by themselves, which are left out.
    """
    return [
        {**kind, "text": text, "mend": "", "level": "problem"}
        for text, kind in zip(reasons, kinds, strict=True)
        if not kind.get("is_awaited")
    ]

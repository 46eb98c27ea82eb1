"""What a user who may not read all keys sees of findings."""

from types import SimpleNamespace

import msgspec
import pytest

from peernode.api.findings import bridge_problem, problem, warning
from peernode.api.reported_findings import kind_of
from peernode.features.access.redaction import DETAILS_HINT, visible_finding, visible_reports

RESTRICTED = SimpleNamespace(rights=SimpleNamespace(allows=lambda _: False))
READER = SimpleNamespace(rights=SimpleNamespace(allows=lambda _: True))


def redacted(report):
    (reply,) = visible_reports(
        RESTRICTED, {"replies": [{"origin": "b", "data": msgspec.json.encode(report)}]}
    )["replies"]
    return msgspec.json.decode(reply["data"]) if "data" in reply else reply


def report_of(finding):
    return {
        "figures": {"reasons": [finding["text"]]},
        "reason_kinds": [kind_of(finding)],
        "examination": {"concerns": [finding]},
    }


@pytest.mark.parametrize("build", [problem, warning])
def test_finding_is_hidden_unless_declared_public(build):
    """No part of a new finding reaches a restricted user, on its own node or through another."""
    finding = build("disk", "a payroll", "the key payroll is odd", "delete payroll")
    assert "payroll" not in str((visible_finding(RESTRICTED, finding), redacted(report_of(finding))))
    assert visible_finding(RESTRICTED, finding)["text"] == f"the check `disk` has a finding; {DETAILS_HINT}"
    assert visible_finding(READER, finding) == visible_finding(None, finding) == finding


def test_public_finding_is_shown_whatever_its_wording():
    """A text that looks like a bridge's problem is shown if its finding is public."""
    finding = problem("members", "b", "`b`: is dead", "start b", is_public=True)
    assert redacted(report_of(finding)) == report_of(finding)


def test_kind_contains_no_key():
    """Any user may see the kinds in a report, so they must need no redaction."""
    assert "payroll" not in str(kind_of(bridge_problem("files /srv", "payroll is not synchronized")))


@pytest.mark.parametrize("kinds", [None, [], [{}], [7], "text"])
def test_report_with_unusable_kinds_is_withheld(kinds):
    """Reasons are not shown if their kinds are missing or malformed."""
    reply = redacted({"figures": {"reasons": ["payroll"]}, "reason_kinds": kinds})
    assert reply == {"origin": "b", "error": "the report is malformed"}

"""What a user who may not read all keys sees of findings, of this version and of 0.4."""

from types import SimpleNamespace

import msgspec
import pytest

from peernode.api.findings import bridge_problem, problem, warning
from peernode.api.reported_findings import kind_of
from peernode.features.access.redaction import DETAILS_HINT, visible_finding, visible_reports

RESTRICTED = SimpleNamespace(rights=SimpleNamespace(allows=lambda _: False))
READER = SimpleNamespace(rights=SimpleNamespace(allows=lambda _: True))
RELEASED_FIELDS = ("check", "about", "text", "mend", "level")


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
    """A text that would have been hidden in a report of 0.4 is shown if its finding is public."""
    finding = problem("members", "b", "`b`: is dead", "start b", is_public=True)
    assert redacted(report_of(finding)) == report_of(finding)


def test_fields_that_old_nodes_pass_on_contain_no_key():
    """A node of 0.4 redacts only the released fields of a report, so the others must need no redaction."""
    finding = bridge_problem("files /srv", "payroll is not synchronized")
    added = {name: value for name, value in finding.items() if name not in RELEASED_FIELDS}
    assert "payroll" not in str((added, kind_of(finding)))


@pytest.mark.parametrize(
    ("text", "summary"),
    [
        ("`files /srv`: payroll is not synchronized (too large)", "`files /srv`: the command has a problem"),
        (
            "entries are corrupt on disk, such as 'payroll'; an entry is repaired",
            "entries are corrupt on disk",
        ),
        (
            "entries are corrupt on disk at the member that this node copied, such as 'payroll'",
            "entries are corrupt on disk",
        ),
        ("b is dead: connection refused", None),
    ],
)
def test_reports_of_old_members_are_redacted_by_their_text(text, summary):
    """The sentences of 0.4 that name a key are replaced as that version does it, and the others are shown."""
    concern = {"check": "disk", "about": text, "text": text, "mend": "", "level": "problem"}
    report = redacted({"figures": {"reasons": [text]}, "examination": {"concerns": [concern]}})
    expected = f"{summary}; {DETAILS_HINT}" if summary else text
    (shown,) = report["examination"]["concerns"]
    assert [*report["figures"]["reasons"], shown["text"], shown["about"]] == [expected] * 3


@pytest.mark.parametrize("kinds", [[], [{}], [7], "text"])
def test_report_with_unusable_kinds_is_withheld(kinds):
    """Reasons are not shown if their kinds are missing or malformed."""
    reply = redacted({"figures": {"reasons": ["payroll"]}, "reason_kinds": kinds})
    assert reply == {"origin": "b", "error": "the report is malformed"}

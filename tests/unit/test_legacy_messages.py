"""The messages of released versions, which have no kind, are still understood. The texts are those of 0.4.0."""

import msgspec
import pytest

from peernode.api.reported_findings import reported_findings
from peernode.bridges.sql_sync.hold_reasons import is_repairable
from peernode.cli.topology import dial_failure_kind
from peernode.frontends.http.dashboard.cluster import bridge_fields, subject_of
from peernode.net.join import has_judged_ticket
from peernode.protocol.identity.tickets import JoinDenied
from peernode.text import legacy


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        ("", None),
        ("connection refused", "other"),
        ("no answer within 1.0 s", "other"),
        ("another cluster is listening at this address", "other"),
        ("connected, but no HELLO within 1.0 s: the peer did not answer the handshake", "handshake_timeout"),
        ("connected, but still no HELLO (handshake message) from the peer", "handshake_failed"),
        ("connected, but the handshake failed: [Errno 104] Connection reset by peer", "handshake_failed"),
    ],
)
def test_dial_error_is_classified_by_its_text_only_without_a_kind(reason, kind):
    """A report of 0.4 is classified by its text, and a current report by `dial_failures` alone."""
    report = {"dials": {"b": reason}}
    assert dial_failure_kind(report, "b") == kind
    assert dial_failure_kind(report | {"dial_failures": {"b": "handshake_failed"}}, "b") == "handshake_failed"


def test_reasons_of_old_members_about_one_subject_are_merged():
    """Two members that give different evidence for the same problem report the same subject."""
    reasons = ["b is dead: connection refused", "b is dead: no answer", "c is dead: no answer"]
    first, second, other = map(subject_of, reported_findings(reasons, None))
    assert first == second != other


def test_bridge_problems_of_old_members_are_attributed():
    """The dashboard finds the bridge that a sentence is about, and notices when problems were omitted."""
    reasons = ["b is dead: no answer", "`files /etc/nginx`: a.conf is not synchronized (`x`: too large)"]
    more = (
        "the file and SQL sync bridges have 3 more problems: "
        "see `peernode files status` and `peernode sql status`"
    )
    assert bridge_fields(reported_findings(reasons, None)) == {
        "bridge_problems": [
            {"bridge": "files /etc/nginx", "text": "a.conf is not synchronized (`x`: too large)"}
        ],
        "omits_bridge_problems": False,
    }
    assert bridge_fields(reported_findings([*reasons, more], None))["omits_bridge_problems"]


def test_only_an_unknown_parameter_counts_as_unsupported():
    """An old daemon's rejection of a parameter differs from the rejection of its value."""

    class Params(msgspec.Struct, forbid_unknown_fields=True):
        wait_ms: int = 0

    for name, is_unknown in (("after", True), ("wait_ms", False)):
        with pytest.raises(msgspec.ValidationError) as raised:
            msgspec.convert({name: "text"}, Params)
        assert legacy.rejects_parameter("invalid", f"kv.get: {raised.value}", name) == is_unknown


def test_errors_of_old_nodes_are_recognized():
    """A missing service and a start without a sync are told from other errors with the code `unavailable`."""
    unknown = "nothing was done: the member that holds the shard does not understand the request"
    started = "this node has just started, and has not yet received the keyspaces and writes that it missed"
    assert [legacy.is_unknown_service(it) for it in (unknown, started)] == [True, False]
    assert [legacy.has_just_started(it) for it in (unknown, started)] == [False, True]


@pytest.mark.parametrize(
    ("message", "lacks_ticket", "is_judged"),
    [
        ("no such ticket on this member: it was revoked, or has not reached this member", None, False),
        ("no such ticket on this member: it was revoked or has expired", None, True),
        ("the ticket is used up", None, True),
        ("any other words", True, False),
        ("no such ticket", False, True),
    ],
)
def test_a_refusal_to_join_is_read_by_its_field_if_it_has_one(message, lacks_ticket, is_judged):
    """Only the refusal of a released member, which lacks the field, is judged by its words."""
    assert has_judged_ticket(JoinDenied("not_allowed", message, lacks_ticket)) == is_judged


def test_a_row_that_a_release_has_held_can_be_repaired():
    """Releases store a sentence where today's `sql sync` stores a kind."""
    assert is_repairable("it disappeared without a DELETE that a trigger saw, possibly by accident: ...")
    assert is_repairable("it has returned to an earlier content without a trigger, as in a restore: ...")
    assert not is_repairable("the row's key has a NULL")

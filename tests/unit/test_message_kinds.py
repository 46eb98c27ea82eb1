"""The kinds and fields by which code decides are set where the message is made."""

import ssl
from types import SimpleNamespace

import pytest

from peernode.admin import keyspace
from peernode.bridge_reports import confirm_directories
from peernode.frontends.redis.commands.table import COMMANDS
from peernode.frontends.redis.dispatch import REMOVING_COMMANDS
from peernode.net.address import DialError
from peernode.net.join import has_judged_ticket
from peernode.protocol.core.effects import Dial, DialOutcome
from peernode.protocol.identity.tickets import JoinDenied
from peernode.protocol.recovery.first_sync import FIRST_SYNC_PENDING, JUST_STARTED
from peernode.runtime.outbound import HandshakeTimeout, _classify_error

UNKNOWN_ISSUER = ssl.SSLCertVerificationError()
UNKNOWN_ISSUER.verify_code = 20


@pytest.mark.parametrize(
    ("error", "kind", "is_other_cluster"),
    [
        (HandshakeTimeout(None, "reworded"), "handshake_timeout", False),
        (ConnectionResetError(), "handshake_failed", False),
        (DialError(DialOutcome.REFUSED, "another cluster"), "other", False),
        (DialError(DialOutcome.UNREACHABLE, "connected, but no HELLO within"), "other", False),
        (UNKNOWN_ISSUER, "other", True),
    ],
)
def test_dial_failure_is_classified_by_its_error(error, kind, is_other_cluster):
    """The kind of a failed dial follows from the exception, whatever its text says."""
    failure = _classify_error(error, Dial("b:7755", None, 1.0, probe=True))
    assert (failure.kind, failure.is_other_cluster) == (kind, is_other_cluster)


@pytest.mark.parametrize(("error", "is_flagged"), [(JUST_STARTED, True), (FIRST_SYNC_PENDING, False)])
def test_keyspace_show_says_that_the_node_has_just_started(error, is_flagged):
    """The probe of `cluster up` can tell a restart from a pending first sync."""
    responses = []
    api = SimpleNamespace(node=SimpleNamespace(find_keyspace=lambda _: error))
    keyspace.show(api, keyspace.KeyspaceShow("unused"), responses.append)
    assert [("just_started", True) in it.details for it in responses] == [is_flagged]


def test_bridge_that_does_not_reply_is_flagged():
    """A bridge that has a report and sends no reply gets `no_response`."""
    current, _ = confirm_directories([{"node": "a", "place": "/srv"}], [])
    assert [it.get("no_response") for it in current] == [True]


@pytest.mark.parametrize(("message", "lacks_ticket"), [("any other words", True), ("no such ticket", False)])
def test_a_refusal_to_join_is_read_by_its_field(message, lacks_ticket):
    """A joiner asks another member only if the refusing one lacks the ticket."""
    assert has_judged_ticket(JoinDenied("not_allowed", message, lacks_ticket)) != lacks_ticket


def test_removing_commands_exist_and_write():
    """A misspelled name would make a command fail on a full disk."""
    assert {it.name for it in COMMANDS.values() if it.writes} >= REMOVING_COMMANDS

"""The link of a leaf has no version number, so each end refuses another that lacks a field which it needs."""

import pytest

from ...waiting import wait_until
from ..harness.daemons import Daemons
from ..harness.leaves import invite_leaf, start_leaf, uplink_events
from ..harness.patched_daemon import patched

OUTDATED_LEAF = """
from peernode.protocol.features.leaves import messages
from peernode.protocol.features.leaves.leaf import uplink
uplink.Open = lambda run, origins, reached: messages.Open(run, origins)
"""
OUTDATED_MEMBER = """
from peernode.protocol.features.leaves import messages
from peernode.protocol.features.leaves.member import gateway
gateway.Opened = lambda *fields: messages.Opened(*fields[:-1])
"""


@pytest.mark.parametrize(
    ("leaf_code", "member_code", "reason"),
    [(OUTDATED_LEAF, "", "this leaf is too old"), ("", OUTDATED_MEMBER, "the member is too old")],
    ids=["leaf", "member"],
)
def test_an_outdated_end_is_refused(daemons: Daemons, leaf_code: str, member_code: str, reason: str) -> None:
    """The log of the leaf says which end must be upgraded."""
    ticket = invite_leaf(daemons("hub").start(prefix=patched(member_code)), "shop")
    leaf = start_leaf(daemons("shop"), "--ticket", ticket, prefix=patched(leaf_code))
    wait_until(lambda: any(reason in line and "upgrade" in line for line in uplink_events(leaf)))

"""Revokes a member."""

from peernode.protocol.inputs import Input
from peernode.protocol.lifecycle.removal import Revoke
from peernode.protocol.membership.admission.revocation import (
    Revocation,
)

from ..fixtures.node import (
    Peer,
    revocation,
)

B, C, X = Peer("b"), Peer("c"), Peer("x")
X_REVOCATION = revocation(X)


def revoke(against: Revocation = X_REVOCATION) -> Input:
    return Revoke("expelled", against.statement, against.signature)

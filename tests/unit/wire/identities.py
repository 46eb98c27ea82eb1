"""The identity with which the tests of the handshake sign."""

from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.types import NodeId
from peernode.protocol.wire.hello import (
    Handshake,
    Hello,
)

from ..fixtures.messages import ALICE, BOB, REGISTRY, hello


def handshake_of(
    keys: Ed25519Keys, peer: NodeId, mine: Hello | None = None, *, dialled: bool = False
) -> Handshake:
    return Handshake(keys, REGISTRY, mine or hello(keys), peer, dialled=dialled)


def alice(mine: Hello | None = None, peer: NodeId = BOB.node_id) -> Handshake:
    return handshake_of(ALICE, peer, mine, dialled=True)

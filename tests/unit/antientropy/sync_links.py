"""Links a node for a sync session, and reads the chunk that it sends."""

from peernode.protocol.replica.messages import Chunk, OriginRows
from peernode.protocol.wire.fields import Heads

from ..fixtures.node import Peer, Rig

LINEAGE = 7


def linked(*peers: Peer) -> Rig:
    """Return a node that is linked to `peers` and has finished a sync session with each."""
    rig = Rig().start()
    for number, peer in enumerate(peers, start=1):
        rig.join(peer)
        rig.receive(peer, only_chunk(peer, number))
    rig.commit()
    return rig


def only_chunk(peer: Peer, session: int, *groups: OriginRows, cut: Heads | None = None) -> bytes:
    """Return the chunk of a single-chunk session."""
    return peer.envelope(Chunk(session, 0, LINEAGE, list(groups), cut or [], None, True))

"""Joins and synchronizes a node whose clock is ahead."""

from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.core.effects import Effect, Stage
from peernode.protocol.replica.messages import Chunk

from ...sim.cluster.old_retractions import retract
from ..fixtures.node import Peer, Rig, effects_of

AHEAD_MS = 600_000


def join_and_sync(rig: Rig, *peers: Peer) -> Rig:
    """Link `rig` to each peer and complete an empty sync session with it."""
    for session, peer in enumerate(peers, start=1):
        rig.join(peer)
        rig.receive(peer, peer.envelope(Chunk(session, 0, 1, [], [], None, True)))
    return rig


def retract_future(rig: Rig) -> list[Effect]:
    """Let a node retract its entries after the present, as a leaf does, and return the effects."""
    turn = rig.node.begin(rig.now)
    retract(rig.node.components, turn, rig.node.queries.time_ms(rig.now) << COUNTER_BITS)
    rig.staged += effects_of(effects := rig.node.finish(turn), Stage)
    return effects

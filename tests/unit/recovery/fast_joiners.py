"""Joins and synchronizes a node whose clock is ahead."""

from __future__ import annotations

from peernode.protocol.replica.messages import Chunk

from ..fixtures.node import Peer, Rig

AHEAD_MS = 600_000


def join_and_sync(rig: Rig, *peers: Peer) -> Rig:
    """Link `rig` to each peer and complete an empty sync session with it."""
    for session, peer in enumerate(peers, start=1):
        rig.join(peer)
        rig.receive(peer, peer.envelope(Chunk(session, 0, 1, [], [], None, True)))
    return rig

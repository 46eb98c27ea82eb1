"""Tests of a node's first sync."""

from peernode.protocol.core.effects import Stage
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Chunk, OriginRows

from ..fixtures.node import EPOCH_MS, Peer, Rig, effects_of

AHEAD_MS = 86_400_000
ROW = WireEntry(1, define("default").id, b"k", (EPOCH_MS + AHEAD_MS) << 16, b"v")


def session(rig: Rig, peer: Peer, number: int) -> None:
    groups, cut = [OriginRows(peer.node_id, 1, [ROW])], [(peer.node_id, 1, 1)]
    rig.receive(peer, peer.envelope(Chunk(number, 0, 1, groups, cut, None, True)))
    rig.commit()


def test_node_with_slow_clock_takes_all_rows() -> None:
    """A row that is a day ahead of the node's clock does not hold up the first sync."""
    rig, peer = Rig().start("a:1"), Peer("a")
    rig.join(peer)
    session(rig, peer, 1)
    assert rig.node.queries.root_store.get("default", b"k", rig.now).value == b"v"
    assert not rig.node.queries.root_store.completeness.awaits_first_sync


def test_all_but_last_chunk_of_first_sync_set_more_follows() -> None:
    """`more_follows` lets the store wait for the next chunk, and write its key index once for many chunks."""
    rig, peer = Rig().start("a:1"), Peer("a")
    rig.join(peer)
    flags = []
    for index in range(3):
        rows = [WireEntry(index + 1, ROW.keyspace, b"%d" % index, EPOCH_MS << 16, b"v")]
        cut = None if index else [(peer.node_id, 1, 3)]
        chunk = Chunk(1, index, 1, [OriginRows(peer.node_id, 1, rows)], cut, None, index == 2)
        flags += [it.more_follows for it in effects_of(rig.receive(peer, peer.envelope(chunk)), Stage)]
    assert flags == [True, True, False]

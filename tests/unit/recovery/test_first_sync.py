"""Tests of a node's first sync, mainly with rows that are deferred for their future timestamps."""

from __future__ import annotations

from peernode.protocol.core.effects import Stage
from peernode.protocol.inputs import Tick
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


def rig_with_slow_clock() -> tuple[Rig, Peer]:
    """Return a new node and its peer, after a first sync session with a row a day ahead of the node's clock."""
    rig, peer = Rig().start("a:1"), Peer("a")
    rig.join(peer)
    session(rig, peer, 1)
    assert rig.node.components.replica.future.deferred
    return rig, peer


def test_node_with_slow_clock_waits_for_deferred_rows() -> None:
    """A deferred key is `unavailable` rather than absent, and arrives once the node has measured the clocks."""
    rig, peer = rig_with_slow_clock()
    assert rig.node.queries.root_store.get("default", b"k", rig.now).code == "unavailable"
    for _ in range(3):
        rig.sample_clock(peer, 2 * AHEAD_MS)  # with two nodes, cluster time is the mean of both clocks
    rig.handle(Tick())
    session(rig, peer, 2)
    assert (
        rig.node.queries.root_store.get("default", b"k", rig.now).value,
        rig.node.queries.root_store.completeness.awaits_first_sync,
    ) == (
        b"v",
        False,
    )


def test_first_sync_does_not_wait_forever_for_future_rows() -> None:
    """The wait for deferred rows times out, or one member's wrong clock would block reads on all new nodes."""
    rig, peer = rig_with_slow_clock()
    for _ in range(12):
        rig.sample_clock(peer)
        rig.wait(rig.node.components.config.first_sync_s / 10)
    assert rig.node.queries.root_store.get("default", b"k", rig.now) is None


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

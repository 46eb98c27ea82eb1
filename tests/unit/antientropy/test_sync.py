"""Tests of one node's sync sessions with scripted peers: scheduling, chunking and failed commits."""

import pytest

from peernode.protocol.antientropy.pull_session import ReplicationLag
from peernode.protocol.clock import COUNTER_BITS
from peernode.protocol.core.effects import Disconnect, Effect, Stage, Synced
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import Put, Tick
from peernode.protocol.keyspaces.epochs import FIRST_EPOCH, NextVoters, encode, epoch_key
from peernode.protocol.limits import ORIGINS_MAX, ORIGINS_SPARE
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import (
    Batch,
    Chunk,
    ChunkRequest,
    DurableAck,
    Floor,
    ManifestPart,
    OriginRows,
    Pull,
)
from peernode.protocol.types import LinkId
from peernode.protocol.wire.fields import Head, Heads

from ..fixtures.node import EPOCH_MS, Peer, Rig, effects_of, heartbeat, payloads, sent_messages, store_id
from .sync_links import LINEAGE, linked, only_chunk

B, C, D = Peer("b"), Peer("c"), Peer("d")
ROW = WireEntry(1, 1, b"k", 5, b"v")
GROUP = OriginRows(B.node_id, LINEAGE, [ROW])
HEAD = (B.node_id, LINEAGE, 1)


def first_chunk(peer: Peer, session: int, *groups: OriginRows, cut: Heads | None = None) -> bytes:
    """Return the first chunk of a session with several chunks."""
    return peer.envelope(Chunk(session, 0, LINEAGE, list(groups), cut or [], None, False))


def heartbeat_from(peer: Peer, *heads: Head) -> bytes:
    return peer.envelope(heartbeat(*heads))


def pulls(effects: list[Effect]) -> list[object]:
    return payloads(effects, Pull)


def pull(session: int, *vector: Head, known_run: int = 0, known=(), held=()) -> Pull:
    return Pull(session, list(vector), known_run, list(known), None, held=held)


def test_a_session_begins_when_a_link_comes_up() -> None:
    """A new link starts a pull with the node's version vector.

    The next chunk is requested while the current one is being stored. The version vector advances once the last
    chunk is durable.
    """
    rig = Rig().start()
    assert pulls(rig.link(B)) == [pull(1)]

    assert payloads(rig.receive(B, first_chunk(B, 1, GROUP, cut=[HEAD])), ChunkRequest) == [
        ChunkRequest(1, 1)
    ]
    assert sent_messages(rig.commit()) == []
    assert rig.node.components.replica.versions.vector == {(B.node_id, LINEAGE): 0}
    effects = rig.receive(B, B.envelope(Chunk(1, 1, LINEAGE, [], None, None, True)))
    assert (effects_of(effects, Synced), rig.node.components.replica.versions.vector) == (
        [],
        {(B.node_id, LINEAGE): 0},
    )
    assert effects_of(rig.commit(), Synced) == [Synced(B.node_id, 1)]
    assert rig.node.components.replica.versions.vector == {(B.node_id, LINEAGE): 1}


def test_pull_reports_known_run_and_seqs_of_the_peer() -> None:
    """A pull includes the peer's latest known run and the highest sequence numbers received from it.

    Entries after a gap and entries from an interrupted session count too.
    """
    rig = linked(B)
    rig.receive(B, B.envelope(Batch(3, 5, 5, [WireEntry(5, 1, b"beyond a gap", 5, b"v")])))
    rig.commit()
    beyond_gap = ManifestPart(B.node_id, 3, [5, 1])
    assert pulls(rig.wait(0.6)) == [pull(2, known=[(3, 5)], held=(beyond_gap,))]
    rig.receive(
        B,
        first_chunk(
            B, 2, OriginRows(B.node_id, LINEAGE, [WireEntry(4, 1, b"not covered", 5, b"v")]), cut=[HEAD]
        ),
    )
    rig.commit()
    rig.drop_link(B)

    held = (beyond_gap, ManifestPart(B.node_id, LINEAGE, [4, 1]))
    again = Peer("b", run=B.run + 1)
    assert pulls(rig.link(again)) == [pull(3, known_run=B.run, known=[(3, 5), (LINEAGE, 4)], held=held)]


@pytest.mark.long
def test_deferred_sessions_back_off_until_the_voters_are_known() -> None:
    """A peer knows later voters of a keyspace with a floor, and their entry does not arrive for ten minutes."""
    peer, rig = Peer("b"), Rig().start()
    replica, turn = rig.node.components.replica, rig.node.begin(rig.now)
    replica.floors.raise_to(turn, 1, FIRST_EPOCH, 5)
    rig.staged += effects_of(rig.node.finish(turn), Stage)
    floors = (Floor(1, FIRST_EPOCH + 1, 5),)
    effects, sessions = rig.join(peer), 0
    for _ in range(1200):
        for request in pulls(effects):
            sessions += 1
            rig.receive(
                peer, peer.envelope(Chunk(request.session, 0, LINEAGE, [], [], None, True, floors=floors))
            )
        effects = rig.receive(peer, heartbeat_from(peer)) + rig.wait(0.5)
    assert sessions == 11
    voters = NextVoters(((peer.node_id, store_id("b")),))
    replica.floors._epochs.apply_entry(epoch_key(1, FIRST_EPOCH + 1), encode(voters))
    assert len(pulls(rig.wait(0.5))) == 1


def test_one_session_is_pulled_at_a_time() -> None:
    """The next sync session starts when the current one finishes or loses its link."""
    rig = Rig().start()
    assert len(pulls(rig.link(B))) == 1
    assert pulls(rig.link(C)) == []
    assert pulls(rig.drop_link(B)) == [pull(2)]


def test_snapshot_is_sent_in_chunks_on_request() -> None:
    """The first chunk carries the snapshot's version vector, and each chunk reports the scan's progress.

    An out-of-order `ChunkRequest` is ignored.
    """
    rig = Rig(sync_rows_max=2).start()
    rig.join(B)
    for n in range(3):
        rig.handle(Put(None, "default", b"%d" % n, b""))
    rig.commit()
    me = rig.keys.node_id
    (one,) = payloads(rig.receive(B, B.envelope(pull(9))), Chunk)
    rig.handle(Put(None, "default", b"later", b""))
    rig.commit()
    assert (
        payloads(
            rig.receive(
                B,
                B.envelope(ChunkRequest(9, 0)),
                B.envelope(ChunkRequest(9, 3)),
                B.envelope(ChunkRequest(8, 1)),
            ),
            Chunk,
        )
        == []
    )
    (two,) = payloads(rig.receive(B, B.envelope(ChunkRequest(9, 1))), Chunk)
    assert isinstance(one, Chunk) and isinstance(two, Chunk)
    keys = [[row.key for group in chunk.groups for row in group.rows] for chunk in (one, two)]
    assert keys == [[b"0", b"1"], [b"2", b"later"]]
    assert (one.index, one.lineage, one.cut, one.position, one.last) == (
        0,
        1,
        [(me, 1, 3)],
        (me, 1, 2),
        False,
    )
    assert (two.index, two.lineage, two.cut, two.position, two.last) == (1, 1, None, None, True)


def test_receiver_may_request_one_chunk_ahead() -> None:
    """Requesting one chunk ahead returns two chunks, and each later request returns one."""
    rig = Rig(sync_rows_max=1).start()
    rig.join(B)
    for n in range(6):
        rig.handle(Put(None, "default", b"%d" % n, b""))
    rig.commit()
    asked = [pull(9), ChunkRequest(9, 2), ChunkRequest(9, 3), ChunkRequest(9, 3)]

    indexes = [[chunk.index for chunk in payloads(rig.receive(B, B.envelope(it)), Chunk)] for it in asked]

    assert indexes == [[0], [1, 2], [3], []]


def test_refetch_resends_entries_above_the_timestamp() -> None:
    """`refetch_above` resends exactly the newer entries, even if the peer's version vector covers them."""
    rig = linked(B)
    for key in (b"early", b"late"):
        rig.handle(Put(None, "default", key, b""))
    rig.commit()
    me = rig.keys.node_id
    early = rig.node.queries.root_store.get("default", b"early", rig.now)
    assert isinstance(early, Entry)
    request = Pull(9, [(me, 1, 2)], 0, [], None, refetch_above=early.hlc)
    (chunk,) = payloads(rig.receive(B, B.envelope(request)), Chunk)
    assert isinstance(chunk, Chunk)
    assert [row.key for group in chunk.groups for row in group.rows] == [b"late"]


def test_replication_lag_is_tracked_per_peer() -> None:
    """Lag counts the entries of all origins, based on the peer's advertised heads.

    A running sync session also reports its progress as a percentage.
    """
    rig = linked(B, C)
    synced_ms = rig.now.wall_ms
    assert rig.node.components.sync_receiver.lag(B.node_id) == ReplicationLag(0, 0, synced_ms, None)
    for number in range(3):
        rig.handle(Put(None, "default", b"%d" % number, b""))
    rig.commit()
    rig.receive(B, heartbeat_from(B, (rig.keys.node_id, 1, 1), (B.node_id, LINEAGE, 4)))
    assert rig.node.components.sync_receiver.lag(B.node_id) == ReplicationLag(4, 2, synced_ms, None)

    assert pulls(rig.wait(0.6)) != []
    cut, position = [(B.node_id, LINEAGE, 4)], (B.node_id, LINEAGE, 1)
    rig.receive(B, B.envelope(Chunk(3, 0, LINEAGE, [GROUP], cut, position, False)))
    rig.commit()
    assert rig.node.components.sync_receiver.lag(B.node_id) == ReplicationLag(4, 2, synced_ms, 25)
    assert rig.node.components.sync_receiver.lag(C.node_id).percent is None
    rig.receive(B, B.envelope(Chunk(3, 1, LINEAGE, [], None, None, True)))
    rig.commit()
    assert rig.node.components.sync_receiver.lag(B.node_id) == ReplicationLag(0, 2, rig.now.wall_ms, None)


def test_an_announced_head_is_pulled_when_gossip_does_not_bring_it() -> None:
    """Advertised entries are pulled after half a second, unless gossip has delivered them by then."""
    rig = linked(B)
    rig.receive(B, heartbeat_from(B, HEAD))
    assert pulls(rig.wait(0.4)) == []
    assert pulls(rig.wait(0.2)) == [pull(2)]

    rig = linked(B)
    rig.receive(B, heartbeat_from(B, HEAD), B.envelope(Batch(LINEAGE, 1, 1, [ROW])))
    rig.commit()
    assert pulls(rig.wait(1.0)) == []


@pytest.mark.parametrize("is_during_pull", [True, False])
def test_a_pull_that_succeeded_does_not_delay_the_next(is_during_pull: bool) -> None:
    """Only a pull that misses its head is followed by the longer delay of a retry."""
    rig = linked(B)
    rig.receive(B, heartbeat_from(B, HEAD))
    assert pulls(rig.wait(0.6)) == [pull(2)]
    later_head, chunk = heartbeat((B.node_id, LINEAGE, 2)), Chunk(2, 0, LINEAGE, [GROUP], [HEAD], None, True)
    for message in (later_head, chunk) if is_during_pull else (chunk, later_head):
        rig.receive(B, B.envelope(message))
        rig.commit()
    assert pulls(rig.wait(0.4)) == []
    assert pulls(rig.wait(0.2)) == [pull(3, HEAD, known=[(LINEAGE, 1)])]


def test_announced_head_is_pulled_from_any_peer_that_has_it() -> None:
    """A node pulls from a linked peer that has the missing entries, not just from the last to advertise some.

    If a peer fails to deliver the entries, another peer is tried next.
    """
    for is_lost in (True, False):
        rig = linked(B, C)
        rig.receive(C, heartbeat_from(C, (D.node_id, LINEAGE, 5)))
        rig.receive(B, heartbeat_from(B, (D.node_id, LINEAGE, 3)))
        if is_lost:
            rig.drop_link(B)
        assert [links for links, payload in sent_messages(rig.wait(0.6)) if isinstance(payload, Pull)] == [
            (rig.links["c"],)
        ]

    rig, asked = linked(B, C), set[tuple[LinkId, ...]]()
    for _ in range(12):
        rig.receive(B, heartbeat_from(B, HEAD))
        rig.receive(C, heartbeat_from(C, HEAD))
        asked |= {links for links, payload in sent_messages(rig.wait(1.0)) if isinstance(payload, Pull)}
    assert asked == {(rig.links["b"],), (rig.links["c"],)}


def test_peer_announcing_too_many_origins_is_disconnected() -> None:
    """Advertised origins are kept in memory for each peer, so their number is limited."""
    rig = linked(B)
    rig.receive(B, B.envelope(pull(1, *((C.node_id, lineage, 1) for lineage in range(ORIGINS_MAX)))))
    assert effects_of(rig.receive(B, heartbeat_from(B, (C.node_id, 0, 2))), Disconnect) == []
    (disconnect,) = effects_of(
        rig.receive(
            B,
            B.envelope(DurableAck([(C.node_id, ORIGINS_MAX + more, 1) for more in range(ORIGINS_SPARE + 1)])),
        ),
        Disconnect,
    )
    assert disconnect.reason == CloseReason.QUOTA


def test_heads_announced_before_peer_rollback_are_not_pulled() -> None:
    """The full version vector in a peer's pull replaces all heads that the peer advertised earlier."""
    rig = linked(B)
    rig.receive(B, heartbeat_from(B, HEAD), B.envelope(pull(1)))
    assert pulls(rig.wait(12.0)) == []


def test_a_batch_whose_commit_failed_is_pulled() -> None:
    """A batch lost in a failed commit is pulled, even if it was advertised only once, while it was staged.

    A tick in between must not treat the staged batch as stored.
    """
    rig = linked(B)
    rig.receive(B, B.envelope(Batch(LINEAGE, 1, 1, [ROW])), heartbeat_from(B, HEAD))
    rig.now_s += 0.1
    rig.handle(Tick())
    rig.fail()
    assert pulls(rig.wait(1.0)) == [pull(2)]


def test_session_restarts_after_failed_commit() -> None:
    """After a failed commit, a finished session is soon repeated for the heads that it delivered.

    An unfinished session is repeated a little later, when the node pulls from all peers again.
    """
    for chunk, wait_s in ((only_chunk, 0.6), (first_chunk, 5.1)):
        rig = Rig().start()
        rig.join(B)
        rig.receive(B, chunk(B, 1, GROUP, cut=[HEAD]))
        rig.fail()
        assert pulls(rig.wait(wait_s)) == [pull(2)]


def test_next_session_waits_until_previous_is_durable() -> None:
    """A session that started before the previous one was durable would request the same entries again."""
    rig = Rig().start()
    rig.join(B)
    assert pulls(rig.join(C)) == []
    assert pulls(rig.receive(B, only_chunk(B, 1, GROUP, cut=[HEAD]))) == []
    assert pulls(rig.commit()) == [pull(2, HEAD)]


def test_out_of_order_chunk_closes_the_link() -> None:
    """A chunk with a wrong index or a misplaced `cut` closes the link, and its rows are not merged.

    A chunk of an abandoned session is ignored.
    """
    rig = Rig().start()
    rig.link(B)
    assert rig.receive(B, only_chunk(B, 99, GROUP)) == []
    for index, cut in ((1, None), (1, [HEAD]), (0, None)):
        rig = Rig().start()
        rig.link(B)
        (disconnect,) = effects_of(
            rig.receive(B, B.envelope(Chunk(1, index, LINEAGE, [GROUP], cut, None, False))), Disconnect
        )
        assert disconnect.reason == CloseReason.MALFORMED
        assert rig.node.components.replica.versions.staged_coverage == {}


def test_unrequested_chunk_closes_the_link() -> None:
    """Without flow control, a peer that sends faster than the disk can write would exhaust memory."""
    rig = Rig().start()
    rig.link(B)
    rig.receive(B, B.envelope(Chunk(1, 0, LINEAGE, [GROUP], [], HEAD, False)))
    assert sent_messages(rig.receive(B, B.envelope(Chunk(1, 1, LINEAGE, [GROUP], None, HEAD, False)))) == []
    assert payloads(rig.commit(1), ChunkRequest) == [ChunkRequest(1, 2)]
    assert sent_messages(rig.receive(B, B.envelope(Chunk(1, 2, LINEAGE, [GROUP], None, HEAD, False)))) == []
    (disconnect,) = effects_of(
        rig.receive(B, B.envelope(Chunk(1, 3, LINEAGE, [GROUP], None, HEAD, False))), Disconnect
    )
    assert disconnect.reason == CloseReason.MALFORMED


def test_idle_session_times_out() -> None:
    """A session without progress is restarted, so that one stalled peer does not block sync with the others."""
    rig = Rig().start()
    rig.link(B)
    rig.wait(4.0)
    rig.receive(B, heartbeat_from(B))
    assert pulls(rig.wait(1.5)) == [pull(2)]


def test_session_with_a_future_entry_advances_the_version_vector() -> None:
    """No entry waits for its time."""
    rig = linked(B)
    hlc = (EPOCH_MS + int(rig.now_s * 1000) + 3_600_000) << COUNTER_BITS
    group = OriginRows(B.node_id, LINEAGE, [WireEntry(1, 1, b"k", hlc, b"future")])
    cut = [(B.node_id, LINEAGE, 2), (C.node_id, 1, 9)]
    rig.receive(B, heartbeat_from(B, cut[1]))
    assert pulls(rig.wait(0.6)) == [pull(2)]
    rig.receive(B, only_chunk(B, 2, group, cut=cut))
    rig.commit()
    assert rig.node.components.replica.versions.vector == {(B.node_id, LINEAGE): 2, (C.node_id, 1): 9}


def test_pull_reports_staged_entries_of_the_peer() -> None:
    """A pull reports a peer's entries even if they are not yet durable on this node.

    They were durable at their author, which must not reuse their sequence numbers after being restored from a
    backup.
    """
    rig = linked(B)
    rig.receive(B, B.envelope(Batch(LINEAGE, 1, 3, [WireEntry(3, 1, b"k", 5, b"v")])))
    rig.drop_link(B)
    (request,) = pulls(rig.link(B))
    assert isinstance(request, Pull)
    assert (request.vector, request.known_seqs) == ([], [(LINEAGE, 3)])

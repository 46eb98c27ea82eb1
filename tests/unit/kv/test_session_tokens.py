"""Tests of which writes a session token includes, and when a read has to wait for them."""

from peernode.protocol.inputs import Put, ReadRepair, Tick, WaitForHeads
from peernode.protocol.keyspaces.definitions import define
from peernode.protocol.kv.reads import ISSUER_RUN_OFFSET
from peernode.protocol.outcomes import Done, Written
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch, Chunk
from peernode.protocol.wire.fields import Head

from ..fixtures.node import EPOCH_MS, Peer, Rig, outcomes, revocation

TIMESTAMP = EPOCH_MS << 16


def token(rig: Rig) -> tuple[Head, ...]:
    return tuple(rig.node.components.key_reader.token_heads)


def token_heads(rig: Rig) -> list[Head]:
    """Return the heads in the node's session token, without the element that identifies the issuer."""
    return [head for head in token(rig) if head[1] < ISSUER_RUN_OFFSET]


def put(rig: Rig, *, in_memory: bool) -> bool:
    """Write a key, and return whether the write was acknowledged before its commit."""
    return any(
        isinstance(it, Written)
        for it in outcomes(rig.handle(Put(None, "default", b"k", b"v", in_memory=in_memory)))
    )


def writer() -> Rig:
    """Return a node that has one durable write."""
    rig = Rig("a").start()
    put(rig, in_memory=True)
    rig.commit()
    return rig


def batch(first: int, last: int) -> Batch:
    return Batch(
        1, first, last, [WireEntry(last, define("default").id, b"%d" % last, TIMESTAMP + last, b"v")]
    )


def test_token_includes_writes_acknowledged_before_durable() -> None:
    """A token extends to staged writes only once one is acknowledged. Other staged writes may never commit."""
    rig = writer()
    a = rig.keys.node_id
    assert (put(rig, in_memory=False), token_heads(rig)) == (False, [(a, 1, 1)])
    assert (put(rig, in_memory=True), token_heads(rig)) == (True, [(a, 1, 3)])


def test_token_after_a_restart_names_only_stored_writes() -> None:
    """A token that included numbers which were never stored would block readers forever."""
    restarted = Rig("a", disk=writer().disk, run=2).start()
    assert token_heads(restarted) == [(restarted.keys.node_id, 1, 1)]
    assert outcomes(restarted.handle(WaitForHeads(None, token(restarted)))) == [Done()]


def test_token_includes_values_read_from_voters() -> None:
    """Read repair stores a newer value locally and adds it to the token. Any other value changes nothing."""
    rig = Rig().start()
    bank = define("bank").id
    repair = (bank, b"k", TIMESTAMP, b"new")
    assert outcomes(rig.handle(ReadRepair(None, (repair, (bank, b"never", 0, None))))) == [Done()]
    assert token_heads(rig) == [(rig.keys.node_id, 1, 1)]
    rig.wait(0.01)
    entry = rig.disk.get(bank, b"k")
    assert entry is not None and (entry.value, entry.hlc) == (b"new", TIMESTAMP)

    rig.handle(ReadRepair(None, (repair,)))
    assert not rig.staged


def test_read_waits_for_all_writes_in_its_token() -> None:
    """A read waits for every write in its token, including those that were only in the writer's memory."""
    rig, a = Rig("b").start(), Peer("a")
    rig.join(a)
    author = writer()
    put(author, in_memory=True)

    assert outcomes(rig.handle(WaitForHeads(None, token(author)))) == []
    assert outcomes(rig.receive(a, a.envelope(batch(1, 1))) + rig.commit()) == []
    assert outcomes(rig.receive(a, a.envelope(batch(2, 2)))) == []
    assert outcomes(rig.commit()) == [Done()]


def test_read_does_not_wait_for_writes_lost_in_a_crash() -> None:
    """A read stops waiting for lost writes once their author has restarted and a sync with it has finished."""
    rig, before, after = Rig("b").start(), Peer("a", run=1), Peer("a", run=2)
    rig.join(before)
    author = writer()
    put(author, in_memory=True)
    rig.receive(before, before.envelope(batch(1, 1)))
    rig.commit()
    assert outcomes(rig.handle(WaitForHeads(None, token(author)))) == []

    rig.drop_link(before)
    rig.join(after)
    assert outcomes(rig.handle(Tick())) == []
    rig.receive(after, after.envelope(Chunk(2, 0, 1, [], [(after.node_id, 1, 1)], None, True)))
    assert outcomes(rig.commit() + rig.handle(Tick())) == [Done()]
    assert outcomes(rig.handle(WaitForHeads(None, token(author)))) == [Done()]


def test_read_does_not_wait_for_a_revoked_member() -> None:
    """A revoked member can never supply the writes that their author has lost."""
    rig, restarted, revoked = Rig("b").start(), Peer("a", run=2), Peer("c")
    author = writer()
    put(author, in_memory=True)
    for peer in (restarted, revoked):
        rig.join(peer)
    rig.receive(restarted, restarted.envelope(revocation(revoked)))
    rig.drop_link(revoked)
    rig.receive(restarted, restarted.envelope(Chunk(1, 0, 1, [], [(restarted.node_id, 1, 1)], None, True)))
    rig.commit()
    assert outcomes(rig.handle(WaitForHeads(None, token(author)))) == [Done()]


def test_token_includes_entries_after_a_gap() -> None:
    """An entry after a sequence gap is readable, so it is in the token. Only other nodes have to wait for it."""
    rig, a = Rig("b").start(), Peer("a")
    rig.join(a)
    rig.receive(a, a.envelope(batch(5, 5)))
    rig.commit()
    stand_in = rig.node.components.replica.stand_ins.stand_in_of((a.node_id, 1))
    assert set(token_heads(rig)) == {(a.node_id, 1, 0), (*stand_in, 5)}
    assert outcomes(rig.handle(WaitForHeads(None, token(rig)))) == [Done()]

    other = Rig("c").start()
    assert outcomes(other.handle(WaitForHeads(None, token(rig)))) == []


def test_token_of_earlier_release_is_accepted() -> None:
    """An old token has no issuer, and all its writes exist on some node, so a read simply waits for them."""
    rig, a = Rig("b").start(), Peer("a")
    rig.join(a)
    assert outcomes(rig.handle(WaitForHeads(None, ((a.node_id, 1, 1),)))) == []
    rig.receive(a, a.envelope(batch(1, 1)))
    assert outcomes(rig.commit()) == [Done()]

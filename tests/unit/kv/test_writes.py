"""Tests of client writes: durability, acknowledgements by peers, and atomic batches."""

import pytest

from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import Reply, Send, Stage
from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import Delete, DiskChecked, Put, PutMany
from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE, define, implicit_name_key
from peernode.protocol.limits import (
    KEY_BYTES_MAX,
    TTL_MS_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.outcomes import Written
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch, DurableAck

from ..fixtures.node import Peer, effects_of, heartbeat, outcomes, payloads, sent_messages
from .write_requests import codes, head, linked, put, put_many, staged, versions

B, C = Peer("b"), Peer("c")


# Acknowledgements


def test_write_completes_after_enough_acks() -> None:
    """A write with `acks` requests immediate acknowledgements, and counts each peer once."""
    rig = linked(B, C)
    rig.handle(put(acks=2))
    effects = rig.commit()
    assert outcomes(effects) == []
    assert [batch.needs_ack for batch in payloads(effects, Batch) if isinstance(batch, Batch)] == [True]

    ack = DurableAck([head(rig)])
    assert outcomes(rig.receive(B, B.envelope(ack), B.envelope(ack))) == []
    (written,) = outcomes(rig.receive(C, C.envelope(ack)))
    assert isinstance(written, Written)
    assert written.entry.seq == 1
    assert outcomes(rig.receive(C, C.envelope(ack))) == []


def test_write_without_acks_requests_none() -> None:
    """A write without `acks` does not make peers send acknowledgements."""
    rig = linked(B)
    rig.handle(put())
    (batch,) = payloads(rig.commit(), Batch)
    assert isinstance(batch, Batch) and not batch.needs_ack


def test_acks_are_cumulative() -> None:
    """An acknowledgement of a later sequence number covers a write. One of an earlier number does not."""
    rig = linked(B)
    rig.handle(put(b"1"))
    rig.handle(put(b"2", acks=1))
    rig.handle(put(b"3"))
    rig.commit()
    assert outcomes(rig.receive(B, B.envelope(DurableAck([head(rig, 1)])))) == []
    assert len(outcomes(rig.receive(B, B.envelope(DurableAck([head(rig, 3)]))))) == 1


def test_heartbeat_heads_count_as_acks() -> None:
    """A peer's heartbeat acknowledges all writes up to the heads that it advertises."""
    rig = linked(B)
    rig.handle(put(acks=1))
    rig.commit()
    assert len(outcomes(rig.receive(B, B.envelope(heartbeat(head(rig)))))) == 1


def test_write_does_not_complete_before_locally_durable() -> None:
    """A write waits for the local commit even if peers have already acknowledged it."""
    rig = linked(B)
    rig.handle(put(acks=1))
    assert outcomes(rig.receive(B, B.envelope(DurableAck([head(rig)])))) == []
    assert len(outcomes(rig.commit())) == 1


def test_batch_is_acknowledged_once_durable() -> None:
    """A node acknowledges a durable batch only on request, and only to its author, even if it was forwarded."""

    def batch(seq: int, *, confirm: bool) -> bytes:
        return B.envelope(Batch(7, seq, seq, [WireEntry(seq, 5, b"k", seq, b"v")], confirm), seq=seq)

    rig = linked(B, C)
    assert effects_of(rig.receive(B, batch(1, confirm=True)), Send) == []
    ack = DurableAck([(B.node_id, 7, 1)])
    assert sent_messages(rig.commit()) == [((rig.links["b"],), ack)]

    rig.receive(C, batch(2, confirm=True))
    assert sent_messages(rig.commit()) == [((rig.links["b"],), DurableAck([(B.node_id, 7, 2)]))]

    rig.receive(B, batch(3, confirm=False))
    rig.receive(B, batch(5, confirm=True))  # not acknowledged, because a gap precedes it
    assert payloads(rig.commit(), DurableAck) == []

    rig.receive(B, batch(4, confirm=True))
    rig.fail()
    rig.handle(put())
    assert payloads(rig.commit(), DurableAck) == []


def test_write_with_too_few_acks_times_out() -> None:
    """A write that times out waiting for acknowledgements stays written. The error reports how many arrived."""
    rig = linked(B, C)
    rig.handle(put(acks=2, acks_wait_ms=600))
    rig.commit()
    rig.receive(B, B.envelope(DurableAck([head(rig)])))
    assert outcomes(rig.wait(0.59)) == []
    assert rig.node.deadline_s <= rig.now_s + 0.01
    (refused,) = outcomes(rig.wait(0.01))
    assert isinstance(refused, RequestError)
    assert (refused.code, refused.message) == (
        "timeout",
        "written on this node and on 1 of the other members, but 2 acks were requested",
    )
    assert isinstance(rig.node.queries.root_store.get("default", b"k", rig.now), Entry)


@pytest.mark.parametrize(
    "write", [put(acks=2), put_many(b"1", b"2", acks=2), Delete("d", "default", b"k", acks=2)]
)
def test_write_requesting_more_acks_than_members_is_rejected(write: Put | PutMany | Delete) -> None:
    """An unsatisfiable `acks` fails immediately, before anything is written."""
    rig = linked(B)
    rig.finish_first_sync(B)
    effects = rig.handle(write)
    assert (codes(effects), staged(effects)) == (["unavailable"], [])


def test_write_awaiting_acks_fails_with_its_commit() -> None:
    """A failed commit fails its own writes. Writes that are already durable keep waiting for their acks."""
    rig = linked(B)
    rig.handle(put(b"stored", acks=1))
    rig.commit()
    rig.handle(put(b"lost", acks=1))
    effects = rig.fail()
    assert [
        (reply.ref, reply.outcome.code)
        for reply in effects_of(effects, Reply)
        if isinstance(reply.outcome, RequestError)
    ] == [(b"lost", "storage_full")]
    (reply,) = effects_of(rig.receive(B, B.envelope(DurableAck([head(rig)]))), Reply)
    assert reply.ref == b"stored"


# Atomic batches


def test_a_batch_is_one_commit() -> None:
    """A batch stages one entry per item, in order. If a key is repeated, its last value wins."""
    rig = linked()
    items = ((b"1", b"one", None), (b"2", b"two", 1_000), (b"1", b"three", None))
    (stage,) = effects_of(rig.handle(PutMany("many", "default", items)), Stage)
    assert [row.key for row in stage.rows if isinstance(row, Entry)] == [b"1", b"2", b"1"]
    (written,) = outcomes(rig.commit())
    assert isinstance(written, Written)
    assert [(entry.key, entry.seq, entry.expires_ms) for entry in written.entries] == [
        (b"1", 1, 0),
        (b"2", 2, rig.now.wall_ms + 1_000),
        (b"1", 3, 0),
    ]
    stored = rig.node.queries.root_store.get("default", b"1", rig.now)
    assert isinstance(stored, Entry) and stored.value == b"three"


def test_batch_with_if_absent_overwrites_nothing() -> None:
    """If any key exists, nothing is written and the error names it. Deleted and expired keys count as absent."""
    rig = linked()
    rig.handle(put_many(b"1", b"2"))
    rig.handle(PutMany("short", "default", ((b"3", b"v", 10),)))
    rig.handle(Delete("gone", "default", b"2"))
    rig.commit()
    rig.wait(1)
    refused = rig.handle(put_many(b"0", b"1", b"2", if_absent=True))
    (outcome,) = outcomes(refused)
    assert isinstance(outcome, RequestError)
    seen = dict(outcome.details)["seen"]
    assert (outcome.code, effects_of(refused, Stage)) == ("exists", [])
    assert isinstance(seen, list) and [one["key"] for one in seen] == [b"1"]
    assert len(staged(rig.handle(put_many(b"0", b"2", b"3", if_absent=True)))) == 3


def test_a_batch_is_lost_with_its_commit() -> None:
    """A failed commit discards the whole batch and returns a single error."""
    rig = linked()
    rig.handle(put_many(b"1", b"2"))
    assert codes(rig.fail()) == ["storage_full"]
    assert [rig.node.queries.root_store.get("default", key, rig.now) for key in (b"1", b"2")] == [None, None]


@pytest.mark.parametrize(
    ("item", "code"),
    [
        ((b"", b"v", None), "invalid"),
        ((bytes(KEY_BYTES_MAX + 1), b"v", None), "too_large"),
        ((b"k", bytes(VALUE_BYTES_MAX + 1), None), "too_large"),
        ((b"k", b"v", 0), "invalid"),
        ((b"k", b"v", TTL_MS_MAX + 1), "invalid"),
    ],
)
def test_one_invalid_item_rejects_the_whole_batch(item: tuple[bytes, bytes, int | None], code: str) -> None:
    """Nothing is staged if a batch has an invalid item at any position."""
    for items in ((item, (b"good", b"v", None)), ((b"good", b"v", None), item)):
        effects = linked().handle(PutMany("many", "default", items))
        assert (codes(effects), effects_of(effects, Stage)) == ([code], [])


def test_batch_completes_when_its_last_entry_is_acknowledged() -> None:
    """An acknowledgement of only part of a batch does not complete it."""
    rig = linked(B)
    rig.handle(put_many(b"1", b"2", acks=1))
    rig.commit()
    assert outcomes(rig.receive(B, B.envelope(DurableAck([head(rig, 1)])))) == []
    assert len(versions(rig.receive(B, B.envelope(DurableAck([head(rig, 2)]))))) == 1


# In-memory writes


def test_in_memory_write_completes_before_durable() -> None:
    """The response precedes the commit, and no peer gets the write before it."""
    rig = linked(B)
    effects = rig.handle(put(b"2", in_memory=True))
    assert [type(effect) for effect in effects] == [Reply, Stage]
    assert effects_of(effects, Send) == []
    assert outcomes(rig.commit()) == []


def test_in_memory_writes_wait_for_a_disk_that_falls_behind(monkeypatch) -> None:
    """Beyond `UNSYNCED_WRITES_MAX`, the response follows the commit."""
    monkeypatch.setattr("peernode.protocol.kv.writes.UNSYNCED_WRITES_MAX", 2)
    rig = linked(B)
    assert [len(outcomes(rig.handle(put(b"%d" % it, in_memory=True)))) for it in range(3)] == [1, 1, 0]
    assert [reply.ref for reply in effects_of(rig.commit(), Reply)] == [b"2"]


@pytest.mark.parametrize("state", [DiskState(commit_error="I/O error"), DiskState(is_stuck=True)])
def test_in_memory_write_waits_for_a_failing_disk(state: DiskState) -> None:
    """A write is not acknowledged from memory while it is unlikely to become durable."""
    rig = linked(B)
    rig.handle(DiskChecked(state))
    assert not any(isinstance(it, Written) for it in outcomes(rig.handle(put(b"1", in_memory=True))))


def test_in_memory_write_with_acks_waits_for_peers() -> None:
    """An in-memory write with `acks` also waits for the disk, because only durable entries are replicated."""
    rig = linked(B)
    rig.handle(put(b"1", in_memory=True))
    rig.commit()
    assert outcomes(rig.handle(put(b"2", in_memory=True, acks=1))) == []
    rig.commit()
    assert len(outcomes(rig.receive(B, B.envelope(DurableAck([head(rig, 2)]))))) == 1


def test_writes_of_one_turn_share_a_commit_and_a_message() -> None:
    """Three simultaneous writes, of which the third conflicts with the first, get three responses and one batch."""
    rig = linked(B)
    rig.finish_first_sync(B)
    effects = rig.handle(put(b"a", if_absent=True), put(b"b"), put(b"a", if_absent=True))
    assert [entry.key for entry in staged(effects)] == [b"a", b"b"]
    assert len(effects_of(effects, Stage)) == 1

    effects = rig.commit()
    assert codes(effects) == ["exists"]
    assert len(outcomes(effects)) == 3
    (batch,) = payloads(effects, Batch)
    assert [row.key for row in batch.rows] == [b"a", b"b"]


# Implicit keyspaces


def test_the_first_write_to_a_keyspace_stores_its_name() -> None:
    """The first write to an implicit keyspace stores its name, which cannot be derived from its id.

    Later writes, rejected writes and writes to the default keyspace store no name.
    """
    rig = linked()
    shop = define("shop")
    write = Put("put", "shop", b"k", b"v")
    first = staged(rig.handle(write))
    again = staged(rig.handle(write))
    rig.commit()

    assert [(entry.keyspace, entry.key) for entry in first] == [
        (SYSTEM_KEYSPACE, implicit_name_key(shop)),
        (shop.id, b"k"),
    ]
    assert [entry.keyspace for entry in (*again, *staged(rig.handle(write)))] == [shop.id, shop.id]
    assert [entry.key for entry in staged(rig.handle(put()))] == [b"k"]
    assert staged(rig.handle(Put("put", "other", b"k", b"v", if_version="1"))) == []
    assert rig.node.components.keyspaces.implicit_name(shop.id) == "shop"
    assert rig.node.components.keyspaces.all() == []

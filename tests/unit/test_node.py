"""Tests of a node's core rules: durability before sending, failed commits, and protocol violations."""

from collections.abc import Callable
from hashlib import sha256

import msgspec
import pytest

from peernode.protocol.core.effects import Disconnect, Reply, Send, Stage
from peernode.protocol.errors import CloseReason, RequestError
from peernode.protocol.inputs import Barrier, Delete, Put, Tick
from peernode.protocol.lifecycle.invitations import RevokeTicket
from peernode.protocol.limits import (
    KEY_BYTES_MAX,
    LINK_FRAMES_BURST_MAX,
    LINK_FRAMES_PER_S_MAX,
    TTL_MS_MAX,
    VALUE_BYTES_MAX,
)
from peernode.protocol.membership.record import Heartbeat
from peernode.protocol.outcomes import BarrierPassed, Done, KeyAbsent, TicketCreated, TicketRedeemed, Written
from peernode.protocol.replica.entry import WireEntry, version_text
from peernode.protocol.replica.messages import Batch
from peernode.protocol.versions import PROTOCOL_MAX
from peernode.protocol.wire.hello import Confirm

from ..sim.cluster.fakes import Authority
from .fixtures.messages import BOB
from .fixtures.node import Peer, Rig, effects_of, heartbeat, outcomes, payloads
from .ticket_requests import CREATE_TICKET, SECRET, TICKET_ID, redeem

B, C = Peer("b"), Peer("c")
STORAGE_FULL = RequestError(
    "storage_full",
    "nothing was written: disk full",
    "free space on the daemon's disk or raise its quota, then try again; reads and membership still work",
    retryable=True,
)


def linked(*peers: Peer) -> Rig:
    rig = Rig().start()
    for peer in peers:
        rig.join(peer)
    return rig


def put(name: bytes = b"k", value: bytes = b"v", **options: object) -> Put:
    return Put(name, "default", name, value, **options)  # type: ignore[arg-type]


def value(rig: Rig, name: bytes = b"k") -> object:
    entry = rig.node.queries.root_store.get("default", name, rig.now)
    return entry if entry is None or isinstance(entry, RequestError) else entry.value


# Durable first


def test_write_is_not_sent_or_acknowledged_before_durable() -> None:
    """A write first only stages rows. Its commit then sends one batch to all links, followed by the response."""
    rig = linked(B, C)
    effects = rig.handle(put())
    assert [type(effect) for effect in effects] == [Stage]
    assert (value(rig), rig.node.components.replica.versions.own_head) == (None, 0)

    effects = rig.commit()
    assert [type(effect) for effect in effects] == [Send, Reply]
    assert effects_of(effects, Send)[0].links == tuple(
        rig.links[name] for name in sorted(rig.links, key=node_id_of)
    )
    (batch,) = payloads(effects, Batch)
    assert isinstance(batch, Batch)
    assert (batch.lineage, batch.first, batch.last, len(batch.rows)) == (1, 1, 1, 1)
    (written,) = outcomes(effects)
    assert isinstance(written, Written)
    assert (value(rig), rig.node.components.replica.versions.own_head) == (b"v", written.entry.seq)


def node_id_of(name: str) -> bytes:
    return {"b": B, "c": C}[name].node_id


def test_heartbeats_advertise_only_durable_entries() -> None:
    """A new head is advertised only after its commit, and then for one second."""
    rig = linked(B)
    rig.handle(put())
    rig.now_s += 0.3
    (beat,) = payloads(rig.handle(Tick()), Heartbeat)
    assert isinstance(beat, Heartbeat) and beat.heads == []
    rig.commit()
    announced = [beat.heads for beat in payloads(rig.wait(1.5), Heartbeat) if isinstance(beat, Heartbeat)]
    assert announced == [[(rig.keys.node_id, 1, 1)]] * 4 + [[]] * 2


def test_a_head_is_announced_however_late_the_next_heartbeat_is() -> None:
    """A head is still advertised after a process pause, as this node may be the only path to other members."""
    rig = linked(B)
    rig.handle(put())
    rig.commit()
    rig.now_s += 5.0
    (beat, *_) = payloads(rig.handle(Tick()), Heartbeat)
    assert isinstance(beat, Heartbeat) and beat.heads == [(rig.keys.node_id, 1, 1)]


def test_one_signature_per_commit() -> None:
    """Three writes that become durable together are sent as one signed batch."""
    rig = linked(B, C)
    for name in (b"1", b"2", b"3"):
        rig.handle(put(name))
    before = rig.keys.signatures
    effects = rig.commit()
    assert [len(batch.rows) for batch in payloads(effects, Batch) if isinstance(batch, Batch)] == [3]
    assert rig.keys.signatures == before + 1


def test_replies_come_with_their_own_commit() -> None:
    """With two commits in flight, each releases only its own response."""
    rig = linked()
    rig.handle(put(b"1"))
    rig.handle(put(b"2"))
    assert [reply.ref for reply in effects_of(rig.commit(1), Reply)] == [b"1"]
    assert [reply.ref for reply in effects_of(rig.commit(1), Reply)] == [b"2"]


def test_no_op_response_waits_for_staged_writes() -> None:
    """An `exists` error or a delete of an absent key waits for staged writes, which may still fail."""
    rig = linked()
    rig.handle(put())
    assert rig.handle(put(if_absent=True)) == []
    assert rig.handle(Delete(b"d", "default", b"other")) == []
    written, exists, nothing = outcomes(rig.commit())
    assert isinstance(written, Written) and isinstance(exists, RequestError)
    assert (exists.code, nothing) == ("exists", KeyAbsent())
    assert outcomes(rig.handle(Delete(b"d", "default", b"other"))) == [KeyAbsent()]


def test_a_barrier_waits_for_what_is_staged() -> None:
    """A barrier passes once all earlier staged writes have committed or failed, or at once if there are none."""
    rig = linked()
    assert outcomes(rig.handle(Barrier("at once"))) == [BarrierPassed()]
    rig.handle(put(b"1"))
    assert rig.node.queries.root_store.is_staged("default", b"1")
    assert rig.handle(Barrier("behind 1")) == []
    rig.handle(put(b"2"))
    assert [reply.ref for reply in effects_of(rig.commit(1), Reply)] == [b"1", "behind 1"]
    rig.handle(Barrier("behind 2"))
    assert effects_of(rig.fail(), Reply) == [Reply(b"2", STORAGE_FULL), Reply("behind 2", BarrierPassed())]


# Failed commits


def test_full_disk_returns_an_error() -> None:
    """A failed write has no effect, and reads still work. The next write replicates with a new sequence number."""
    rig = linked(B)
    rig.handle(put(b"kept", b"old"))
    rig.commit()
    rig.handle(put(b"kept", b"new"))
    rig.handle(put(b"lost"))
    effects = rig.fail()
    assert outcomes(effects) == [STORAGE_FULL, STORAGE_FULL]
    assert effects_of(effects, Send) == []
    assert (value(rig, b"kept"), value(rig, b"lost")) == (b"old", None)
    assert not rig.node.queries.root_store.is_staged("default", b"lost")

    rig.handle(put(b"lost"))
    (batch,) = payloads(rig.commit(), Batch)
    assert isinstance(batch, Batch)
    assert (batch.first, batch.last, [row.seq for row in batch.rows]) == (2, 4, [4])


def test_write_conditional_on_failed_write_fails_too() -> None:
    """A write conditional on a staged version fails with that version's commit, and a retry conflicts."""
    rig = linked()
    (stage,) = effects_of(rig.handle(put()), Stage)
    staged = version_text(stage.rows[0])  # type: ignore[arg-type]
    rig.handle(put(if_version=staged))
    assert outcomes(rig.fail()) == [STORAGE_FULL, STORAGE_FULL]
    (error,) = outcomes(rig.handle(put(if_version=staged)))
    assert isinstance(error, RequestError)
    assert error.code == "conflict"


def test_rows_of_a_peer_are_lost_with_a_failed_commit() -> None:
    """A failed commit does not advance the version vector, so the peer's rows are accepted when resent."""
    rig = linked(B)
    batch = Batch(7, 1, 1, [WireEntry(1, 5, b"k", 5, b"v")])
    rig.receive(B, B.envelope(batch))
    rig.fail()
    assert rig.node.components.replica.versions.vector.get((B.node_id, 7), 0) == 0
    rig.receive(B, B.envelope(batch))
    rig.commit()
    assert rig.node.components.replica.versions.vector[B.node_id, 7] == 1


# Tickets


def test_ticket_is_returned_once_durable() -> None:
    """A ticket is returned after its commit, which stores only the hash of its secret."""
    rig = linked()
    (stage,) = effects_of(effects := rig.handle(CREATE_TICKET), Stage)
    assert (len(effects), SECRET in repr(stage.rows).encode()) == (1, False)
    assert sha256(SECRET).digest() in msgspec.msgpack.encode(stage.rows)
    (created,) = outcomes(rig.commit())
    assert isinstance(created, TicketCreated)
    assert (created.ticket.secret, created.ticket.addresses) == (SECRET, ("me:1",))


def test_ticket_is_redeemed_across_a_certificate_renewal() -> None:
    """A joiner's proof covers the certificate that it saw, even if this node has replaced that since."""
    rig = linked()
    rig.handle(CREATE_TICKET)
    rig.commit()
    request = redeem(rig)
    rig.keys.credential = BOB.credential
    rig.handle(request)
    assert [type(it) for it in outcomes(rig.commit())] == [TicketRedeemed]


def test_a_repeated_request_waits_like_the_first() -> None:
    """A repeated join request gets the same grant, and neither response is sent before the use is durable."""
    rig = linked()
    rig.handle(CREATE_TICKET)
    rig.commit()
    assert outcomes(rig.handle(redeem(rig))) == outcomes(rig.handle(redeem(rig))) == []
    first, second = outcomes(rig.commit())
    assert isinstance(first, TicketRedeemed)
    assert first == second


def test_tickets_revert_to_stored_state_after_failed_commit() -> None:
    """A ticket whose creation failed does not exist. One whose revocation failed is valid until revoked again."""
    rig = linked()
    rig.handle(CREATE_TICKET)
    assert outcomes(rig.fail()) == [STORAGE_FULL]
    assert not rig.node.components.invitations.has_live(rig.now.wall_ms)

    rig.handle(CREATE_TICKET)
    rig.commit()
    rig.handle(RevokeTicket("revoked", TICKET_ID))
    assert outcomes(rig.fail()) == [STORAGE_FULL]
    assert rig.node.components.invitations.has_live(rig.now.wall_ms)
    rig.handle(RevokeTicket("revoked", TICKET_ID))
    assert outcomes(rig.commit()) == [Done()]
    (error,) = outcomes(rig.handle(redeem(rig)))
    assert isinstance(error, RequestError) and error.code == "not_allowed"


# Protocol violations


FOREIGN = Peer("b", authority=Authority(b"another cluster"))
IMPOSTOR = Peer("b", authority=Authority(b"another cluster"))
IMPOSTOR.keys.node_id, IMPOSTOR.keys.cluster_id = B.node_id, B.keys.cluster_id
HEARTBEAT = heartbeat()
VIOLATIONS: dict[str, tuple[CloseReason, Callable[[], list[bytes]]]] = {
    "noise": (CloseReason.MALFORMED, lambda: [b"noise"]),
    "a message of the handshake": (CloseReason.MALFORMED, lambda: [B.envelope(Confirm(bytes(32)))]),
    "a batch with a row outside": (
        CloseReason.MALFORMED,
        lambda: [B.envelope(Batch(7, 1, 1, [WireEntry(2, 5, b"k", 5, b"")]))],
    ),
    "a batch that ends before it begins": (CloseReason.MALFORMED, lambda: [B.envelope(Batch(7, 2, 1, []))]),
    "another version": (
        CloseReason.UNSUPPORTED_VERSION,
        lambda: [B.envelope(HEARTBEAT, version=PROTOCOL_MAX + 1)],
    ),
    "another cluster": (CloseReason.WRONG_CLUSTER, lambda: [FOREIGN.envelope(HEARTBEAT)]),
    "a forged signature": (CloseReason.BAD_SIGNATURE, lambda: [IMPOSTOR.envelope(HEARTBEAT)]),
    "a message of another member": (CloseReason.NOT_A_MEMBER, lambda: [C.envelope(HEARTBEAT)]),
    "a message of another run": (CloseReason.NOT_A_MEMBER, lambda: [Peer("b", run=5).envelope(HEARTBEAT)]),
    "a replay": (CloseReason.REPLAYED, lambda: [B.envelope(HEARTBEAT)] * 2),
    "a number that goes back": (
        CloseReason.REPLAYED,
        lambda: [B.envelope(HEARTBEAT, seq=10**6), B.envelope(HEARTBEAT, seq=10**6 - 1)],
    ),
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_protocol_violation_closes_the_link(case: str) -> None:
    """A violation is counted and closes the link with its reason. Later messages on that link are ignored.

    Other peers are not affected.
    """
    fault, envelopes = VIOLATIONS[case]
    rig = linked(B, C)
    link = rig.links["b"]
    (disconnect,) = effects_of(rig.receive(B, *envelopes(), B.envelope(HEARTBEAT)), Disconnect)
    assert (disconnect.link, disconnect.reason) == (link, fault)
    assert rig.node.components.close_counts == {fault: 1}
    assert rig.receive(B, B.envelope(HEARTBEAT)) == []
    assert rig.state(B)[1].startswith("the link broke")
    assert effects_of(rig.receive(C, C.envelope(HEARTBEAT)), Disconnect) == []
    assert rig.state(C)[0] == "alive"


def test_a_message_of_another_version_names_both_ranges() -> None:
    """The close message lists both version ranges and is sent to the peer, so both nodes can log it."""
    (disconnect,) = effects_of(linked(B).receive(B, B.envelope(HEARTBEAT, version=99)), Disconnect)
    assert disconnect.detail == (
        f"received a message of version 99: this node speaks protocol versions 9 to {PROTOCOL_MAX}, "
        f"the peer said it speaks 1 to {PROTOCOL_MAX}"
    )


def test_a_link_has_a_quota() -> None:
    """A peer that exceeds the burst or rate limit for frames is disconnected before any signature check."""
    rig = linked(B)
    record = B.signed_record()
    rig.wait(0.1)
    assert effects_of(rig.receive(B, *[record] * LINK_FRAMES_BURST_MAX), Disconnect) == []
    rig.now_s += 0.5
    assert effects_of(rig.receive(B, *[record] * (LINK_FRAMES_PER_S_MAX // 2)), Disconnect) == []
    (disconnect,) = effects_of(rig.receive(B, record), Disconnect)
    assert disconnect.reason == CloseReason.QUOTA


# Write limits


@pytest.mark.parametrize(
    ("write", "code"),
    [
        (put(b""), "invalid"),
        (put(bytes(KEY_BYTES_MAX + 1)), "too_large"),
        (put(value=bytes(VALUE_BYTES_MAX + 1)), "too_large"),
        (put(ttl_ms=0), "invalid"),
        (put(ttl_ms=-1), "invalid"),
        (put(ttl_ms=TTL_MS_MAX + 1), "invalid"),
    ],
)
def test_a_write_out_of_bounds_is_refused(write: Put, code: str) -> None:
    """An invalid key, value or TTL is rejected immediately, with nothing staged."""
    (reply,) = linked().handle(write)
    assert isinstance(reply, Reply) and isinstance(reply.outcome, RequestError)
    assert reply.outcome.code == code


def test_write_at_the_limits_is_accepted() -> None:
    """A write with the maximum key and value size is stored, and expires on time."""
    rig = linked()
    name = bytes(KEY_BYTES_MAX)
    rig.handle(put(name, bytes(VALUE_BYTES_MAX), ttl_ms=1_000))
    rig.commit()
    assert value(rig, name) == bytes(VALUE_BYTES_MAX)
    rig.now_s += 1
    assert value(rig, name) is None

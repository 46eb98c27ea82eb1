"""Tests that a malicious member with a valid key cannot stop honest members or their communication."""

import pytest

from peernode.protocol.core.effects import Disconnect, Send
from peernode.protocol.errors import CloseReason
from peernode.protocol.features.events.messages import EventBatch, EventBody, ReplayRequest, ReplayResponse
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.gossip import GossipHeads
from peernode.protocol.limits import RECORD_BYTES_BURST_MAX, RECORD_BYTES_MAX, RETRACTIONS_MAX
from peernode.protocol.membership import table
from peernode.protocol.membership.forget_messages import Forgotten
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.replica.messages import Chunk, DurableAck, Pull
from peernode.protocol.wire.fields import COUNTER_MAX

from .fixtures.node import Peer, Rig, effects_of, heartbeat, payloads

ANN, BOB, MALLORY = Peer("ann"), Peer("bob"), Peer("mallory")


def linked(*peers: Peer) -> Rig:
    """Return a node that is linked to `peers` and has finished event replay with each."""
    rig = Rig().start()
    for peer in peers:
        rig.join(peer)
        rig.receive(peer, peer.envelope(ReplayResponse([], [], 0)))
    return rig


def test_loss_and_lag_counts_saturate() -> None:
    """Sums of numbers that peers report are capped, because they are sent to clients as 64-bit integers."""
    rig = linked(ANN, BOB, MALLORY)
    reader = EventCursor(rig.node.components.events.replay_buffer, lambda _: False)
    last = [(peer.node_id, peer.run, COUNTER_MAX, EventBody("t", b"")) for peer in (ANN, BOB, MALLORY)]
    heads = [(peer.node_id, 1, COUNTER_MAX) for peer in (ANN, BOB, MALLORY)]
    rig.receive(MALLORY, MALLORY.envelope(ReplayResponse([], last, 0)), MALLORY.envelope(DurableAck(heads)))
    rig.wait(rig.node.components.config.event_lost_s + 2)
    reader.peek()

    assert reader.lost == COUNTER_MAX
    assert rig.node.components.sync_receiver.lag(MALLORY.node_id).behind == COUNTER_MAX


def test_request_flood_gets_one_response() -> None:
    """Repeated requests in one turn are coalesced. Responses cost far more, and would starve other peers."""
    rig = linked(MALLORY)
    pulls = [MALLORY.envelope(Pull(session, [], 0, [], None)) for session in range(100)]
    replays = [MALLORY.envelope(ReplayRequest([])) for _ in range(100)]
    effects = rig.receive(MALLORY, *pulls, *replays)

    (chunk,) = payloads(effects, Chunk)
    assert isinstance(chunk, Chunk)
    assert chunk.session == 99
    assert len(payloads(effects, ReplayResponse)) == 1


def test_false_heads_cannot_silence_another_member() -> None:
    """A member's events are delivered even if another member claims higher sequence numbers or runs for it."""
    far = [(ANN.node_id, ANN.run, COUNTER_MAX), *((ANN.node_id, ANN.run + later, 1) for later in (1, 2))]
    rig = linked(MALLORY, BOB)
    rig.receive(MALLORY, ANN.signed_record(), MALLORY.envelope(GossipHeads(far)))
    rig.receive(MALLORY, MALLORY.envelope(heartbeat(streams=far)))
    rig.join(ANN)
    rig.receive(MALLORY, MALLORY.envelope(heartbeat(streams=far)))
    rig.wait(3.0)
    reader = EventCursor(rig.node.components.events.replay_buffer, lambda _: True)
    for number in (1, 2):
        envelope = ANN.envelope(EventBatch(number, [EventBody("t", b"")]), seq=number)
        rig.receive(BOB, envelope)
        rig.receive(ANN, envelope)

        event = reader.peek()
        assert event is not None
        assert (event.node, event.seq) == (ANN.node_id, number)
        reader.advance()
    assert rig.node.components.gossip.duplicates == 2


def test_relaying_of_member_records_is_rate_limited() -> None:
    """A flood of member records is throttled. Otherwise honest links would fill up and be closed as stuck."""
    rig = linked(MALLORY, BOB)
    junk = bytes(RECORD_BYTES_MAX // 2)
    records = [MALLORY.extended_record(junk, incarnation) for incarnation in range(1, 100)]
    relayed = effects_of(rig.receive(MALLORY, *records), Send)
    again = effects_of(rig.wait(1.0) + rig.receive(MALLORY, MALLORY.extended_record(junk, 100)), Send)
    (disconnect,) = effects_of(rig.receive(MALLORY, MALLORY.extended_record(2 * junk, 101)), Disconnect)

    assert 0 < sum(len(send.frame) for send in relayed) < RECORD_BYTES_BURST_MAX
    assert any(len(send.frame) > len(junk) for send in again)
    assert disconnect.reason == CloseReason.TOO_LARGE


def test_retractions_per_member_are_bounded() -> None:
    """At most `RETRACTIONS_MAX` retractions are kept per member, even if each of its records lists new ones."""
    rig = linked(MALLORY)
    for first in range(1, 100, RETRACTIONS_MAX):
        retractions = [(lineage, 1) for lineage in range(first, first + RETRACTIONS_MAX)]
        rig.receive(MALLORY, MALLORY.signed_record(first, voided=retractions))
    assert len(rig.node.components.replica.retractions._cutoffs) == RETRACTIONS_MAX


def test_refutations_of_forgetting_are_rate_limited() -> None:
    """Each refutation is sent to all members, so they are throttled. The last `Forgotten` is still refuted."""
    rig = linked(MALLORY, BOB)
    ours = (rig.keys.node_id, rig.node.components.identity.run)
    lies = [
        MALLORY.envelope(Forgotten([(*ours, incarnation)]), seq=incarnation) for incarnation in range(1, 100)
    ]
    assert len(payloads(rig.receive(MALLORY, *lies), MemberRecord)) <= 1
    assert len(payloads(rig.wait(1.0), MemberRecord)) == 1


def test_full_member_table_disconnects_only_the_newcomer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Relaying a record that does not fit into the member table is not a protocol violation.

    Any member can invent members, so two honest nodes may have filled their tables with different ones.
    """
    monkeypatch.setattr(table, "MEMBERS_MAX", 2)
    rig = linked(BOB, MALLORY)
    assert effects_of(rig.receive(BOB, ANN.signed_record()), Disconnect) == []
    rig.link(ANN)
    (disconnect,) = effects_of(rig.receive(ANN, ANN.signed_record()), Disconnect)
    assert (disconnect.link, disconnect.reason) == (rig.links["ann"], CloseReason.QUOTA)

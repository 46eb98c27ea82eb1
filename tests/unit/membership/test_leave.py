"""Tests of graceful leave. A leave is acknowledged however it arrives, so its author need not time out."""

import pytest

from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.core.effects import EmitLog, Shutdown
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import Assign, CreateKeyspace, Put, Tick, Transact
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.membership.record import LeaveAck, MemberRecord
from peernode.protocol.replica.messages import DurableAck

from ..fixtures.node import Peer, Rig, dialled, effects_of, outcomes, payloads, sent_messages

B, C = Peer("b"), Peer("c")


def test_relayed_leave_is_acknowledged_to_its_author() -> None:
    """A leave is acknowledged once even if a relayed copy arrives first, as when all members leave together."""
    rig = Rig().start()
    rig.join(B)
    rig.join(C)
    leave_record = B.signed_record(1, left=True)

    first = sent_messages(rig.receive(C, leave_record))
    second = sent_messages(rig.receive(B, leave_record))

    acknowledged = ((rig.links["b"],), LeaveAck(B.run, 1))
    assert [message for message in (*first, *second) if isinstance(message[1], LeaveAck)] == [acknowledged]


def test_leave_received_before_link_is_acknowledged_on_link_up() -> None:
    """A known leave is acknowledged on each new link to its author, since an earlier ack may have been lost."""
    rig = Rig().start()
    rig.join(B)
    rig.receive(B, C.signed_record(1, left=True))
    assert payloads(rig.link(C), LeaveAck) == [LeaveAck(C.run, 1)]


def test_leave_waits_for_the_surviving_duplicate_link() -> None:
    """After simultaneous dials, a leave sent on the closed duplicate link is resent on the surviving link."""
    for leaves_first in (True, False):
        rig = Rig().start()
        rig.join(B)
        effects = rig.handle(Leave(0, 5)) if leaves_first else []
        effects += rig.drop_link(B, "a link between these nodes already exists", CloseReason.DUPLICATE)
        effects += [] if leaves_first else rig.handle(Leave(0, 5))
        assert effects_of(effects + rig.wait(0.3), Shutdown) == []

        own = next(
            record for record in payloads(rig.link(B), MemberRecord) if isinstance(record, MemberRecord)
        )
        assert own.left
        rig.receive(B, B.envelope(LeaveAck(1, 1)))
        assert effects_of(rig.wait(0.3), Shutdown) != []


@pytest.mark.parametrize("is_there", [True, False])
def test_leave_is_announced_even_right_after_start(is_there: bool) -> None:
    """A node that stops right after starting waits for its first links, but not for unreachable members."""
    rig = Rig().start()
    rig.join(B)
    rig.wait(1)
    restarted = Rig(disk=rig.disk, run=2).start()
    assert effects_of(restarted.handle(Leave(0, 5)) + restarted.wait(0.3), Shutdown) == []

    if is_there:
        records = payloads(restarted.link(B), MemberRecord)
        assert any(isinstance(record, MemberRecord) and record.left for record in records)
        restarted.receive(B, B.envelope(LeaveAck(2, 1)))
    else:
        restarted.dial_fails(B)
    assert effects_of(restarted.wait(0.3), Shutdown) != []


@pytest.mark.parametrize("is_held", [True, False])
def test_leaving_with_unreplicated_writes_logs_a_warning(is_held: bool) -> None:
    """A leaving node warns if no peer has its writes, because its data directory may be deleted next."""
    rig = Rig().start("seed:1")
    rig.join(B)
    rig.sample_clock(B)
    rig.handle(Put("put", "default", b"k", b"v"))
    rig.commit()
    if is_held:
        rig.receive(B, B.envelope(DurableAck([(*rig.node.origin, 1)])))

    effects = rig.handle(Leave(1.0, 1.0)) + rig.wait(1.1)
    assert [event.event for event in effects_of(effects, EmitLog)] == (
        [] if is_held else ["handover.incomplete"]
    )


def test_leaving_with_unreplicated_new_lineage_logs_a_warning() -> None:
    """The warning about unreplicated writes also covers a node that restarted without its peers.

    Such a node writes under a new lineage (writer id), whose sequence numbers are lower than its earlier ones.
    """
    rig = Rig().start()
    rig.join(B)
    for key in (b"1", b"2"):
        rig.handle(Put("put", "default", key, b"v"))
    rig.commit()
    restarted = Rig(disk=rig.disk, run=2).start()
    restarted.handle(Put("put", "default", b"k", b"v"))
    restarted.wait(restarted.node.components.config.write_gate_s)
    effects = restarted.handle(Leave(1.0, 1.0)) + restarted.wait(1.1)
    assert "handover.incomplete" in [event.event for event in effects_of(effects, EmitLog)]


def test_leave_does_not_wait_for_departed_members() -> None:
    """A leaving node stops waiting for an unlinked member when that member leaves too or refuses the dial."""
    for fate in ("goodbye", "refused"):
        rig = Rig().start()
        rig.join(B)
        rig.receive(B, C.signed_record())
        assert dialled(rig.wait(rig.node.components.config.yield_dial_s)) == [("c:1", C.node_id)]
        effects = rig.handle(Leave(0, 5)) + rig.receive(B, B.envelope(LeaveAck(1, 1)))
        assert effects_of(effects + rig.wait(0.3), Shutdown) == []

        effects = rig.receive(B, C.signed_record(1, left=True)) if fate == "goodbye" else rig.dial_fails(C)
        assert effects_of(effects + rig.wait(0.3), Shutdown) != [], fate


def test_stop_stores_the_values_of_an_acknowledged_commit() -> None:
    """A commit is acknowledged once its votes are durable. Its values must be on disk too before the node stops."""
    rig = Rig().start()
    rig.handle(CreateKeyspace(None, "bank", "coordinated"))
    rig.wait(1)
    effects = rig.handle(Transact(None, (), (Assign("bank", b"k", b"v"),))) + rig.commit()
    assert [type(outcome) for outcome in outcomes(effects)] == [TxnCommitted]

    assert effects_of(rig.handle(Leave(5, 5)), Shutdown) == []
    assert effects_of(rig.commit() + rig.handle(Tick()), Shutdown) != []

    restarted = Rig(disk=rig.disk, run=2)
    assert restarted.node.components.key_reader.get("bank", b"k", 0).value == b"v"

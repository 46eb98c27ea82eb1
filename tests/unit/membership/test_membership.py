"""Tests of each state transition documented in `membership/table.py`, on one node with scripted peers."""

import pytest
from msgspec.structs import replace

from peernode.protocol.core.effects import DialOutcome, Disconnect, Effect, MemberChanged, Send, Shutdown
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import AddressChanged, DialFailed, LinkUp, Probed
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.membership.record import Heartbeat, LeaveAck, MemberRecord
from peernode.protocol.types import LinkId
from peernode.protocol.wire.frames import HEADER

from ..fixtures.node import Peer, Rig, dialled, effects_of, heartbeat, payloads, sent_messages

B, C = Peer("b"), Peer("c")
HEARTBEAT = heartbeat()


def with_b(*, reached: bool = True) -> Rig:
    """Return a node linked to b. With `reached`, it dialled b; otherwise it has never reached b's address."""
    rig = Rig().start()
    rig.join(B, dialled=B.address if reached else None)
    assert rig.state(B) == ("alive", "linked")
    return rig


def dead_b() -> Rig:
    rig = with_b()
    rig.drop_link(B)
    rig.dial_fails(B)
    rig.wait(1)
    assert rig.state(B)[0] == "dead"
    return rig


def states(effects: list[Effect]) -> list[str]:
    return [change.state for change in effects_of(effects, MemberChanged)]


# alive


def test_a_member_that_others_announce_is_alive_and_is_dialled() -> None:
    """A relayed record makes a member alive. The lower node id dials at once, the higher one a little later."""
    rig = with_b()
    rig.receive(B, C.signed_record())
    assert rig.state(C) == ("alive", "announced")
    assert (C.address, C.node_id) in dialled(rig.wait(0.6))
    rig.link(C)
    assert rig.state(C) == ("alive", "linked")


def test_clock_step_does_not_change_time_in_state() -> None:
    """A member's time in its state survives a clock step, as when a machine gets the time only after boot."""
    rig = with_b()
    began_ms = rig.now.wall_ms
    rig.now_s += 5
    assert rig.member(B).entered_ms(rig.now) == began_ms

    rig.clock_offset_ms = 3_600_000
    assert rig.now.wall_ms - rig.member(B).entered_ms(rig.now) == 5_000


def test_address_change_is_announced() -> None:
    """A node publishes a new record when its address changes, so that unlinked members can dial it too."""
    (record,) = payloads(with_b().handle(AddressChanged("new:1")), MemberRecord)
    assert isinstance(record, MemberRecord)
    assert record.address == "new:1"


@pytest.mark.parametrize(
    ("silent_s", "via", "has_broken"),
    [(5.0, C.node_id, True), (0.0, C.node_id, False), (5.0, None, False)],
    ids=["replaced", "kept", "reconnected directly"],
)
def test_direct_link_has_broken_if_a_relayed_one_replaces_it(silent_s, via, has_broken) -> None:
    """The peer may give up a silent link first. This node then never closes it, but must still report its end."""
    rig = with_b()
    rig.wait(silent_s)
    rig.handle(LinkUp(LinkId(99), replace(B.established(), via=via), None, False, B.keys.credential))
    assert (rig.member(B).direct_until_s == rig.now_s) is has_broken


# stalled


def test_member_paused_right_after_joining_is_stalled() -> None:
    """A member that sends its record and then nothing, while its kernel still acknowledges, becomes stalled."""
    rig = with_b()
    rig.node.components.membership.dialer.read_tcp_acks = lambda link: TcpAckState(since_ack_s=0.0, unacked=0)
    rig.wait(rig.node.components.config.stalled_s + 0.1)
    assert rig.state(B)[0] == "stalled"


# suspect


def test_closed_duplicate_link_raises_no_suspicion() -> None:
    """A link closed as a duplicate does not change the peer's state, because the peer has kept another link."""
    assert states(with_b().drop_link(B, fault=CloseReason.DUPLICATE)) == []


# dead


@pytest.mark.parametrize("outcome", [DialOutcome.UNREACHABLE, DialOutcome.STALLED, DialOutcome.FAULT])
def test_dial_failure_other_than_refusal_leaves_member_suspect(outcome: DialOutcome) -> None:
    """Other dial failures could be a paused process, a full backlog, a broken network or a different node."""
    rig = with_b()
    rig.drop_link(B)
    rig.dial_fails(B, outcome)
    assert rig.state(B)[0] == "suspect"


def test_refusal_at_unverified_address_leaves_member_suspect() -> None:
    """A refused dial proves nothing unless the member's current run was reached at that address before.

    The member may have dialled us from behind NAT, moved to another address, or restarted.
    """
    rig = with_b(reached=False)
    rig.drop_link(B)
    rig.dial_fails(B)
    assert rig.state(B)[0] == "suspect"

    rig = with_b()
    rig.receive(B, B.signed_record(1, address="moved:1"))
    rig.drop_link(B)
    rig.dial_fails(B, address="moved:1")
    assert rig.state(B)[0] == "suspect"

    rig = with_b()
    rig.receive(B, Peer("b", run=2_000).signed_record())
    rig.handle(Probed(B.address, B.node_id, B.run))
    rig.drop_link(B)
    rig.dial_fails(B)
    assert rig.state(B)[0] == "suspect"


def test_member_killed_right_after_joining_is_dead() -> None:
    """A probe that connects and is then reset verifies a linked member's address, so a refusal means death."""
    rig = with_b(reached=False)
    rig.handle(DialFailed(B.address, B.node_id, DialOutcome.STALLED, "connected, then reset", probe=True))
    rig.drop_link(B)
    rig.dial_fails(B)
    rig.wait(1)
    assert rig.state(B)[0] == "dead"


def test_verified_addresses_are_reset_on_restart() -> None:
    """After this node restarts, known members are suspect, and a refused dial does not make them dead."""
    rig = with_b()
    rig.wait(1)
    restarted = Rig(disk=rig.disk, run=2).start()
    assert restarted.state(B) == ("suspect", "the member was not reached since this node started")
    restarted.dial_fails(B)
    assert restarted.state(B)[0] == "suspect"


def test_dead_member_is_redialled_and_alive_once_linked() -> None:
    """Dead members are dialled forever at a low rate, so that a partition heals automatically."""
    rig = dead_b()
    for _ in range(20):
        rig.dial_fails(B)
        assert (B.address, B.node_id) in dialled(rig.wait(2.6))
    assert states(rig.link(B) + rig.receive(B, B.envelope(HEARTBEAT))) == ["alive"]


def test_a_restart_under_a_new_run_is_alive_again() -> None:
    """A record of a newer run revives a dead member, even if relayed. A delayed older record changes nothing."""
    rig = dead_b()
    rig.join(C)
    rig.receive(C, Peer("b", run=2_000).signed_record())
    assert rig.state(B) == ("alive", "announced")
    rig.receive(C, Peer("b", run=1_500).signed_record(5, left=True))
    assert rig.state(B) == ("alive", "announced")


# left


def test_member_is_left_when_it_announces_its_leave() -> None:
    """A leave is acknowledged. The member then stays `left` despite a closed link and refused dials."""
    rig = with_b()
    effects = rig.receive(B, B.signed_record(1, left=True))
    assert states(effects) == ["left"]
    assert payloads(effects, LeaveAck) == [LeaveAck(B.run, 1)]
    rig.drop_link(B)
    rig.dial_fails(B)
    assert rig.state(B) == ("left", "its daemon was shut down")
    rig.link(newer := Peer("b", run=2_000))
    rig.receive(newer, newer.signed_record())
    assert rig.state(B) == ("alive", "linked")
    rig.receive(newer, newer.signed_record(1, left=True, departed=True))
    assert rig.state(B) == ("left", "it has left the cluster")


def test_leave_completes_on_last_ack_or_timeout() -> None:
    """A leaving node publishes a `left` record, and shuts down when no ack is outstanding or on timeout."""
    rig = with_b()
    rig.join(C)
    effects = rig.handle(Leave(0, 5))
    (record,) = payloads(effects, MemberRecord)
    assert isinstance(record, MemberRecord) and record.left
    assert effects_of(rig.receive(B, B.envelope(LeaveAck(1, 1))), Shutdown) == []
    rig.drop_link(C)
    assert effects_of(rig.wait(0.3), Shutdown) != []

    rig = with_b()
    rig.handle(Leave(0, 5))
    assert effects_of(rig.wait(4.9), Shutdown) == []
    assert effects_of(rig.wait(0.4), Shutdown) != []


# The node itself


def test_a_message_is_signed_once_however_many_links_it_goes_to() -> None:
    """One signed heartbeat per interval is shared by all links."""
    rig = Rig().start()
    for name in "bcdefg":
        rig.join(Peer(name))
    before = rig.keys.signatures
    heartbeats = [
        (links, beat) for links, beat in sent_messages(rig.wait(0.2)) if isinstance(beat, Heartbeat)
    ]
    assert [len(links) for links, _ in heartbeats] == [6]
    assert rig.keys.signatures == before + 1


def test_heartbeats_of_one_machine_are_aligned() -> None:
    """Heartbeats are sent at whole quarter seconds of the monotonic clock, whenever the node started."""
    rig = Rig()
    rig.now_s += 0.07
    rig.start().join(B)
    _, *heartbeats = [
        beat.timestamp_ms for _, beat in sent_messages(rig.wait(1)) if isinstance(beat, Heartbeat)
    ]
    assert heartbeats == [100_250, 100_500, 100_750, 101_000]


def test_record_is_relayed_unchanged() -> None:
    """A record is relayed once to all peers except its sender, byte for byte, including unknown fields."""
    rig = with_b()
    rig.join(C)
    record = Peer("d").extended_record("a field of a later version")
    sends = effects_of(rig.receive(B, record), Send)
    assert [(send.links, send.frame[HEADER.size :]) for send in sends] == [((rig.links["c"],), record)]
    assert rig.member(Peer("d")).record == Peer("d").record()
    assert effects_of(rig.receive(C, record), Send) == []


def test_a_record_without_a_certificate_of_the_cluster_is_refused() -> None:
    """A record with an invalid certificate is discarded, and the peer that relayed it is disconnected."""
    rig = with_b()
    (disconnect,) = effects_of(rig.receive(B, C.signed_record(credential=[b"forged"])), Disconnect)
    assert disconnect.reason == CloseReason.NOT_A_MEMBER
    assert C.node_id not in rig.node.components.membership.table.members


def test_table_is_resent_while_digests_differ() -> None:
    """A lasting digest mismatch resends the member table, at most once a second, to recover lost records."""
    rig = with_b()
    counts = []
    for _ in range(9):
        rig.wait(0.25)
        counts.append(len(payloads(rig.receive(B, B.envelope(HEARTBEAT)), MemberRecord)))
    assert counts == [0, 0, 0, 0, 2, 0, 0, 0, 0]

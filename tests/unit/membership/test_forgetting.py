"""Tests of forgetting: a member is dropped from all member lists, and returns only with a newer record."""

import pytest

from peernode.protocol.commit.transaction import TxnId
from peernode.protocol.core.effects import Dial, DialOutcome, Effect
from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import DialFailed, Start, Tick
from peernode.protocol.keyspaces.definitions import define, encode
from peernode.protocol.keyspaces.policies import COORDINATED
from peernode.protocol.keyspaces.voter_identity import VoterId
from peernode.protocol.lifecycle.removal import ForgetMember, PreparedRevocation
from peernode.protocol.limits import DEPARTED_KEPT_MS, DEPARTED_MAX, FORGOTTEN_KEPT_MS
from peernode.protocol.membership.detector.evidence import Evidence
from peernode.protocol.membership.forget_messages import Forgotten, ForgottenBefore
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.membership.ring_messages import FailureReports, RingReport
from peernode.protocol.membership.topology.dialer import DEAD_DIAL_GAP_S
from peernode.protocol.outcomes import MemberForgotten
from peernode.protocol.types import node_text

from ..fixtures.messages import COUNTER_MAX
from ..fixtures.node import Peer, Rig, dialled, effects_of, outcomes, payloads, revocation, store_id

B, C = Peer("b"), Peer("c")
FORGOTTEN_C = [(C.node_id, C.run, 0)]


def without_c() -> Rig:
    """A node that is linked to b, and has forgotten c, which is dead."""
    rig = Rig().start()
    for peer in (B, C):
        rig.join(peer, dialled=peer.address)
    rig.drop_link(C)
    rig.dial_fails(C)
    rig.receive(B, B.signed_record(1, left=True))  # with b gone, one observer is a quorum
    rig.wait(1)
    assert rig.state(C)[0] == "dead"
    rig.receive(B, B.signed_record(2))
    assert (payloads(forget(rig, "c"), Forgotten), names(rig)) == ([Forgotten(FORGOTTEN_C)], ["b"])
    return rig


def forget(rig: Rig, name: str) -> list[Effect]:
    effects = rig.handle(ForgetMember(None, name))
    return effects + rig.commit()


def names(rig: Rig) -> list[str]:
    return sorted(member.record.name for member in rig.node.components.membership.table.members.values())


def test_old_records_do_not_restore_forgotten_member() -> None:
    """A relayed old record of a forgotten member is ignored, even after this node restarts."""
    rig = without_c()
    rig.receive(B, C.signed_record())
    restarted = Rig(disk=rig.disk, run=2).start()
    restarted.join(B)
    restarted.receive(B, C.signed_record())
    assert (names(rig), names(restarted)) == (["b"], ["b"])


def test_forgotten_member_returns_after_restart() -> None:
    """A forgotten member is listed again when it announces a newer run."""
    rig = without_c()
    rig.receive(B, Peer("c", run=2_000).signed_record())
    assert names(rig) == ["b", "c"]
    assert names(Rig(disk=(rig.commit(), rig.disk)[1], run=2)) == ["b", "c"]


def test_running_member_refutes_being_forgotten() -> None:
    """A forgotten member is still dialled, because it may only be behind a long partition.

    Once linked, it is notified that it was forgotten, and publishes a newer record.
    """
    rig = without_c()
    rig.dial_fails(C)
    assert (C.address, C.node_id) in dialled(rig.wait(40))
    assert payloads(rig.link(C, C.address), ForgottenBefore) == [ForgottenBefore(FORGOTTEN_C)]

    node = Rig().start()
    node.join(B)
    ours = (node.keys.node_id, node.node.components.identity.run, 0)
    assert len(payloads(node.receive(B, B.envelope(ForgottenBefore([ours]))), MemberRecord)) == 1
    assert node.node.components.membership.incarnation == 1
    assert payloads(node.receive(B, B.envelope(ForgottenBefore([ours]))), MemberRecord) == []


def test_peer_cannot_overflow_our_incarnation() -> None:
    """A node ignores the incarnation in a `Forgotten` about itself. Exceeding the maximum would be undecodable."""
    rig = Rig().start()
    rig.join(B)
    ours = (rig.keys.node_id, rig.node.components.identity.run, COUNTER_MAX)
    assert len(payloads(rig.receive(B, B.envelope(Forgotten([ours]))), MemberRecord)) == 1
    assert rig.node.components.membership.incarnation == 1


def test_forgetting_spreads_unless_member_is_linked() -> None:
    """A node obeys a `Forgotten` message unless it is linked to the member or has a newer record of it."""
    rig = Rig().start()
    rig.join(B)
    rig.receive(B, C.signed_record())
    rig.receive(B, B.envelope(Forgotten([*FORGOTTEN_C, (B.node_id, B.run, 9)])))
    assert names(rig) == ["b"]
    rig.receive(B, C.signed_record(1))
    rig.receive(B, B.envelope(Forgotten(FORGOTTEN_C)))
    assert names(rig) == ["b", "c"]


def test_member_that_has_left_is_forgotten_before_its_link_closes() -> None:
    """A `forget` that follows `leave` at once can overtake the end of the link."""
    rig = Rig().start()
    for peer in (B, C):
        rig.join(peer)
    rig.receive(C, C.signed_record(1, left=True, departed=True))
    rig.receive(B, B.envelope(Forgotten([(C.node_id, C.run, 1)])))
    assert names(rig) == ["b"]


def test_member_is_forgotten_a_day_after_departure() -> None:
    """After a day, a departed member is forgotten cluster-wide. A voter stays listed until it is replaced."""
    rig = Rig().start()
    rig.join(B)
    voter, other = Peer("v"), Peer("d")
    leaving = [peer.signed_record(1, left=True) for peer in (voter, other)]
    rig.receive(B, voter.signed_record(), *leaving)
    definition = define("bank", COORDINATED, [VoterId(voter.node_id, store_id("v"))])
    rig.node.components.keyspaces.apply_entry(definition.key, encode(definition))
    rig.now_s += DEPARTED_KEPT_MS / 1000 - 1
    assert payloads(rig.handle(Tick()), Forgotten) == []
    rig.now_s += 61
    assert payloads(rig.handle(Tick()), Forgotten) == [Forgotten([(other.node_id, other.run, 1)])]
    assert names(rig) == ["b", "v"]


def test_departed_members_are_bounded() -> None:
    """Above `DEPARTED_MAX` departed members, those that left first are forgotten first."""
    rig = Rig().start()
    rig.join(B)
    for number in range(DEPARTED_MAX + 2):
        rig.now_s += 0.01
        rig.receive(B, Peer(f"n{number}").signed_record(left=True))
    rig.now_s += 61
    rig.handle(Tick())
    assert len(names(rig)) == DEPARTED_MAX + 1
    assert not {"n0", "n1"} & set(names(rig))


def test_clock_skew_does_not_forget_members_early() -> None:
    """A member that just left stays listed although the local clock is two days behind the cluster's."""
    rig = Rig().start()
    peers = [Peer(name) for name in "bcd"]
    for peer in peers:
        rig.join(peer)
        rig.sample_clock(peer, ahead_ms=2 * DEPARTED_KEPT_MS)
    rig.receive(peers[2], peers[2].signed_record(1, left=True))
    rig.now_s += 61
    rig.handle(Tick())
    assert names(rig) == ["b", "c", "d"]


def test_clock_step_does_not_forget_members_early() -> None:
    """A member that just left stays listed when the local clock is corrected forward by two days."""
    rig = Rig().start()
    rig.join(B)
    rig.receive(B, C.signed_record(left=True))
    rig.clock_offset_ms = 2 * DEPARTED_KEPT_MS
    for _ in range(3):
        rig.now_s += 61
        rig.handle(Tick())
    assert rig.node.components.time.jump_ms == 0
    assert names(rig) == ["b", "c"]


@pytest.mark.long
def test_dials_to_departed_members_are_rate_limited() -> None:
    """Without a rate limit, a node in a cluster with high churn would do little but dial departed members."""
    rig = Rig().start()
    rig.join(B)
    rig.receive(B, *(Peer(f"n{number}").signed_record(left=number > 0) for number in range(1000)))
    rig.commit()
    restarted = Rig(disk=rig.disk, run=2).start()
    dials = 0
    for _ in range(600):
        restarted.now_s += 0.1
        for dial in effects_of(restarted.handle(Tick()), Dial):
            dials += 1
            restarted.handle(DialFailed(dial.address, dial.node, DialOutcome.UNREACHABLE, "test"))
    assert 1000 < dials < 1000 + 60 / DEAD_DIAL_GAP_S


def test_a_live_member_is_not_forgotten() -> None:
    """Forgetting a live member fails, as it would reappear at once. The error suggests `revoke`."""
    rig = Rig().start()
    rig.join(B)
    (error,) = outcomes(forget(rig, "b"))
    assert isinstance(error, RequestError)
    assert (error.code, error.hint) == ("conflict", "peernode revoke removes a member permanently")
    assert [reply.code for name in ("me", "x") for reply in forget_errors(rig, name)] == [
        "invalid",
        "not_found",
    ]


def forget_errors(rig: Rig, name: str) -> list[RequestError]:
    return [outcome for outcome in outcomes(forget(rig, name)) if isinstance(outcome, RequestError)]


def test_shared_name_resolves_to_departed_member() -> None:
    """If a departed member and its replacement share a name, `forget` selects the departed one."""
    rig = without_c()
    old, new = Peer("d"), Peer("e")
    rig.receive(B, old.signed_record(left=True), new.signed_record(name="d"))
    assert outcomes(forget(rig, "d")) == [MemberForgotten("d", old.node_id)]


def test_replacement_forgets_its_predecessor_by_name() -> None:
    """`forget` selects the departed member even on the node that now has its name."""
    rig, old = without_c(), Peer("d")
    rig.receive(B, old.signed_record(name="me", left=True))
    assert outcomes(forget(rig, "me")) == [MemberForgotten("me", old.node_id)]


def test_name_shared_by_live_members_is_ambiguous() -> None:
    """Forgetting a name that several live members share asks for the full id instead of returning `not_found`."""
    rig = Rig().start()
    rig.join(B)
    rig.receive(B, C.signed_record(name="b"))
    (error,) = forget_errors(rig, "b")
    assert (error.code, error.hint) == (
        "invalid",
        "use the member's full id, shown by: peernode members --json",
    )


def test_records_of_forgotten_members_expire() -> None:
    """A forgotten member's record is deleted after a week, unless it holds retractions, which must persist."""
    rig = without_c()
    rig.receive(B, C.signed_record(1, left=True, voided=[(1, 5)]))
    for name in ("c", "d"):
        rig.receive(B, Peer(name).signed_record(1, left=True))
        forget(rig, name)
    rig.now_s += FORGOTTEN_KEPT_MS / 1000 + 1
    rig.receive(B, Peer("e").signed_record(left=True))
    forget(rig, "e")
    assert [member.record.name for member in rig.node.components.membership.table.forgotten.values()] == [
        "c",
        "e",
    ]
    assert len(rig.disk.records("member")) == len(["b", "c", "e"])


def test_expired_member_leaves_no_state() -> None:
    """No per-member state leaks once a forgotten member's record expires.

    The member in this test had a short-lived link, sent a failure report, and was the subject of one.
    """
    rig = Rig(mesh_max=1).start()
    for one, other in ((B, C), (C, B)):
        rig.join(one)
        rig.receive(B, other.signed_record())
        rig.receive(
            one,
            one.envelope(FailureReports([RingReport(other.node_id, other.run, 0, Evidence.CLOSED)]), seq=1),
        )
    rig.drop_link(C)
    rig.receive(B, C.signed_record(1, left=True))
    forget(rig, "c")
    rig.now_s += FORGOTTEN_KEPT_MS / 1000 + 1
    rig.receive(B, Peer("e").signed_record(left=True))
    forget(rig, "e")
    rig.receive(B, B.envelope(FailureReports([]), seq=2))
    rig.wait(1)

    dialer, rings = rig.node.components.membership.dialer, rig.node.components.membership.ring_detector
    reports, by_subject = rig.node.components.membership.table.report_sets, rings._ring_reports
    assert reports.keys() == {B.node_id}
    assert not any(
        C.node_id in collection for collection in (by_subject, *by_subject.values(), dialer._flap_counts)
    )
    assert not any(
        C.node_id in collection
        for collection in (rings._pending, rings._changed_observers, dialer.overlay._reported)
    )


def test_voters_do_not_wait_for_forgotten_coordinator() -> None:
    """A coordinator that left and was forgotten counts as terminated.

    Otherwise the outcomes of its transactions would be kept and resent every second forever.
    """
    rig = without_c()
    has_ended = rig.node.components.transactions._has_run_ended
    # C may only be partitioned, and request the outcome when it returns.
    assert not has_ended(TxnId(C.node_id, C.run, 1))

    rig.receive(B, C.signed_record(1, left=True))
    forget(rig, "c")
    assert has_ended(TxnId(C.node_id, C.run, 1))
    assert has_ended(TxnId(Peer("never a member").node_id, 1, 1))


def test_forgotten_member_can_be_revoked() -> None:
    """A forgotten member still has its certificates and could return, so it must remain revocable.

    The members that it admitted keep their membership, even if they were forgotten too.
    """
    rig = without_c()
    friend = Peer("friend", inviters=(C,))
    rig.receive(B, friend.signed_record(left=True))
    forget(rig, "friend")
    prepared = rig.node.components.removal.prepare_revocation("c", 0)
    assert isinstance(prepared, PreparedRevocation)
    assert (prepared.node, prepared.invited) == (C.node_id, ["friend"])
    rig.receive(B, B.signed_record(1, name=node_text(C.node_id)))
    prepared = rig.node.components.removal.prepare_revocation(node_text(C.node_id), 0)
    assert isinstance(prepared, PreparedRevocation)
    assert prepared.node == C.node_id, "the member can still be named by its id"


def test_forgotten_member_is_not_dialled_once_revoked() -> None:
    """A member that is both forgotten and revoked is not dialled, even after this node restarts."""
    rig = without_c()
    rig.receive(B, B.envelope(revocation(C)))
    rig.commit()
    restarted = Rig(disk=rig.disk, run=2)
    effects = restarted.handle(Start()) + restarted.wait(60)
    assert C.node_id not in [node for _, node in dialled(effects)]

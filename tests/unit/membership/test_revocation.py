"""Tests of revocation: one statement signed with the cluster key removes a member permanently."""

import msgspec
import pytest

from peernode.protocol.access import rows as access
from peernode.protocol.core.effects import Disconnect, Effect, Halt, MemberChanged
from peernode.protocol.errors import CloseReason, RequestError
from peernode.protocol.inputs import Start
from peernode.protocol.invalidation import Invalidation
from peernode.protocol.lifecycle.removal import PreparedRevocation
from peernode.protocol.limits import MEMBERS_MAX
from peernode.protocol.membership.admission.cert_renewal import Certificates
from peernode.protocol.membership.admission.revocation import (
    BanStatement,
    Revocation,
    RevocationStatement,
    Revoked,
)
from peernode.protocol.replica.entry import WireEntry
from peernode.protocol.replica.messages import Batch, Chunk, OriginRows, Pull
from peernode.protocol.types import LinkId, NodeId, node_text
from peernode.protocol.wire.envelope import read_header
from peernode.protocol.wire.frames import HEADER

from ...sim.cluster.fakes import Authority
from ..antientropy.sync_links import linked
from ..fixtures.node import (
    REGISTRY,
    Peer,
    Rig,
    dialled,
    effects_of,
    heartbeat,
    outcomes,
    payloads,
    revocation,
    sent_messages,
    signed,
)
from ..ticket_requests import CREATE_TICKET, redeem
from .revoking import X_REVOCATION, B, C, X, revoke

ROWS = (WireEntry(1, 5, b"k", 1, b"before"), WireEntry(2, 5, b"l", 2, b"on its way"))
REVOKED_REASON = "revoked permanently with the cluster key"


def cluster(*others: Peer) -> Rig:
    """A node that is linked to b, c and x."""
    rig = Rig().start()
    for peer in (B, C, X, *others):
        rig.join(peer, dialled=peer.address)
    return rig


def rig_with_x_revoked(*others: Peer) -> Rig:
    rig = cluster(*others)
    rig.handle(revoke())
    rig.commit()
    return rig


def disconnects(effects: list[Effect]) -> list[tuple[LinkId, CloseReason, str]]:
    return [
        (disconnect.link, disconnect.reason, disconnect.detail)
        for disconnect in effects_of(effects, Disconnect)
    ]


def proofs(effects: list[Effect]) -> list[object]:
    """Return the decoded final message of each link that is closed."""
    headers = [
        read_header(disconnect.final_frame[HEADER.size :]).header
        for disconnect in effects_of(effects, Disconnect)
    ]
    return [REGISTRY.decode(REGISTRY.find(header.type, 2), header.payload) for header in headers]


# Effects of a revocation


def test_revoked_member_is_disconnected_with_proof() -> None:
    """A revoked member is shown as `left` with the reason. The request completes once that is durable."""
    rig = cluster()
    effects = rig.handle(revoke())
    assert disconnects(effects) == [(rig.links["x"], CloseReason.REVOKED, REVOKED_REASON)]
    assert proofs(effects) == [Revoked(X_REVOCATION.statement, X_REVOCATION.signature)]
    assert rig.state(X) == ("left", REVOKED_REASON)
    assert [(change.name, change.state) for change in effects_of(effects, MemberChanged)] == [("x", "left")]
    assert (outcomes(effects), len(outcomes(rig.commit()))) == ([], 1)


def test_revoke_reports_full_disk() -> None:
    """`Revoke` fails on a full disk, because the revocation will not survive a restart unless space is freed."""
    rig = cluster()
    rig.handle(revoke())
    (error,) = outcomes(rig.fail())
    assert isinstance(error, RequestError)
    assert error.code == "storage_full"


def test_revocation_is_gossiped_immediately() -> None:
    """A revocation spreads by gossip, which even nodes that do not know the message type relay."""
    rig = cluster()
    links = tuple(rig.node.components.membership.dialer.links())
    assert (links, X_REVOCATION) in sent_messages(rig.handle(revoke()))


@pytest.mark.parametrize("told", [X_REVOCATION, Revoked(X_REVOCATION.statement, X_REVOCATION.signature)])
def test_received_revocation_is_applied(told: Revocation) -> None:
    """A revocation from any peer is applied, whether gossiped or sent on link-up. A duplicate has no effect."""
    rig = cluster()
    assert disconnects(rig.receive(B, B.envelope(told))) == [
        (rig.links["x"], CloseReason.REVOKED, REVOKED_REASON)
    ]
    assert rig.receive(C, C.envelope(Revoked(X_REVOCATION.statement, X_REVOCATION.signature))) == []


def test_new_link_receives_all_revocations() -> None:
    """A peer may have missed revocations while offline, so each new link above protocol version 1 gets them."""
    rig = rig_with_x_revoked()
    rig.drop_link(B)
    assert payloads(rig.link(B), Revoked) == [Revoked(X_REVOCATION.statement, X_REVOCATION.signature)]


def test_revoked_member_cannot_reconnect() -> None:
    """A revoked member is rejected with the reason, even after either node restarts."""
    rig = rig_with_x_revoked()
    for node in (rig, Rig(disk=rig.disk, run=2).start()):
        effects = node.link(Peer("x", run=2_000))
        assert (disconnects(effects), sent_messages(effects)) == (
            [(node.links["x"], CloseReason.REVOKED, REVOKED_REASON)],
            [],
        )
        assert node.node.components.close_counts[CloseReason.REVOKED] > 0


def test_revoked_member_is_not_dialled() -> None:
    """A revoked member's address is dialled neither as a member nor as a seed."""
    rig = Rig().start("x:1")
    for peer in (B, X):
        rig.join(peer, dialled=peer.address)
    rig.link(X, "x:1", seed=True)
    rig.handle(revoke())
    assert X.address not in [address for address, _ in dialled(rig.wait(40))]
    restarted = Rig(disk=rig.disk, run=2)
    assert (X.address, X.node_id) not in dialled(restarted.start().wait(40))


def test_newer_record_does_not_undo_revocation() -> None:
    """A relayed newer record of a revoked member is stored so that tables converge, but it stays `left`."""
    rig = rig_with_x_revoked()
    digest = rig.node.components.membership.table.digest
    assert disconnects(rig.receive(B, Peer("x", run=2_000).signed_record())) == []
    assert rig.state(X) == ("left", REVOKED_REASON)
    assert rig.node.components.membership.table.digest != digest


def test_gossip_of_revoked_member_is_dropped_but_its_writes_stay() -> None:
    """A revoked member's gossip is dropped without penalizing the relay. Its entries still arrive by sync."""
    rig = linked(B, X)
    rig.receive(X, X.envelope(Batch(1, 1, 1, [ROWS[0]]), seq=1))
    rig.commit()
    rig.handle(revoke())
    rig.commit()
    gossiped = [X.envelope(Batch(1, 2, 2, [ROWS[1]]), seq=2), X.envelope(Invalidation(b"k", False), seq=3)]
    assert rig.receive(B, *gossiped) == []

    (pull,) = payloads(rig.receive(B, B.envelope(heartbeat((X.node_id, 1, 2)))) + rig.wait(0.6), Pull)
    assert isinstance(pull, Pull)
    rows = Chunk(pull.session, 0, 1, [OriginRows(X.node_id, 1, [ROWS[1]])], [(X.node_id, 1, 2)], None, True)
    rig.receive(B, B.envelope(rows))
    rig.commit()
    assert {entry.value for entry in rig.disk.entries.values()} == {b"before", b"on its way"}


# Members admitted by the revoked member


def test_invitees_stay_only_if_revocation_exempts_them() -> None:
    """Exempted invitees stay, as do the members that they admit. Other invitees and their invitees are removed."""
    friend = Peer("friend", inviters=(X,))
    later = Peer("later", inviters=(friend, X))
    puppet = Peer("puppet", inviters=(X,))
    second = Peer("second", inviters=(puppet, X))
    rig = cluster(friend, puppet)
    assert disconnects(rig.handle(revoke(revocation(X, friend)))) == [
        (rig.links["x"], CloseReason.REVOKED, REVOKED_REASON),
        (rig.links["puppet"], CloseReason.REVOKED, INVITEE_REASON),
    ]
    rig.commit()
    assert disconnects(rig.join(later)) == []
    assert [rig.state(peer)[0] for peer in (friend, later, puppet)] == ["alive", "alive", "left"]
    assert [disconnects(rig.link(peer))[0][1:] for peer in (puppet, second)] == [
        (CloseReason.REVOKED, INVITEE_REASON)
    ] * 2


INVITEE_REASON = "admitted by x, which was revoked"


def test_removed_invitee_is_sent_the_revocation_that_applies() -> None:
    """A member with two revoked inviters is sent the revocation that removes it, not the one that exempts it.

    With the wrong proof it would keep dialling forever.
    """
    first = Peer("first")
    friend = Peer("friend", inviters=(X, first))
    rig = cluster(first, friend)
    rig.handle(revoke(revocation(X, friend)))
    against_first = revocation(first)
    told = proofs(rig.handle(revoke(against_first)))
    assert told == [Revoked(against_first.statement, against_first.signature)] * 2


def test_member_admitted_after_revocation_is_marked_left() -> None:
    """The record of a revoked member's new invitee grants no membership.

    Relaying it is not a protocol violation, because the relay may not have the revocation yet.
    """
    rig = rig_with_x_revoked()
    puppet = Peer("puppet", inviters=(X,))
    assert disconnects(rig.receive(B, puppet.signed_record())) == []
    assert rig.state(puppet) == ("left", INVITEE_REASON)
    assert (puppet.address, puppet.node_id) not in dialled(rig.wait(40))


def test_ban_list_is_bounded() -> None:
    """A revoked member cannot exhaust memory by certifying many keys that each connect once."""
    rig = rig_with_x_revoked()
    for number in range(MEMBERS_MAX + 10):
        rig.link(Peer(f"puppet{number}", inviters=(X,)))
    assert len(rig.node.components.membership.dialer.banned) == MEMBERS_MAX


def test_invitee_can_be_readmitted_by_another_member() -> None:
    """A revoked member's invitee can rejoin with new certificates, because its own key was never revoked."""
    rig = rig_with_x_revoked()
    rig.receive(B, Peer("puppet", inviters=(X,)).signed_record())
    puppet = Peer("puppet", run=2_000, inviters=(B,))
    assert disconnects(rig.join(puppet)) == []
    assert rig.state(puppet) == ("alive", "linked")


def test_previously_readmitted_invitee_stays_linked() -> None:
    """New certificates in a member's record take precedence over the old ones with which its link was opened."""
    friend, renewed = Peer("friend", inviters=(X,)), Peer("friend", inviters=(B,))
    rig = cluster(friend)
    rig.receive(friend, renewed.signed_record(1))
    assert disconnects(rig.handle(revoke())) == [(rig.links["x"], CloseReason.REVOKED, REVOKED_REASON)]
    rig.commit()
    assert disconnects(rig.link(friend)) == [
        (
            rig.links["friend"] - 1,
            CloseReason.DUPLICATE,
            "this connection was replaced by another link between the same two nodes",
        )
    ]
    assert rig.node.components.membership.is_member(friend.node_id)


def test_two_revocations_of_one_member_add_up() -> None:
    """Exemptions of two revocations are combined, as each side of a partition may know different invitees."""
    one, other = Peer("one", inviters=(X,)), Peer("other", inviters=(X,))
    rig = cluster(one, other)
    rig.receive(B, B.envelope(revocation(X, one)))
    assert [rig.state(peer)[0] for peer in (one, other)] == ["alive", "left"]
    rig.receive(B, B.envelope(revocation(X, other, at_ms=1)))
    assert (other.address, other.node_id) in dialled(rig.wait(0.1))
    rig.link(other)
    rig.receive(other, other.envelope(heartbeat()))
    assert [rig.state(peer)[0] for peer in (one, other)] == ["alive", "alive"]


def test_revoked_key_cannot_join() -> None:
    """A revoked node cannot join even with a valid ticket, and the error gives the reason."""
    rig = linked(B, C, X)
    rig.handle(CREATE_TICKET)
    join_request = redeem(rig)
    rig.handle(revoke(revocation_of_id(NodeId(join_request.request.node_id))))
    rig.commit()
    (error,) = outcomes(rig.handle(join_request))
    assert isinstance(error, RequestError)
    assert (error.code, error.message[:40]) == ("not_allowed", "this node was revoked permanently; use a")


def test_ticket_used_by_revoked_member_is_invalidated() -> None:
    """A revoked member knows its ticket's secret, and could spend a remaining use to rejoin as a new node."""
    rig = linked(B, C, X)
    rig.handle(msgspec.structs.replace(CREATE_TICKET, uses=3))
    rig.commit()
    rig.handle(redeem(rig))
    rig.handle(revoke())
    rig.commit()
    assert rig.node.components.invitations.has_live(rig.now.wall_ms)
    rig.handle(revoke(revocation_of_id(NodeId(redeem(rig).request.node_id))))
    rig.commit()
    for node in (rig, Rig(disk=rig.disk, run=2).start()):
        (error,) = outcomes(node.handle(redeem(node, joiner=6)))
        assert isinstance(error, RequestError)
        assert error.message[:14] == "no such ticket"


# Authorization and scope


@pytest.mark.parametrize("elsewhere", [Authority(b"elsewhere"), None])
def test_only_the_cluster_key_can_revoke(elsewhere: Authority | None) -> None:
    """A wrongly signed revocation has no effect: a local request fails, and a relaying peer is disconnected."""
    forged = (
        revocation(X, authority=elsewhere) if elsewhere else Revocation(X_REVOCATION.statement, bytes(64))
    )
    rig = cluster()
    rig.handle(revoke(forged))
    (error,) = outcomes(rig.commit()) or outcomes(rig.handle(revoke(forged)))
    assert error == RequestError("not_allowed", "this is not the key of this cluster", KEY_HINT)
    assert [fault for _, fault, _ in disconnects(rig.receive(B, B.envelope(forged)))] == [
        CloseReason.BAD_SIGNATURE
    ]
    assert rig.state(X) == ("alive", "linked")


KEY_HINT = "use the file cluster.key that the cluster's first node created"


def test_prepared_statement_lists_invitees() -> None:
    """A prepared revocation exempts the member's known direct invitees, and lists them for the operator."""
    friend = Peer("friend", inviters=(X,))
    rig = cluster(friend, Peer("later", inviters=(friend, X)))
    prepared = rig.node.components.removal.prepare_revocation("x", 5)
    assert isinstance(prepared, PreparedRevocation)
    assert prepared.invited == ["friend"]
    (statement,) = (msgspec.msgpack.decode(one, type=RevocationStatement) for one in prepared.statements)
    assert statement == RevocationStatement(rig.keys.cluster_id, X.node_id, "x", 5, [friend.node_id])


def test_invitees_can_be_revoked_with_their_inviter() -> None:
    """`with_invited` also removes a member's invitees, which may be fake, but never the revoking node itself."""
    rig = cluster(Peer("friend", inviters=(X,)))
    assert exempt_invitees(rig) == []
    rig.keys.credential += (X.node_id,)
    assert exempt_invitees(rig) == [rig.keys.node_id]


def exempt_invitees(rig: Rig) -> list[bytes]:
    prepared = rig.node.components.removal.prepare_revocation("x", 5, with_invited=True)
    assert isinstance(prepared, PreparedRevocation)
    return msgspec.msgpack.decode(prepared.statements[0], type=RevocationStatement).exempt


def test_renewal_does_not_hide_original_inviter() -> None:
    """A malicious member's spare key is still listed and removed as its invitee after an honest node renews it."""
    spare = Peer("spare", inviters=(X,))
    rig = cluster(spare)
    (renewed,) = payloads(rig.receive(spare, spare.envelope(Certificates([], []))), Certificates)
    assert isinstance(renewed, Certificates)
    spare.keys.credential = tuple(renewed.chain)
    rig.receive(spare, spare.signed_record(1))
    prepared = rig.node.components.removal.prepare_revocation("x", 5)
    assert isinstance(prepared, PreparedRevocation)
    assert prepared.invited == ["spare"]
    assert exempt_invitees(rig) == []
    rig.handle(revoke())
    assert rig.state(spare) == ("left", INVITEE_REASON)
    assert disconnects(rig.link(spare))[0][1:] == (CloseReason.REVOKED, INVITEE_REASON)


def test_too_many_invitees_cannot_be_exempted(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the invitees do not fit into one statement, the revocation requires `--with-invited`.

    A malicious member could fill both the member list and the list of forgotten members with fake nodes.
    """
    monkeypatch.setattr("peernode.protocol.lifecycle.removal.MEMBERS_MAX", 1)
    rig = cluster(Peer("one", inviters=(X,)), Peer("other", inviters=(X,)))
    error = rig.node.components.removal.prepare_revocation("x", 5)
    assert isinstance(error, RequestError)
    assert (error.code, error.hint[-14:]) == ("too_large", "--with-invited")
    assert exempt_invitees(rig) == []


def test_statement_keeps_the_current_clients_that_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The author's id decides who admitted a client, or its name in a row of 0.4. Members come first."""
    rig = cluster(Peer("friend", inviters=(X,)))
    authors = [("x", b""), ("renamed", X.node_id), ("x", C.node_id), ("c", b""), ("x", X.node_id)]
    rows = [access.AccessRow("shop")]
    for number, (name, node) in enumerate(authors):
        client = access.UserCredential(access.CredentialKind.CLIENT, bytes([number]) * 32)
        rows.append(access.AccessRow("shop", credential=client, author=access.RowAuthor(name, node_id=node)))
    for number, row in enumerate([*rows, access.AccessRow("shop", True, credential=client)]):
        rig.node.queries.users.apply_entry(access.KEY_PREFIX + number.to_bytes(16), access.encode_row(row))

    def kept() -> list[int]:
        prepared = rig.node.components.removal.prepare_revocation("x", 5)
        assert isinstance(prepared, PreparedRevocation)
        return sorted(
            it[0] for it in msgspec.msgpack.decode(prepared.statements[0], type=BanStatement).clients
        )

    assert kept() == [0, 1]
    monkeypatch.setattr("peernode.protocol.lifecycle.removal.MEMBERS_MAX", 2)
    assert kept() == [0]


def test_exempted_invitees_can_be_revoked_later() -> None:
    """`with_invited` works after a revocation too, when the operator notices that listed invitees are fake."""
    one, other = Peer("one", inviters=(X,)), Peer("other", inviters=(X,))
    later = Peer("later", inviters=(one, X))
    rig = cluster(one, other, later)
    rig.handle(revoke(revocation(X, one, other)))
    assert [rig.state(peer)[0] for peer in (one, other, later)] == ["alive"] * 3
    prepared = rig.node.components.removal.prepare_revocation("x", 5, with_invited=True)
    assert isinstance(prepared, PreparedRevocation)
    rig.handle(*(revoke(signed(statement)) for statement in prepared.statements))
    assert [rig.state(peer)[0] for peer in (one, other, later)] == ["left"] * 3
    assert rig.node.components.removal.prepare_revocation("x", 6, with_invited=True) == PreparedRevocation(
        X.node_id, "x", [], []
    )


def test_member_cannot_falsely_claim_invitees() -> None:
    """Only a member's own certificates determine who admitted it.

    Here x signs the key of c and presents that certificate in the chain of a node that c admitted. Revoking x with
    its invitees must not remove c.
    """
    rig = cluster(Peer("invented", inviters=(C, X)))
    rig.handle(revoke(revocation(X, C)))
    assert rig.node.components.removal.prepare_revocation("x", 5, with_invited=True) == PreparedRevocation(
        X.node_id, "x", [], []
    )


def test_full_id_takes_precedence_over_names() -> None:
    """A full id never matches a name. Otherwise two members could evade revocation by using each other's ids."""
    rig = cluster()
    for peer, other in ((X, C), (C, X)):
        rig.receive(peer, peer.signed_record(1, name=node_text(other.node_id)))
    for peer in (X, C):
        prepared = rig.node.components.removal.prepare_revocation(node_text(peer.node_id), 0)
        assert isinstance(prepared, PreparedRevocation)
        assert prepared.node == peer.node_id


def test_unlisted_member_can_be_revoked_by_id() -> None:
    """A member that never publishes a record can still read data. `ticket list` shows the id to revoke."""
    rig, lurker = cluster(), Peer("lurker")
    rig.link(lurker)
    prepared = rig.node.components.removal.prepare_revocation(node_text(lurker.node_id), 0)
    assert isinstance(prepared, PreparedRevocation)
    (statement,) = prepared.statements
    assert disconnects(rig.handle(revoke(signed(statement)))) == [
        (rig.links["lurker"], CloseReason.REVOKED, REVOKED_REASON)
    ]


@pytest.mark.parametrize(("text", "code"), [("me", "invalid"), ("nobody", "not_found")])
def test_revoking_self_or_unknown_name_fails(text: str, code: str) -> None:
    """The name in a revocation request must identify a known member other than this node."""
    error = cluster().node.components.removal.prepare_revocation(text, 0)
    assert isinstance(error, RequestError)
    assert error.code == code


def test_departed_member_can_be_revoked() -> None:
    """A member that has left can be revoked, because the stopped machine may have been stolen."""
    rig = cluster()
    rig.receive(X, X.signed_record(1, left=True))
    assert isinstance(rig.node.components.removal.prepare_revocation("x", 0), PreparedRevocation)


# The revoked node, and full disks


def test_revoked_node_halts() -> None:
    """A node halts on a verified revocation of itself, and at each later start. An unproven claim is ignored."""
    rig = cluster()
    assert effects_of(rig.drop_link(C, REVOKED_REASON, CloseReason.REVOKED), Halt) == []
    assert effects_of(rig.receive(B, B.envelope(revocation(rig))), Halt) == []
    for effects in (rig.commit(), Rig(disk=rig.disk, run=2).handle(Start())):
        (halt,) = effects_of(effects, Halt)
        assert (halt.message, halt.reason) == (
            f"this node is no longer a member: {REVOKED_REASON}",
            CloseReason.REVOKED,
        )


def test_revoked_node_halts_on_full_disk() -> None:
    """A revoked node halts even if it cannot store the revocation, since its peers reject it anyway."""
    rig = cluster()
    rig.receive(B, B.envelope(revocation(rig)))
    assert [halt.reason for halt in effects_of(rig.fail(), Halt)] == [CloseReason.REVOKED]


def test_revocation_applies_despite_full_disk() -> None:
    """On a full disk the revoked member stays banned, and the revocation is stored once there is space."""
    rig = cluster()
    rig.handle(revoke())
    rig.fail()
    assert disconnects(rig.link(X)) == [(rig.links["x"], CloseReason.REVOKED, REVOKED_REASON)]
    rig.wait(3)
    restarted = Rig(disk=rig.disk, run=2).start()
    assert disconnects(restarted.link(X)) == [(restarted.links["x"], CloseReason.REVOKED, REVOKED_REASON)]


def revocation_of_id(node: NodeId) -> Revocation:
    """Return a revocation of a node that is known only by its id."""
    peer = Peer("stranger")
    peer.keys.node_id = node
    return revocation(peer)

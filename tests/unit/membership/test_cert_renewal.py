"""Tests of certificate renewal: a member with a long chain gets a shorter one from a peer nearer the root."""

import pytest

from peernode.protocol.config import Config
from peernode.protocol.core.effects import Disconnect, Effect
from peernode.protocol.errors import CloseReason
from peernode.protocol.identity.certificates import PathTooLong, issue
from peernode.protocol.identity.keys import Ed25519Keys
from peernode.protocol.membership.admission.cert_renewal import (
    INVITERS_MAX,
    Certificates,
    CertificatesInstalled,
    InstallCertificates,
)
from peernode.protocol.membership.admission.revocation import (
    DOMAIN,
    Revocation,
    Revocations,
    RevocationStatement,
)
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.types import CertificateChains

from ..fixtures.messages import ALICE, ALICE_CHAINS, BOB, BOB_CHAINS, CLUSTER_KEY, OUTSIDER_CHAINS, key
from ..fixtures.node import Peer, Rig, effects_of, encode, heartbeat, payloads, revocation, sent_messages

B = Peer("b")
MANY_INVITERS = tuple(Peer(name) for name in ("x", "y", "z"))
C = Peer("c", inviters=(B,))


def rig_with(*inviters: Peer) -> Rig:
    """Return a node admitted through `inviters` and linked to b and c. The cluster key admitted b directly."""
    rig = Rig()
    rig.keys.credential += tuple(peer.node_id for peer in inviters)
    rig.start()
    for peer in (C, B):
        rig.join(peer)
    return rig


def renewal_requests(rig: Rig) -> list[tuple[object, object]]:
    effects = rig.receive(B, B.envelope(heartbeat())) + rig.receive(C, C.envelope(heartbeat()))
    return [
        (links, message) for links, message in sent_messages(effects) if isinstance(message, Certificates)
    ]


def test_node_with_long_chain_requests_renewal_from_peer_nearest_root() -> None:
    """An unanswered renewal request is repeated after a delay. A node with a short chain sends none."""
    assert renewal_requests(rig_with(*MANY_INVITERS[:INVITERS_MAX])) == []
    rig = rig_with(*MANY_INVITERS)
    request = [((rig.links["b"],), Certificates([], []))]
    assert (renewal_requests(rig), renewal_requests(rig)) == (request, [])
    rig.now_s += 3
    assert renewal_requests(rig) == request


def test_unanswered_requests_back_off_until_there_is_a_new_link() -> None:
    """A member that cannot issue certificates is asked ever more rarely, but a new link is used at once."""
    rig, requests = rig_with(*MANY_INVITERS), []
    for _ in range(300):
        requests += renewal_requests(rig)
        rig.now_s += 2
    assert len(requests) == 9
    rig.drop_link(B)
    rig.join(B)
    assert renewal_requests(rig) == [((rig.links["b"],), Certificates([], []))]


def test_renewal_is_granted_once_per_link() -> None:
    """Renewals are limited to one per link, because issuing certificates costs more than requesting them."""
    rig = rig_with()
    granted = rig.keys.issue(B.node_id)
    response = Certificates(list(granted.chain), list(granted.issuing))
    request = B.envelope(Certificates([], []))
    assert payloads(rig.receive(B, request), Certificates) == [response]
    assert payloads(rig.receive(B, B.envelope(Certificates([], []))), Certificates) == []


def test_renewed_certificates_are_installed_then_announced() -> None:
    """After installing new certificates, the node publishes them in a newer member record."""
    rig = rig_with(*MANY_INVITERS)
    renewal_requests(rig)
    own = rig.keys.credential[:1]
    assert effects_of(rig.receive(B, B.envelope(Certificates(list(own), []))), InstallCertificates) == [
        InstallCertificates(CertificateChains(own, ()))
    ]
    rig.keys.credential = own
    (record,) = payloads(rig.handle(CertificatesInstalled()), MemberRecord)
    assert isinstance(record, MemberRecord)
    assert tuple(record.credential) == own
    rig.now_s += 3
    assert renewal_requests(rig) == []


def close_reasons(effects: list[Effect]) -> list[CloseReason]:
    return [disconnect.reason for disconnect in effects_of(effects, Disconnect)]


def test_unsolicited_or_invalid_certificates_are_rejected() -> None:
    """A peer that sends unrequested or invalid certificates is disconnected."""
    rig = rig_with(*MANY_INVITERS)
    own = list(rig.keys.credential[:1])
    assert close_reasons(rig.receive(C, C.envelope(Certificates(own, [])))) == [CloseReason.MALFORMED]
    asked_of_b = rig.receive(B, B.envelope(heartbeat()))
    assert payloads(asked_of_b, Certificates)
    assert close_reasons(rig.receive(B, B.envelope(Certificates([b"of another"], [])))) == [
        CloseReason.NOT_A_MEMBER
    ]


@pytest.mark.parametrize("is_presented_chain", [True, False])
def test_certificates_with_revoked_inviter_are_rejected(*, is_presented_chain: bool) -> None:
    """Installing otherwise valid certificates with a revoked inviter would cost the node its membership."""
    rig = rig_with(*MANY_INVITERS)
    revoked = Peer("expelled")
    rig.receive(C, C.envelope(revocation(revoked)))
    renewal_requests(rig)
    good = list(rig.keys.credential[:1])
    invalid = [*good, revoked.node_id]
    effects = rig.receive(
        B, B.envelope(Certificates(invalid, good) if is_presented_chain else Certificates(good, invalid))
    )
    assert (effects_of(effects, InstallCertificates), close_reasons(effects)) == (
        [],
        [CloseReason.NOT_A_MEMBER],
    )


OTHER_NODE_CHAINS = issue(key(1).private, ALICE_CHAINS.issuing, key(4).node_id)


@pytest.mark.parametrize(
    ("chains", "is_good"),
    [
        (BOB_CHAINS, True),
        (OTHER_NODE_CHAINS, False),
        (OUTSIDER_CHAINS, False),
        (CertificateChains(BOB_CHAINS.chain, OTHER_NODE_CHAINS.issuing), False),
        (CertificateChains(BOB_CHAINS.chain, ()), False),
    ],
)
def test_certificates_must_name_this_node(chains: CertificateChains, is_good: bool) -> None:
    """Both chains must certify this node's key in this cluster. The node can then use them to admit others."""
    bob = Ed25519Keys(key(2), issue(key(1).private, ALICE_CHAINS.issuing, key(2).node_id))
    assert bob.accepts(chains) is is_good
    if is_good:
        bob.adopt(chains)
        assert ALICE.proves_membership(key(5).node_id, bob.issue(key(5).node_id).chain)


def admit(number: int, inviter: Ed25519Keys) -> Ed25519Keys:
    return Ed25519Keys(key(number), inviter.issue(key(number).node_id))


def renew(member: Ed25519Keys, by: Ed25519Keys) -> None:
    chains = by.issue(member.node_id, by.issuer_edges(member.node_id, member.credential))
    assert member.accepts(chains)
    assert chains == by.issue(member.node_id, by.issuer_edges(member.node_id, member.credential))
    member.adopt(chains)


def test_renewed_member_still_depends_on_original_inviter() -> None:
    """Renewal does not change which members a revocation of x removes.

    An exempted invitee of x stays, as do the members that it admits. A spare key of x and its invitees are removed.
    """
    x = admit(4, ALICE)
    friend, spare = admit(5, x), admit(6, x)
    for member in (friend, spare):
        renew(member, BOB)
    second, later, latest = admit(7, spare), admit(8, friend), admit(9, friend)
    for member in (second, latest):
        renew(member, ALICE)
    statement = encode(RevocationStatement(ALICE.cluster_id, x.node_id, "x", 0, [friend.node_id]))
    revocations = Revocations(Config("a", "a:1"), ALICE, {})
    revocations.add(Revocation(statement, CLUSTER_KEY.sign(DOMAIN + statement)))
    members = (friend, later, latest, spare, second)
    rejected = "admitted by x, which was revoked"
    reasons = [revocations.rejection_reason(member.node_id, member.credential) for member in members]
    assert reasons == ["", "", "", rejected, rejected]


def test_renewal_fails_with_too_many_earlier_inviters() -> None:
    """Renewal raises `PathTooLong` once the list of earlier inviters no longer fits into a certificate."""
    member = admit(2, ALICE)
    with pytest.raises(PathTooLong):
        for number in range(3, 100):
            member = admit(number, member)
            renew(member, ALICE)
    assert number > 30

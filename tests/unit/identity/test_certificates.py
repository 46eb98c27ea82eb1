"""Tests of which certificate chains prove cluster membership."""

from collections.abc import Callable

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import (
    BasicConstraints,
    CertificateBuilder,
    ExtensionOID,
    ObjectIdentifier,
    SubjectAlternativeName,
    UniformResourceIdentifier,
    UnrecognizedExtension,
    load_der_x509_certificate,
)
from hypothesis import given
from hypothesis import strategies as st
from msgspec.msgpack import encode

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.identity.certificates import (
    CLIENT_SCHEME,
    EARLIER_EDGES_OID,
    NOT_AFTER,
    NOT_BEFORE,
    Chain,
    PathTooLong,
    _build_end_entity,
    _build_issuing,
    _builder,
    _key_usage,
    _name,
    _uri,
    certificate_identity,
    cluster_id_of,
    cluster_of,
    from_pem,
    issue,
    issue_first_chains,
    to_pem,
    verify_chain,
    verify_issuing,
)
from peernode.protocol.limits import CERTIFICATE_BYTES_MAX, CREDENTIAL_CERTIFICATES_MAX, PATH_LENGTH_MAX
from peernode.protocol.types import CertificateChains

from ..fixtures.messages import ALICE, ALICE_CHAINS, BOB_CHAINS, CLUSTER_KEY, OUTSIDER, OUTSIDER_CHAINS, key

CLUSTER = cluster_id_of(CLUSTER_KEY.node_id)


def longest_invitation_path() -> list[CertificateChains]:
    """Return the grants of the longest allowed path: node 1 creates the cluster, each node invites the next."""
    grants = [ALICE_CHAINS]
    for number in range(1, 100):
        try:
            grants.append(issue(key(number).private, grants[-1].issuing, key(number + 1).node_id))
        except PathTooLong:
            return grants
    raise AssertionError("the line has no end")


INVITATION_PATH = longest_invitation_path()


def test_invitation_path_of_maximum_length_verifies() -> None:
    """The presented chain and the issuing chain identify their node at every allowed depth."""
    assert len(INVITATION_PATH) == PATH_LENGTH_MAX
    assert len(INVITATION_PATH[-1].chain) <= CREDENTIAL_CERTIFICATES_MAX
    for number, chains in enumerate(INVITATION_PATH, start=1):
        assert verify_chain(chains.chain, CLUSTER) == key(number).node_id
        assert verify_issuing(chains.issuing, CLUSTER) == key(number).node_id
        assert certificate_identity(chains.chain[0], CLUSTER) == key(number).node_id


def test_member_at_maximum_depth_cannot_invite() -> None:
    """Issuing fails at the path length limit, so a member closer to the root has to invite."""
    with pytest.raises(PathTooLong):
        issue(key(len(INVITATION_PATH)).private, INVITATION_PATH[-1].issuing, key(99).node_id)


def test_issuing_is_deterministic() -> None:
    """A certificate depends on neither the clock nor randomness."""
    assert issue(key(1).private, ALICE_CHAINS.issuing, key(2).node_id) == BOB_CHAINS
    assert issue_first_chains(CLUSTER_KEY.private, key(1).node_id) == ALICE_CHAINS


def test_chain_pem_round_trip() -> None:
    """Encoding a chain as PEM and decoding it returns the same bytes."""
    assert from_pem(to_pem(INVITATION_PATH[3].chain)) == INVITATION_PATH[3].chain
    assert cluster_of(INVITATION_PATH[3].chain) == CLUSTER


def forged_below(inviter: int, chain: Chain) -> Chain:
    """Return a new member's chain whose issuer certificate is not allowed to sign certificates."""
    honest = issue(key(inviter).private, ALICE_CHAINS.issuing, key(50).node_id)
    return (honest.chain[0], *chain)


ROOT = ALICE_CHAINS.chain[-1]
ROOT_NAME = load_der_x509_certificate(ROOT).subject


def exceeding_path_length() -> Chain:
    """Return a chain in which an issuer with path length 0 has signed another issuer, which signed the first."""
    narrow = _build_issuing(CLUSTER_KEY.private, ROOT_NAME, _name("narrow"), key(9).node_id, 0)
    wide = _build_issuing(key(9).private, _name("narrow"), _name("wide"), key(10).node_id, 5)
    return issue(key(10).private, (wide, narrow, ROOT), key(11).node_id).chain


def forged_root() -> Chain:
    """Return a chain with an outsider's self-signed root and a certificate that names our cluster."""
    root = _build_issuing(key(9).private, ROOT_NAME, ROOT_NAME, key(9).node_id, 16)
    return (_build_end_entity(key(9).private, ROOT_NAME, key(10).node_id, CLUSTER), root)


def issuer_without_cert_sign() -> Chain:
    """Return a chain whose issuer is a CA by its basic constraints, but lacks the key usage to sign."""
    name = _name("unsigning")
    weak = (
        _builder(CLUSTER_KEY.private, ROOT_NAME, name, key(9).node_id)
        .add_extension(BasicConstraints(ca=True, path_length=3), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .sign(CLUSTER_KEY.private, None)
    )
    certificate = _build_end_entity(key(9).private, name, key(10).node_id, CLUSTER)
    return (certificate, weak.public_bytes(Encoding.DER), ROOT)


def with_extension(extension: ObjectIdentifier, value: bytes) -> Chain:
    """Return a chain for Bob that is valid except for the given extension.

    All extensions of a certificate are parsed together, so even an unused one can fail verification.
    """
    issuer = load_der_x509_certificate(BOB_CHAINS.chain[1]).subject
    uri = UniformResourceIdentifier(_uri(CLUSTER, key(2).node_id))
    certificate = (
        _builder(key(1).private, issuer, _name("odd"), key(2).node_id)
        .add_extension(BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(SubjectAlternativeName([uri]), critical=False)
        .add_extension(UnrecognizedExtension(extension, value), critical=False)
        .sign(key(1).private, None)
    )
    return (certificate.public_bytes(Encoding.DER), *BOB_CHAINS.chain[1:])


CERTIFICATE, *REST = BOB_CHAINS.chain
BAD_CHAINS: dict[str, Callable[[], Chain]] = {
    "no certificate": lambda: (),
    "a certificate alone": lambda: (CERTIFICATE,),
    "a root alone": lambda: BOB_CHAINS.chain[-1:],
    "no root": lambda: BOB_CHAINS.chain[:-1],
    "no inviter": lambda: (CERTIFICATE, BOB_CHAINS.chain[-1]),
    "swapped": lambda: (REST[0], CERTIFICATE, *REST[1:]),
    "backwards": lambda: BOB_CHAINS.chain[::-1],
    "an issuing chain": lambda: BOB_CHAINS.issuing,
    "an end entity as issuer": lambda: forged_below(2, BOB_CHAINS.chain),
    "another member's certificate": lambda: (ALICE_CHAINS.chain[0], *REST),
    "another cluster": lambda: OUTSIDER.credential,
    "another cluster's root": lambda: (*BOB_CHAINS.chain[:-1], OUTSIDER.credential[-1]),
    "more inviters than a certificate allows": exceeding_path_length,
    "a root of its own making": forged_root,
    "an issuer that may not sign": issuer_without_cert_sign,
    "a certificate for another cluster": lambda: (
        _build_end_entity(CLUSTER_KEY.private, ROOT_NAME, key(9).node_id, OUTSIDER.cluster_id),
        ROOT,
    ),
    "a feature of TLS that there is not": lambda: with_extension(
        ExtensionOID.TLS_FEATURE, bytes.fromhex("3003020163")
    ),
    "earlier ties that are junk": lambda: with_extension(EARLIER_EDGES_OID, b"junk"),
    "an earlier edge to an unlisted node": lambda: with_extension(
        EARLIER_EDGES_OID, encode(([bytes(32)], [(0, 1)]))
    ),
    "junk": lambda: (b"junk", b"junk"),
}


@pytest.mark.parametrize("case", BAD_CHAINS)
def test_invalid_chain_is_rejected(case: str) -> None:
    """Every kind of invalid chain is rejected with `NOT_A_MEMBER`."""
    with pytest.raises(ProtocolViolation) as raised:
        verify_chain(BAD_CHAINS[case](), CLUSTER)
    assert raised.value.reason == CloseReason.NOT_A_MEMBER


def test_inviter_with_unsupported_key_has_empty_id() -> None:
    """An issuer certificate that is unreadable or has a non-Ed25519 key yields an empty inviter id.

    A member can put such a key into its chain: OpenSSL accepts it, and nodes then read the chain's inviters.
    """
    issuer = load_der_x509_certificate(BOB_CHAINS.issuing[0])
    odd = (
        CertificateBuilder(issuer.subject, _name("odd"), generate_private_key(SECP256R1()).public_key(), 1)
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        .sign(key(2).private, None)
    )
    chain = (CERTIFICATE, odd.public_bytes(Encoding.DER), b"junk", *BOB_CHAINS.issuing)
    assert ALICE.inviters(chain) == (b"", b"", key(2).node_id, key(1).node_id)


def test_unreadable_earlier_issuer_edges_are_ignored() -> None:
    """A malformed extension that lists earlier inviters is treated as absent.

    OpenSSL accepts it in an issuer certificate. Ignoring it is safe, because the signer could have omitted it.
    """
    bob, alice = key(2).node_id, key(1).node_id
    for value in (b"junk", encode(([bob], [(0, 0)] * CERTIFICATE_BYTES_MAX))):
        assert ALICE.issuer_edges(bob, with_extension(EARLIER_EDGES_OID, value)) == [(bob, alice)]


def test_oversized_or_foreign_issuing_chain_is_rejected() -> None:
    """Oversized certificates and chains are rejected unparsed. Another cluster's issuing chain is rejected too."""
    for chain, message in (
        ((CERTIFICATE, bytes(CERTIFICATE_BYTES_MAX + 1)), "exceeds the size limit"),
        ((CERTIFICATE,) * (CREDENTIAL_CERTIFICATES_MAX + 1), "chain: 19 certificates"),
        (OUTSIDER_CHAINS.issuing, "another cluster"),
    ):
        with pytest.raises(ProtocolViolation, match=message):
            verify_issuing(chain, CLUSTER)


@pytest.mark.filterwarnings("ignore:Parsed a serial number")
@given(st.data())
def test_corrupted_chain_never_proves_another_identity(data: st.DataObject) -> None:
    """A chain with a changed byte or a random certificate is rejected, or still identifies the same node.

    It may remain valid because a DER signature has an unused-bits count that not every parser checks.
    """
    which = data.draw(st.integers(0, len(BOB_CHAINS.chain) - 1))
    der = bytearray(BOB_CHAINS.chain[which])
    if data.draw(st.booleans()):
        der[data.draw(st.integers(0, len(der) - 1))] ^= data.draw(st.integers(1, 255))
    else:
        der[:] = data.draw(st.binary(max_size=100))
    chain = (*BOB_CHAINS.chain[:which], bytes(der), *BOB_CHAINS.chain[which + 1 :])
    try:
        proved = verify_chain(chain, CLUSTER)
    except ProtocolViolation as fault:
        assert fault.reason == CloseReason.NOT_A_MEMBER
    else:
        assert proved == key(2).node_id


def test_client_certificate_does_not_prove_membership() -> None:
    """A client certificate cannot authenticate a member or issue certificates.

    Conversely, a member's certificate is not accepted as a client certificate.
    """
    program = key(9).node_id
    chain = ALICE.issue_client(program)
    assert (
        verify_chain(chain, CLUSTER, CLIENT_SCHEME),
        certificate_identity(chain[0], CLUSTER, CLIENT_SCHEME),
    ) == (
        program,
        program,
    )
    for as_member in (
        lambda: verify_chain(chain, CLUSTER),
        lambda: certificate_identity(chain[0], CLUSTER),
        lambda: verify_issuing(chain, CLUSTER),
        lambda: verify_chain(issue(key(9).private, chain, key(10).node_id).chain, CLUSTER),
        lambda: verify_chain(BOB_CHAINS.chain, CLUSTER, CLIENT_SCHEME),
    ):
        with pytest.raises((ProtocolViolation, PathTooLong)):
            as_member()
    assert not ALICE.proves_membership(program, chain)

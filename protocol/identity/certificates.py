"""X.509 certificate chains that prove membership. The cluster key admits the first member, and members admit
others.

A chain is a tuple of DER certificates, its owner's first and the root last. The root is the self-signed certificate
of the cluster key. A member gets two certificates for its one key from its inviter (the member that admits it): an
end-entity certificate, which it presents to peers, and an issuing (CA) certificate, with which it invites others.
Each level lowers the path length constraint by one. When that reaches zero, a member closer to the root must invite
instead.

Certificates depend on neither the clock nor randomness, so a repeated request yields identical bytes. Members are
removed by revoking their key, so the validity period runs from 1970 to 9999.

A remote client gets only an end-entity certificate. It uses a different URI scheme, so no member mistakes the client
for a node.

Renewed certificates also list the earlier issuer edges: the (member, inviter) pairs of the old, longer chain.
Otherwise a malicious member could create nodes and have other members renew them, which would erase their
provenance.

`verify_chain` and `verify_issuing` accept untrusted input. For any bytes, they either return the node id that the
chain proves or raise `ProtocolViolation` (NOT_A_MEMBER).
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ..errors import CloseReason, ProtocolViolation
from ..limits import CERTIFICATE_BYTES_MAX, CREDENTIAL_CERTIFICATES_MAX, PATH_LENGTH_MAX
from ..types import CertificateChains, ClusterId, IssuerEdge, NodeId, node_text
from .signatures import is_strong

NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)

EARLIER_EDGES_OID = x509.ObjectIdentifier("2.25.308666192068834798291235234665781017629")
"""The OID of peernode's X.509 extension for earlier issuer edges. The number after 2.25 is a random UUID."""
CREATED_OID = x509.ObjectIdentifier(f"{EARLIER_EDGES_OID.dotted_string}.1")
"""The OID of the extension that tells when a cluster secret was created: wall time in ms, as 8 big-endian bytes."""
EncodedEdges = tuple[
    list[Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]], list[tuple[int, int]]
]
"""The content of the earlier-edges extension: a list of node ids, and (member, inviter) pairs of indexes into it."""

ISSUER_CACHE_MAX = 64
"""The number of verified inviter chains that are cached. They take half a megabyte at the maximum chain length."""

MEMBER_SCHEME, CLIENT_SCHEME = "peernode", "peernode-program"
"""The URI schemes with which a certificate identifies its owner as a member or as a remote client."""
USER_SCHEME = "peernode-user"
"""The URI scheme of a user's remote client. Versions without users reject it, instead of giving it all rights."""

Chain = tuple[bytes, ...]


class ClientIdentity(NamedTuple):
    """The owner of a remote client's certificate. `ticket_id` is set if it has redeemed the ticket of a user."""

    id: NodeId
    ticket_id: bytes | None = None


class PathTooLong(Exception):
    """Too many inviters lie between the cluster key and a node, in its current chain or in those before a renewal."""


def cluster_id_of(cluster_key: bytes) -> ClusterId:
    """Derive the cluster id from the cluster's public key."""
    return ClusterId(sha256(b"peernode/cluster/v1\0" + cluster_key).digest()[:16])


def issue_first_chains(cluster_key: Ed25519PrivateKey, first_member: NodeId) -> CertificateChains:
    """Create the root certificate of a new cluster, and return the certificate chains of its first member."""
    return issue(cluster_key, (_build_root(cluster_key),), first_member)


def issue_secret(cluster_key: Ed25519PrivateKey, secret: NodeId, created_ms: int) -> tuple[bytes, bytes]:
    """Return the issuing certificate of a cluster secret, and the root certificate."""
    root = _build_root(cluster_key)
    root_name = x509.load_der_x509_certificate(root).subject
    name, path_length = _secret_name(secret), PATH_LENGTH_MAX - 1
    return _build_issuing(cluster_key, root_name, name, secret, path_length, created_ms=created_ms), root


def secret_of(der: bytes) -> NodeId | None:
    """Return the id of the cluster secret that owns a certificate, or None if the owner is not a secret."""
    owner = inviter_of(der)
    return owner if owner and x509.load_der_x509_certificate(der).subject == _secret_name(owner) else None


def created_ms_of(der: bytes) -> int:
    """Return when the secret that owns a verified certificate was created, or 0 if that is not recorded."""
    extensions = x509.load_der_x509_certificate(der).extensions
    return next(
        (
            int.from_bytes(extension.value.public_bytes(), "big")
            for extension in extensions
            if extension.oid == CREATED_OID
        ),
        0,
    )


def issue(
    issuer: Ed25519PrivateKey, issuing: Chain, joiner: NodeId, earlier: Iterable[IssuerEdge] = ()
) -> CertificateChains:
    """Issue an end-entity certificate and an issuing certificate for `joiner`, signed by `issuer`.

    `earlier` holds the (member, inviter) pairs to embed in a renewal. Raises `PathTooLong` if the issuer is too far
    from the root, or if these pairs do not fit into a certificate.
    """
    certificate = x509.load_der_x509_certificate(issuing[0])
    path_length = _constraints(certificate).path_length or 0
    if path_length < 1:
        raise PathTooLong(
            "the certificate chain would be too long: too many inviters between this member and the cluster key; "
            "create the ticket on another member"
        )
    cluster = cluster_of(issuing)
    own = _build_end_entity(issuer, certificate.subject, joiner, cluster, earlier)
    if len(own) > CERTIFICATE_BYTES_MAX:  # it is larger than the issuing certificate
        raise PathTooLong(
            "cannot renew the certificate: the list of this member's past inviters is too long to fit into it"
        )
    name = _name(f"{node_text(joiner)} issuer")
    own_issuing = _build_issuing(issuer, certificate.subject, name, joiner, path_length - 1, earlier)
    return CertificateChains((own, *issuing), (own_issuing, *issuing))


def issue_client(
    issuer: Ed25519PrivateKey, issuing: Chain, client: NodeId, ticket_id: bytes | None = None
) -> Chain:
    """Issue the certificate chain of a remote client, which may call members but cannot admit nodes.

    With the `ticket_id` of a user's ticket, the client has only the rights of that user.
    """
    scheme = CLIENT_SCHEME if ticket_id is None else USER_SCHEME
    certificate = x509.load_der_x509_certificate(issuing[0])
    return (
        _build_end_entity(
            issuer, certificate.subject, client, cluster_of(issuing), scheme=scheme, ticket_id=ticket_id
        ),
        *issuing,
    )


def verify_chain(
    chain: Chain, cluster: ClusterId, scheme: str = MEMBER_SCHEME, ticket_id: bytes | None = None
) -> NodeId:
    """Verify a certificate chain, and return the id of the member or client that owns its first certificate.

    Any invalid input raises `ProtocolViolation` (NOT_A_MEMBER).
    """
    try:
        _check_size(chain)
        certificate = x509.load_der_x509_certificate(chain[0])
        certificate.verify_directly_issued_by(_verified_issuer(chain[1:], cluster))
        return _owner_of(certificate, cluster, scheme, ticket_id)
    except DECODE_ERRORS as error:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, f"invalid certificate: {error}") from None


def verify_issuing(chain: Chain, cluster: ClusterId) -> NodeId:
    """Verify a chain of issuing certificates, and return the node that may invite others with it.

    Any invalid input raises `ProtocolViolation` (NOT_A_MEMBER).
    """
    try:
        _check_size(chain)
        return NodeId(_strong_public_key(_verified_issuer(chain, cluster)))
    except DECODE_ERRORS as error:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, f"invalid certificate: {error}") from None


def certificate_identity(der: bytes, cluster: ClusterId, scheme: str = MEMBER_SCHEME) -> NodeId:
    """Return the owner of a certificate whose chain OpenSSL has already verified.

    Raises `ProtocolViolation` (NOT_A_MEMBER) if the certificate is invalid for this cluster and URI scheme.
    """
    try:
        return _owner_of(x509.load_der_x509_certificate(der), cluster, scheme)
    except DECODE_ERRORS as error:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, f"invalid certificate: {error}") from None


def client_identity(der: bytes, cluster: ClusterId) -> ClientIdentity | None:
    """Return the remote client that a certificate names, or None if it names none. The chain is not verified."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        (uri,) = _uris(certificate)
        if not uri.startswith(f"{USER_SCHEME}:"):
            return ClientIdentity(_owner_of(certificate, cluster, CLIENT_SCHEME))
        ticket_id = bytes.fromhex(uri.rpartition("/")[2])
        return ClientIdentity(_owner_of(certificate, cluster, USER_SCHEME, ticket_id), ticket_id)
    except (ProtocolViolation, *DECODE_ERRORS):
        return None


def cluster_of(chain: Chain) -> ClusterId:
    """Return the id of the cluster that an already verified certificate chain belongs to."""
    return cluster_id_of(public_key_of(chain[-1]))


def public_key_of(der: bytes) -> bytes:
    return _strong_public_key(x509.load_der_x509_certificate(der))


@lru_cache(ISSUER_CACHE_MAX)
def inviter_of(der: bytes) -> NodeId:
    """Return the node that owns an issuing certificate.

    Returns an empty id if the certificate is malformed or its key is weak. OpenSSL accepts chains with weak keys.
    """
    try:
        return NodeId(public_key_of(der))
    except (ProtocolViolation, *DECODE_ERRORS):
        return NodeId(b"")


@lru_cache(ISSUER_CACHE_MAX)
def earlier_edges(der: bytes) -> tuple[IssuerEdge, ...]:
    """Return the (member, inviter) pairs that a renewed certificate records from earlier chains.

    An unreadable list counts as empty. That loses no security, because the signer could have omitted the list.
    """
    try:
        return (
            _decode_earlier_edges(x509.load_der_x509_certificate(der))
            if len(der) <= CERTIFICATE_BYTES_MAX
            else ()
        )
    except DECODE_ERRORS:
        return ()


def to_pem(chain: Chain) -> bytes:
    loaded = (x509.load_der_x509_certificate(der) for der in chain)
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate in loaded)


def from_pem(pem: bytes) -> Chain:
    return tuple(
        certificate.public_bytes(Encoding.DER) for certificate in x509.load_pem_x509_certificates(pem)
    )


DECODE_ERRORS = (
    ValueError,
    TypeError,
    LookupError,
    msgspec.MsgspecError,
    InvalidSignature,
    UnsupportedAlgorithm,
    x509.ExtensionNotFound,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""All exceptions that parsing an untrusted certificate may raise."""


def _build_root(cluster_key: Ed25519PrivateKey) -> bytes:
    public = cluster_key.public_key().public_bytes_raw()
    name = _name(f"{cluster_id_of(public).hex()} root")
    return _build_issuing(cluster_key, name, name, public, PATH_LENGTH_MAX)


def _secret_name(secret: NodeId) -> x509.Name:
    return _name(f"{node_text(secret)} secret")


def _build_end_entity(
    issuer: Ed25519PrivateKey,
    issuer_name: x509.Name,
    node: NodeId,
    cluster: ClusterId,
    earlier: Iterable[IssuerEdge] = (),
    scheme: str = MEMBER_SCHEME,
    ticket_id: bytes | None = None,
) -> bytes:
    uri = x509.UniformResourceIdentifier(_uri(cluster, node, scheme, ticket_id))
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    usages = usages if scheme == MEMBER_SCHEME else usages[1:]
    return (
        _builder(issuer, issuer_name, _name(node_text(node)), node, earlier)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([uri]), critical=False)
        .sign(issuer, None)
        .public_bytes(Encoding.DER)
    )


def _build_issuing(
    issuer: Ed25519PrivateKey,
    issuer_name: x509.Name,
    name: x509.Name,
    public: bytes,
    path_length: int,
    earlier: Iterable[IssuerEdge] = (),
    created_ms: int = 0,
) -> bytes:
    builder = _builder(issuer, issuer_name, name, public, earlier)
    if created_ms:
        created = x509.UnrecognizedExtension(CREATED_OID, created_ms.to_bytes(8, "big"))
        builder = builder.add_extension(created, critical=False)
    return (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .sign(issuer, None)
        .public_bytes(Encoding.DER)
    )


def _builder(
    issuer: Ed25519PrivateKey,
    issuer_name: x509.Name,
    name: x509.Name,
    public: bytes,
    earlier: Iterable[IssuerEdge] = (),
) -> x509.CertificateBuilder:
    key = Ed25519PublicKey.from_public_bytes(public)
    edges = sorted(set(earlier))
    nodes = sorted({node for edge in edges for node in edge})
    index_pairs = [(nodes.index(child), nodes.index(above)) for child, above in edges]
    packed = msgspec.msgpack.encode((nodes, index_pairs)) if edges else b""
    names = issuer_name.public_bytes() + name.public_bytes()
    serial = sha256(b"peernode/serial/v1\0" + names + public + packed).digest()
    above = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key())
    builder = (
        x509.CertificateBuilder()
        .issuer_name(issuer_name)
        .subject_name(name)
        .public_key(key)
        .serial_number(int.from_bytes(serial[:16], "big") >> 1 | 1)
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(above, critical=False)
    )
    extension = x509.UnrecognizedExtension(EARLIER_EDGES_OID, packed)
    return builder.add_extension(extension, critical=False) if packed else builder


def _check_size(chain: Chain) -> None:
    if not 2 <= len(chain) <= CREDENTIAL_CERTIFICATES_MAX:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER, f"invalid length of the certificate chain: {len(chain)} certificates"
        )
    if any(len(der) > CERTIFICATE_BYTES_MAX for der in chain):
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "a certificate exceeds the size limit")


@lru_cache(ISSUER_CACHE_MAX)
def _verified_issuer(chain: Chain, cluster: ClusterId) -> x509.Certificate:
    """Verify that a chain of issuing certificates leads to the cluster's root, and return its first one.

    Valid chains are cached, because a node sees few distinct inviters.
    """
    certificates = [x509.load_der_x509_certificate(der) for der in chain]
    for depth, (child, parent) in enumerate(
        zip(certificates, [*certificates[1:], certificates[-1]], strict=True)
    ):
        child.verify_directly_issued_by(parent)
        _check_issuing(child, depth)
    if cluster_id_of(_strong_public_key(certificates[-1])) != cluster:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "the certificate belongs to another cluster")
    return certificates[0]


def _check_issuing(certificate: x509.Certificate, depth: int) -> None:
    """Validate an issuing certificate that has `depth` other certificates between it and the chain's first."""
    constraints = _constraints(certificate)
    if not constraints.ca or constraints.path_length is None or constraints.path_length < depth:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER,
            "an issuing certificate is not a CA, or its path length limit is exceeded",
        )
    if not certificate.extensions.get_extension_for_class(x509.KeyUsage).value.key_cert_sign:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER, "an issuer in the chain lacks permission to sign certificates"
        )
    _strong_public_key(certificate)
    _decode_earlier_edges(certificate)


def _owner_of(
    certificate: x509.Certificate, cluster: ClusterId, scheme: str, ticket_id: bytes | None = None
) -> NodeId:
    node = NodeId(_strong_public_key(certificate))
    if _uris(certificate) != [_uri(cluster, node, scheme, ticket_id)] or _constraints(certificate).ca:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER, "the certificate names another node or another cluster"
        )
    _decode_earlier_edges(certificate)
    return node


def _uris(certificate: x509.Certificate) -> list[str]:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def _decode_earlier_edges(certificate: x509.Certificate) -> tuple[IssuerEdge, ...]:
    for extension in certificate.extensions:
        if extension.oid == EARLIER_EDGES_OID:
            nodes, edges = msgspec.msgpack.decode(extension.value.public_bytes(), type=EncodedEdges)
            return tuple((NodeId(nodes[child]), NodeId(nodes[parent])) for child, parent in edges)
    return ()


def _constraints(certificate: x509.Certificate) -> x509.BasicConstraints:
    return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value


def _strong_public_key(certificate: x509.Certificate) -> bytes:
    key = certificate.public_key()
    public = key.public_bytes_raw() if isinstance(key, Ed25519PublicKey) else b""
    if not is_strong(public):
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "the certificate's key is weak or not Ed25519")
    return public


def _uri(
    cluster: ClusterId, node: NodeId, scheme: str = MEMBER_SCHEME, ticket_id: bytes | None = None
) -> str:
    uri = f"{scheme}://{cluster.hex()}/{node_text(node)}"
    return uri if ticket_id is None else f"{uri}/{ticket_id.hex()}"


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )

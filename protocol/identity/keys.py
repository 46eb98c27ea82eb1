"""Node keys. An Ed25519 key pair is a node's identity, and the public key is its node id."""

from collections.abc import Iterable
from itertools import chain, pairwise

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nacl.bindings import crypto_sign

from ..errors import ProtocolViolation
from ..types import CertificateChains, ClusterId, IssuerEdge, NodeId
from . import certificates
from .signatures import SIGNATURE_BYTES, verify


class NodeKey:
    """A node's Ed25519 private key, with the node id derived from it."""

    def __init__(self, private: Ed25519PrivateKey) -> None:
        self.private = private
        self.node_id = NodeId(private.public_key().public_bytes_raw())
        self._secret = private.private_bytes_raw() + self.node_id

    @classmethod
    def from_seed(cls, seed: bytes) -> NodeKey:
        """Create a key from 32 random bytes."""
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def from_pem(cls, pem: bytes) -> NodeKey:
        """Load a private key from PEM. Raises `ValueError` if it is not an Ed25519 key."""
        private = serialization.load_pem_private_key(pem, password=None)
        if not isinstance(private, Ed25519PrivateKey):
            raise ValueError("not an Ed25519 key")
        return cls(private)

    def to_pem(self) -> bytes:
        return self.private.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def sign(self, message: bytes) -> bytes:
        return crypto_sign(message, self._secret)[:SIGNATURE_BYTES]


class Ed25519Keys:
    """A member's private key and certificates: the daemon's implementation of the `Keys` protocol."""

    def __init__(self, key: NodeKey, chains: CertificateChains) -> None:
        self._key = key
        self.node_id = key.node_id
        self.adopt(chains)
        self.cluster_id: ClusterId = certificates.cluster_of(chains.chain)
        self.cluster_key = certificates.public_key_of(chains.chain[-1])
        self.sign = key.sign

    def adopt(self, chains: CertificateChains) -> None:
        """Replace this node's certificate chains with those in `chains`."""
        self.credential, self._issuing = chains.chain, chains.issuing

    def accepts(self, chains: CertificateChains) -> bool:
        try:
            owner = certificates.verify_chain(chains.chain, self.cluster_id)
            return owner == certificates.verify_issuing(chains.issuing, self.cluster_id) == self.node_id
        except ProtocolViolation:
            return False

    def verify(self, node_id: NodeId, signature: bytes, message: bytes) -> bool:
        return verify(node_id, signature, message)

    def proves_membership(self, node_id: NodeId, credential: tuple[bytes, ...]) -> bool:
        try:
            return certificates.verify_chain(credential, self.cluster_id) == node_id
        except ProtocolViolation:
            return False

    def inviters(self, credential: tuple[bytes, ...]) -> tuple[NodeId, ...]:
        return tuple(map(certificates.inviter_of, credential[1:-1]))

    def issuer_edges(self, node_id: NodeId, credential: tuple[bytes, ...]) -> list[IssuerEdge]:
        path = (node_id, *self.inviters(credential))
        return [*pairwise(path), *chain.from_iterable(map(certificates.earlier_edges, credential[:-1]))]

    def issue(self, node_id: NodeId, earlier: Iterable[IssuerEdge] = ()) -> CertificateChains:
        return certificates.issue(self._key.private, self._issuing, node_id, earlier)

    def issue_client(self, client_id: NodeId, ticket_id: bytes | None = None) -> tuple[bytes, ...]:
        return certificates.issue_client(self._key.private, self._issuing, client_id, ticket_id)

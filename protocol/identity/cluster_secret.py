"""Cluster secrets: the shared credential with which a new node issues its own certificates.

A secret holds an issuing key and its certificate chain, but never the cluster key. To the members it looks like an
inviter that never connects, so the handshake needs no special case. Retiring a secret is the ordinary revocation of
that inviter (see membership/admission/revocation.py).
"""

from base64 import b32decode, b32encode
from hashlib import sha256
from typing import Annotated

import msgspec

from ..errors import DECODE_ERRORS, ProtocolViolation
from ..types import CertificateChains, ClusterId, NodeId
from . import certificates
from .keys import NodeKey

PREFIX = "pns1"
CHECKSUM_BYTES = 4


class ClusterSecret(msgspec.Struct, frozen=True, array_like=True):
    """An Ed25519 private key, with its issuing certificate and the cluster's root certificate."""

    private_key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    chain: tuple[bytes, bytes]

    @classmethod
    def create(cls, cluster_key: NodeKey, entropy: bytes, created_ms: int = 0) -> ClusterSecret:
        """Create a secret for the cluster that `cluster_key` identifies, from 32 random bytes."""
        return cls(
            entropy,
            certificates.issue_secret(cluster_key.private, NodeKey.from_seed(entropy).node_id, created_ms),
        )

    @classmethod
    def parse(cls, text: str) -> ClusterSecret | None:
        """Decode the result of `text()`. Return None unless it is a complete secret with valid certificates."""
        body = text.removeprefix(PREFIX).upper()
        try:
            raw = b32decode(body + "=" * (-len(body) % 8))
            packed = raw[:-CHECKSUM_BYTES]
            if raw[-CHECKSUM_BYTES:] != _checksum(packed):
                return None
            secret = msgspec.msgpack.decode(packed, type=cls)
            return (
                secret if certificates.verify_issuing(secret.chain, secret.cluster_id) == secret.id else None
            )
        except (ProtocolViolation, *DECODE_ERRORS, *certificates.DECODE_ERRORS):
            return None

    @property
    def id(self) -> NodeId:
        """The public key, which identifies the secret without revealing it."""
        return NodeKey.from_seed(self.private_key).node_id

    @property
    def cluster_id(self) -> ClusterId:
        return certificates.cluster_of(self.chain)

    @property
    def created_ms(self) -> int:
        return certificates.created_ms_of(self.chain[0])

    def text(self) -> str:
        """Return the secret as one line: a prefix, then lowercase base32 with a checksum."""
        packed = msgspec.msgpack.encode(self)
        return PREFIX + b32encode(packed + _checksum(packed)).decode().rstrip("=").lower()

    def issue(self, node: NodeId) -> CertificateChains:
        """Issue the certificates that make `node` a member."""
        return certificates.issue(NodeKey.from_seed(self.private_key).private, self.chain, node)


def _checksum(packed: bytes) -> bytes:
    return sha256(b"peernode/secret/v1\0" + packed).digest()[:CHECKSUM_BYTES]

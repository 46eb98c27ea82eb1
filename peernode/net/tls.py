"""Mutual TLS between nodes: version 1.3 only, and both ends present a certificate of this cluster.

There are three contexts: for dialling, for accepting members, and for accepting joiners. Only this node's
certificates in them ever change. The first byte of an incoming connection selects the context before the handshake.
(SNI cannot do that: a context that is swapped in for a server name keeps the verify mode of the first.) Identities
are checked by `certificate_identity` and not by OpenSSL, because a node's id is its public key. There are no session
tickets, and therefore no resumption.
"""

import ssl
from pathlib import Path

from peernode.protocol.errors import CloseReason, ProtocolViolation
from peernode.protocol.identity.certificates import ClientIdentity, certificate_identity, client_identity
from peernode.protocol.types import ClusterId, NodeId

from .tls_stream import TlsStream

ALPN = "peernode/1"
LEAF_ALPN = "peernode-leaf/1"
"""The ALPN protocol that a leaf offers in its TLS handshake."""


class TlsContexts:
    """A node's TLS contexts for dialling, for accepting members, and for accepting joiners.

    `chain` and `key` are the files with its certificates and private key. `root` is the root certificate as PEM
    text.
    """

    def __init__(self, chain: Path, key: Path, root: str) -> None:
        self._chain, self._key = chain, key
        self.accept = _context(ssl.PROTOCOL_TLS_SERVER, chain, key)
        self.accept.verify_mode = ssl.CERT_REQUIRED
        self.accept.load_verify_locations(cadata=root)
        self.accept.set_alpn_protocols([ALPN, LEAF_ALPN])
        self.dial = member_context(chain, key, root)
        self.join = _context(ssl.PROTOCOL_TLS_SERVER, chain, key)
        """The context for accepting joiners. They have no certificate yet, and authenticate with a ticket instead."""
        self.join.verify_mode = ssl.CERT_NONE

    def reload(self) -> None:
        """Reload this node's certificates from disk. Only new connections use them."""
        for context in (self.accept, self.dial, self.join):
            context.load_cert_chain(self._chain, self._key)


def member_context(chain: Path, key: Path, root: str) -> ssl.SSLContext:
    """Return a context for dialling a member. Both ends must present a certificate that chains to `root`."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, chain, key)
    context.load_verify_locations(cadata=root)
    return context


def joiner_context() -> ssl.SSLContext:
    """Return a joiner's TLS context, which verifies nothing: the joiner checks the peer against its ticket."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_mode = ssl.CERT_NONE
    return context


def peer_of(stream: TlsStream, cluster: ClusterId, protocol: str = ALPN) -> NodeId:
    """Return the node id in the peer's certificate, after the TLS handshake. Raises `ProtocolViolation`."""
    if stream.tls.selected_alpn_protocol() != protocol:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER, f"the peer does not support the protocol {protocol}"
        )
    certificate = stream.tls.getpeercert(binary_form=True)
    if certificate is None:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "the peer presented no certificate")
    return certificate_identity(certificate, cluster)


def remote_client_of(stream: TlsStream, cluster: ClusterId) -> ClientIdentity | None:
    """Return the remote client's identity from the peer's certificate, or None if the peer is not a client.

    The TLS handshake must be complete.
    """
    certificate = stream.tls.getpeercert(binary_form=True)
    return client_identity(certificate, cluster) if certificate is not None else None


def credential_of(stream: TlsStream) -> tuple[bytes, ...]:
    """Return the peer's verified certificate chain, from its own to the root, after the TLS handshake."""
    return tuple(stream.tls.get_verified_chain())


def _context(protocol: int, chain: Path | None = None, key: Path | None = None) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.set_alpn_protocols([ALPN])
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    else:
        context.verify_mode = ssl.CERT_REQUIRED
    if chain is not None:
        context.load_cert_chain(chain, key)
    return context

"""Join tickets, and the challenge-response protocol that proves a ticket's secret without sending it.

A ticket contains addresses of members and the cluster's public key, so the joiner can authenticate the cluster
before it sends anything. The ticket id is derived from the secret and the issuer's key, so the joiner recognizes
the issuer. Any other member must prove that the ticket was replicated to it. A member that was revoked before the
ticket was created therefore cannot admit the joiner.

The joiner proves the secret with an HMAC over both nonces, the hash of the issuer's TLS certificate, and its own
node id. This channel binding makes the proof useless on another connection or for another node. Only the issuer
can check the HMAC of a node's ticket. For other members, the joiner signs the same data with a key that is derived
from the secret, and of which they know only the public half.

The issuer stores only the hash of the secret, the remaining uses, and the nodes that have used the ticket. A node
may repeat its use of a ticket, and gets identical certificates. Only a joiner that proves the secret learns that a
ticket has expired or is used up.
"""

import hmac
import re
from base64 import b32decode, b32encode
from hashlib import sha256
from itertools import accumulate, islice
from typing import Annotated
from unicodedata import normalize

import msgspec

from ..errors import DECODE_ERRORS, CloseReason, ProtocolViolation, RequestError, rejecting_malformed
from ..limits import (
    ADDRESS_CHARS_MAX,
    CERTIFICATE_BYTES_MAX,
    CREDENTIAL_CERTIFICATES_MAX,
    TICKET_ADDRESSES_MAX,
)
from ..types import CertificateChains, NodeId
from . import certificates, cluster_secret
from .keys import NodeKey
from .signatures import is_strong, verify

PREFIX = "pn1"
NON_BASE32 = re.compile("[^a-z2-7]+")
"""Matches the noise that mail programs and terminals insert into a ticket: quotes, `>`, `=`, invisible characters."""
WORDS_MAX, CHARS_MAX = 200, 8192
"""Parsing limits for a pasted ticket.

They fit a ticket with the maximum number of addresses, wrapped at 40 columns so that each line is one word.
"""
ID_DOMAIN = b"peernode/ticket-id/v1\0"
PROOF_DOMAIN = b"peernode/join/v1\0"
SIGNATURE_DOMAIN = b"peernode/join-sig/v1\0"
SIGNING_KEY_DOMAIN = b"peernode/ticket-key/v1\0"
GRANT_KEY_DOMAIN = b"peernode/ticket-grant/v1\0"
CLIENT_TICKET_ERROR = "this ticket is for a remote client; to create one for a node: peernode invite"
NODE_TICKET_ERROR = "this ticket is for a node; to create one for a remote client: peernode invite --client"
"""The refusal of a node's ticket that is presented as a client's.

A leaf recognizes the refusal by its first words, which are the same in every version.
"""
NO_SUCH_TICKET = "no such ticket"
TICKET_UNKNOWN = RequestError(
    "not_allowed",
    f"{NO_SUCH_TICKET} on this member: it was revoked, or has not reached this member",
    "on any member: peernode invite",
)
NOT_READY = RequestError(
    "unavailable",
    "this member has just started, or is still catching up with the cluster's data",
    "try again",
    retryable=True,
)
TICKET_ENDED = RequestError(
    "not_allowed",
    f"{NO_SUCH_TICKET} on this member: it was revoked or has expired",
    "on any member: peernode invite",
)

Bytes8 = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
Bytes16 = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
Bytes32 = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Bytes64 = Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
Version = Annotated[int, msgspec.Meta(ge=1, le=255)]
Text = Annotated[str, msgspec.Meta(max_length=500, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")]
"""A string without control characters, because it is printed to the joiner's terminal, which might interpret them."""
Addresses = Annotated[
    tuple[Annotated[str, msgspec.Meta(max_length=ADDRESS_CHARS_MAX + 6)], ...],
    msgspec.Meta(max_length=TICKET_ADDRESSES_MAX),
]
Chain = Annotated[
    tuple[Annotated[bytes, msgspec.Meta(max_length=CERTIFICATE_BYTES_MAX)], ...],
    msgspec.Meta(max_length=CREDENTIAL_CERTIFICATES_MAX),
]


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """A join ticket: the credential that the user pastes on a new machine."""

    ticket_id: Bytes8
    secret: Bytes16
    cluster_key: Bytes32
    addresses: Addresses

    def text(self) -> str:
        """Return the ticket in its printable form: a prefix, then lowercase base32 with a checksum."""
        packed = msgspec.msgpack.encode(self)
        return PREFIX + b32encode(packed + _checksum(packed)).decode().rstrip("=").lower()


class JoinChallenge(msgspec.Struct, frozen=True, array_like=True, tag="challenge"):
    """The ticket issuer's first message: its certificates, and the nonce that the joiner's proof must cover."""

    protocol_min: Version
    protocol_max: Version
    chain: Chain
    nonce: Bytes16


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag="request"):
    """The joiner's response to a `JoinChallenge`. It proves possession of the ticket's secret and of the node's
    key.

    `protocol_max` is the highest protocol version that the joiner supports. `ticket_signature` proves the secret
    to members other than the issuer.
    """

    ticket_id: Bytes8
    node_id: Bytes32
    nonce: Bytes16
    proof: Bytes32
    signature: Bytes64
    protocol_max: Annotated[int, msgspec.Meta(ge=0, le=255)] = 0
    ticket_signature: Bytes64 | None = None


class ClientJoinRequest(JoinRequest, frozen=True, array_like=True, tag="program"):
    """A join request from a remote client, which needs a certificate to call members but does not become one."""


class JoinGranted(msgspec.Struct, frozen=True, array_like=True, tag="granted"):
    """The issuer's response to a successful join: the joiner's certificates, and `addresses` of members to dial.

    `issuing` is empty for a remote client, which may not invite others. `proof` shows that a member other than the
    issuer holds the replicated ticket.
    """

    chain: Chain
    issuing: Chain
    addresses: Addresses
    proof: Bytes32 | None = None


class JoinDenied(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """The issuer's response to a rejected join request."""

    code: Text
    message: Text
    lacks_ticket: bool | None = None
    """Whether the refusing member does not know the ticket, so that another member may still accept it.
    """


class TicketRow(msgspec.Struct, frozen=True, array_like=True):
    """The stored state of a join ticket at its issuer."""

    ticket_id: bytes
    secret_hash: bytes
    """The key of the join proof. It suffices to redeem the ticket, so it must stay as private as the secret."""
    expires_ms: int
    uses_left: int
    used_by: tuple[bytes, ...] = ()

    def is_live(self, time_ms: int) -> bool:
        """Return whether the ticket can still be redeemed at `time_ms`.

        A used-up ticket stays live until it expires, because a node that used it may have lost the response and
        retry.
        """
        return time_ms < self.expires_ms and (self.uses_left > 0 or bool(self.used_by))


class ClientTicketRow(TicketRow, frozen=True, array_like=True):
    """The stored state of a ticket that admits remote clients instead of nodes."""


class UserTicketRow(ClientTicketRow, frozen=True, array_like=True, kw_only=True):
    """The state of a client ticket that gives only the rights of `user`. It is derived from access rows."""

    user: str


class SharedTicketRow(TicketRow, frozen=True, array_like=True, kw_only=True):
    """The state of a replicated node ticket. `secret_hash` is empty except at the issuer.

    `used_by` is in order of use, and is longer than `uses` if members have admitted nodes concurrently.
    """

    uses: int
    public_key: bytes
    grant_key: bytes

    def is_excess(self, joiner: bytes) -> bool:
        """Return whether a use by `joiner` is recorded, but earlier ones have used the ticket up."""
        return joiner in self.used_by[self.uses :]


_challenge_decoder = msgspec.msgpack.Decoder(JoinChallenge)
_request_decoder: msgspec.msgpack.Decoder[JoinRequest] = msgspec.msgpack.Decoder(
    JoinRequest | ClientJoinRequest
)
_response_decoder: msgspec.msgpack.Decoder[JoinGranted | JoinDenied] = msgspec.msgpack.Decoder(
    JoinGranted | JoinDenied
)
_ticket_decoder = msgspec.msgpack.Decoder(Ticket)


def encode(message: object) -> bytes:
    """Encode a join message. Trailing fields that are not set are omitted."""
    if isinstance(message, JoinRequest | JoinGranted | JoinDenied):
        message = fields = list(msgspec.to_builtins(message, builtin_types=(bytes,)))
        while fields[-1] in (None, 0) and fields[-1] is not False:
            fields.pop()
    return msgspec.msgpack.encode(message)


def id_of(secret: bytes, issuer: NodeId) -> bytes:
    """Derive a ticket's id from its secret and its issuer's key, so no other member can pose as the issuer."""
    return sha256(ID_DOMAIN + secret + issuer).digest()[:8]


def signing_key_of(secret: bytes) -> NodeKey:
    """Derive the key with which a joiner proves a ticket's secret to any member."""
    return NodeKey.from_seed(sha256(SIGNING_KEY_DOMAIN + secret).digest())


def grant_key_of(secret: bytes) -> bytes:
    """Derive the key with which a member proves to a joiner that it holds the ticket. It cannot redeem it."""
    return sha256(GRANT_KEY_DOMAIN + secret).digest()


def ticket_signature(secret: bytes, request: JoinRequest, nonce: bytes, certificate: bytes) -> bytes:
    """Sign a join request with a ticket's secret.

    The signature covers the admitting member's challenge (`nonce`) and its `certificate`.
    """
    return signing_key_of(secret).sign(_transcript(nonce, request.nonce, certificate, request.node_id))


def grant_proof(grant_key: bytes, request: JoinRequest, nonce: bytes, certificate: bytes) -> bytes:
    """Return the proof that the admitting member knows the ticket, bound to its `nonce` and `certificate`."""
    return _proof(grant_key, _transcript(nonce, request.nonce, certificate, request.node_id))


def parse(text: str) -> Ticket | RequestError:
    """Parse a pasted ticket, or return an error that explains what is wrong with it.

    The ticket may be alone or in its command line, and may be wrapped, quoted, uppercase or in full-width letters.
    """
    normalized = normalize("NFKC", text).lower().rpartition("--ticket")[2]
    words = normalized.split()
    compact = "".join(words)
    start = compact.find(PREFIX)
    if start < 0:
        if cluster_secret.PREFIX in compact:
            return RequestError(
                "invalid",
                "this is a cluster secret, not a ticket",
                "pass its file to: peernode run --secret-file FILE",
            )
        if compact.strip("='\"").startswith("pn"):
            return RequestError(
                "invalid",
                "this ticket was created by a newer version of peernode",
                "upgrade this machine's peernode",
            )
        return RequestError(
            "invalid", "this is not a ticket", "a ticket begins with pn1; make one with: peernode invite"
        )
    ends = (end for end in accumulate(map(len, words)) if end > start)
    candidates = (_unpack(compact[start + len(PREFIX) : end]) for end in islice(ends, WORDS_MAX))
    return next(filter(None, candidates), None) or RequestError(
        "invalid", "this ticket is mistyped or cut off", "paste the whole line that invite printed"
    )


def _unpack(text: str) -> Ticket | None:
    """Decode the base32 body of a ticket. Return None unless `text` is exactly one valid ticket."""
    body = NON_BASE32.sub("", text[:CHARS_MAX]).upper()
    try:
        raw = b32decode(body + "=" * (-len(body) % 8))
        packed, checksum = raw[:-4], raw[-4:]
        return _ticket_decoder.decode(packed) if hmac.compare_digest(checksum, _checksum(packed)) else None
    except DECODE_ERRORS:
        return None


def decode_challenge(payload: bytes) -> JoinChallenge:
    """Decode the issuer's join challenge. Raises `ProtocolViolation` (MALFORMED)."""
    with rejecting_malformed("malformed join challenge"):
        return _challenge_decoder.decode(payload)


def decode_request(payload: bytes) -> JoinRequest:
    """Decode the joiner's request. Raises `ProtocolViolation` (MALFORMED)."""
    with rejecting_malformed("malformed join request"):
        return _request_decoder.decode(payload)


def decode_response(payload: bytes) -> JoinGranted | JoinDenied:
    """Decode the issuer's response to a join request. Raises `ProtocolViolation` (MALFORMED)."""
    with rejecting_malformed("malformed reply to a join request"):
        return _response_decoder.decode(payload)


def answer_challenge(
    ticket: Ticket,
    key: NodeKey,
    challenge: JoinChallenge,
    tls_certificate: bytes,
    nonce: bytes,
    request_type: type[JoinRequest] = JoinRequest,
) -> JoinRequest:
    """Build the join request that answers `challenge` with a proof of the ticket's secret.

    Raises `ProtocolViolation` unless the challenger belongs to the ticket's cluster and owns the TLS certificate.
    """
    certificates.verify_chain(challenge.chain, certificates.cluster_id_of(ticket.cluster_key))
    if challenge.chain[0] != tls_certificate:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER,
            "the TLS certificate does not match the certificate in the join challenge",
        )
    transcript = _transcript(challenge.nonce, nonce, tls_certificate, key.node_id)
    proof = _proof(sha256(ticket.secret).digest(), transcript)
    return request_type(
        ticket.ticket_id, key.node_id, nonce, proof, key.sign(SIGNATURE_DOMAIN + transcript + proof)
    )


def accept_chains(ticket: Ticket, node_id: NodeId, granted: JoinGranted) -> CertificateChains:
    """Verify and return the certificates granted to a joining node.

    Raises `ProtocolViolation` unless they are for `node_id` and belong to the ticket's cluster.
    """
    cluster = certificates.cluster_id_of(ticket.cluster_key)
    if certificates.verify_chain(granted.chain, cluster) != node_id:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "the granted certificate is for another node")
    if certificates.verify_issuing(granted.issuing, cluster) != node_id:
        raise ProtocolViolation(
            CloseReason.NOT_A_MEMBER, "the granted issuing certificate is for another node"
        )
    return CertificateChains(granted.chain, granted.issuing)


def accept_client_chain(ticket: Ticket, client: NodeId, granted: JoinGranted) -> Chain:
    """Verify and return the certificate chain granted to a remote client.

    Raises `ProtocolViolation` unless the chain is for `client` and belongs to the ticket's cluster.
    """
    cluster = certificates.cluster_id_of(ticket.cluster_key)
    if granted.chain and certificates.client_identity(granted.chain[0], cluster) == (
        client,
        ticket.ticket_id,
    ):
        owner = certificates.verify_chain(granted.chain, cluster, certificates.USER_SCHEME, ticket.ticket_id)
    else:
        owner = certificates.verify_chain(granted.chain, cluster, certificates.CLIENT_SCHEME)
    if owner != client:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "the granted certificate is for another client")
    return granted.chain


def check_join_request(
    row: TicketRow | None, request: JoinRequest, nonce: bytes, own_certificate: bytes, time_ms: int
) -> TicketRow | RequestError:
    """Validate a join request. Return the ticket's row with this use counted, or the rejection error."""
    transcript = _transcript(nonce, request.nonce, own_certificate, request.node_id)
    if not _proves_secret(row, request, transcript) or row is None:
        return TICKET_UNKNOWN
    signed = SIGNATURE_DOMAIN + transcript + request.proof
    if not is_strong(request.node_id) or not verify(request.node_id, request.signature, signed):
        return _not_allowed("the joining node's key is weak or its signature is invalid")
    if isinstance(row, ClientTicketRow) != isinstance(request, ClientJoinRequest):
        return _not_allowed(CLIENT_TICKET_ERROR if isinstance(row, ClientTicketRow) else NODE_TICKET_ERROR)
    if time_ms >= row.expires_ms:
        return _not_allowed("the ticket has expired")
    is_excess = isinstance(row, SharedTicketRow) and row.is_excess(request.node_id)
    if request.node_id in row.used_by and not is_excess:
        return row
    if row.uses_left < 1:
        return _not_allowed("the ticket is used up")
    used_by = (*row.used_by, request.node_id)
    return msgspec.structs.replace(row, uses_left=row.uses_left - 1, used_by=used_by)


def _proves_secret(row: TicketRow | None, request: JoinRequest, transcript: bytes) -> bool:
    if isinstance(row, SharedTicketRow) and not row.secret_hash:
        signature = request.ticket_signature
        return signature is not None and verify(NodeId(row.public_key), signature, transcript)
    expected = _proof(row.secret_hash if row is not None else bytes(32), transcript)
    return hmac.compare_digest(expected, request.proof)


def _not_allowed(message: str) -> RequestError:
    return RequestError("not_allowed", message, "on any member: peernode invite")


def _transcript(issuer_nonce: bytes, joiner_nonce: bytes, certificate: bytes, node_id: bytes) -> bytes:
    return PROOF_DOMAIN + issuer_nonce + joiner_nonce + sha256(certificate).digest() + node_id


def _proof(secret_hash: bytes, transcript: bytes) -> bytes:
    return hmac.digest(secret_hash, transcript, "sha256")


def _checksum(packed: bytes) -> bytes:
    return sha256(b"peernode/ticket/v1\0" + packed).digest()[:4]

"""Both sides of the join protocol, which exchanges a ticket (a join credential) for certificates.

It is a challenge-response exchange of three messages on one TLS connection. The ticket's secret is never sent.

The joiner has no certificate yet, so it sends the byte `J` before the TLS handshake. The listener then requires no
client certificate if it has a valid ticket, and otherwise responds with a TLS alert. The joiner trusts the listener
only after verifying the connection's certificate against the cluster key in the ticket. A joining node also
verifies that the listener is the ticket's issuer, or holds the replicated ticket. A remote client skips that check,
because it may call any member anyway. The only operation that a member offers on such a connection is redeeming a
ticket.
"""

import hmac
import ssl
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio
from msgspec.structs import replace

from peernode.protocol.errors import CloseReason, ProtocolViolation, RequestError
from peernode.protocol.identity.certificates import public_key_of
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.identity.tickets import (
    TICKET_UNKNOWN,
    ClientJoinRequest,
    JoinChallenge,
    JoinDenied,
    JoinGranted,
    JoinRequest,
    Ticket,
    accept_chains,
    accept_client_chain,
    answer_challenge,
    decode_challenge,
    decode_request,
    decode_response,
    encode,
    grant_key_of,
    grant_proof,
    id_of,
    ticket_signature,
)
from peernode.protocol.types import CertificateChains, NodeId
from peernode.protocol.versions import PROTOCOL_MAX, PROTOCOL_MIN
from peernode.protocol.wire.frames import FrameDecoder, FrameKind, frame

from ..limits import JOIN_ATTEMPT_S
from .address import STREAM_ERRORS, DialError, connect
from .lingering_close import lingering_close
from .tls import joiner_context
from .tls_stream import TlsStream

JOIN_PREFIX = b"J"
NO_TICKET_ALERT = b"\x15\x03\x03\x00\x02\x02\x31"
"""The TLS alert access_denied, which is sent to a joiner when this node has no valid ticket."""


class JoinResult(NamedTuple):
    """The result of a successful join: the joiner's certificates, and addresses of members."""

    chains: CertificateChains
    addresses: tuple[str, ...]


class TicketRefused(Exception):
    """The ticket was rejected at one address."""


class RefusedByHolder(TicketRefused):
    """A member that has received the ticket has rejected it, for example as revoked, expired or used up."""


class RefusedByIssuer(TicketRefused):
    """The ticket's issuer has rejected it, so no other member should be asked."""


class NotTheIssuer(TicketRefused):
    """The ticket was not offered, because only its issuer was wanted and another member of its cluster answered."""


class IssuerUnreachable(Exception):
    """The join attempt got no decision from the member. Retrying may help."""


class IssuerNotReady(IssuerUnreachable):
    """The member is reachable, but cannot decide on the join request yet. Retry shortly."""


async def join(
    ticket: Ticket,
    address: str,
    key: NodeKey,
    nonce: bytes,
    *,
    as_client: bool = False,
    any_member: bool = False,
    sock: trio.socket.SocketType | None = None,
) -> JoinResult:
    """Redeem a ticket at one address, as a node or as a remote client.

    A node accepts only the ticket's issuer, unless `any_member` is set. `sock` is a connection on which a member at
    `address` has knocked, and replaces the dial. Raises `TicketRefused` or `IssuerUnreachable`.
    """
    try:
        with trio.move_on_after(JOIN_ATTEMPT_S) as attempt:
            if sock is None:
                sock = await connect(address, extends=attempt)
                round_trip_s = JOIN_ATTEMPT_S - (attempt.deadline - trio.current_time())
                attempt.deadline += 4 * round_trip_s
            stream = TlsStream(sock, joiner_context())
            try:
                await sock.send(JOIN_PREFIX)
                await stream.do_handshake()
                return await _request_chains(stream, ticket, key, nonce, as_client, any_member)
            finally:
                await lingering_close(stream, b"")
        raise IssuerUnreachable(f"{address} does not answer")
    except DialError as error:
        raise IssuerUnreachable(f"{address}: {error}") from None
    except (OSError, *STREAM_ERRORS) as error:
        cause = error.__cause__ or error
        if isinstance(cause, ssl.SSLError) and cause.reason == "TLSV1_ALERT_ACCESS_DENIED":
            raise TicketRefused(
                f"{address} has no active ticket: the ticket expired, was revoked, or has not reached this member"
            ) from None
        raise IssuerUnreachable(f"{address} closed the connection ({cause})") from None
    except ProtocolViolation as violation:
        raise TicketRefused(f"{address}: {violation.detail}") from None


def too_old_reason(node: str, protocol_max: int) -> str:
    """Return why a join with `node` is refused before the ticket is spent. A joiner may state no version, as 0."""
    spoken = f"protocol {protocol_max}" if protocol_max else "an old protocol"
    return (
        f"{node} speaks {spoken}, and the other end needs {PROTOCOL_MIN}: "
        "upgrade it to peernode 1.0 first, and join again with the same ticket"
    )


async def _request_chains(
    stream: TlsStream, ticket: Ticket, key: NodeKey, nonce: bytes, as_client: bool, any_member: bool
) -> JoinResult:
    certificate = stream.tls.getpeercert(binary_form=True)
    if certificate is None:
        raise ProtocolViolation(CloseReason.NOT_A_MEMBER, "the peer presented no certificate")
    messages = JoinStream(stream)
    challenge = decode_challenge(await messages.receive())
    request_type = ClientJoinRequest if as_client else JoinRequest
    request = answer_challenge(ticket, key, challenge, certificate, nonce, request_type)
    is_issuer = id_of(ticket.secret, NodeId(public_key_of(certificate))) == ticket.ticket_id
    if not (is_issuer or as_client or any_member):
        raise NotTheIssuer("this member did not create this ticket")
    if challenge.protocol_max < PROTOCOL_MIN and not as_client:
        raise TicketRefused(too_old_reason("the member", challenge.protocol_max))
    signature = ticket_signature(ticket.secret, request, challenge.nonce, certificate)
    await messages.send(encode(replace(request, protocol_max=PROTOCOL_MAX, ticket_signature=signature)))
    response = decode_response(await messages.receive())
    if isinstance(response, JoinDenied):
        if response.code == "unavailable":
            raise IssuerNotReady(response.message)
        if is_issuer and response.code == "not_allowed":
            raise RefusedByIssuer(response.message)
        raise (RefusedByHolder if has_judged_ticket(response) else TicketRefused)(response.message)
    proof = grant_proof(grant_key_of(ticket.secret), request, challenge.nonce, certificate)
    if not (is_issuer or as_client or hmac.compare_digest(proof, response.proof or b"")):
        raise ProtocolViolation(
            CloseReason.REFUSED_TICKET, "this member does not hold the ticket, and may have been revoked"
        )
    if as_client:
        chains = CertificateChains(accept_client_chain(ticket, key.node_id, response), ())
    else:
        chains = accept_chains(ticket, key.node_id, response)
    return JoinResult(chains, tuple(response.addresses))


def has_judged_ticket(denial: JoinDenied) -> bool:
    """Return whether the refusing member knows the ticket, so that asking another member is pointless."""
    return denial.code == "not_allowed" and not denial.lacks_ticket


RedeemHandler = Callable[[JoinRequest, bytes], Awaitable[JoinGranted | RequestError]]
"""Grants or denies a join request, given the nonce of our challenge. Returns once the ticket's use is durable."""


async def serve_joiner(stream: TlsStream, challenge: JoinChallenge, redeem: RedeemHandler) -> NodeId:
    """Run the issuer's side of the join protocol after the TLS handshake, and return the joiner's id.

    Raises `ProtocolViolation` if the request is malformed or denied.
    """
    messages = JoinStream(stream)
    await messages.send(encode(challenge))
    request = decode_request(await messages.receive())
    response = await redeem(request, challenge.nonce)
    if isinstance(response, RequestError):
        denial = JoinDenied(response.code, response.message, lacks_ticket=response is TICKET_UNKNOWN)
        await lingering_close(stream, frame(FrameKind.JOIN, encode(denial)))
        raise ProtocolViolation(CloseReason.REFUSED_TICKET, response.message)
    await lingering_close(stream, frame(FrameKind.JOIN, encode(response)))
    return NodeId(request.node_id)


class JoinStream:
    """Sends and receives the messages of the join protocol on a TLS stream, one per frame."""

    def __init__(self, stream: TlsStream) -> None:
        self._stream, self._decoder = stream, FrameDecoder()

    async def send(self, payload: bytes) -> None:
        await self._stream.send_all(frame(FrameKind.JOIN, payload))

    async def receive(self) -> bytes:
        while True:
            chunk = await self._stream.receive_some()
            if not chunk:
                raise trio.BrokenResourceError("the peer closed the connection")
            for kind, payload in self._decoder.feed(chunk):
                if kind is not FrameKind.JOIN:
                    raise ProtocolViolation(
                        CloseReason.MALFORMED, f"unexpected frame of kind {kind.name} while joining"
                    )
                return payload

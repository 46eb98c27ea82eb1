"""Tests of join tickets: parsing pasted text, and proving the secret without sending it.

A proof is valid for one node on one connection.
"""

from collections.abc import Callable
from hashlib import sha256

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peernode.protocol.errors import CloseReason, ProtocolViolation, RequestError
from peernode.protocol.identity.keys import NodeKey
from peernode.protocol.identity.tickets import (
    JoinChallenge,
    JoinDenied,
    JoinGranted,
    JoinRequest,
    Ticket,
    TicketRow,
    accept_chains,
    answer_challenge,
    check_join_request,
    decode_challenge,
    decode_request,
    decode_response,
    encode,
    parse,
)

from ..fixtures.messages import ALICE, ALICE_CHAINS, BOB_CHAINS, CLUSTER_KEY, OUTSIDER, key

NOW_MS = 1_700_000_000_000
NONCE = bytes(range(16))
TICKET = Ticket(b"8 bytes.", b"sixteen  bytes..", CLUSTER_KEY.node_id, ("10.0.0.1:7000",))
ROW = TicketRow(TICKET.ticket_id, sha256(TICKET.secret).digest(), NOW_MS + 1_000, 2)
CERTIFICATE = ALICE.credential[0]

tickets = st.builds(
    Ticket,
    st.binary(min_size=8, max_size=8),
    st.binary(min_size=16, max_size=16),
    st.binary(min_size=32, max_size=32),
    st.lists(st.text(max_size=20), max_size=8).map(tuple),
)


def request_of(
    joiner: NodeKey, ticket: Ticket = TICKET, challenge: JoinChallenge | None = None
) -> JoinRequest:
    """Return a joining node's response to `challenge`, by default one from Alice."""
    challenge = challenge or JoinChallenge(1, 1, ALICE.credential, NONCE)
    return answer_challenge(ticket, joiner, challenge, challenge.chain[0], bytes(16))


def check_request(
    request: JoinRequest, row: TicketRow | None = ROW, nonce: bytes = NONCE, certificate: bytes = CERTIFICATE
) -> TicketRow | RequestError:
    return check_join_request(row, request, nonce, certificate, NOW_MS)


@pytest.mark.slow
@given(tickets)
def test_a_ticket_survives_being_pasted(ticket: Ticket) -> None:
    """A ticket parses despite upper case, line breaks and surrounding whitespace."""
    text = ticket.text()
    assert parse(text) == ticket
    assert parse(f" \n{text[:20].upper()}\r\n  {text[20:]}\t") == ticket


def test_mistyped_or_truncated_ticket_is_detected() -> None:
    """Any changed character or truncation is detected, except that the last character may have unused bits."""
    text = TICKET.text()
    expected = ("this ticket is mistyped or cut off", "paste the whole line that invite printed")
    for at in range(3, len(text)):
        other = "a" if text[at] != "a" else "b"
        wrong = parse(text[:at] + other + text[at + 1 :])
        assert at == len(text) - 1 or (
            isinstance(wrong, RequestError) and (wrong.message, wrong.hint) == expected
        )
        truncated = parse(text[:at])
        assert isinstance(truncated, RequestError) and (truncated.message, truncated.hint) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("pn2" + TICKET.text()[3:], "this ticket was created by a newer version of peernode"),
        ("hello", "this is not a ticket"),
        ("", "this is not a ticket"),
    ],
)
def test_newer_ticket_and_other_text_get_different_errors(text: str, message: str) -> None:
    """A ticket from a newer version gets a different error message than text that is not a ticket."""
    refused = parse(text)
    assert isinstance(refused, RequestError)
    assert (refused.code, refused.message) == ("invalid", message)


@given(st.text(), st.booleans())
def test_parsing_arbitrary_text_returns_an_error(text: str, has_prefix: bool) -> None:
    """`parse` never raises, whatever text is pasted."""
    assert isinstance(parse("pn1" + text if has_prefix else text), RequestError)


def test_the_right_proof_uses_the_ticket_once() -> None:
    """A join consumes one use and records the node. A retry by that node is free, even with no uses left."""
    used = check_request(request_of(key(5)))
    assert used == TicketRow(ROW.ticket_id, ROW.secret_hash, ROW.expires_ms, 1, (key(5).node_id,))
    empty = msgspec.structs.replace(used, uses_left=0)
    assert check_request(request_of(key(5)), empty) == empty


BAD_PROOF_MESSAGE = "no such ticket on this member: it was revoked, or has not reached this member"
BAD_SIGNATURE_MESSAGE = "the joining node's key is weak or its signature is invalid"
VALID_REQUEST = request_of(key(5))
WRONG_SECRET = msgspec.structs.replace(TICKET, secret=bytes(16))
REJECTIONS: dict[str, tuple[str, Callable[[], TicketRow | RequestError]]] = {
    "no such ticket": (BAD_PROOF_MESSAGE, lambda: check_request(VALID_REQUEST, None)),
    "the wrong secret": (BAD_PROOF_MESSAGE, lambda: check_request(request_of(key(5), WRONG_SECRET))),
    "another connection's nonce": (BAD_PROOF_MESSAGE, lambda: check_request(VALID_REQUEST, nonce=bytes(16))),
    "another issuer's certificate": (
        BAD_PROOF_MESSAGE,
        lambda: check_request(VALID_REQUEST, certificate=BOB_CHAINS.chain[0]),
    ),
    "another node's id": (
        BAD_PROOF_MESSAGE,
        lambda: check_request(msgspec.structs.replace(VALID_REQUEST, node_id=key(6).node_id)),
    ),
    "a changed nonce of the joiner": (
        BAD_PROOF_MESSAGE,
        lambda: check_request(msgspec.structs.replace(VALID_REQUEST, nonce=NONCE)),
    ),
    "a wrong signature": (
        BAD_SIGNATURE_MESSAGE,
        lambda: check_request(msgspec.structs.replace(VALID_REQUEST, signature=bytes(64))),
    ),
    "used up": (
        "the ticket is used up",
        lambda: check_request(VALID_REQUEST, msgspec.structs.replace(ROW, uses_left=0)),
    ),
    "expired": (
        "the ticket has expired",
        lambda: check_request(VALID_REQUEST, msgspec.structs.replace(ROW, expires_ms=NOW_MS)),
    ),
    "expired, and the secret unknown": (
        BAD_PROOF_MESSAGE,
        lambda: check_request(
            request_of(key(5), WRONG_SECRET), msgspec.structs.replace(ROW, expires_ms=NOW_MS)
        ),
    ),
}


@pytest.mark.parametrize("case", REJECTIONS)
def test_invalid_join_request_is_rejected(case: str) -> None:
    """Each rejection has a reason. Only a node that proves the secret learns that a ticket is expired or spent."""
    message, refused = REJECTIONS[case]
    assert refused() == RequestError("not_allowed", message, "on any member: peernode invite")


def test_joiner_sends_no_proof_to_unauthenticated_issuer() -> None:
    """A joiner rejects a challenge from another cluster, or whose certificate is not the one used for TLS."""
    with pytest.raises(ProtocolViolation, match="another cluster"):
        request_of(key(5), challenge=JoinChallenge(1, 1, OUTSIDER.credential, NONCE))
    stolen = JoinChallenge(1, 1, ALICE.credential, NONCE)
    with pytest.raises(ProtocolViolation, match="does not match the certificate in the join challenge"):
        answer_challenge(TICKET, key(5), stolen, OUTSIDER.credential[0], bytes(16))


def test_joiner_accepts_only_valid_certificates_for_itself() -> None:
    """Both granted chains must be valid, belong to the ticket's cluster, and name the joining node."""
    bob, chain, issuing = key(2).node_id, BOB_CHAINS.chain, BOB_CHAINS.issuing
    assert accept_chains(TICKET, bob, JoinGranted(chain, issuing, ())) == BOB_CHAINS
    for bad in (
        JoinGranted(ALICE_CHAINS.chain, issuing, ()),
        JoinGranted(chain, ALICE_CHAINS.issuing, ()),
        JoinGranted(chain, (), ()),
        JoinGranted(chain, (b"junk", *issuing[1:]), ()),
        JoinGranted(chain, (issuing[0], b"junk", issuing[-1]), ()),
        JoinGranted(chain, chain, ()),
    ):
        with pytest.raises(ProtocolViolation) as refused:
            accept_chains(TICKET, bob, bad)
        assert refused.value.reason == CloseReason.NOT_A_MEMBER


@pytest.mark.parametrize("text", ["\x1b[2J", "\x9b2J", "refused\nready a", "\0"])
def test_denial_with_control_characters_is_malformed(text: str) -> None:
    """The issuer's denial message is printed on the joiner's terminal, so control characters are rejected."""
    with pytest.raises(ProtocolViolation) as refused:
        decode_response(encode(JoinDenied("not_allowed", text)))
    assert refused.value.reason == CloseReason.MALFORMED


@given(st.binary(max_size=150), st.sampled_from([decode_challenge, decode_request, decode_response]))
def test_random_bytes_are_not_a_join_message(noise: bytes, decode: Callable[[bytes], object]) -> None:
    """Decoding random bytes as any join message fails with `MALFORMED`."""
    with pytest.raises(ProtocolViolation) as refused:
        decode(noise)
    assert refused.value.reason == CloseReason.MALFORMED


@pytest.mark.parametrize("lacks_ticket", [None, False, True])
def test_a_refusal_keeps_its_kind(lacks_ticket):
    """False differs from an omitted field, which only a released member sends."""
    denial = JoinDenied("not_allowed", "text", lacks_ticket)
    assert decode_response(encode(denial)) == denial

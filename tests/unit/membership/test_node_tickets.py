"""Tests of replicated node tickets: who can redeem one, and what its entry gives to the members that store it."""

from hashlib import sha256

import msgspec
import pytest
from msgspec.structs import replace

from peernode.protocol.core.effects import Effect
from peernode.protocol.identity.tickets import (
    NOT_READY,
    SIGNATURE_DOMAIN,
    TICKET_ENDED,
    _proof,
    _transcript,
    grant_key_of,
    ticket_signature,
)
from peernode.protocol.lifecycle.invitations import RedeemTicket
from peernode.protocol.lifecycle.node_tickets import SignedTerms
from peernode.protocol.outcomes import TicketCreated, TicketRedeemed
from peernode.protocol.replica.messages import Batch, DurableAck

from ..antientropy.sync_links import linked, only_chunk
from ..fixtures.messages import ALICE, key
from ..fixtures.node import Peer, Rig, outcomes, payloads, revocation
from ..ticket_requests import CREATE_TICKET, SECRET, redeem
from .refusals import refusal
from .revoking import revoke

ISSUER, OTHER = Peer("issuer"), Peer("other")


def batch_of(effects: list[Effect]) -> Batch:
    (batch,) = payloads(effects, Batch)
    assert isinstance(batch, Batch)
    return batch


def issue() -> tuple[Rig, Batch]:
    """Return a node that has created a single-use ticket, and the batch that replicates it."""
    issuer = Rig(ISSUER.name).start()
    issuer.join(OTHER)
    issuer.receive(OTHER, only_chunk(OTHER, 1))
    issuer.commit()
    effects = issuer.handle(CREATE_TICKET) + issuer.commit()
    assert outcomes(effects) == []
    return issuer, batch_of(effects)


def member_with(batch: Batch) -> Rig:
    rig = linked(ISSUER)
    rig.receive(ISSUER, ISSUER.envelope(batch))
    rig.commit()
    return rig


def signed_request(rig: Rig, secret: bytes = SECRET) -> RedeemTicket:
    command = redeem(rig)
    signature = ticket_signature(secret, command.request, command.nonce, ALICE.credential[0])
    return replace(command, request=replace(command.request, ticket_signature=signature))


def acknowledge(rig: Rig, peer: Peer, batch: Batch) -> list[object]:
    return outcomes(rig.receive(peer, peer.envelope(DurableAck([(*rig.node.origin, batch.last)]))))


def test_ticket_is_returned_once_the_connected_members_have_it() -> None:
    """The response to `invite` waits for acknowledgements, so the issuer may crash right after it."""
    issuer, batch = issue()
    (created,) = acknowledge(issuer, OTHER, batch)
    assert isinstance(created, TicketCreated)
    assert created.ticket.addresses == (ISSUER.address, OTHER.address)


@pytest.mark.parametrize("known", [b"", bytes(32), grant_key_of(SECRET)], ids=["empty", "zero", "grant key"])
def test_replicated_entry_does_not_redeem_the_ticket(known: bytes) -> None:
    """What a member stores proves nothing, so it cannot return under a new key after its revocation."""
    _, batch = issue()
    assert not any(it in msgspec.msgpack.encode(batch) for it in (SECRET, sha256(SECRET).digest()))
    rig = member_with(batch)
    command = signed_request(rig, known)
    transcript = _transcript(command.nonce, command.request.nonce, ALICE.credential[0], key(5).node_id)
    proof = _proof(known, transcript)
    request = replace(
        command.request, proof=proof, signature=key(5).sign(SIGNATURE_DOMAIN + transcript + proof)
    )
    assert refusal(rig, replace(command, request=request)).startswith("no such ticket")


def test_ticket_of_a_revoked_issuer_is_invalid() -> None:
    """The issuer has seen the secret, so its tickets end with its membership."""
    rig = member_with(issue()[1])
    assert rig.node.queries.tickets
    rig.handle(revoke(revocation(ISSUER)))
    rig.commit()
    assert not rig.node.queries.tickets
    assert refusal(rig, signed_request(rig)) == TICKET_ENDED.message


def test_ticket_in_the_name_of_another_member_is_invalid() -> None:
    """An entry counts only with the signature of the issuer that it names."""
    _, batch = issue()
    (row,) = batch.rows
    signed = msgspec.msgpack.decode(row.value or b"", type=SignedTerms)
    terms = replace(signed.terms, issuer=OTHER.node_id, credential=OTHER.keys.credential)
    value = msgspec.msgpack.encode(replace(signed, terms=terms))
    rig = member_with(replace(batch, rows=[replace(row, value=value)]))
    assert refusal(rig, signed_request(rig)).startswith("no such ticket")


def test_concurrent_uses_at_two_members_admit_one_node() -> None:
    """A member that learns of an earlier use while it waits for acknowledgements withdraws its own."""
    issuer, batch = issue()
    rig = member_with(batch)
    earlier = batch_of(issuer.handle(redeem(issuer, joiner=6)) + issuer.commit())
    rig.now_s += 0.01
    command = signed_request(rig)
    later = batch_of(rig.handle(command) + rig.commit())
    rig.receive(ISSUER, ISSUER.envelope(earlier))
    assert [type(it) for it in acknowledge(rig, ISSUER, later)] == [TicketRedeemed]

    assert refusal(rig, replace(command, is_recheck=True)) == "the ticket is used up"
    assert [row.used_by for row in rig.node.queries.tickets] == [(key(6).node_id,)]


def test_member_that_is_catching_up_does_not_deny_an_unknown_ticket() -> None:
    """The ticket may be among the entries that are still to be fetched, so the joiner is told to retry."""
    rig = Rig().start()
    rig.join(ISSUER)
    assert rig.node.queries.may_have_live_ticket(rig.now)
    assert refusal(rig, signed_request(rig)) == NOT_READY.message


@pytest.mark.parametrize("is_recheck", [False, True])
def test_restarted_issuer_decides_only_after_it_has_caught_up(is_recheck: bool) -> None:
    """Another member may have revoked the ticket, or used it up, while the issuer was down."""
    issuer = Rig(ISSUER.name, disk=issue()[0].disk, run=2, write_gate_s=0.0).start()
    issuer.join(OTHER)
    command = replace(redeem(issuer), is_recheck=is_recheck)
    assert refusal(issuer, command) == NOT_READY.message

    issuer.receive(OTHER, only_chunk(OTHER, 1))
    issuer.commit()
    issuer.handle(command)
    assert [row.uses_left for row in issuer.node.queries.tickets] == [0]


def test_second_attempt_also_waits_for_the_connected_members() -> None:
    """A joiner that reaches one member at two addresses is not admitted before its use is replicated."""
    rig = member_with(issue()[1])
    command = signed_request(rig)
    use = batch_of(rig.handle(command) + rig.commit())
    assert outcomes(rig.handle(command) + rig.commit()) == []
    assert [type(it) for it in acknowledge(rig, ISSUER, use)] == [TicketRedeemed] * 2

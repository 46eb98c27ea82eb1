"""Tests of client tickets in the core: expiry, uses that are not durable yet, and requests of the wrong kind."""

from hashlib import sha256

import pytest
from msgspec.structs import astuple, replace

from peernode.protocol.access.rows import AccessRow, CredentialKind, UserCredential
from peernode.protocol.errors import RequestError
from peernode.protocol.identity.tickets import CLIENT_TICKET_ERROR, ClientJoinRequest
from peernode.protocol.lifecycle.invitations import RedeemTicket
from peernode.protocol.lifecycle.users import ChangeAccess
from peernode.protocol.outcomes import TicketRedeemed

from ..fixtures.messages import ALICE, key
from ..fixtures.node import Rig, outcomes
from ..ticket_requests import CREATE_TICKET, SECRET, TICKET_ID, redeem
from .refusals import refusal


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    rig = Rig().start()
    monkeypatch.setattr(rig.keys, "issue_client", ALICE.issue_client, raising=False)
    return rig


def as_client(rig: Rig, joiner: int = 5) -> RedeemTicket:
    command = redeem(rig, joiner)
    request = ClientJoinRequest(*astuple(command.request))
    return replace(command, request=request)


def add_user_ticket(rig: Rig) -> None:
    ticket = UserCredential(
        CredentialKind.TICKET, TICKET_ID, sha256(SECRET).digest(), rig.now.wall_ms + 1000, 1
    )
    for number, row in enumerate((AccessRow("app"), AccessRow("app", credential=ticket))):
        rig.handle(ChangeAccess("added", bytes([number]) * 16, row))
        rig.commit()


def test_client_stays_listed_after_its_ticket_has_expired(rig: Rig) -> None:
    """The next `invite` deletes the ticket, but the client's id survives that, and a restart."""
    rig.handle(replace(CREATE_TICKET, for_client=True))
    rig.handle(as_client(rig))
    rig.commit()
    rig.now_s += 61
    rig.handle(replace(CREATE_TICKET, ticket_id=bytes(8), for_client=True))
    rig.commit()
    queries = Rig(disk=rig.disk, run=2).start().node.queries
    assert list(map(queries.admitted_clients, queries.tickets)) == [[key(5).node_id], []]


def test_use_of_a_users_ticket_counts_before_it_is_durable(rig: Rig) -> None:
    """Of two clients that ask for the last use during one commit, only the first is admitted, with one row."""
    add_user_ticket(rig)
    effects = [effect for joiner in (5, 5, 6) for effect in rig.handle(as_client(rig, joiner))]
    kinds = [type(it) for it in outcomes(effects + rig.commit())]
    assert (kinds.count(TicketRedeemed), kinds.count(RequestError)) == (2, 1)
    assert len(rig.node.queries.users.rows) == 3


def test_users_ticket_refuses_nodes_and_late_clients(rig: Rig) -> None:
    """None of these attempts counts as a use."""
    add_user_ticket(rig)
    assert refusal(rig, redeem(rig)) == CLIENT_TICKET_ERROR
    rig.now_s += 2
    assert refusal(rig, as_client(rig)) == "the ticket has expired"
    assert [row.uses_left for row in rig.node.queries.tickets] == [1]

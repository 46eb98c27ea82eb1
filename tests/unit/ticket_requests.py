"""Creates and redeems a ticket."""

from peernode.protocol.identity.tickets import JoinChallenge, Ticket, answer_challenge
from peernode.protocol.lifecycle.invitations import CreateTicket, RedeemTicket

from .fixtures.messages import ALICE, ALICE_CHAINS, CLUSTER_KEY, key
from .fixtures.node import Rig

TICKET_ID, SECRET = b"8 bytes.", b"sixteen  bytes.."
CREATE_TICKET = CreateTicket("made", TICKET_ID, SECRET, ttl_ms=60_000, uses=1)


def redeem(rig: Rig, joiner: int = 5) -> RedeemTicket:
    """Return the input with which node number `joiner` redeems the ticket at `rig`."""
    ticket = Ticket(TICKET_ID, SECRET, CLUSTER_KEY.node_id, ())
    rig.keys.credential = ALICE.credential
    challenge = JoinChallenge(1, 1, ALICE_CHAINS.chain, bytes(16))
    request = answer_challenge(ticket, key(joiner), challenge, ALICE.credential[0], bytes(16))
    return RedeemTicket("used", request, bytes(16), ALICE.credential[0])

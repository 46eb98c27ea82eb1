"""Recognizes the frames that may carry credentials, which must stay out of a link's compression window."""

from .access import rows
from .features.sharding.forwarding.messages import Forward
from .lifecycle import client_tickets, node_tickets
from .membership.relays.messages import RelayCallback, RelayOffer
from .wire.envelope import read_header
from .wire.frames import HEADER
from .wiring import build_registry

KEY_PREFIXES = (
    rows.KEY_PREFIX,
    client_tickets.KEY_PREFIX,
    node_tickets.TICKET_PREFIX,
    node_tickets.USE_PREFIX,
)
"""The key prefixes of the rows of users and tickets. Every message that carries a row contains its key verbatim."""
MESSAGE_TYPES = frozenset(
    number
    for number, route in build_registry().routes.items()
    if route.payload in (Forward, RelayOffer, RelayCallback)
)
"""The types of the messages that carry credentials outside rows.

A forwarded request identifies its user's password by the start of the password's hash. The other two types carry a
relay's token.
"""


def may_hold_credentials(frame: bytes) -> bool:
    """Return whether an ENVELOPE frame has one of the `MESSAGE_TYPES`, or a row of a user or a ticket."""
    if len(frame) == HEADER.size:
        return False
    return any(prefix in frame for prefix in KEY_PREFIXES) or (
        read_header(frame[HEADER.size :]).header.type in MESSAGE_TYPES
    )

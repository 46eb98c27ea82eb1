"""The registry of peer message types: their numbers, the versions that introduced them, and how they are delivered.

Each module that defines messages lists them in its `ROUTES`, and wiring.py combines these into one
`MessageRegistry`. Adding a message therefore takes one `MessageRoute` and a handler.
"""

from collections.abc import Iterable
from enum import Enum

import msgspec

from ..errors import DECODE_ERRORS, CloseReason, ProtocolViolation
from ..types import Payload


class MessageStream(Enum):
    """The delivery class of a message type, which determines the meaning of its envelope's `seq`."""

    LINK = "link"  # increases per link, separately for bulk and other messages; the author is the peer itself
    GOSSIP = "gossip"  # contiguous for each (author, run); may be relayed
    RECORD = "record"  # the incarnation: a later one replaces an earlier one; may be relayed


class MessageRoute(msgspec.Struct, frozen=True):
    """The registry entry of one message type. `since` is the version that introduced it, which envelopes state."""

    number: int
    payload: type[Payload]
    stream: MessageStream
    since: int = 1
    bulk: bool = False
    """Whether messages of this type may be dropped when a link's send queue is full."""


class UnknownGossip(Payload, frozen=True):
    """A gossip message of a type from a later protocol version.

    Its signature is verified, and it is relayed unchanged.
    """


GOSSIP_TYPES_FROM = 1000
"""The first message type number reserved for gossip in every version, so that a node can relay types it does not
know.
"""

UNKNOWN_GOSSIP_ROUTE = MessageRoute(GOSSIP_TYPES_FROM - 1, UnknownGossip, MessageStream.GOSSIP)


class MessageRegistry:
    """All types of messages that this version of peernode knows."""

    def __init__(self, routes: Iterable[MessageRoute]) -> None:
        self.routes = {route.number: route for route in routes}
        self._by_payload = {route.payload: route for route in self.routes.values()}
        self._decoders: dict[int, msgspec.msgpack.Decoder[Payload]] = {
            route.number: msgspec.msgpack.Decoder(route.payload)
            for route in (*self.routes.values(), UNKNOWN_GOSSIP_ROUTE)
        }
        assert len(self._by_payload) == len(self.routes)

    def route_of(self, payload: Payload) -> MessageRoute:
        return self._by_payload[type(payload)]

    def find(self, message_type: int, version: int) -> MessageRoute:
        """Return the registry entry of a message type in the negotiated protocol version.

        Raises `ProtocolViolation` (UNKNOWN_TYPE) if that version lacks the type, unless it is a gossip type.
        """
        route = self.routes.get(message_type)
        if message_type >= GOSSIP_TYPES_FROM:
            return route or UNKNOWN_GOSSIP_ROUTE
        if route is None or route.since > version:
            raise ProtocolViolation(
                CloseReason.UNKNOWN_TYPE,
                f"message type {message_type} is not in version {version} of the protocol",
            )
        return route

    def decode(self, route: MessageRoute, raw: msgspec.Raw) -> Payload:
        """Decode a payload and check the bounds of its fields. Raises `ProtocolViolation` (MALFORMED)."""
        try:
            return self._decoders[route.number].decode(raw)
        except DECODE_ERRORS as error:
            raise ProtocolViolation(CloseReason.MALFORMED, f"{route.payload.__name__}: {error}") from None

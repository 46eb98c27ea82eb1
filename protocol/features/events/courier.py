"""Carries the messages about one request between the requester's node and a responder's node.

A message uses the direct or relayed link, which is opened on demand. A *plain* request is one that is gossiped to all
members, and its messages are gossiped too while there is no link. The messages of a request to selected members are
never gossiped, so that they cost the other members nothing. Delivery is best-effort, and the senders repeat what
matters.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Any

from ...core.component import Component, MessageHandler, by_peer
from ...core.turn import Turn
from ...limits import REQUESTS_INCOMING_MAX
from ...links.peer import PeerLink
from ...membership.cluster_view import ClusterView
from ...types import LinkId, NodeId, Payload
from ...wire.envelope import UnverifiedEnvelope
from .messages import (
    Answer,
    LeafOffer,
    LeafPermit,
    LeafResponse,
    OfferStatus,
    Permit,
    PermitRequest,
    RelayedBid,
    RequestOffer,
)

RESEND_S = 5.0
"""The delay before an unanswered message is first repeated.

It can be long, because a link that stays up loses a message only if its send queue is full.
"""
RESEND_BYTES_PER_S = 4096
"""The assumed rate of the slowest link, which delays the repetition of a large message until it can have arrived."""
REDIAL_S = 0.5
"""How often a link to a member is requested again while there is none."""
STALL_HOLD_S = 0.5
"""How long a node withholds permission to start its requests after its process was paused.

The delay lets the node first notice the clients that have disconnected during the pause.
"""


def resend_delay_s(size_bytes: int, sent_count: int) -> float:
    """Return how long to wait for a response to a message that has been sent `sent_count` times before."""
    return (RESEND_S + size_bytes / RESEND_BYTES_PER_S) * (1 << min(sent_count, 8))


class Courier(Component):
    """Sends messages to single members, including this node, and passes received ones to `receivers`."""

    deadline_s = inf

    def __init__(self, me: NodeId, cluster: ClusterView) -> None:
        self._me, self._cluster = me, cluster
        self._links: dict[NodeId, LinkId] = {}
        self._held: list[tuple[NodeId, Payload]] = []
        self.receivers: dict[type[Payload], Callable[[Turn, NodeId, Any], None]] = {}
        """The handler of each type of message. It gets the sender's id."""

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        on_links: tuple[type[Payload], ...] = (RequestOffer, OfferStatus, PermitRequest, Permit, Answer)
        on_links += (LeafOffer, LeafPermit, LeafResponse)
        return {**dict.fromkeys(on_links, by_peer(self.receive)), RelayedBid: self._on_relayed}

    def tick(self, turn: Turn) -> None:
        if turn.now.mono_s >= self.deadline_s:
            held = self._held
            self._held = []
            self.deadline_s = inf
            for node, message in held:
                self.receivers[type(message)](turn, node, message)

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        self._links[link.peer] = link.id

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        if self._links.get(link.peer) == link.id:
            del self._links[link.peer]

    def is_linked(self, node: NodeId) -> bool:
        return node == self._me or node in self._links

    def link_to(self, node: NodeId) -> LinkId | None:
        return self._links.get(node)

    def send(self, turn: Turn, node: NodeId, message: Payload) -> bool:
        """Send a message on the link to a member. If there is no link, request one and return False."""
        if node == self._me:
            self.receive(turn, node, message)
            return True
        self._cluster.demand_link(node, turn.now.mono_s)
        if node in self._links:
            turn.send((self._links[node],), message)
        return node in self._links

    def send_bid(self, turn: Turn, node: NodeId, message: PermitRequest | Permit | Answer) -> bool:
        """Send a message about a bid, and return whether it was sent.

        If no link to `node` is known to work, a message about a plain request is gossiped instead.
        """
        if message.bid.is_selected or node == self._me:
            return self.send(turn, node, message)
        if (link := self._cluster.link_for_reply(node, turn.now.mono_s)) is not None:
            turn.send((link,), message)
        elif self._cluster.is_gone(node) or not self._cluster.links():
            return False
        else:
            turn.send(self._cluster.links(), RelayedBid.of(node, message))
        return True

    def receive(self, turn: Turn, node: NodeId, message: Payload) -> None:
        """Pass a message from `node` to its receiver."""
        content = message.message.content if isinstance(message, LeafResponse) else message
        release_s = self._cluster.resumed_s() + STALL_HOLD_S
        if not isinstance(content, PermitRequest) or turn.now.mono_s >= release_s:
            self.receivers[type(message)](turn, node, message)
        elif len(self._held) < REQUESTS_INCOMING_MAX:
            self._held.append((node, message))
            self.deadline_s = min(self.deadline_s, release_s)

    def _on_relayed(self, turn: Turn, _: PeerLink, envelope: UnverifiedEnvelope, relayed: RelayedBid) -> None:
        message = relayed.permit_request or relayed.permit or relayed.answer
        if relayed.recipient == self._me and message is not None:
            self.receive(turn, envelope.author, message)

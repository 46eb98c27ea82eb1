"""Lets a node learn at once which peers hold its writes, although it has pushed them without asking for an ack."""

from collections.abc import Mapping

from ..core.component import Component, MessageHandler
from ..core.turn import Turn
from ..links.peer import PeerLink
from ..replica.messages import DurableAck
from ..replica.replica import Replica
from ..types import CommitNumber, LinkId, NodeId, Payload
from ..versions import ACK_REQUESTS_SINCE
from ..wire.fields import Head, Heads
from ..wire.registry import MessageRoute, MessageStream
from .peer_vectors import PeerVectors


class AckRequest(Payload, frozen=True):
    """Asks for a `DurableAck` once the receiver holds all writes up to `heads`. It replaces an earlier request."""

    heads: Heads


ROUTES = (MessageRoute(25, AckRequest, MessageStream.LINK, ACK_REQUESTS_SINCE),)


class AckRequests(Component):
    """Sends and answers the requests of the root store."""

    def __init__(self, replica: Replica, links: Mapping[LinkId, PeerLink], peer_heads: PeerVectors) -> None:
        self._head_of = replica.versions.checkpoints.head_of
        self._links = links
        self._peer_heads = peer_heads
        self._requested: dict[LinkId, list[Head]] = {}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        return {AckRequest: self._on_request}

    def ask(self, turn: Turn, heads: list[Head]) -> None:
        """Ask the peers that have not announced all of `heads`."""
        lacking = {
            link
            for node, lineage, head in heads
            for link in self._peer_heads.links_lacking((NodeId(node), lineage), head)
        }
        links = [
            link for link in sorted(lacking) if self._links[link].established.version >= ACK_REQUESTS_SINCE
        ]
        turn.send(links, AckRequest(heads))

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        self._requested.pop(link.id, None)

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._requested:
            self._answer_covered(turn)

    def _on_request(self, turn: Turn, link: PeerLink, _: object, request: AckRequest) -> None:
        self._requested[link.id] = request.heads
        self._answer_covered(turn)

    def _answer_covered(self, turn: Turn) -> None:
        for link, heads in list(self._requested.items()):
            if all(self._head_of((NodeId(node), lineage)) >= head for node, lineage, head in heads):
                del self._requested[link]
                turn.send((link,), DurableAck(heads))

"""The interface of a node's components: handlers for inputs and peer messages, and lifecycle hooks.

A component overrides only the methods that it needs. `ComponentSet` calls them, in the order of wiring.py.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import TYPE_CHECKING, Any

from ..errors import RequestError
from ..types import CommitNumber, LinkId, NodeId, Payload
from .turn import Turn

if TYPE_CHECKING:
    from ..links.peer import PeerLink
    from ..membership.record import Heartbeat
    from ..wire.envelope import UnverifiedEnvelope

InputHandler = Callable[[Turn, Any], None]
"""Handles one type of input: a client request or a notification from the runtime."""
MessageHandler = Callable[[Turn, "PeerLink", "UnverifiedEnvelope", Any], None]
"""Handles one type of peer message, given the link that it arrived on and its envelope.

Raises `ProtocolViolation` if the peer broke the protocol.
"""


class Component:
    """Base class of the core's state machines, each with its own inputs, peer messages and deadline."""

    def input_handlers(self) -> Mapping[type, InputHandler]:
        """Return the handlers for client requests and runtime inputs. Each input type has one component."""
        return {}

    def message_handlers(self) -> Mapping[type[Payload], MessageHandler]:
        """Return the handlers for peer messages. Several components may handle one type, in sequence."""
        return {}

    @property
    def deadline_s(self) -> float:
        """The monotonic time by which `tick` must be called. A subclass may replace this with a plain attribute."""
        return inf

    def tick(self, turn: Turn) -> None:
        """Run timers that are due. This may also be called before the component's own deadline."""

    def on_link_up(self, turn: Turn, link: PeerLink) -> None:
        """Called when a link is established. It is the only link to its peer."""

    def on_link_down(self, turn: Turn, link: PeerLink) -> None:
        """Called when a link has closed. Another link to the same peer may exist."""

    def on_peer_lost(self, turn: Turn, node: NodeId) -> None:
        """Called when no link to a peer remains."""

    def on_heartbeat(self, turn: Turn, link: PeerLink, heartbeat: Heartbeat) -> None:
        """Called for each heartbeat of a peer, which carries its replication progress and a clock sample."""

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        """Called when all rows staged up to `commit_number` are durable."""

    def on_commit_failed(self, turn: Turn, error: RequestError) -> None:
        """Called when the disk is full. All staged rows that were not yet reported durable are lost."""

    def end_turn(self, turn: Turn) -> None:
        """Stage the rows and send the messages that accumulated in this turn. No decisions follow this call."""


def by_link(handler: Callable[[Turn, LinkId, Any], None]) -> MessageHandler:
    """Adapt a handler of (turn, link id, message) to the `MessageHandler` signature."""
    return lambda turn, link, _, message: handler(turn, link.id, message)


def by_peer(handler: Callable[[Turn, NodeId, Any], None]) -> MessageHandler:
    """Adapt a handler of (turn, peer's node id, message) to the `MessageHandler` signature."""
    return lambda turn, link, _, message: handler(turn, link.peer, message)

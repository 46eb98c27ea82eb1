"""The decider's side of forwarding: holds each request until it may run, and sends its response."""

from collections import deque
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from ...core.turn import Turn
from ...limits import FORWARD_BODY_BYTES_MAX, FORWARD_LINK_BYTES_MAX, ROUTED_BYTES_MAX, ROUTED_REQUESTS_MAX
from ...links.peer import PeerLink
from ...types import NodeId
from ..sharding.forwarding.channel import Channel, Channels, unsent_bytes
from ..sharding.forwarding.server import SMALL_RESPONSE_BYTES
from .inputs import ConditionExecuted, ExecuteCondition
from .messages import ConditionRequest, ConditionRequests, ConditionResponse, ConditionResponses, Fate
from .vectors import Vectors

HOLD_S = 1.0
"""How long a request is held before it is rejected. Its node then sends it again, or refuses it."""


class Sender(NamedTuple):
    """A member that has sent requests, and their channel, which is None for this node."""

    node: NodeId
    channel: Channel | None


class ConditionServer:
    """Starts the requests of each member in order.

    `readiness` returns whether this node may decide now, or None if it is not the decider.
    """

    def __init__(self, vectors: Vectors, readiness: Callable[[Turn], bool | None]) -> None:
        self._vectors = vectors
        self._readiness = readiness
        self.channels = Channels(ConditionResponses, ConditionRequest, self._on_channel_end)
        self.own_responses: list[ConditionResponse] = []
        """The responses to requests that entered at this node. The router takes them from here."""
        self.held: dict[Sender, deque[tuple[ConditionRequest, float]]] = {}
        self.running: dict[int, tuple[Sender, int]] = {}
        self._held_count = self._held_bytes = 0
        self._tickets = count(1)

    def on_requests(self, turn: Turn, link: PeerLink, message: ConditionRequests) -> None:
        self.channels.accept(turn, link, message.channel)
        for channel, request in self.channels.receive(turn, link, message):
            self.accept(turn, Sender(link.peer, channel), request)

    def accept(self, turn: Turn, sender: Sender, request: ConditionRequest) -> None:
        """Queue a request for the next `advance`."""
        self.held.setdefault(sender, deque()).append((request, turn.now.mono_s + HOLD_S))
        self._held_count += 1
        self._held_bytes += len(request.body)
        if self._held_count + len(self.running) > ROUTED_REQUESTS_MAX or self._held_bytes > ROUTED_BYTES_MAX:
            self._reject_all(sender)

    def on_executed(self, turn: Turn, executed: ConditionExecuted) -> None:
        if executed.ticket not in self.running:
            return
        sender, number = self.running.pop(executed.ticket)
        room = max(SMALL_RESPONSE_BYTES, FORWARD_BODY_BYTES_MAX - unsent_bytes(sender.channel))
        fate = executed.fate if len(executed.body) <= room else Fate.UNKNOWN
        if fate is Fate.DECIDED:
            heads = self._vectors.seen_beyond(sender.node) if sender.channel else [self._vectors.own_head]
            self._respond(sender, ConditionResponse(number, fate, heads, executed.body))
        else:
            self._respond(sender, ConditionResponse(number, fate))

    def advance(self, turn: Turn) -> None:
        """Start or reject the requests that need not wait any longer."""
        is_ready = self._readiness(turn) if self.held else False
        for sender, queue in list(self.held.items()):
            has_room = unsent_bytes(sender.channel) <= FORWARD_LINK_BYTES_MAX
            while queue and is_ready and has_room and self._vectors.are_durable(queue[0][0].heads):
                request, ticket = self._take(queue), next(self._tickets)
                self.running[ticket] = sender, request.number
                turn.emit(ExecuteCondition(ticket, request.body))
            if not queue or is_ready is None or turn.now.mono_s >= queue[0][1]:
                self._reject_all(sender)
            else:
                turn.flush_now()  # the missing writes may be staged already

    def _on_channel_end(self, turn: Turn, channel: Channel) -> None:
        for sender in [sender for sender in self.held if sender.channel is channel]:
            self._reject_all(sender)

    def _reject_all(self, sender: Sender) -> None:
        queue = self.held.pop(sender)
        while queue:
            self._respond(sender, ConditionResponse(self._take(queue).number, Fate.REJECTED))

    def _take(self, queue: deque[tuple[ConditionRequest, float]]) -> ConditionRequest:
        request, _ = queue.popleft()
        self._held_count -= 1
        self._held_bytes -= len(request.body)
        return request

    def _respond(self, sender: Sender, response: ConditionResponse) -> None:
        if sender.channel is None:
            self.own_responses.append(response)
        else:
            self.channels.send(sender.channel, response)

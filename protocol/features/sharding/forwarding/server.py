"""The serving side of forwarding: holds each request until the local replica may execute it, or rejects it."""

from collections import OrderedDict, deque
from itertools import count
from math import inf
from typing import NamedTuple

from ....core.turn import Turn
from ....limits import (
    FORWARD_BODY_BYTES_MAX,
    FORWARD_LINK_BYTES_MAX,
    FORWARD_WAIT_S,
    ROUTED_BYTES_MAX,
    ROUTED_REQUESTS_MAX,
)
from ....links.peer import PeerLink
from ..replicas.local_replicas import LocalReplicas
from ..replicas.replica import ShardReplica
from .channel import Channel, Channels, unsent_bytes
from .inputs import RequestServed, ServeRequest
from .messages import Disposition, Forward, Forwarded, ForwardedRequest, ForwardedResponse
from .watermarks import has_reached, is_for_predecessor

RECHECK_S = 0.02
WATERMARK_WAIT_S = FORWARD_WAIT_S / 2
"""Leaves the router time to try the other replicas again."""
READS_PER_TURN = 64
"""Reads are started in slices, because the size of their responses is known only afterwards."""
SMALL_RESPONSE_BYTES = 1024

Generation = tuple[Channel | None, int]
"""The channel that requests arrived on, or None if they entered at this node, and their generation number."""


class HeldRequest(NamedTuple):
    """A request that has not been started."""

    request: ForwardedRequest
    ref: object
    arrived_s: float


class RequestServer:
    """Starts the requests of each generation in order, and returns their responses."""

    def __init__(self, local: LocalReplicas) -> None:
        self._local = local
        self.channels = Channels(Forwarded, ForwardedRequest, self._on_channel_end)
        self.own_responses: list[ForwardedResponse] = []
        """The responses to requests that entered at this node. The router takes them from here."""
        self.deadline_s = inf
        self.is_stopping = False
        """Whether the node is about to stop, so that other members should use another replica."""
        self._held: dict[Generation, deque[HeldRequest]] = {}
        self._held_count = self._held_bytes = self._reads_left = 0
        self._running: dict[int, tuple[Generation, int, ShardReplica]] = {}
        self.running_writes: set[int] = set()
        self._rejected: OrderedDict[Generation, None] = OrderedDict()
        self._tickets = count(1)

    def on_forward(self, turn: Turn, link: PeerLink, message: Forward) -> None:
        self.channels.accept(turn, link, message.channel)
        for channel, request in self.channels.receive(turn, link, message):
            self.accept(turn, channel, request)

    def accept(
        self, turn: Turn, channel: Channel | None, request: ForwardedRequest, ref: object = None
    ) -> None:
        """Queue a request for the next `advance`."""
        generation = (channel, request.generation)
        self._held.setdefault(generation, deque()).append(HeldRequest(request, ref, turn.now.mono_s))
        self._held_count += 1
        self._held_bytes += len(request.body)
        is_full = (
            self._held_count + len(self._running) > ROUTED_REQUESTS_MAX or self._held_bytes > ROUTED_BYTES_MAX
        )
        if is_full or generation in self._rejected:
            self._reject(generation, Disposition.NOT_HERE)

    def on_served(self, served: RequestServed) -> None:
        self.running_writes.discard(served.ticket)
        if served.ticket not in self._running:
            return  # the channel has ended
        generation, number, replica = self._running.pop(served.ticket)
        channel, body = generation[0], served.body
        if body is None:
            self._respond(channel, ForwardedResponse(number, Disposition.NOT_HERE, [], b""))
            self._reject(generation, Disposition.NOT_HERE)
            return
        heads = replica.components.key_reader.token_heads
        if len(body) > max(SMALL_RESPONSE_BYTES, FORWARD_BODY_BYTES_MAX - unsent_bytes(channel)):
            self._respond(channel, ForwardedResponse(number, Disposition.RESPONSE_DROPPED, heads, b""))
        else:
            self._respond(channel, ForwardedResponse(number, Disposition.SERVED, heads, body))

    def _on_channel_end(self, turn: Turn, channel: Channel) -> None:
        for generation in [ticket for ticket in self._held if ticket[0] is channel]:
            self._reject(generation, Disposition.NOT_HERE)
        self._running = {
            ticket: running for ticket, running in self._running.items() if running[0][0] is not channel
        }

    def advance(self, turn: Turn) -> None:
        """Start or reject the requests that need not wait any longer, and send the responses of this turn."""
        self._reads_left = READS_PER_TURN
        for generation in list(self._held):
            if self._reads_left:
                self._advance_generation(turn, generation)
        self.deadline_s = turn.now.mono_s + (RECHECK_S if self._reads_left else 0) if self._held else inf
        self.channels.flush(turn)

    def _advance_generation(self, turn: Turn, generation: Generation) -> None:
        queue = self._held[generation] = self._held.pop(generation)  # move it to the back, for fairness
        while queue:
            request, ref, arrived_s = queue[0]
            replica = (
                None if self.is_stopping and generation[0] is not None else self._local.ready(request.shard)
            )
            if (
                replica is None
                or (request.at_primary and not replica.role.is_preferred)
                or is_for_predecessor(replica, request.watermark)
            ):
                self._reject(generation, Disposition.NOT_HERE)
                return
            if request.watermark and not has_reached(replica, request.watermark):
                turn.flush_now()  # the missing writes may be staged already
                if turn.now.mono_s >= arrived_s + WATERMARK_WAIT_S:
                    self._reject(generation, Disposition.BEHIND)
                return
            if self._must_wait(generation[0], request, replica):
                return
            self._take(queue)
            self._reads_left -= not request.is_write
            ticket = next(self._tickets)
            self._running[ticket] = (generation, request.number, replica)
            if request.is_write:
                self.running_writes.add(ticket)
            turn.emit(ServeRequest(ticket, request.shard, request.body, request.at_primary, ref))
        del self._held[generation]

    def _must_wait(self, channel: Channel | None, request: ForwardedRequest, replica: ShardReplica) -> bool:
        """Return whether a takeover, a slow disk or a slow link delays the request."""
        return (
            (request.at_primary and not replica.role.is_acting)
            or (replica.components.replica.is_backlogged if request.is_write else not self._reads_left)
            or unsent_bytes(channel) > FORWARD_LINK_BYTES_MAX
        )

    def _reject(self, generation: Generation, disposition: Disposition) -> None:
        """Reject the rest of a generation, so that no request overtakes one that is sent to another replica."""
        self._rejected[generation] = None
        if len(self._rejected) > ROUTED_REQUESTS_MAX:
            self._rejected.popitem(last=False)
        queue = self._held.pop(generation, None)
        while queue:
            self._respond(generation[0], ForwardedResponse(self._take(queue).number, disposition, [], b""))

    def _take(self, queue: deque[HeldRequest]) -> ForwardedRequest:
        request = queue.popleft().request
        self._held_count -= 1
        self._held_bytes -= len(request.body)
        return request

    def _respond(self, channel: Channel | None, response: ForwardedResponse) -> None:
        if channel is None:
            self.own_responses.append(response)
        else:
            self.channels.send(channel, response)

"""The requesting side of forwarding: sends each conditional request to the decider, or refuses it.

A request is sent again only if it was rejected, because then nothing was done, or if it only reads. It carries what
this node's clients have written or read, and its response waits here for what the decider has written or read. A
client therefore sees its plain and its conditional requests in one order.
"""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import NamedTuple

from ...config import ConditionMode
from ...core.effects import Reply
from ...core.turn import Turn
from ...errors import Outcome, RequestError
from ...limits import (
    DECIDED_WRITES_WAIT_S,
    DECIDER_WAIT_S,
    FORWARD_BODY_BYTES_MAX,
    FORWARD_LINK_BYTES_MAX,
    ROUTED_BYTES_MAX,
    ROUTED_REQUESTS_MAX,
)
from ...links.peer import PeerLink
from ...types import NodeId
from ..sharding.forwarding.channel import Channel, Channels, unsent_bytes
from .candidates import Candidates
from .errors import TOO_LARGE_TO_DECIDE, TOO_MANY_WAITING, undecided
from .inputs import Decide, Decided, DecideHere
from .messages import ConditionRequest, ConditionRequests, ConditionResponse, ConditionResponses, Fate
from .server import ConditionServer, Sender
from .vectors import Vectors
from .views import Views

RETRY_S = 0.05


class Pending(NamedTuple):
    """A request that has no response yet. Requests are sent in the order of their numbers."""

    number: int
    request: Decide
    arrived_s: float


class Answered(NamedTuple):
    """A request whose response waits until this node has the decider's writes."""

    request: Decide
    response: ConditionResponse
    decider: NodeId
    until_s: float


class ConditionRouter:
    """Routes the requests of this node's clients. `refusal` explains why no member decides them."""

    def __init__(
        self,
        views: Views,
        candidates: Candidates,
        vectors: Vectors,
        server: ConditionServer,
        refusal: Callable[[float], RequestError],
        label_of: Callable[[NodeId], str],
    ) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self._server = server
        self._refusal, self._label_of = refusal, label_of
        self.channels = Channels(ConditionRequests, ConditionResponse, self._on_channel_end)
        self.missing_since_s = inf
        """Since when no member has been able to decide for this node."""
        self.retry_s = 0.0
        self._queue: list[Pending] = []
        self._in_flight: dict[int, Pending] = {}
        self._target = Sender(candidates.node, None)
        """The member that has all requests in flight, and the channel to it."""
        self._answered: deque[Answered] = deque()
        self._numbers = count(1)
        self.count = self._bytes = 0

    def submit(self, turn: Turn, request: Decide) -> None:
        self.count += 1
        self._bytes += len(request.body)
        if len(request.body) > FORWARD_BODY_BYTES_MAX:
            self._finish(turn, request, TOO_LARGE_TO_DECIDE)
        elif self.count > ROUTED_REQUESTS_MAX or self._bytes > ROUTED_BYTES_MAX:
            self._finish(turn, request, TOO_MANY_WAITING)
        else:
            heappush(self._queue, Pending(next(self._numbers), request, turn.now.mono_s))

    def on_responses(self, turn: Turn, link: PeerLink, message: ConditionResponses) -> None:
        for channel, response in self.channels.receive(turn, link, message):
            self.on_response(turn, channel, response)

    def on_response(self, turn: Turn, channel: Channel | None, response: ConditionResponse) -> None:
        if (
            channel is not self._target.channel
            or (pending := self._in_flight.pop(response.number, None)) is None
        ):
            return  # the request was abandoned while the decider was silent
        if response.fate is Fate.DECIDED and response.heads:
            until_s = turn.now.mono_s + DECIDED_WRITES_WAIT_S
            self._answered.append(Answered(pending.request, response, self._target.node, until_s))
        elif response.fate is Fate.REJECTED or not pending.request.is_write:
            heappush(self._queue, pending)
            self.retry_s = turn.now.mono_s + RETRY_S
        else:
            error = undecided(self._label_of(self._target.node), "could not confirm its decision")
            self._finish(turn, pending.request, error)

    def advance(self, turn: Turn, is_bypassed: bool) -> None:
        """Release the responses whose writes have arrived, and send or refuse the requests that wait."""
        now_s = turn.now.mono_s
        self._release_answered(turn)
        if self._in_flight and self._has_lost_target(now_s):
            self._abandon(turn)
        while self._queue and (
            is_bypassed or now_s >= min(self._queue[0].arrived_s, self.missing_since_s) + DECIDER_WAIT_S
        ):
            request = heappop(self._queue).request
            is_strict = request.mode is ConditionMode.STRICT and not is_bypassed
            self._finish(turn, request, self._refusal(now_s) if is_strict else DecideHere())
        if self._queue and now_s >= self.retry_s and (target := self._find_target(now_s)) is not None:
            self._send_queued(turn, target)

    def _find_target(self, now_s: float) -> Sender | None:
        view = self._views.current
        if view is None:
            return None
        node = view.decider.node
        if node == self._candidates.node:
            return Sender(node, None)
        if self._candidates.has_left(node) or self._candidates.live_link(node, now_s) is None:
            return None
        channel = self.channels.open(node)
        return Sender(node, channel) if channel is not None and not channel.is_resuming else None

    def _send_queued(self, turn: Turn, target: Sender) -> None:
        if self._in_flight and target != self._target:
            return
        self._target, channel = target, target.channel
        heads = self._vectors.lacked_by(target.node, self._vectors.whole()) if channel is not None else []
        while self._queue and unsent_bytes(channel) < FORWARD_LINK_BYTES_MAX:
            pending = heappop(self._queue)
            self._in_flight[pending.number] = pending
            record = ConditionRequest(pending.number, heads, pending.request.body)
            if channel is None:
                self._server.accept(turn, target, record)
            else:
                self.channels.send(channel, record)

    def _release_answered(self, turn: Turn) -> None:
        while self._answered:
            request, response, decider, until_s = self._answered[0]
            outcome: Outcome = Decided(response.body, response.heads[0])
            if decider != self._candidates.node and not self._vectors.are_durable(response.heads):
                if turn.now.mono_s < until_s:
                    turn.flush_now()
                    return
                outcome = undecided(
                    self._label_of(decider), "has answered, but its writes have not arrived here"
                )
            self._answered.popleft()
            self._finish(turn, request, outcome)

    def _has_lost_target(self, now_s: float) -> bool:
        """Return whether the member with the requests in flight is silent, and is replaced or overdue."""
        node, view = self._target.node, self._views.current
        if self._target.channel is None or self._candidates.live_link(node, now_s) is not None:
            return False
        return view is None or view.decider.node != node or now_s >= self.missing_since_s + DECIDER_WAIT_S

    def _on_channel_end(self, turn: Turn, channel: Channel) -> None:
        if channel is self._target.channel:
            self._abandon(turn)

    def _abandon(self, turn: Turn) -> None:
        abandoned, self._in_flight = self._in_flight, {}
        if abandoned and self._target.channel is not None:
            self._target.channel.forbid_repetition()
        for pending in abandoned.values():
            if pending.request.is_write:
                self._finish(
                    turn, pending.request, undecided(self._label_of(self._target.node), "stopped responding")
                )
            else:
                heappush(self._queue, pending._replace(number=next(self._numbers), arrived_s=turn.now.mono_s))

    def _finish(self, turn: Turn, request: Decide, outcome: Outcome) -> None:
        self.count -= 1
        self._bytes -= len(request.body)
        turn.emit(Reply(request.ref, outcome))

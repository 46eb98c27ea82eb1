"""Gives responders permission (a *permit*) to start a request, so that none starts it after its end, or twice.

A deadline in the request could not prevent a late start, because the responder's clock may be wrong. So the responder
asks for a permit just before it starts, and only the run of the node that holds the open request gives one. As with a
lease (Gray and Cheriton, 1989), the permit is a duration, which the responder counts from the moment at which it
asked. It thus expires before the request's timeout, however long the messages took.

A member's node may hand a request to its responders more than once, for example after a restart. Each time is a
*delivery*, and only the delivery that asks first gets permits. A responder that has not started may ask again under
the same `Bid`, and gets the same permit with a new duration, so a lost message loses nothing. The responder itself
uses each bid once.

After a stall of its process, the requester's node gives no permit for 0.5 s, so that it first notices the clients
that have left. Diagnostic reports and the status requests to `files` and `sql` commands only read, and need no
permit.
"""

from collections.abc import Callable

import msgspec

from ...core.turn import Turn
from ...limits import CLOCK_RATE_RATIO_MAX, PERMIT_MS_MAX
from ...types import NodeId
from .courier import Courier
from .messages import Answer, Bid, Permit, PermitRequest


class OpenRequest(msgspec.Struct):
    """The permits of one request."""

    topic: str
    ends_s: float
    on_answer: Callable[[Turn, NodeId, Answer], None]
    """Called once for each bid that is answered."""
    may_start: Callable[[Turn, NodeId, PermitRequest], bool]
    """A check whether a member may still start the request, which runs each time before it is permitted to."""
    admitted: set[NodeId] | None = None
    """The members that may get a permit, or None for all."""
    holders: dict[NodeId, Bid] = {}
    """The members that have got a permit, each with its first bid."""
    answered: set[tuple[NodeId, int]] = set()

    def admits(self, node: NodeId, bid: Bid) -> bool:
        """Return whether a bid may get a permit and be answered."""
        first = self.holders.get(node, bid)
        return (
            (self.admitted is None or node in self.admitted)
            and (bid.topic, bid.delivery, bid.count) == (self.topic, first.delivery, first.count)
            and bid.index < bid.count
            and (node, bid.index) not in self.answered
        )


class PermitIssuer:
    """Issues the permits of this node's open requests, and receives their answers. `run` is this node's run."""

    def __init__(self, run: int, courier: Courier) -> None:
        self._run, self._courier = run, courier
        self.plain: dict[int, OpenRequest] = {}
        """The open requests that were gossiped to all members, by event number, oldest first.

        A request that is removed from here gets no more permits.
        """
        self.selected: dict[int, OpenRequest] = {}
        """The open requests to selected members, by request number. They are numbered separately from events."""
        courier.receivers |= {PermitRequest: self._respond, Answer: self._respond}

    def decide(self, turn: Turn, node: NodeId, message: PermitRequest | Answer) -> Permit:
        """Handle a message from a member or a leaf, and return the response."""
        if isinstance(message, Answer):
            return self._on_answer(turn, node, message)
        return self._on_permit_request(turn, node, message)

    def _respond(self, turn: Turn, node: NodeId, message: PermitRequest | Answer) -> None:
        self._courier.send_bid(turn, node, self.decide(turn, node, message))

    def _on_permit_request(self, turn: Turn, node: NodeId, asked: PermitRequest) -> Permit:
        request, valid_ms = self._find(node, asked.bid), 0
        if request is not None and not request.may_start(turn, node, asked):
            request = None
        if request is not None and (valid_ms := self._valid_ms(turn, request)):
            request.holders.setdefault(node, asked.bid)
        open_from = next(iter(self.plain), asked.bid.seq + 1) if asked.bid.run == self._run else 0
        return Permit(asked.bid, asked.attempt, valid_ms, 0 if asked.bid.is_selected else open_from)

    def _valid_ms(self, turn: Turn, request: OpenRequest) -> int:
        left_s = (
            request.ends_s - turn.now.mono_s
        ) / CLOCK_RATE_RATIO_MAX  # the responder's clock may be slower
        return max(0, min(PERMIT_MS_MAX, int(1000 * left_s)))

    def _on_answer(self, turn: Turn, node: NodeId, answer: Answer) -> Permit:
        if (request := self._find(node, answer.bid)) is not None:
            request.holders.setdefault(node, answer.bid)
            request.answered.add((node, answer.bid.index))
            request.on_answer(turn, node, answer)
        return Permit(answer.bid, 0, 0, 0)

    def _find(self, node: NodeId, bid: Bid) -> OpenRequest | None:
        request = (self.selected if bid.is_selected else self.plain).get(bid.seq)
        return request if request and bid.run == self._run and request.admits(node, bid) else None

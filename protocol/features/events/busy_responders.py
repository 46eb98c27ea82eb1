"""Tracks how long each local responder has been busy, and whether a request has timed out while waiting for it.

A responder is a client that replies to requests. It asks for permission to start a request as soon as it is free and
has one. It therefore counts as busy from the moment at which it gets that permission or a request until its next
message.
"""

from collections.abc import Iterator
from math import inf

import msgspec

from .messages import Bid

WAITING_KEPT_MAX = 16
"""The most waiting requests that are tracked for one responder. One timeout is enough to report a missed request."""


class Activity(msgspec.Struct):
    """Records since when one responder has been busy, and which requests are waiting for it.

    `waiting` has the deadline of each request that the responder has not yet taken.
    """

    busy_since_s: float = inf
    is_asking: bool = False
    waiting: dict[Bid, float] = {}


class BusyResponders:
    """Tracks how long each local responder has been busy, and which requests it has missed meanwhile."""

    def __init__(self) -> None:
        self._activities: dict[object, Activity] = {}

    def busy_ms(self, responder: object, now_s: float) -> int:
        """Return for how long a responder has been busy, or 0."""
        return int(1000 * max(0.0, now_s - self._activities.get(responder, Activity()).busy_since_s))

    def missed(self, now_s: float) -> Iterator[tuple[str, float]]:
        """Yield, for each busy responder that has missed a request, its topic and since when it has been busy."""
        for activity in self._activities.values():
            ended = (
                bid for bid, ends_s in activity.waiting.items() if activity.busy_since_s <= ends_s <= now_s
            )
            if (bid := next(ended, None)) is not None:
                yield bid.topic, activity.busy_since_s

    def on_delivered(self, responder: object, bid: Bid, now_s: float, ends_s: float) -> None:
        activity = self._activities.setdefault(responder, Activity())
        if len(activity.waiting) < WAITING_KEPT_MAX:
            activity.waiting[bid] = ends_s
        if not activity.is_asking:
            activity.busy_since_s = min(activity.busy_since_s, now_s)

    def on_message(self, responder: object, bid: Bid, now_s: float, *, is_asking: bool) -> None:
        """Record that a responder has asked for permission to start a request, or has answered one."""
        earlier = self._activities.get(responder, Activity()).waiting
        waiting = {
            earlier_bid: ends_s
            for earlier_bid, ends_s in earlier.items()
            if earlier_bid != bid and ends_s > now_s
        }
        self._activities[responder] = Activity(inf, is_asking, waiting)

    def on_decision(self, responder: object, now_s: float, *, is_granted: bool) -> None:
        if (activity := self._activities.get(responder)) is not None:
            activity.is_asking = False
            if is_granted:
                activity.busy_since_s = min(activity.busy_since_s, now_s)

    def forget(self, responder: object) -> None:
        self._activities.pop(responder, None)

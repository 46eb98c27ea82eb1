"""The order in which waiting clients may try to take a lock. It decides only who tries; the commit decides who holds.

Each waiter has a *ticket*, its time of arrival. A node queues its own waiters, and announces the ticket of the
first one to its peers (protocol/commit/lock_waiters.py). A waiter has its turn when no earlier ticket is known and
the local replica shows the lock as free.

A waiting request is never granted. It is refused when the waiter has its turn, and the client asks again with its
ticket. So the lease counts from the request that won it, and a client that has died or given up is not granted a lock
that it would never release. It merely loses its place, because it does not ask again.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf

import trio

from peernode.protocol.commit.lock_waiters import AnnounceWaiter, FirstWaiter, WaiterAnnounced
from peernode.protocol.types import NodeId

from ...api.api import Api, FeatureState
from .limits import ANNOUNCEMENT_LIFE_S, LOCK_WAITERS_MAX, LOCKS_WATCHED_MAX, PLACE_KEPT_S

QUEUES = FeatureState(lambda api: LockQueues(api))


@dataclass
class Place:
    """One client's place in the queue of a lock."""

    name: bytes
    ticket: int
    time_until_free_s: Callable[[], float] | None = None
    """While a request waits: a function that estimates how long the lock stays held."""
    is_away: bool = False
    """Whether the last request was refused, and the client has yet to ask again."""
    wakeup: trio.Event = field(default_factory=trio.Event)
    """Ends the wait of a request, or the absence of its client."""


@dataclass
class Queue:
    """This node's waiters for one lock, by ticket, in the order of their arrival."""

    places: OrderedDict[int, Place] = field(default_factory=OrderedDict)
    has_changed: trio.Event | None = None
    """None until a request waits. An uncontended lock needs neither a task nor an announcement."""

    @property
    def first(self) -> Place:
        return next(iter(self.places.values()))


class LockQueues:
    """The queues of all locks for which clients of this node wait, and the first waiters of other nodes."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._queues: dict[bytes, Queue] = {}
        self._announced: OrderedDict[bytes, dict[NodeId, tuple[int, float]]] = OrderedDict()
        """For each lock and peer, the ticket of the first waiter, and the time until which it counts."""
        self._last_ticket = 0
        self._place_count = 0

    def enter(self, name: bytes, ticket: int | None) -> Place | None:
        """Return the place that was kept for `ticket`, or else a new one, or None if too many clients wait."""
        place = self._queues[name].places.get(ticket or 0) if name in self._queues else None
        if place is not None and place.is_away:
            place.is_away = False
            place.wakeup.set()
            return place
        if self._place_count >= LOCK_WAITERS_MAX:
            return None
        self._place_count += 1
        self._last_ticket = max(self._last_ticket + 1, 1000 * self._api.node.time_ms(self._api.now()))
        place = Place(name, self._last_ticket)
        self._queues.setdefault(name, Queue()).places[place.ticket] = place
        return place

    def leave(self, place: Place) -> None:
        queue = self._queues[place.name]
        del queue.places[place.ticket]
        self._place_count -= 1
        self.review(place.name)
        if not queue.places and queue.has_changed is None:
            del self._queues[place.name]

    def has_waiters(self, name: bytes) -> bool:
        """Return whether a client of this node or of a peer is queued for a lock."""
        announced = self._announced.get(name, {}).values()
        is_queued = name in self._queues and bool(self._queues[name].places)
        return is_queued or any(until_s > trio.current_time() for _, until_s in announced)

    def is_first(self, place: Place) -> bool:
        return self._queues[place.name].first is place and self._time_until_first_s(place) <= 0

    def wait(
        self, place: Place, until_s: float, time_until_free_s: Callable[[], float], refuse: Callable[[], None]
    ) -> None:
        """Call `refuse` at the waiter's turn or at `until_s`, and then keep its place for a moment."""

        async def run() -> None:
            with trio.move_on_at(until_s):
                await place.wakeup.wait()
            place.time_until_free_s = None
            place.is_away = True
            has_returned = place.wakeup = trio.Event()
            refuse()
            self._api.runtime.flush_clients()
            with trio.move_on_after(PLACE_KEPT_S):
                await has_returned.wait()
            if not has_returned.is_set():
                self.leave(place)

        place.time_until_free_s, place.wakeup = time_until_free_s, trio.Event()
        self._api.runtime.start_task(run)
        if (queue := self._queues[place.name]).has_changed is None:
            queue.has_changed = trio.Event()
            self._api.runtime.start_task(partial(self._serve, place.name, queue))
        elif queue.first is place:
            self.review(place.name)

    def review(self, name: bytes) -> None:
        """Find out soon whether a waiter has its turn, because a lock or its queue has changed."""
        if (queue := self._queues.get(name)) is not None and queue.has_changed is not None:
            queue.has_changed.set()

    def on_announced(self, announced: WaiterAnnounced) -> None:
        name, ticket = announced.waiter.name, announced.waiter.ticket
        self._last_ticket = max(self._last_ticket, ticket)  # so a slow clock lets no waiter jump the queue
        waiters = self._announced.pop(name, {})
        waiters.pop(announced.node, None)
        if ticket:
            waiters[announced.node] = ticket, trio.current_time() + ANNOUNCEMENT_LIFE_S
        if waiters:
            self._announced[name] = waiters
        if len(self._announced) > LOCKS_WATCHED_MAX:
            self._announced.popitem(last=False)
        self.review(name)

    async def _serve(self, name: bytes, queue: Queue) -> None:
        """Announce the first waiter of a queue, and wake it at its turn, until the queue is empty."""
        announced, repeat_s = 0, 0.0
        while True:
            queue.has_changed, now_s = trio.Event(), trio.current_time()
            ticket = queue.first.ticket if queue.places else 0
            if not ticket:
                del self._queues[name]
            if ticket != announced or now_s >= repeat_s:
                announced, repeat_s = ticket, now_s + ANNOUNCEMENT_LIFE_S / 2
                self._api.dispatch(AnnounceWaiter(FirstWaiter(name, ticket)))
            if not ticket:
                return
            with trio.move_on_at(min(repeat_s, now_s + self._wake_if_due(queue))):
                await queue.has_changed.wait()

    def _wake_if_due(self, queue: Queue) -> float:
        """Wake the first waiter if it has its turn. Return the seconds until time alone can give it its turn."""
        if not queue.places or (place := queue.first).time_until_free_s is None:
            return inf
        if (delay_s := self._time_until_first_s(place)) > 0 or (delay_s := place.time_until_free_s()) > 0:
            return max(delay_s, 0.001)  # a shorter delay can vanish when it is added to the time
        place.wakeup.set()
        return inf

    def _time_until_first_s(self, place: Place) -> float:
        """Return how long the earlier waiters of other nodes still count."""
        own = place.ticket, self._api.node.node_id
        waiters = self._announced.get(place.name, {}).items()
        until_s = max((until_s for node, (ticket, until_s) in waiters if (ticket, node) < own), default=-inf)
        return until_s - trio.current_time()

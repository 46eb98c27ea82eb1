"""Has the backup confirm each decision: that it has the decider's writes on disk, and has not taken over.

The successor therefore has every decision that a client was told of, and a decider that has been replaced gets no
further confirmation. Neither depends on clocks.

A replaced decider may still have written what it could not confirm. So that such a write never outranks a later
decision, the decider uses only timestamps up to a *limit* that the backup has stored. A successor starts above it.
A write over a future entry must exceed the limit, so there a successor uses a larger step (see `View.lead`).
"""

from collections import deque
from collections.abc import Callable
from itertools import count
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ...clock import COUNTER_BITS
from ...core.turn import Turn
from ...hybrid_clock import HybridClock
from ...limits import DECIDER_WAIT_S
from ...links.peer import PeerLink
from ...types import Instant, LinkId, NodeId
from .candidates import Candidates
from .messages import ConfirmView, View, ViewConfirmed
from .vectors import Vectors
from .views import Views

UNANSWERED_S = 1.5
"""How long a member may leave a `ConfirmView` unanswered, beyond the round trip, before it is passed over."""
LIMIT_AHEAD_MS = 1000
"""How far beyond its clock and the round trip the decider sets the limit. It asks again when half of that is left."""
TURN_MARGIN_MS = 10
"""More timestamps than the writes of one turn can use up."""
HELD_MAX = 64

OnConfirmed = Callable[[bool], None]
"""Called with whether a decision was confirmed. If not, it may or may not last."""


class Unanswered(NamedTuple):
    """A `ConfirmView` that the decider has sent."""

    number: int
    limit: int
    lineage: int
    sent_s: float


class Unconfirmed(NamedTuple):
    """A decision that waits for the answer to the `ConfirmView` with this number."""

    number: int
    until_s: float
    on_confirmed: OnConfirmed


class Confirmations:
    """The decider's side. All decisions of one turn share a `ConfirmView`."""

    def __init__(self, views: Views, candidates: Candidates, vectors: Vectors, clock: HybridClock) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self._clock = clock
        self.numbers = count(1)
        self._next_number = next(self.numbers)
        self._unanswered: deque[Unanswered] = deque()
        self._unconfirmed: deque[Unconfirmed] = deque()
        self._limit = self._wanted_limit = 0
        self._synced_lineage: int | None = None
        """The lineage of this node's writes when the backup confirmed its whole version vector, if it has."""
        self.is_due = True
        """Whether a `ConfirmView` must be sent, provided that this node is a decider with a backup."""

    @property
    def deadline_s(self) -> float:
        return self._unconfirmed[0].until_s if self._unconfirmed else inf

    @property
    def unanswered_since_s(self) -> float:
        return self._unanswered[0].sent_s if self._unanswered else inf

    def allows_decision(self, now: Instant) -> bool:
        """Return whether the timestamps of a decision that is made now would be within the limit."""
        return self._timestamp_after(now, TURN_MARGIN_MS) <= self._limit

    def raise_limit(self, now: Instant) -> None:
        """Ask for a higher limit, unless one that allows a decision is on its way."""
        self.is_due |= self._timestamp_after(now, TURN_MARGIN_MS) > self._wanted_limit

    def confirm(self, turn: Turn, on_confirmed: OnConfirmed) -> None:
        """Call `on_confirmed` once the decisions so far are safe, or if that cannot be established in time."""
        view = self._views.current
        if view is None or view.decider != self._candidates.me:
            on_confirmed(False)
        elif view.backup is None:
            on_confirmed(True)
        else:
            until_s = turn.now.mono_s + DECIDER_WAIT_S
            self._unconfirmed.append(Unconfirmed(self._next_number, until_s, on_confirmed))
            self.is_due = True

    def on_view_changed(self, turn: Turn) -> None:
        """Start over with the new backup, if any. A decider that has dropped its backup needs no confirmation."""
        waiting, self._unconfirmed = self._unconfirmed, deque()
        self._unanswered.clear()
        self._next_number = next(self.numbers)
        self._limit = 0
        self._wanted_limit = 0
        self._synced_lineage = None
        self.is_due = True
        for decision in waiting:
            self.confirm(turn, decision.on_confirmed)

    def on_link_up(self) -> None:
        self.is_due |= bool(self._unanswered)

    def on_confirmed(self, sender: NodeId, confirmed: ViewConfirmed) -> None:
        view = self._views.current
        if view is None or view.backup is None or view.backup.node != sender:
            return
        while self._unanswered and self._unanswered[0].number <= confirmed.number:
            _, self._limit, self._synced_lineage, _ = self._unanswered.popleft()
        while self._unconfirmed and self._unconfirmed[0].number <= confirmed.number:
            self._unconfirmed.popleft().on_confirmed(True)

    def advance(self, turn: Turn) -> None:
        """Give up on the decisions that have waited too long, and send the `ConfirmView` that is due."""
        while turn.now.mono_s >= self.deadline_s:
            self._unconfirmed.popleft().on_confirmed(False)
        view = self._views.current
        is_due = self.is_due
        self.is_due = False
        if is_due and view is not None and view.backup is not None and view.decider == self._candidates.me:
            self._ask(turn, view, view.backup.node)

    def _ask(self, turn: Turn, view: View, backup: NodeId) -> None:
        transit_ms = round(1000 * self._candidates.round_trip_s(backup))
        if self._timestamp_after(turn.now, transit_ms + LIMIT_AHEAD_MS // 2) > self._wanted_limit:
            self._wanted_limit = self._timestamp_after(turn.now, transit_ms + LIMIT_AHEAD_MS)
        own = self._vectors.own_head
        heads = [own] if own[1] == self._synced_lineage else self._vectors.whole()
        request = ConfirmView(view, self._next_number, heads, self._wanted_limit)
        if len(self._unanswered) == HELD_MAX:
            self._unanswered.pop()
        self._unanswered.append(Unanswered(request.number, request.limit, own[1], turn.now.mono_s))
        self._next_number = next(self.numbers)
        self._candidates.send(turn, (backup,), request)

    def _timestamp_after(self, now: Instant, delay_ms: int) -> int:
        return max(self._clock.last, self._clock.time.time_ms(now) << COUNTER_BITS) + (
            delay_ms << COUNTER_BITS
        )


class Confirmer:
    """The side of the backup, and of a member that the decider considers for a role."""

    def __init__(self, views: Views, candidates: Candidates, vectors: Vectors) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self.held: list[tuple[LinkId, ConfirmView]] = []
        """The requests whose writes have not arrived yet, oldest first."""

    def on_request(self, turn: Turn, link: PeerLink, request: ConfirmView) -> None:
        self._views.learn(turn, request.view, link.id)
        if request.view != self._views.current:
            self._views.announce(turn, [link])
        elif link.peer == request.view.decider.node:
            self.held = [*self.held[: HELD_MAX - 1], (link.id, request)]
            turn.flush_now()

    def advance(self, turn: Turn) -> None:
        """Answer the last request whose writes are durable."""
        views, candidates = self._views, self._candidates
        self.held = [held for held in self.held if held[1].view == views.current]
        if views.is_replacing or not candidates.has_all_promises:
            return
        for index in reversed(range(len(self.held))):
            link, request = self.held[index]
            if self._vectors.are_durable(request.heads):
                del self.held[: index + 1]
                self._answer(turn, link, request)
                return

    def _answer(self, turn: Turn, link: LinkId, request: ConfirmView) -> None:
        promises = self._views.promises
        if request.view.backup == self._candidates.me:
            self._views.save(turn, replace(promises, limit=max(promises.limit, request.limit)))
        elif request.view.backup is not None or self._candidates.is_stopping:
            return
        self._views.answer(turn, link, ViewConfirmed(request.number))

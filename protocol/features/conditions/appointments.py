"""The changes that a decider without a backup makes alone: it appoints a backup, or hands its role over.

No member can take over from such a decider, so it needs no consent. It only *probes* the members first, with a
`ConfirmView`, so that it names none that is stopping, stuck or behind.

To hand over, it probes the successor, stops deciding, lets the running requests finish, and probes again. The
successor then has every decision. The new view is the decider's resignation, and so outlasts a crash.
"""

from collections.abc import Callable
from math import inf

import msgspec

from ...core.turn import Turn
from ...keyspaces.voter_identity import VoterId
from ...membership.table import Member
from ...types import NodeId
from .candidates import Candidates, is_last_resort
from .confirmations import UNANSWERED_S, Confirmations
from .messages import ConfirmView, View, ViewConfirmed
from .vectors import Vectors
from .views import Views

PASSED_OVER_S = 2.0
"""How long a member that has not answered a probe is considered for no role."""


class Probe(msgspec.Struct, eq=False):
    """A view that takes effect once the members in `awaited` have answered the `ConfirmView` with this number."""

    view: View
    number: int
    awaited: set[NodeId]
    until_s: float


class Appointments:
    """Chooses and probes the members of the next view. `is_idle` returns whether no request is being executed."""

    def __init__(
        self,
        views: Views,
        candidates: Candidates,
        vectors: Vectors,
        confirmations: Confirmations,
        is_idle: Callable[[Turn], bool],
    ) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self._numbers, self._is_idle = confirmations.numbers, is_idle
        self._probe: Probe | None = None
        self._is_last_probe = False
        self._passed_over_until_s: dict[NodeId, float] = {}
        self.is_resigning = False
        """Whether this node has stopped deciding, because a successor has agreed to take its role."""

    @property
    def is_busy(self) -> bool:
        return self._probe is not None

    @property
    def deadline_s(self) -> float:
        return inf if self._probe is None or self._views.is_replacing else self._probe.until_s

    def reset(self) -> None:
        self._probe = None
        self.is_resigning = False
        self._is_last_probe = False

    def on_link_up(self, node: NodeId) -> None:
        self._passed_over_until_s.pop(node, None)

    def on_confirmed(self, sender: NodeId, confirmed: ViewConfirmed) -> None:
        if self._probe is not None and self._probe.number == confirmed.number:
            self._probe.awaited.discard(sender)

    def review(self, turn: Turn, view: View) -> None:
        """Take the next step towards a better view than `view`, in which this node decides alone."""
        now_s, probe = turn.now.mono_s, self._probe
        if self._views.is_replacing:
            return
        if probe is not None and self._has_failed(probe, now_s):
            self._passed_over_until_s |= dict.fromkeys(probe.awaited, now_s + PASSED_OVER_S)
            self.reset()
        if self._probe is None:
            if self._views.may_replace(now_s) and (planned := self._plan(view, now_s)) is not None:
                self._send_probe(turn, view, planned)
        elif not self._probe.awaited:
            self._advance(turn, view, self._probe.view)

    def _has_failed(self, probe: Probe, now_s: float) -> bool:
        is_unwanted = self._candidates.is_stopping and probe.view.backup is not None
        has_lost_link = any(self._candidates.live_link(node, now_s) is None for node in probe.awaited)
        if is_unwanted:
            probe.awaited.clear()
        return is_unwanted or has_lost_link or now_s >= probe.until_s

    def _advance(self, turn: Turn, view: View, planned: View) -> None:
        if planned.decider == view.decider or self._is_last_probe:
            self._views.replace(turn, planned)
            return
        self.is_resigning = True
        if self._is_idle(turn):
            self._is_last_probe = True
            self._send_probe(turn, view, planned)

    def _plan(self, view: View, now_s: float) -> View | None:
        """Return the view that should follow, or None if the members at hand allow no better one."""
        candidates = self._candidates
        self._passed_over_until_s = {
            node: at_s for node, at_s in self._passed_over_until_s.items() if now_s < at_s
        }
        members = [
            member for member in candidates.nearest(now_s) if member.node not in self._passed_over_until_s
        ]
        stores = [member for member in members if not member.record.witness]
        if not stores:
            return None
        first, own = stores[0], candidates.own_record
        advantage = is_last_resort(own) - is_last_resort(first.record)
        if advantage > 0 or (advantage == 0 and (candidates.is_stopping or own.cannot_store)):
            return view.followed_by(holder_of(first))
        # A new member's record does not say yet that it is behind NAT, so this node must have dialed it.
        suitable = [member for member in members if member.is_dialable and not is_last_resort(member.record)]
        backup = next((member for member in suitable if not member.record.witness), None)
        arbiter = next((member for member in suitable if member is not backup), None)
        if backup is None or arbiter is None or candidates.is_stopping:
            return None
        return view.followed_by(view.decider, holder_of(backup), holder_of(arbiter))

    def _send_probe(self, turn: Turn, view: View, planned: View) -> None:
        number, holder = next(self._numbers), (planned.backup or planned.decider).node
        arbiters = [planned.arbiter.node] if planned.arbiter is not None else []
        until_s = turn.now.mono_s + UNANSWERED_S + self._candidates.round_trip_s(holder)
        self._probe = Probe(planned, number, {holder, *arbiters}, until_s)
        turn.flush_now()
        self._candidates.send(turn, (holder,), ConfirmView(view, number, self._vectors.whole()))
        self._candidates.send(turn, arbiters, ConfirmView(view, number, []))


def holder_of(member: Member) -> VoterId:
    return VoterId(member.node, member.record.store_id)

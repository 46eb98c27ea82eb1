"""Finds a decider when no view names one that can return: in a new or upgraded cluster, or after a removal.

A node that was the only member keeps deciding when others join. Otherwise every node derives one *favourite* from
its member list. The favourite asks all members that could decide, and wins once all have consented and it has their
writes. A node that consents ends its own campaign, so of two nodes that know each other, at most one wins.
"""

from collections.abc import Iterator

from ...clock import COUNTER_BITS
from ...core.turn import Turn
from ...hybrid_clock import HybridClock
from ...membership.table import MemberState
from ...types import LinkId, NodeId
from ...wire.fields import Head
from .candidates import Candidates, is_last_resort, is_upgraded
from .messages import LEAD_STEP, ClaimView, Consent, View
from .vectors import Vectors
from .views import Views

ASK_AGAIN_S = 0.25


class Election:
    """Runs this node's campaign, and answers those of others."""

    def __init__(
        self,
        views: Views,
        candidates: Candidates,
        vectors: Vectors,
        clock: HybridClock,
        numbers: Iterator[int],
    ) -> None:
        self._views = views
        self._candidates = candidates
        self._vectors = vectors
        self._clock, self._numbers = clock, numbers
        self._number = 0
        """The number of the running campaign, or 0 if there is none."""
        self._consents: dict[NodeId, list[Head]] = {}
        self._ask_again_s = 0.0
        self._supported: NodeId | None = None
        """The member to which this node last consented. It may have won, so a later campaign must ask it."""
        self.is_founder = False
        """Whether this node has no view, and has been the only member of its cluster."""

    @property
    def is_running(self) -> bool:
        return self._number > 0

    def reset(self) -> None:
        self._number = 0
        self._consents = {}
        self._ask_again_s = 0.0

    def on_view_changed(self) -> None:
        self.reset()
        self._supported, self.is_founder = None, False

    @property
    def awaits_upgrade(self) -> bool:
        """Whether every node decides its own conditions: a member's release allows no first view, or the decider has
        returned to such a release.
        """
        view, candidates = self._views.current, self._candidates
        if view is None:
            return not self.is_founder and bool(candidates.outdated_members())
        record = candidates.record_of(view.decider.node)
        return record is not None and not is_upgraded(record) and not candidates.is_lost(view.decider)

    def electorate(self) -> set[NodeId]:
        """Return the other members whose consent a favourite needs: the best candidates, and all that are running."""
        members = [member for member in self._candidates.data_members() if is_upgraded(member.record)]
        records = [self._candidates.own_record, *(member.record for member in members)]
        has_better = not all(map(is_last_resort, records))
        return {
            member.node
            for member in members
            if member.state is MemberState.ALIVE
            or member.node == self._supported
            or not (has_better and is_last_resort(member.record))
        }

    def review(self, turn: Turn) -> None:
        """Found the first view, or campaign if this node is the favourite. The store must have had its first sync."""
        view, now_s = self._views.current, turn.now.mono_s
        if self._candidates.own_record.witness:
            return
        if view is None and self._candidates.is_single:
            self.is_founder = True
        elif not self._views.may_replace(now_s):
            return
        elif self.is_founder:
            self._begin_term(turn, None)
        elif self._favourite() != self._candidates.node:
            self.reset()
        else:
            self._campaign(turn, view)

    def on_claim(self, turn: Turn, link: LinkId, claimant: NodeId, claim: ClaimView) -> None:
        if not (self.is_founder or self._views.is_replacing) and self._favourite() == claimant:
            self.reset()
            self._supported = claimant
            turn.send_after_commit((link,), Consent(claim.view, claim.election, self._vectors.whole()))

    def on_consent(self, sender: NodeId, consent: Consent) -> None:
        if consent.election == self._number:
            self._consents[sender] = consent.heads

    def _favourite(self) -> NodeId | None:
        """Return the member that should be elected, or None if there should be no election.

        A backup comes first, because it can also take over with the consent of its arbiter alone.
        """
        view, candidates = self._views.current, self._candidates
        if self.awaits_upgrade or (view is not None and not candidates.is_lost(view.decider)):
            return None
        if view is not None and view.backup is not None and not candidates.is_lost(view.backup):
            return view.backup.node
        records = {member.node: member.record for member in candidates.data_members()}
        records[candidates.node] = candidates.own_record
        able = [node for node, record in records.items() if is_upgraded(record) and not record.witness]
        return min(able, key=lambda node: (is_last_resort(records[node]), node), default=None)

    def _campaign(self, turn: Turn, view: View | None) -> None:
        self._number = self._number or next(self._numbers)
        electorate = self.electorate()
        if missing := sorted(electorate - self._consents.keys()):
            if turn.now.mono_s >= self._ask_again_s:
                self._ask_again_s = turn.now.mono_s + ASK_AGAIN_S
                self._candidates.send(turn, missing, ClaimView(view, self._number))
        elif all(self._vectors.are_durable(self._consents[node]) for node in electorate):
            self._begin_term(turn, view)

    def _begin_term(self, turn: Turn, view: View | None) -> None:
        begun, me = self._clock.time.time_ms(turn.now) << COUNTER_BITS, self._candidates.me
        if view is None:
            self._views.replace(turn, View(0, begun, 1, me))
        else:
            self._views.replace(turn, View(view.term + 1, begun, 1, me, begun, lead=view.lead + LEAD_STEP))

"""Settles which of the decider and its backup may go on without the other.

The decider needs the consent of the backup or of the arbiter, and the backup needs that of the arbiter. The arbiter
consents to only one of them, and a backup that has consented does not take over. Each consent is on disk before it is
sent. So at most one of the two writes the next view, whatever their clocks and timeouts are.
"""

from math import inf

from msgspec.structs import replace

from ...core.turn import Turn
from ...types import LinkId, NodeId
from .candidates import Candidates, is_last_resort
from .confirmations import UNANSWERED_S, Confirmations
from .messages import ClaimView, Consent, View
from .views import Views

GRACE_S = 0.25
"""How long a member must have been unable to fill its role. A link that is only being replaced is back by then."""
CLAIM_RETRY_S = 0.25


class Takeover:
    """Plays this node's role, if it has one, in a view that has a backup."""

    def __init__(self, views: Views, candidates: Candidates, confirmations: Confirmations) -> None:
        self._views = views
        self._candidates = candidates
        self._confirmations = confirmations
        self._failing_since_s = inf
        self._claim_again_s = 0.0
        self.deadline_s = inf

    def on_view_changed(self) -> None:
        self._failing_since_s = inf
        self._claim_again_s = 0.0
        self.deadline_s = inf

    def review(self, turn: Turn, view: View, backup: NodeId, arbiter: NodeId) -> None:
        """Claim the view if the other side has failed, and give up the role if this node is stopping."""
        candidates, now_s = self._candidates, turn.now.mono_s
        me, self.deadline_s = candidates.me, inf
        if me == view.decider:
            self._claim_at(
                turn, self._time_to_drop_backup(view, backup, now_s), ClaimView(view), backup, arbiter
            )
        elif candidates.is_stopping and me in (view.backup, view.arbiter):
            link = candidates.live_link(view.decider.node, now_s)
            if link is not None and now_s >= self._claim_again_s:
                self._claim_again_s = now_s + CLAIM_RETRY_S
                self.on_claim(turn, link, view.decider.node, view)
        elif me == view.backup and self._may_take_over():
            due_s = self._after_grace(not candidates.is_able(view.decider, now_s), now_s)
            self._claim_at(turn, due_s, ClaimView(view), arbiter)

    def on_claim(self, turn: Turn, link: LinkId, claimant: NodeId, view: View) -> None:
        """Consent to a claim of the current view, unless this node has consented to the other side."""
        candidates, promises = self._candidates, self._views.promises
        if claimant == view.decider.node:
            is_acceptable = candidates.me in (view.backup, view.arbiter)
        else:
            is_backup = view.backup is not None and claimant == view.backup.node
            is_acceptable = (
                is_backup
                and candidates.me == view.arbiter
                and (
                    promises.consented_to == claimant or not candidates.is_able(view.decider, turn.now.mono_s)
                )
            )
        is_free = promises.consented_to in (None, claimant) and not self._views.is_replacing
        if is_acceptable and is_free and candidates.has_all_promises:
            self._views.save(turn, replace(promises, consented_to=claimant))
            self._views.answer(turn, link, Consent(view))

    def on_consent(self, turn: Turn, sender: NodeId, view: View) -> None:
        """Replace the current view by one in which this node decides alone."""
        me = self._candidates.me
        if view.backup is None or view.arbiter is None or not self._views.may_replace(turn.now.mono_s):
            return
        drops_backup = me == view.decider and sender in (view.backup.node, view.arbiter.node)
        if drops_backup or (me == view.backup and sender == view.arbiter.node and self._may_take_over()):
            self._views.replace(turn, view.followed_by(me))

    def _may_take_over(self) -> bool:
        promises = self._views.promises
        return promises.is_in_sync and promises.consented_to is None and self._candidates.has_all_promises

    def _time_to_drop_backup(self, view: View, backup: NodeId, now_s: float) -> float:
        """Return when the decider should claim its view. One that cannot store leaves the view to the backup."""
        candidates = self._candidates
        if candidates.own_record.cannot_store:
            return inf
        if candidates.is_stopping or is_last_resort(candidates.own_record):
            return now_s
        is_failing = not all(
            candidates.is_able(holder, now_s)
            and (record := candidates.record_of(holder.node))
            and not is_last_resort(record)
            for holder in filter(None, (view.backup, view.arbiter))
        )
        overdue_s = self._confirmations.unanswered_since_s + UNANSWERED_S + candidates.round_trip_s(backup)
        return min(overdue_s, self._after_grace(is_failing, now_s))

    def _after_grace(self, is_failing: bool, now_s: float) -> float:
        self._failing_since_s = min(self._failing_since_s, now_s) if is_failing else inf
        return self._failing_since_s + GRACE_S

    def _claim_at(self, turn: Turn, due_s: float, claim: ClaimView, *judges: NodeId) -> None:
        """Send a claim if it is due. Only the first attempts have a deadline, so an outage wakes no timer."""
        now_s = turn.now.mono_s
        if now_s >= max(due_s, self._claim_again_s) and self._views.may_replace(now_s):
            self._claim_again_s = now_s + CLAIM_RETRY_S
            self._candidates.send(turn, judges, claim)
        if now_s < due_s + UNANSWERED_S:
            self.deadline_s = max(due_s, self._claim_again_s, now_s + CLAIM_RETRY_S / 10)

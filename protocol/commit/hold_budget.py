"""The coordinator's side of a hold (cuts/holds.py): how long a transaction may wait for one.

Holds may use the first half of a transaction's timeout. An attempt is refusable only if its refusal would arrive
within that half, so the other half is always left for attempts that no hold can stop.
"""

from .coordinator_txn_state import ActiveTask, Attempt
from .outbox import StepOutbox

VOTE_STORE_S = 0.05
"""The time that is allowed for a voter to store its vote."""
RETRY_STEP_S, RETRY_MAX_S = 0.01, 0.1
"""How the delay after a refusal grows. It has no jitter, so that the writes of a batch stay together."""


class HoldBudget:
    """Decides for a coordinator which attempts a hold may refuse, and when to repeat them."""

    def __init__(self, outbox: StepOutbox) -> None:
        self._outbox = outbox
        self.last_attempt_s = 0.0
        """How long the latest attempt took. It shows a slow disk or link before the round-trip time does."""

    def can_wait(self, now_s: float, attempt: Attempt) -> bool:
        refused_s = now_s + self._refusal_s(attempt)
        return all(refused_s <= _waits_until_s(active) for active in attempt.batch)

    def retry_delay_s(self, now_s: float, attempt: Attempt, active: ActiveTask) -> float:
        """Return the delay after a refusal. An attempt that would end the hold is made as late as possible."""
        delay_s = min(RETRY_MAX_S, RETRY_STEP_S * active.held_tries)
        left_s = max(0.0, _waits_until_s(active) - now_s)
        return delay_s if delay_s + self._refusal_s(attempt) <= left_s else left_s

    def _refusal_s(self, attempt: Attempt) -> float:
        """Return how long it takes for NO votes to abort an attempt. That needs ballot 1 if they can end in a tie."""
        may_tie = any(votes.unavailable or len(votes.voters) % 2 == 0 for votes in attempt.vote_counts)
        phase_s = self._outbox.round_trip_s(attempt.participants) + VOTE_STORE_S
        return max(self.last_attempt_s, (2 if may_tie else 1) * phase_s)


def _waits_until_s(active: ActiveTask) -> float:
    return active.deadline_s - active.task.timeout_s / 2

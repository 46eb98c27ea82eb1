"""Group commit: decides whether rows go to the store immediately or wait for the next commit.

A transaction that voters have decided is already durable in their votes, so the resulting rows may wait briefly.
Usually the next transaction arrives meanwhile, and both share one disk sync. This adds no latency, because code
that needs a delayed row calls `Turn.flush_now`. Rows that a crash loses in the meantime are recovered from the
votes.
"""

from math import inf

from .effects import Stage
from .turn import Turn


class WriteBatcher:
    """Delays non-urgent `Stage` effects, in order, so that they share a disk sync.

    The longest delay is `batch_delay_s`, or `long_batch_delay_s` for a turn that expects another commit or has only
    bookkeeping rows.
    """

    def __init__(self, batch_delay_s: float, long_batch_delay_s: float) -> None:
        self._batch_delay_s, self._long_batch_delay_s = batch_delay_s, long_batch_delay_s
        self._waiting: list[Stage] = []
        self.deadline_s = inf
        """The monotonic time by which the delayed commits must be submitted to the store."""

    def end_turn(self, turn: Turn) -> list[Stage]:
        """Queue the turn's rows, and return the `Stage` effects that are due now."""
        if turn.rows:
            can_wait_long = turn.expects_commit or turn.has_only_bookkeeping
            delay_s = self._long_batch_delay_s if can_wait_long else self._batch_delay_s
            self.deadline_s = min(self.deadline_s, turn.now.mono_s + delay_s)
            more_follows = turn.more_follows and not turn.after_commit
            only_removes = turn.removes_data and not turn.adds_data
            self._waiting.append(Stage(turn.commit_number, tuple(turn.rows), more_follows, only_removes))
        if not (turn.is_urgent or turn.after_commit or turn.now.mono_s >= self.deadline_s):
            return []
        due = self._waiting
        self._waiting = []
        self.deadline_s = inf
        return due

    def on_commit_failed(self) -> None:
        """Discard the delayed commits, because they depend on an earlier commit that failed."""
        self._waiting, self.deadline_s = [], inf

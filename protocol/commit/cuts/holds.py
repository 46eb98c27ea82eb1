"""Holds: short periods in which a voter refuses the transactions of a keyspace, so that a cut can be taken.

A hold only helps a cut to succeed on a busy keyspace. The cut is valid because of the count of YES votes, so a voter
may end or decline a hold at any time, and does not store it.

A hold refuses only a `Prepare` that has `can_wait` set, and a YES on any other ends it. The coordinator clears
that flag in time (hold_budget.py), so it is the cut that fails if the two compete.
"""

from collections import Counter
from math import inf

from ...types import NodeId

HOLD_S = 1.0
"""The longest hold, before the time for network transit is added (`StepOutbox.transit_s`)."""


class VoteHolds:
    """The holds of one voter, and the number of its YES votes in each keyspace since the process started.

    Overlapping holds end together, and their limit counts from the beginning of the first. The voter then declines
    holds for as long as they have lasted, so no series of requests can starve the writers.
    """

    def __init__(self) -> None:
        self.yes_votes: Counter[int] = Counter()
        self._holders: dict[int, set[NodeId]] = {}
        self._began_s = self._until_s = self._declines_until_s = -inf

    def is_held(self, keyspace: int, now_s: float) -> bool:
        return keyspace in self._holders and now_s < self._until_s

    def hold(self, holder: NodeId, keyspace: int, now_s: float, transit_s: float) -> None:
        if self._holders and now_s >= self._until_s:
            self._end(now_s)
        if now_s < self._declines_until_s:
            return
        if not self._holders:
            self._began_s = self._until_s = now_s
        self._until_s = max(self._until_s, self._began_s + HOLD_S + transit_s)
        self._holders.setdefault(keyspace, set()).add(holder)

    def release(self, holder: NodeId, keyspace: int, now_s: float) -> None:
        if keyspace not in self._holders:
            return
        self._holders[keyspace].discard(holder)
        if not self._holders[keyspace]:
            del self._holders[keyspace]
        if not self._holders:
            self._end(now_s)

    def on_yes_vote(self, keyspace: int, now_s: float) -> None:
        """Count the vote, and end the holds if it has made them useless."""
        self.yes_votes[keyspace] += 1
        if keyspace in self._holders:
            self._end(now_s)

    def _end(self, now_s: float) -> None:
        self._holders.clear()
        self._declines_until_s = 2 * min(now_s, self._until_s) - self._began_s

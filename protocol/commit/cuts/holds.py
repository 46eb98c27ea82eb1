"""Holds: short periods in which a voter refuses all transactions of a keyspace, so that a cut can be taken.

A hold only helps a cut to succeed on a busy keyspace. The cut is valid because of the count of YES votes, so a voter
may end or decline a hold at any time, and does not store it.
"""

from __future__ import annotations

from collections import Counter
from math import inf

from ...types import NodeId

HOLD_MAX_S = 1.0
"""The longest hold. With the coordinator's backoff, it is well within the default timeout of a transaction."""


class VoteHolds:
    """The holds of one voter, and the number of its YES votes in each keyspace since the process started.

    Overlapping holds end together, at most `HOLD_MAX_S` after the first began. The voter then declines holds for as
    long as they have lasted, so no series of requests can starve the writers.
    """

    def __init__(self) -> None:
        self.yes_votes: Counter[int] = Counter()
        self._holders: dict[int, set[NodeId]] = {}
        self._began_s = self._declines_until_s = -inf

    def is_held(self, keyspace: int, now_s: float) -> bool:
        return keyspace in self._holders and now_s < self._began_s + HOLD_MAX_S

    def hold(self, holder: NodeId, keyspace: int, now_s: float) -> None:
        if self._holders and now_s >= self._began_s + HOLD_MAX_S:
            self._end(now_s)
        if now_s < self._declines_until_s:
            return
        if not self._holders:
            self._began_s = now_s
        self._holders.setdefault(keyspace, set()).add(holder)

    def release(self, holder: NodeId, keyspace: int, now_s: float) -> None:
        if keyspace not in self._holders:
            return
        self._holders[keyspace].discard(holder)
        if not self._holders[keyspace]:
            del self._holders[keyspace]
        if not self._holders:
            self._end(now_s)

    def _end(self, now_s: float) -> None:
        self._holders.clear()
        self._declines_until_s = self._began_s + 2 * min(now_s - self._began_s, HOLD_MAX_S)

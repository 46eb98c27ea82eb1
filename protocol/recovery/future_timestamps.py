"""Decides when the clocks have shown that this node's timestamps are in the future (see ttl_mover.py)."""

from math import inf

from ..clock import AHEAD_MAX_MS, JUMP_HOLD_S, ClusterTime
from ..types import Instant

OBJECTION_S = 1.0
"""How long a node that has only followed a later time waits for a peer to prove that time (proven_time.py)."""


class FutureTimestampJudge:
    """Weighs the evidence that timestamps ahead of cluster time are wrong, and not cluster time itself.

    That takes the clocks of most peers, or a synchronized clock on a node without peers. A leaf relies on its
    member's time. After a power cut, the first clocks to be measured may all be stale, so the others get a minute to
    connect. A member never doubts a timestamp that its own synchronized clock has reached.
    """

    def __init__(self, time: ClusterTime) -> None:
        self._time = time
        self._started_s = self._ahead_since_s = inf

    def is_wrong(self, last_ms: int, is_ahead: bool, peer_count: int, now: Instant) -> bool:
        """Return whether the node has written under a fast clock. To be called at every tick.

        `last_ms` is the time of its highest timestamp, and `is_ahead` whether cluster time puts that in the future.
        """
        now_s = now.mono_s
        self._started_s = min(self._started_s, now_s)
        self._ahead_since_s = min(self._ahead_since_s, now_s) if is_ahead else inf
        if not is_ahead or self._time.is_following:
            return is_ahead
        is_own_time = last_ms <= self._time.own_ms(now) + AHEAD_MAX_MS
        if is_own_time and now.is_synchronized and not self._time.jump_ms:
            return False
        if not peer_count and self._time.is_synchronized():
            return True
        if not (is_own_time or self._time.is_synchronized()) and now_s < self._ahead_since_s + OBJECTION_S:
            return False
        is_early = now_s < self._started_s + JUMP_HOLD_S and self._time.awaits_clocks(peer_count)
        return not is_early and 2 * self._time.measured_peers > peer_count

"""Throttles dials to members that this node has not met yet, to avoid a thundering herd.

The cost of a full mesh is quadratic in the cluster size. When many nodes start together on few processors,
handshakes take CPU time from nodes that are still joining, and if all run at once, all time out. So only a few
members are dialed at a time, none while new members keep appearing, and the follow-up work of a new link is
delayed.
"""

from math import inf

from ...config import Config
from .overlay import Overlay

DIALS_MAX, DIALS_OVERLOADED_MAX = 8, 2
"""The maximum number of concurrent dials: normally, and while this node is overloaded."""

SMALL_CLUSTER_MAX = 8
"""With at most this many other members, neither dials nor the follow-up work of new links are delayed."""

NEWCOMERS_UNTHROTTLED_MAX = 4
"""How many new members in one burst are dialed without delay. Members usually join one at a time."""

GROWTH_QUIET_S, GROWTH_MAX_S = 0.3, 5.0
"""In a burst of new members, dials wait until none has appeared for `GROWTH_QUIET_S`, or until the burst has lasted
`GROWTH_MAX_S`.
"""

WARMUP_S, WARMUP_MAX_S = 0.008, 5.0
"""Non-urgent work on a new link is delayed so that other links can come up first.

The delay is `WARMUP_S` times the square of the number of members beyond `SMALL_CLUSTER_MAX`, and at most
`WARMUP_MAX_S`.
"""


class DialThrottle:
    """Slows down dialing when many members start together.

    `overloaded_s` is when this node last fell behind its timers.
    """

    def __init__(self, config: Config, overlay: Overlay) -> None:
        self._config, self._overlay = config, overlay
        self.overloaded_s = -inf
        self._growth_started_s = self._last_newcomer_s = -inf
        """When the current burst of new members started, and when its latest member appeared."""
        self._newcomers = 0

    def note_newcomer(self, now_s: float) -> None:
        """Record that a member has appeared for the first time or has restarted."""
        if now_s >= self._last_newcomer_s + GROWTH_QUIET_S:
            self._growth_started_s, self._newcomers = now_s, 0
        self._last_newcomer_s = now_s
        self._newcomers += 1

    def is_growing(self, now_s: float) -> bool:
        """Return whether new members are appearing so quickly that dials to them should wait."""
        if (
            not self._overlay.is_mesh
            or self._overlay.live_count <= SMALL_CLUSTER_MAX
            or self._newcomers <= NEWCOMERS_UNTHROTTLED_MAX
        ):
            return False
        return now_s < min(self._last_newcomer_s + GROWTH_QUIET_S, self._growth_started_s + GROWTH_MAX_S)

    def dials_max(self, now_s: float) -> int:
        return DIALS_MAX if now_s >= self.overloaded_s + self._config.lag_hold_s else DIALS_OVERLOADED_MAX

    def warmup_s(self) -> float:
        """Return the age that a link must reach before non-urgent work starts on it."""
        return min(WARMUP_MAX_S, WARMUP_S * max(0, self._overlay.live_count - SMALL_CLUSTER_MAX) ** 2)

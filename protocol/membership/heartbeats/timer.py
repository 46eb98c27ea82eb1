"""Schedules the rounds in which this node sends heartbeats and pings."""

from math import ceil

from ...config import Config
from ...network_profile import PING_S

TIMER_ERROR_S = 0.05


class RoundTimer:
    """Tracks when the next round is due (`due_s`).

    Regular rounds fall on multiples of their interval, so that all nodes on one machine wake each other only once.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.due_s = self._last_s = 0.0

    def expedite(self, now_s: float) -> None:
        """Bring the next round forward for something urgent, keeping a minimum gap so bursts are batched."""
        self.due_s = min(self.due_s, max(now_s, self._last_s + self._config.report_delay_s))

    def hurry(self, now_s: float) -> None:
        """Bring the next round forward to when it would be due at the full rate."""
        period_s = self._config.heartbeat_s
        self.due_s = min(self.due_s, period_s * ceil(max(now_s / period_s, self._last_s / period_s + 0.5)))

    def on_round(self, now_s: float) -> None:
        """Schedule the next round of an idle node."""
        self._last_s, self.due_s = now_s, PING_S * ceil((now_s + TIMER_ERROR_S) / PING_S)

    def is_last_chance(self, at_s: float) -> bool:
        """Return whether something that must be sent by `at_s` cannot wait for the next idle round."""
        return at_s + TIMER_ERROR_S < self.due_s

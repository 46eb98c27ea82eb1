"""Cluster time for bridges and commands, whose own machine may have booted with a wrong clock."""

import math
import time

from ..client import Client
from ..system.boot_clock import boot_time_s

REFRESH_S = 1.0
"""How long one reading is extrapolated, so that a batch of changes needs one request."""
TOLERANCE_MS = 1000
"""A machine's clock that is this close to cluster time counts as right."""


class ClusterClock:
    """Reads cluster time from the daemon. Methods raise PeernodeError.

    The machine's clock stands in if there is no daemon.
    """

    def __init__(self, node: Client | None) -> None:
        self._node = node
        self._read_ms, self._read_s = 0, -math.inf

    def now_ms(self) -> int:
        if boot_time_s() >= self._read_s + REFRESH_S:
            self._read_ms = self._node.info()["time_ms"] if self._node else time.time_ns() // 10**6
            self._read_s = boot_time_s()
        return self._read_ms + int((boot_time_s() - self._read_s) * 1000)

    def from_local(self, local_ms: int) -> int:
        """Convert a reading of this machine's clock, such as a modification time, to cluster time.

        A time from before the boot, or in the future, is returned unchanged, because the error that the clock had at
        that time is unknown.
        """
        error_ms = self.now_ms() - (wall_ms := time.time_ns() // 10**6)
        is_recent = -TOLERANCE_MS <= wall_ms - local_ms <= boot_time_s() * 1000
        return local_ms + error_ms if is_recent and abs(error_ms) > TOLERANCE_MS else local_ms

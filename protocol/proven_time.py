"""Remembers a time that has certainly passed, so that clocks which have lost time cannot take cluster time back.

Clocks lose time together: in a power cut, or when virtual machines are paused. They then outvote a right clock, and
expired keys and credentials would be served again. Votes cannot tell such a clock from a fast one, but
its history can, because a fast clock has never been confirmed. A time is *proven* once a synchronized clock has shown
it, or this node's clock and those of most members. The proof is advanced by the monotonic clock, and is stored
(recovery/clock_record.py).

All times here are offsets from the steady time of this node (see clock.py).
"""

from math import inf
from typing import NamedTuple

from .majority_time import DRIFT_MAX

SLEW_MAX = 0.1
"""The fraction by which the monotonic clock may run fast for a while. chrony slews it by up to a twelfth."""

SLEWED_MS_MAX = 90_000
"""How much the monotonic clock may gain in this way. A larger error is corrected by a step."""

SETBACK_MS_MAX = 5000
"""How far cluster time may go back behind a proven time. This is too little to leave any timestamp in the future."""


def gain_ms_max(elapsed_s: float) -> float:
    """Return how much a monotonic clock may have gained on the true time, by drift and by slewing."""
    return 1000 * elapsed_s * DRIFT_MAX + min(1000 * elapsed_s * SLEW_MAX, SLEWED_MS_MAX)


class ProvenTime(NamedTuple):
    """A lower bound of the true time, which held at the monotonic time `taken_s`. The default proves nothing."""

    offset_ms: float = -inf
    taken_s: float = 0.0
    is_synchronized: bool = False
    """Whether the time came from a synchronized clock, and this node's clock and most others agreed with it."""
    member_count_max: float = inf
    """The size up to which the cluster may grow, so that the clocks that proved the time are still most of them."""

    def earliest_ms(self, now_s: float) -> float:
        """Return the earliest that the true time can be at the monotonic time `now_s`."""
        return self.offset_ms - gain_ms_max(now_s - self.taken_s)

    def refutes(self, offset_ms: float, now_s: float, *, is_synchronized: bool = False) -> bool:
        """Return whether a time is too early to be true.

        A time that `is_synchronized` is refuted only by a proof that is too. The kernel of a machine that was paused
        goes on calling its clock synchronized.
        """
        is_comparable = self.is_synchronized or not is_synchronized
        return is_comparable and offset_ms < self.earliest_ms(now_s) - SETBACK_MS_MAX

    def after_jump(self, jump_ms: int) -> ProvenTime:
        """Return what remains proven when this node's clock has been set. One that is set back was ahead."""
        if jump_ms < 0:
            return ProvenTime()
        return self._replace(offset_ms=self.offset_ms - jump_ms, is_synchronized=False)

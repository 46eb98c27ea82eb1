"""The rank of a clock, which says how far it can be trusted, and its encoding in an advertised time."""

from enum import IntEnum

RANK_SHIFT = 58
"""The bit position of the `Rank` in an advertised time.
"""


class Rank(IntEnum):
    """The evidence that a clock is right, from the best to the worst."""

    SYNCHRONIZED = 0
    """The kernel says that a time service keeps the wall clock right, and steady time agrees with that clock."""
    HOLDOVER = 1
    """The clock continues from a synchronized one that is gone, or from a proven time that most have lost."""
    PLAUSIBLE = 2
    BEHIND = 3
    """The rank of a clock that is more than `AHEAD_MAX_MS` behind a time that it showed before a restart."""
    LOST = 4
    """The rank of a clock that is more than `LOST_MS` behind a time that it had shown earlier, or was never set."""


RANK_CODES = {Rank.PLAUSIBLE: 0, Rank.SYNCHRONIZED: 1, Rank.HOLDOVER: 2, Rank.BEHIND: 4, Rank.LOST: 8}
RANKS_BY_CODE = {code: rank for rank, code in RANK_CODES.items()}


def with_rank(time_ms: int, rank: Rank) -> int:
    """Return a time or an offset in the form in which it is advertised."""
    return time_ms + (RANK_CODES[rank] << RANK_SHIFT)


def split_rank(advertised_ms: int) -> tuple[int, Rank]:
    """Split an advertised time into the time and the rank, which undoes `with_rank`.

    The time may be negative, for example if it is the estimate of a clock that has just started in 1970.
    """
    code = (advertised_ms + (1 << RANK_SHIFT - 1)) >> RANK_SHIFT
    rank = RANKS_BY_CODE.get(code, Rank.PLAUSIBLE)
    return advertised_ms - with_rank(0, rank), rank

"""Tells the sender of a sync session which entries beyond its heads the receiver holds, so that it leaves them out.

No version vector shows the rows of an upload that has broken off. Without this list, every session would carry them
again for as long as their writer stays away. For each origin, the list has the *bounds* of the ranges of stored
sequence numbers: the first number of a range, then the first one after it, and so on. They are encoded like a
manifest.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate, pairwise

from ..core.rows import Entry
from ..limits import HELD_BOUNDS_MAX, HELD_SEQS_MAX
from ..types import NodeId
from ..wire.fields import COUNTER_MAX
from .manifest import ORIGIN_COST_SEQS
from .messages import ManifestPart
from .store import Origin


class HeldSeqs:
    """The sequence numbers that a receiver has listed in `Pull.held`."""

    def __init__(self, parts: Iterable[ManifestPart] = ()) -> None:
        self._bounds = {(NodeId(part.node), part.lineage): list(accumulate(part.deltas)) for part in parts}

    def includes(self, entry: Entry) -> bool:
        return bool(self._bounds) and bisect_right(self._bounds.get(entry.origin, ()), entry.seq) % 2 == 1


def list_held(
    seqs_of: Callable[[Origin, int, int], list[int]], heads: Mapping[Origin, int]
) -> tuple[ManifestPart, ...]:
    """Return the ranges of the sequence numbers beyond `heads`, as far as the limits allow.

    `seqs_of` is called like `Store.seqs`.
    """
    parts = []
    seqs_left, bounds_left = HELD_SEQS_MAX, HELD_BOUNDS_MAX
    for origin, head in sorted(heads.items()):
        if min(seqs_left, bounds_left) <= 0:
            break
        seqs = seqs_of(origin, head, seqs_left)
        seqs_left -= len(seqs) + ORIGIN_COST_SEQS
        if bounds := _bounds_of(seqs)[: bounds_left // 2 * 2]:
            bounds_left -= len(bounds) + ORIGIN_COST_SEQS
            parts.append(ManifestPart(*origin, [later - bound for bound, later in pairwise([0, *bounds])]))
    return tuple(parts)


def _bounds_of(seqs: list[int]) -> list[int]:
    bounds: list[int] = []
    for seq in seqs[: bisect_right(seqs, COUNTER_MAX - 1)]:
        if bounds and seq <= bounds[-1]:
            bounds[-1] = seq + 1
        else:
            bounds += (seq, seq + 1)
    return bounds

"""Tracks which sequence numbers of one origin are covered: all up to a head, plus ranges beyond it.

An entry is *covered* if this node holds it, or holds an entry that supersedes it. The ranges come from batches that
arrived out of order. When the gap before a range closes, the head moves to the end of the range, so nothing is
fetched twice.
"""

import msgspec

from ..limits import RANGES_MAX

SeqRange = tuple[int, int]
"""The first and last sequence number of a range, both inclusive."""


class Coverage(msgspec.Struct, frozen=True, gc=False):
    """The sequence numbers of one origin whose entries this node holds or knows to be superseded.

    These are all numbers up to `head`, plus the `ranges`, which are sorted and adjoin neither each other nor the
    head. `purged_seq` is the highest sequence number whose tombstone was purged (see gc_horizon.py).
    """

    head: int = 0
    ranges: tuple[SeqRange, ...] = ()
    purged_seq: int = 0

    @property
    def max_seq(self) -> int:
        """The highest covered sequence number, ignoring gaps."""
        return self.ranges[-1][1] if self.ranges else self.head

    def covers(self, seq: int) -> bool:
        if seq <= self.head or not self.ranges:
            return seq <= self.head
        return any(first <= seq <= last for first, last in self.ranges)

    def with_range(self, first: int, last: int) -> Coverage:
        """Return this coverage extended by the sequence numbers `first` to `last`.

        If that would leave more than `RANGES_MAX` gaps, the range is not added, and sync fetches it again later.
        """
        if not self.ranges and first <= self.head + 1:
            return Coverage(last, (), self.purged_seq) if last > self.head else self
        ranges: list[SeqRange] = [(0, self.head)]
        for start, end in sorted([*self.ranges, (first, last)]):
            if start <= ranges[-1][1] + 1:
                ranges[-1] = (ranges[-1][0], max(end, ranges[-1][1]))
            else:
                ranges.append((start, end))
        head, *beyond = ranges
        return Coverage(head[1], tuple(beyond), self.purged_seq) if len(beyond) <= RANGES_MAX else self


NO_COVERAGE = Coverage()


def encode_ranges(ranges: tuple[SeqRange, ...]) -> bytes:
    """Encode the sequence ranges beyond a head, to be stored next to the head."""
    return msgspec.msgpack.encode(ranges) if ranges else b""


def decode_ranges(stored: bytes) -> tuple[SeqRange, ...]:
    return msgspec.msgpack.decode(stored, type=tuple[SeqRange, ...]) if stored else ()

"""Which entries of one origin are covered: all up to a head, and ranges beyond it.

An entry is *covered* when it is held here, or something that supersedes it is. Ranges come from batches that arrived
before earlier ones. When the gap before a range closes, the head moves to its end, and nothing is fetched twice.
"""

from __future__ import annotations

import msgspec

from ..limits import RANGES_MAX

Range = tuple[int, int]
"""First and last number, both included."""


class Coverage(msgspec.Struct, frozen=True, gc=False):
    """What is covered of one origin. The ranges `beyond` are sorted, and touch neither each other nor the head.

    `gone`: the highest number that stood for a marker that is not kept here (see horizons.py).
    """

    head: int = 0
    beyond: tuple[Range, ...] = ()
    gone: int = 0

    @property
    def top(self) -> int:
        """The highest number that is covered."""
        return self.beyond[-1][1] if self.beyond else self.head

    def has(self, seq: int) -> bool:
        if seq <= self.head or not self.beyond:
            return seq <= self.head
        return any(first <= seq <= last for first, last in self.beyond)

    def with_range(self, first: int, last: int) -> Coverage:
        """Add a range. Where that would make more than RANGES_MAX gaps it is left out, and sync brings it again."""
        ranges: list[Range] = [(0, self.head)]
        for start, end in sorted([*self.beyond, (first, last)]):
            if start <= ranges[-1][1] + 1:
                ranges[-1] = (ranges[-1][0], max(end, ranges[-1][1]))
            else:
                ranges.append((start, end))
        head, *beyond = ranges
        return Coverage(head[1], tuple(beyond), self.gone) if len(beyond) <= RANGES_MAX else self


NOTHING = Coverage()


def encode_ranges(ranges: tuple[Range, ...]) -> bytes:
    """Encode the ranges beyond a head, to be stored beside it."""
    return msgspec.msgpack.encode(ranges) if ranges else b""


def decode_ranges(stored: bytes) -> tuple[Range, ...]:
    return msgspec.msgpack.decode(stored, type=tuple[Range, ...]) if stored else ()

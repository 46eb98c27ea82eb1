"""A set and a mapping of page numbers that need no Python object per page.

One transaction can change a million pages, for which a `set` or `dict` would take about 100 MB. These collections
allocate arrays for blocks of consecutive pages instead, and iterate in ascending order.
"""

from array import array
from collections.abc import Iterable, Iterator
from itertools import chain, compress, count

BLOCK_PAGES = 256


class PageSet:
    """A set of page numbers that takes about one byte per page."""

    def __init__(self, numbers: Iterable[int] = ()) -> None:
        self._blocks: dict[int, bytearray] = {}
        self.update(numbers)

    def __len__(self) -> int:
        return sum(block.count(1) for block in self._blocks.values())

    def __contains__(self, number: int) -> bool:
        flags = self._blocks.get(number // BLOCK_PAGES)
        return flags is not None and flags[number % BLOCK_PAGES] == 1

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(
            compress(count(block * BLOCK_PAGES), flags) for block, flags in sorted(self._blocks.items())
        )

    def update(self, numbers: Iterable[int]) -> None:
        blocks = self._blocks
        for number in numbers:
            if (block := number // BLOCK_PAGES) not in blocks:
                blocks[block] = bytearray(BLOCK_PAGES)
            blocks[block][number % BLOCK_PAGES] = 1

    def difference_update(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            if number in self:
                self._blocks[number // BLOCK_PAGES][number % BLOCK_PAGES] = 0

    def truncate(self, last: int) -> None:
        """Remove all numbers above `last`."""
        for block, flags in self._blocks.items():
            if (kept := max(0, last + 1 - block * BLOCK_PAGES)) < BLOCK_PAGES:
                flags[kept:] = bytes(BLOCK_PAGES - kept)

    def clear(self) -> None:
        self._blocks.clear()


class PageMap:
    """A mapping from page numbers to unsigned 64-bit integers that takes about nine bytes per page."""

    def __init__(self, items: Iterable[tuple[int, int]] = ()) -> None:
        self._blocks: dict[int, tuple[bytearray, array[int]]] = {}
        self.update(items)

    def __len__(self) -> int:
        return sum(flags.count(1) for flags, _ in self._blocks.values())

    def __contains__(self, number: int) -> bool:
        return self.get(number) is not None

    def __iter__(self) -> Iterator[int]:
        return (number for number, _ in self.items())

    def get(self, number: int) -> int | None:
        block = self._blocks.get(number // BLOCK_PAGES)
        return block[1][number % BLOCK_PAGES] if block and block[0][number % BLOCK_PAGES] else None

    def items(self) -> Iterator[tuple[int, int]]:
        return chain.from_iterable(
            compress(enumerate(values, block * BLOCK_PAGES), flags)
            for block, (flags, values) in sorted(self._blocks.items())
        )

    def update(self, items: Iterable[tuple[int, int]]) -> None:
        blocks = self._blocks
        for number, value in items:
            if (block := number // BLOCK_PAGES) not in blocks:
                blocks[block] = bytearray(BLOCK_PAGES), array("Q", [0]) * BLOCK_PAGES
            flags, values = blocks[block]
            flags[number % BLOCK_PAGES], values[number % BLOCK_PAGES] = 1, value

"""An index of subscribers by key prefix, so that delivering a change does not visit unrelated subscribers."""

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Hashable


class PrefixIndex[T: Hashable]:
    """A set of (prefix, item) pairs.

    A lookup costs one dictionary access for each distinct prefix length, regardless of the number of items. Lookups
    return new lists in a deterministic order, so callers may change the index while they iterate over a result.
    """

    def __init__(self) -> None:
        self._items: dict[bytes, dict[T, None]] = {}
        self._sorted_prefixes: list[bytes] = []
        self._lengths: Counter[int] = Counter()

    def add(self, prefix: bytes, item: T) -> None:
        if prefix not in self._items:
            self._items[prefix] = {}
            self._lengths[len(prefix)] += 1
            insort(self._sorted_prefixes, prefix)
        self._items[prefix][item] = None

    def discard(self, prefix: bytes, item: T) -> None:
        """Remove a pair if it is present."""
        items = self._items.get(prefix)
        if items is None:
            return
        items.pop(item, None)
        if not items:
            del self._items[prefix], self._sorted_prefixes[bisect_left(self._sorted_prefixes, prefix)]
            self._lengths[len(prefix)] -= 1
            if not self._lengths[len(prefix)]:
                del self._lengths[len(prefix)]

    def matching(self, key: bytes) -> list[T]:
        """Return the items whose prefix `key` starts with."""
        matches: list[T] = []
        for length in self._lengths:
            if length <= len(key):
                matches += self._items.get(key[:length], ())
        return matches

    def overlapping(self, prefix: bytes) -> list[T]:
        """Return the items whose prefix matches at least one key that starts with `prefix`."""
        matches, prefixes = self.matching(prefix), self._sorted_prefixes
        index = bisect_right(prefixes, prefix)
        while index < len(prefixes) and prefixes[index].startswith(prefix):
            matches += self._items[prefixes[index]]
            index += 1
        return matches

"""The version rows that a half synced store hides from clients. kv/conflicts/withheld.py decides which they are."""

from collections.abc import Callable

from .entry import WithheldVersion
from .seq_ranges import SeqRange
from .store import Origin


class WithheldRows(dict[bytes, WithheldVersion]):
    """The withheld rows by key. A lookup also finds the `unlisted` ones, for which the dictionary has no room."""

    def __init__(self, find_unlisted: Callable[[bytes], WithheldVersion | None]) -> None:
        super().__init__()
        self.unlisted: dict[Origin, SeqRange] = {}
        """For each origin, a range that includes the sequence numbers of its unlisted rows."""
        self._find_unlisted = find_unlisted

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or bool(
            self.unlisted and type(key) is bytes and self._find_unlisted(key)
        )

    def __missing__(self, key: bytes) -> WithheldVersion:
        if (found := self._find_unlisted(key)) is None:
            raise KeyError(key)
        return found

    def has_any_within(self, cut: dict[Origin, int]) -> bool:
        """Return whether a version vector covers a withheld row."""
        return any(version.seq <= cut.get(version.origin, 0) for version in self.values()) or any(
            first <= cut.get(origin, 0) for origin, (first, _) in self.unlisted.items()
        )

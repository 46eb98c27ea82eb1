"""The version vector of a file or row, by which a bridge notices that a restored daemon has lost its changes.

A version lists only its nearest ancestors. A stored version that does not list the one that a bridge last saw can
therefore be far ahead of it, far behind it, or concurrent with it. The vector tells these cases apart.

For files, a bridge's count is a hybrid logical clock: the time of its last change, or one more than before if that is
higher. A machine that was restored from a snapshot would repeat a plain count, and a receive-only directory would
take its new edits for old ones.

It is stored as one more element of the version's `past`. A stored vector may have been copied from an ancestor,
so it begins with the id of the change that it describes.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from zlib import crc32

from ..limits import BRIDGE_AUTHORS_MAX

HEADER = struct.Struct(">8s8s??")
"""The start of a serialized `EditHistory`: change id, root id, `is_complete` and `is_resent`."""
COUNT = struct.Struct(">IQ")
"""One serialized version-vector element: the hash of a bridge's id, and that bridge's count."""


class EditHistory(NamedTuple):
    """The version vector of a file or row: a count for each bridge that has changed it since the version `root`.

    A bridge is identified by a hash of its id. Counts are comparable only if they have the same root. `is_complete`
    means that every ancestor descends from the root. `is_resent` marks a version that was sent again because a
    daemon had lost it.
    """

    root: bytes
    counts: Mapping[int, int] = {}
    is_complete: bool = False
    is_resent: bool = False

    def includes(self, other: EditHistory) -> bool:
        """Whether this history has every change of the other."""
        has_all = all(self.counts.get(author, 0) >= count for author, count in other.counts.items())
        return self.root == other.root and has_all

    def precedes(self, other: EditHistory) -> bool:
        """Whether the other history has every change of this one, and more."""
        return other.includes(self) and not self.includes(other)

    def lacks(self, other: EditHistory) -> bool:
        """Whether this history certainly misses a change of the other."""
        return not self.includes(other) if self.root == other.root else self.is_complete

    def changed_by(self, name: str, at_ms: int) -> EditHistory:
        author = crc32(name.encode(errors="replace"))
        count = max(self.counts.get(author, 0) + 1, at_ms)
        return EditHistory(self.root, {**self.counts, author: count}, self.is_complete)

    def packed(self, change: bytes) -> tuple[bytes, ...]:
        """Serialize this history as zero or one elements to append to the `past` of the version `change`.

        If the result is empty, readers treat that version as the root of a new history.
        """
        if len(self.counts) > BRIDGE_AUTHORS_MAX or (self.root == change and not self.counts):
            return ()
        counts = (COUNT.pack(author, count % (1 << 64)) for author, count in sorted(self.counts.items()))
        return (HEADER.pack(change, self.root, self.is_complete, self.is_resent) + b"".join(counts),)


def is_history(element: bytes) -> bool:
    """Whether an element of a version's `past` is a history, and not the id of an ancestor."""
    return len(element) >= HEADER.size and (len(element) - HEADER.size) % COUNT.size == 0


def history_of(change: bytes, past: tuple[bytes, ...]) -> EditHistory:
    """Extract a version's history from its `past`. A version without one is the root of a new history."""
    for element in past:
        if is_history(element) and HEADER.unpack_from(element)[0] == change:
            _, root, *flags = HEADER.unpack_from(element)
            return EditHistory(root, dict(COUNT.iter_unpack(element[HEADER.size :])), *flags)
    return EditHistory(change, is_complete=not past)


def merged(histories: Iterable[EditHistory]) -> EditHistory | None:
    """Return the history that includes all of these, or None if they have different roots."""
    roots: set[bytes] = set()
    counts: dict[int, int] = {}
    is_complete = True
    for history in histories:
        roots.add(history.root)
        is_complete &= history.is_complete
        counts |= {author: max(count, counts.get(author, 0)) for author, count in history.counts.items()}
    return EditHistory(roots.pop(), counts, is_complete) if len(roots) == 1 else None

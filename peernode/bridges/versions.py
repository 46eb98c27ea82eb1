"""The versions of a row or file that bridges store in a `manual` keyspace. This module does no I/O.

The keyspace detects concurrent writes and keeps them as siblings. Each version also lists its nearest ancestors, so
a version that is sent again after a crash or a restore is recognized as old and causes no conflict. A delete is an
explicit version (a tombstone): a key that is merely missing from the keyspace never destroys local data.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgpack

from ..limits import ANCESTORS_KEPT
from .version_vector import EditHistory, history_of, is_history, merged

ID_BYTES = 8
NAME_CHARS_MAX, TIME_LIMIT_MS = 256, 1 << 45
PAST_ELEMENTS_MAX, PAST_BYTES_MAX = 4 * ANCESTORS_KEPT, 8192
"""Bounds on the fields of a version, which a leaf may have made up. No bridge comes near them."""
DATE = struct.Struct(">q8s2x")
"""The time and id of a change that was sent late, as an element of its `past`.

It has the size of an encoded version vector. A bridge that does not know this element therefore takes it for the
version vector of another change, and not for an ancestor.
"""


class ItemVersion(NamedTuple):
    """One version of a file or row, created at `at_ms` on `node`.

    `change` is its id, which stays the same when it is resent. `past` holds the ids of its nearest ancestors, and
    its version vector (see version_vector.py).
    """

    change: bytes
    past: tuple[bytes, ...]
    at_ms: int
    node: str
    body: Any

    @property
    def packed(self) -> bytes:
        return bytes(msgpack.packb(self))

    @property
    def history(self) -> EditHistory:
        return history_of(self.change, self.past)

    @property
    def date_ms(self) -> int:
        """When the change was made, if it was sent late, and otherwise 0. Unlike `at_ms`, no user can set it."""
        dates = (DATE.unpack(element) for element in self.past if len(element) == DATE.size)
        return next((date_ms for date_ms, change in dates if change == self.change), 0)

    def with_date(self, date_ms: int) -> ItemVersion:
        """Return this version with a `date_ms`. An empty `past` marks a first version, so it stays empty."""
        return self._replace(past=(*self.past, DATE.pack(date_ms, self.change))) if self.past else self

    def as_edit_of(self, author: str, *parents: ItemVersion | None, now_ms: int = 0) -> ItemVersion:
        """Return this new version with the version vector of `author`'s edit of `parents`.

        With `now_ms`, the edit also follows those that `author` has forgotten in a restore.
        """
        history = merged(version.history for version in parents if version)
        return self._with_history(history and history.changed_by(author, now_ms))

    def with_merged_history(self, siblings: Iterable[ItemVersion]) -> ItemVersion:
        """Return this conflict winner with the merged version vector of `siblings`, which must include it."""
        return self._with_history(merged(version.history for version in siblings))

    def _with_history(self, history: EditHistory | None) -> ItemVersion:
        return self._replace(
            past=nearest_ancestors(self.past) + (history.packed(self.change) if history else ())
        )


class WonConflict(NamedTuple):
    """A conflict that stays in the keyspace: the daemon's version of the winner, and the ids of its siblings."""

    context: str
    losers: tuple[bytes, ...]


class StoredVersions(NamedTuple):
    """The sibling versions stored under one key. A write with `context` supersedes exactly these versions.

    `is_forgotten` means that they are only presumed to follow the reader's version (see forgotten_deletes.py).
    `doubt` says why they may not be what the cluster has. If it is set, a bridge sends a new local edit of the key,
    and does nothing else. `sibling_contexts` has the daemon's version of each change, if there are several.
    """

    versions: tuple[ItemVersion, ...] = ()
    context: str = ""
    is_forgotten: bool = False
    doubt: str = ""
    sibling_contexts: Mapping[bytes, str] = {}

    @property
    def current(self) -> list[ItemVersion]:
        """The versions that no sibling supersedes, or all versions if they supersede each other in a cycle."""
        return self.unreplaced or list(self.versions)

    @property
    def unreplaced(self) -> list[ItemVersion]:
        """The versions that no other one lists in its `past`. There are none if they list each other in a cycle.

        Version vectors count only against a version that was resent. A bridge whose own state was restored may
        repeat its counts, so they cannot prove that a new edit is obsolete.
        """
        superseded = {
            change for version in self.versions for change in version.past if change != version.change
        }
        if len(self.versions) > 1:
            for version in self.versions:
                if version.history.is_resent and any(
                    version.history.precedes(other.history) for other in self.versions
                ):
                    superseded.add(version.change)
        return [version for version in self.versions if version.change not in superseded]

    @property
    def changes(self) -> set[bytes]:
        """The change ids of the stored versions and of the ancestors that they list."""
        return {
            change
            for version in self.versions
            for change in (version.change, *version.past)
            if not is_history(change)
        }

    def includes(self, version: ItemVersion) -> bool:
        """Whether the store certainly has this version or a successor of it."""
        return version.change in self.changes or any(
            version.history.precedes(item_version.history) for item_version in self.versions
        )

    def conflict_won_by(self, change: bytes) -> WonConflict | None:
        """Return what a bridge records when it chooses this change among several, without storing that choice."""
        if change not in self.sibling_contexts:
            return None
        losers = tuple(context for context in self.sibling_contexts if context != change)
        return WonConflict(self.sibling_contexts[change], losers)

    def is_before(self, change: bytes, past: tuple[bytes, ...]) -> bool:
        """Whether the store has only ancestors of this change: it was restored from a backup, or is catching up."""
        history = history_of(change, past)
        return change not in self.changes and all(
            version.change in past or version.history.precedes(history) for version in self.versions
        )

    def has_lost(self, change: bytes, past: tuple[bytes, ...]) -> bool:
        """Whether the store lacks this change. It may have concurrent versions, which other nodes made meanwhile.

        It is not enough that the change lists every stored version in its `past`. Bridges that resolve a conflict
        concurrently can produce two versions that list each other, and each would send its own version for ever.
        """
        if not change or change in self.changes:
            return False
        history = history_of(change, past)
        return all(version.change in past or version.history.lacks(history) for version in self.versions)

    def context_after(self, parent: ItemVersion | None, context: str) -> str:
        """Return the context for an edit of `parent`, which was read or written with `context`."""
        return self.context if parent and self.is_before(parent.change, parent.past) else context

    def resend(self, lost: ItemVersion) -> tuple[ItemVersion, str]:
        """Prepare to resend a version that the keyspace has lost.

        Returns the version, flagged as resent, and a causal context that supersedes no concurrent version.
        """
        history = lost.history._replace(is_resent=bool(lost.history.counts))
        return lost._with_history(history), self.context_after(lost, "")


def unpack_version(value: bytes) -> ItemVersion | None:
    """Decode a stored value. Return None if it is not a valid version, as when another client wrote it."""
    try:
        change, past, at_ms, node, body = msgpack.unpackb(value, use_list=False)
        version = ItemVersion(change, tuple(past), at_ms, node, body)
    except ValueError, TypeError:
        return None
    are_ids = all(isinstance(change, bytes) for change in (version.change, *version.past))
    if not (are_ids and isinstance(at_ms, int) and isinstance(node, str)):
        return None
    if not change or max(len(change), len(node)) > NAME_CHARS_MAX:
        return None
    is_bounded = len(past) <= PAST_ELEMENTS_MAX and sum(map(len, past)) <= PAST_BYTES_MAX
    return version if is_bounded and max(abs(at_ms), abs(version.date_ms)) < TIME_LIMIT_MS else None


def nearest_ancestors(*changes: Iterable[bytes]) -> tuple[bytes, ...]:
    """Concatenate lists of ancestor ids, given nearest first, without duplicates and up to the limit."""
    ids = (change for group in changes for change in group if change and not is_history(change))
    return tuple(dict.fromkeys(ids))[:ANCESTORS_KEPT]

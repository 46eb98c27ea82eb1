"""Determines what a collection contains, from its rows and the entry under its key (see layout.py).

Every node applies the same rules to the same entries, so nodes that have converged agree:

- The *floor* is the write timestamp of the entry under the key, whether that is a header, a string or a tombstone.
  `DEL` and `SET` are ordinary writes of the key. They raise the floor above every row that their node has seen, so
  they take constant time, and an addition on another node survives only if it is later.
- A row is *active* if it is live and was written above the floor. A key is a collection if and only if it has an
  active member row. The header is only a summary of the rows, and members that are later than a string replace the
  string.
- Once the deadline of an active TTL row has passed, the *effective floor* is that deadline, or the timestamp of the
  command that set it if that is greater, because timestamps can run ahead of the time. A later TTL row from another
  node can still undo the expiry, until the expiry is finalized (see writer.py).
- If nodes have concurrently added members of different kinds, the lowest kind is visible. The other kinds are
  hidden until the visible one is emptied, and are removed along with it by a delete or an expiry.
- A live value in the packed format is the whole collection, until it is converted to rows.

Reading a corrupt row raises `CorruptRow`. Such a row is never mistaken for an absent member.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice

import msgspec

from ..clock import COUNTER_BITS
from ..core.rows import Entry
from ..expiry_encoding import EARLIEST_HLC
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..replica.replica import Replica
from ..replica.store import CorruptRow, Store
from ..types import FullKey
from .layout import (
    GROUP_BYTES,
    CollectionKind,
    command_timestamp_of,
    deadline_of,
    group_of,
    last_position,
    prefix_of,
    row_kind,
    ttl_key,
    written_of,
)
from .packed import packed_kind

POSITION_MAX = last_position((1 << 64) - 1)
"""An upper bound on the sort position of any collection row."""


class CollectionBounds(msgspec.Struct, frozen=True, gc=False):
    """The timestamps that decide which rows of a collection are visible.

    Rows written at or before `floor` are deleted. `effective_floor` is higher if the collection has expired, and
    also excludes the expired rows. `deadline_ms` is the expiry time if that is in the future, otherwise 0.
    """

    floor: int
    effective_floor: int
    deadline_ms: int


class CollectionReader:
    """Reads collection rows without caching. If `include_staged` is false, it reads only committed entries."""

    def __init__(self, store: Store, replica: Replica, *, include_staged: bool = True) -> None:
        self._store = store
        self._replica = replica
        self._include_staged = include_staged

    def entry(self, full_key: FullKey) -> Entry | None:
        """Return the current entry of a key or row, which may be a tombstone."""
        return self._replica.newest_intact(full_key) if self._include_staged else self._store.get(*full_key)

    def floor_of(self, entry: Entry | None) -> int:
        """Return the floor set by a key's entry: the timestamp up to which the key's rows are deleted.

        An entry that was retracted after a clock error is ignored, because its future timestamp would hide new
        writes.
        """
        retractions = self._replica.retractions
        return (
            EARLIEST_HLC
            if entry is None or (retractions.has_any and retractions.is_retracted(entry))
            else entry.write_hlc
        )

    def packed_kind(self, entry: Entry | None, time_ms: int) -> CollectionKind | None:
        """Return the collection kind if the entry is a live packed value, otherwise None."""
        kind = packed_kind(entry.value) if entry is not None else None
        return kind if kind is not None and self._replica.is_visible(entry, time_ms) else None

    def ttl_row(self, prefix: bytes, floor: int) -> Entry | None:
        """Return a collection's TTL row if it was written after the timestamp `floor`, otherwise None.

        A corrupt row below the floor is ignored, so that overwriting the key makes it readable again.
        """
        try:
            row = self.entry((MEMBERS_KEYSPACE, ttl_key(prefix)))
        except CorruptRow:
            return next(self.stored_rows([ttl_key(prefix)], last_position(floor), POSITION_MAX, 0), None)
        return row if row is not None and written_of(row) > floor else None

    def bounds(self, full_key: FullKey, time_ms: int) -> CollectionBounds:
        """Return the timestamps that decide which of a key's rows are visible at `time_ms`."""
        floor = self.floor_of(self.entry(full_key))
        return bounds_of(floor, self.ttl_row(prefix_of(full_key), floor), time_ms)

    def visible_kind(self, prefix: bytes, floor: int, time_ms: int) -> CollectionKind | None:
        """Return the lowest collection kind that has a live member written after `floor`, or None."""
        witnesses = self.witnesses(prefix, floor, time_ms)
        return row_kind(witnesses[0].key) if witnesses else None

    def witnesses(self, prefix: bytes, floor: int, time_ms: int) -> list[Entry]:
        """Return a few visible member rows as proof that a collection exists, or [] if it is empty.

        The result has about one row for each staged row of the collection. A caller that searches again only when
        all of them are gone needs linear rather than quadratic time for a long series of removals in one commit.
        """
        staged = self.staged_rows(prefix)
        active = [
            entry for entry in staged.values() if row_kind(entry.key) and is_active(entry, floor, time_ms)
        ]
        groups = [group_of(prefix, kind) for kind in CollectionKind]
        corrupt: list[bytes] = []
        for count, row in enumerate(
            self.stored_rows(groups, last_position(floor), POSITION_MAX, time_ms, corrupt)
        ):
            active.append(row)
            if count >= len(staged):
                break
        lowest = min((entry.key[:GROUP_BYTES] for entry in active), default=b"")
        for key in corrupt:  # corruption matters only if it could change the result
            if not self._is_replaced(key) and (not active or key[:GROUP_BYTES] < lowest):
                raise CorruptRow(key)
        return [entry for entry in active if entry.key.startswith(lowest)]

    def latest_member(self, prefix: bytes, kind: CollectionKind, floor: int, time_ms: int) -> Entry | None:
        """Return the newest live member row of `kind` written after `floor`, or None. Skip corrupt rows."""
        group = group_of(prefix, kind)
        rows = self._store.member_rows(
            [group], last_position(floor), POSITION_MAX, time_ms, [], descending=True
        )
        staged = self._staged_above(prefix, group, floor, time_ms)
        return max(chain(staged, islice(self.skip_replaced(rows, []), 1)), key=written_of, default=None)

    def newest_written(self, prefix: bytes, after: int) -> int:
        """Return when the newest row with a value was written, visible or not, or 0 if none was after `after`."""
        rows = [*self.staged_rows(prefix).values()]
        for group in (ttl_key(prefix), *(group_of(prefix, kind) for kind in CollectionKind)):
            stored = self._store.member_rows(
                [group], last_position(after), POSITION_MAX, 0, [], descending=True
            )
            rows += islice(stored, 1)
        return max(
            (written_of(row) for row in rows if not self._replica.retractions.is_retracted(row)), default=0
        )

    def rows_above(self, prefix: bytes, kind: CollectionKind, floor: int, time_ms: int) -> Iterator[Entry]:
        """Yield the live member rows of `kind` written after the timestamp `floor`, in no particular order."""
        group = group_of(prefix, kind)
        yield from self._staged_above(prefix, group, floor, time_ms)
        yield from self.stored_rows([group], last_position(floor), POSITION_MAX, time_ms)

    def _staged_above(self, prefix: bytes, group: bytes, floor: int, time_ms: int) -> list[Entry]:
        staged = self.staged_rows(prefix).values()
        return [entry for entry in staged if entry.key.startswith(group) and is_active(entry, floor, time_ms)]

    def rows_up_to(
        self, prefix: bytes, floor: int | None = None, corrupt: list[bytes] | None = None
    ) -> Iterator[Entry]:
        """Yield a collection's rows that have a value and were written at or before the timestamp `floor`.

        If `floor` is None, yield all rows that have a value. This includes all kinds, the TTL row and expired
        fields. The keys of corrupt rows are appended to `corrupt`.
        """
        yield from [
            entry
            for entry in self.staged_rows(prefix).values()
            if entry.value is not None and (floor is None or written_of(entry) <= floor)
        ]
        groups = [ttl_key(prefix), *(group_of(prefix, kind) for kind in CollectionKind)]
        corrupt_stored: list[bytes] = []
        yield from self.stored_rows(
            groups, b"", POSITION_MAX if floor is None else last_position(floor), 0, corrupt_stored
        )
        if corrupt is not None:
            corrupt += [key for key in corrupt_stored if not self._is_replaced(key)]

    def has_rows(self, full_key: FullKey) -> bool:
        """Return whether a key has any collection row with a value, visible or not.

        A corrupt row is assumed to have a value.
        """
        corrupt: list[bytes] = []
        return next(self.rows_up_to(prefix_of(full_key), None, corrupt), None) is not None or bool(corrupt)

    def staged_rows(self, prefix: bytes) -> Mapping[bytes, Entry]:
        """Return the staged rows of a collection by row key, including tombstones."""
        return self._replica.staging.members.get(prefix, {}) if self._include_staged else {}

    def stored_rows(
        self,
        groups: Sequence[bytes],
        after: bytes,
        up_to: bytes,
        time_ms: int,
        corrupt: list[bytes] | None = None,
    ) -> Iterator[Entry]:
        """Return the rows of `Store.member_rows`, except those that a staged change replaces or drops."""
        if corrupt is None:
            corrupt = []
            return self.skip_replaced(
                self._store.member_rows(groups, after, up_to, time_ms, corrupt), corrupt
            )
        return self.skip_replaced(self._store.member_rows(groups, after, up_to, time_ms, corrupt), [])

    def skip_replaced(self, rows: Iterable[Entry], corrupt: list[bytes]) -> Iterator[Entry]:
        """Yield the stored `rows` that no staged change replaces.

        The scan that produces `rows` appends the keys of corrupt rows to `corrupt`. Raise `CorruptRow` as soon as a
        key appears there that no staged change replaces.
        """
        for row in chain(rows, [None]):
            while corrupt:
                if not self._is_replaced(key := corrupt.pop()):
                    raise CorruptRow(key)
            if row is not None and not self._is_replaced(row.key):
                yield row
            elif row is not None:
                self._replica.progress.report()  # a large removal can replace thousands of rows

    def _is_replaced(self, row_key: bytes) -> bool:
        return self._include_staged and self._replica.is_staged((MEMBERS_KEYSPACE, row_key))


def bounds_of(floor: int, ttl_row: Entry | None, time_ms: int) -> CollectionBounds:
    """Return a collection's bounds at `time_ms`. An expired TTL row raises the effective floor."""
    if ttl_row is None:
        return CollectionBounds(floor, floor, 0)
    if (deadline_ms := deadline_of(ttl_row)) > time_ms:
        return CollectionBounds(floor, floor, deadline_ms)
    return CollectionBounds(floor, max(deadline_ms << COUNTER_BITS, command_timestamp_of(ttl_row)), 0)


def is_active(row: Entry, floor: int, time_ms: int) -> bool:
    """Return whether a row is live and was written after `floor`, the collection's deletion timestamp."""
    return row.is_live_at(time_ms) and written_of(row) > floor

"""Counters that lose nothing, on whichever nodes and sides of a split they are counted.

Each run of a node counts for itself, in a hidden row that nobody else writes; the value is the number under the key
and all rows together. A row is never continued by a later run, as its folder may have been restored, and may have
forgotten what it had counted.

The entry of the key names the *generation* to which the rows belong, in the place of an expiry: a hash of the entry
that was there before. So whoever begins to count from the same value belongs to the same generation, and a set or a
delete ends it. A counter may have an end: then the generation stands in its value, and stays the same when the end is
moved.

To count is no write of the key: the entry with which a counter begins renews what it replaces, and so loses against
all that was written after that, seen or not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from ..clock import COUNTER_BITS
from ..effects import Entry
from ..errors import Refused
from ..inputs import Count
from ..keyspaces.names import COUNTERS, LWW, Definition, Keyspaces
from ..life import counted
from ..outcomes import Counted
from ..part import Part, Take
from ..replica.messages import MARKERS_SINCE, RENEWING_SINCE
from ..replica.replica import Replica
from ..replica.store import DamagedRow, Store, damaged_row
from ..turn import Turn
from ..types import CommitNumber, Instant, Slot
from .counter import ROWS_BYTES, generation_after, number_in, number_of, rows_of, slot_bytes, until
from .writing import DISK_IS_BEHIND, check_item, keep_name, too_old

COUNT_MAX = (1 << 63) - 1
"""Numbers go up to this, either way, as in other stores."""


SUMS_MAX = 1000
"""Counters whose sum is remembered."""

BEFORE_ALL = 1
"""The stamp that a counter renews where there was nothing."""

NAMED_SINCE = 4
"""The version since which members read what stands behind the number in a row."""


class Resting(msgspec.Struct, frozen=True):
    """The sum of all rows of a counter but those that are `moving`."""

    number: int
    moving: frozenset[bytes]


class Counting(Part):
    """Counts, and adds up. `writer` tells this run from all others, `time_ms` returns cluster time, `older` the
    members that know nothing of counters."""

    def __init__(
        self,
        replica: Replica,
        keyspaces: Keyspaces,
        store: Store,
        writer: bytes,
        time_ms: Callable[[Instant], int],
        older: Callable[[int], list[str]],
    ) -> None:
        self._keyspaces = keyspaces
        self._replica, self._store, self._time_ms, self._older = replica, store, time_ms, older
        self._mine = replica.origin[0] + writer
        """Names the rows of this run of this node."""

        self._resting: dict[bytes, Resting] = {}
        """By the beginning of the keys of a counter's rows."""

    def events(self) -> Mapping[type, Take]:
        return {Count: self.count}

    def stored(self, turn: Turn, number: CommitNumber) -> None:
        for row in self._replica.current:
            resting = self._resting.get(row.key[:ROWS_BYTES]) if row.keyspace == COUNTERS else None
            if resting is not None and row.key not in resting.moving:
                del self._resting[row.key[:ROWS_BYTES]]

    def count(self, turn: Turn, count: Count) -> None:
        """Answered by `Counted` or `Refused`."""
        try:
            outcome = self._count(turn, count)
        except DamagedRow:  # a part of the sum is not known here
            outcome = damaged_row(count.key)
        turn.reply_after_commit(count.ref, Counted(outcome) if isinstance(outcome, int) else outcome)

    def _count(self, turn: Turn, count: Count) -> int | Refused:
        meant = self._keyspaces.resolve(count.keyspace)
        if (refusal := self._refuse(count, meant)) is not None:
            return refusal
        assert isinstance(meant, Definition)
        slot = (meant.id, count.key)
        newest = self._replica.known(slot)
        if isinstance(newest, Refused):
            return newest
        lives = self._replica.lives(newest, self._time_ms(turn.now))
        if newest is None or not lives or not newest.is_counter:
            base = newest.value if newest is not None and lives else b"0"
            if (number := number_in(base or b"")) is None:
                return Refused("invalid", "the value is no whole number", "set it to one, or delete the key")
            keep_name(turn, self._replica, self._keyspaces, meant)
            generation = counted(generation_after(newest) if newest is not None else 0)
            if lives and newest is not None and newest.is_timed and not self._older(RENEWING_SINCE):
                newest = self._replica.put(turn, slot, *until(newest, newest.expires_ms, number, generation))
            else:
                newest = self._replica.put(
                    turn, slot, b"%d" % number, generation, self._renewed(newest, lives)
                )
        mine = (COUNTERS, rows_of(newest) + self._mine)
        row = self._replica.newest(mine)
        before = number_of(row) if row is not None else 0
        total = self._total(newest) + count.by
        if abs(total) > COUNT_MAX:
            return Refused("invalid", f"the number would be {total}, which is too large")
        named = b"" if self._older(NAMED_SINCE) else b" " + slot_bytes(newest)
        self._replica.put(turn, mine, b"%d" % (before + count.by) + named, 0)
        return total

    def _renewed(self, replaced: Entry | None, lives: bool) -> int:
        """The stamp that a new counter renews. Behind an end it beats all that was written before that end."""
        if self._older(RENEWING_SINCE):
            return 0
        if replaced is None or self._replica.voids.is_void(replaced):
            return BEFORE_ALL
        ended = replaced.expires_ms << COUNTER_BITS if replaced.is_timed and not lives else 0
        return max(replaced.rank[0], ended)

    def why_not(self) -> Refused | None:
        """Why nothing can be counted now. Before the first sync the counter that is here may be over."""
        if names := self._older(MARKERS_SINCE):
            return too_old(names, "would never see what is counted")
        return DISK_IS_BEHIND if self._replica.is_behind else self._keyspaces.doubt

    def latest(self, slot: Slot, time_ms: int) -> Entry | Refused | None:
        """What clients would see under a key of an lww keyspace if all that is staged were stored."""
        newest = self._replica.known(slot)
        if isinstance(newest, Refused):
            return newest
        if not self._replica.lives(newest, time_ms):
            return None
        if not newest.is_counter:
            return newest
        try:
            return self._replica.blank or msgspec.structs.replace(newest, value=b"%d" % self._total(newest))
        except DamagedRow:
            return damaged_row(slot[1])

    def _total(self, counter: Entry) -> int:
        """The sum with all that is not stored yet: a program may have counted that on another node.

        The disk may have such a row before it says so. So these are not read with the rest, but counted once.
        Raises DamagedRow.
        """
        rows = rows_of(counter)
        staged, resting = self._replica.overlay.rows(COUNTERS, rows), self._resting.get(rows)
        if resting is None or not resting.moving.issuperset(staged):
            if len(self._resting) == SUMS_MAX:
                self._resting.clear()
            moving = frozenset((rows + self._mine, *staged))
            rest = (row for row in self._store.scan(COUNTERS, rows, None) if row.key not in moving)
            resting = self._resting[rows] = Resting(sum(map(number_of, rest)), moving)
        moved = (staged.get(key) or self._store.get(COUNTERS, key) for key in resting.moving)
        return number_of(counter) + resting.number + sum(map(number_of, filter(None, moved)))

    def _refuse(self, count: Count, meant: Definition | Refused) -> Refused | None:
        if isinstance(meant, Refused):
            return meant
        if meant.policy != LWW:
            way = "count there in a transaction" if meant.voters else "nothing is counted there"
            text = f"the keyspace {count.keyspace!r} is {meant.policy}: {way}"
            return Refused(
                "invalid", text, "or use an lww keyspace" if meant.voters else "use an lww keyspace"
            )
        return self.why_not() or check_item(count.key, b"", None)

"""Decides what a leaf may conclude from a page of a member's rows, which may omit corrupt rows or tombstones.

The leaf keeps its own copy of a row that the member cannot read. If that copy is the version that the member had, and
the leaf may write the key, it uploads the row again like any write of its own, so it gains no new right. If the leaf
has no copy either, the key counts as lost (replica/lost_keys.py), so that no read finds it absent or incomplete.

While the member cannot tell which rows it has lost, the leaf drops no row. It uploads the rows that the member lacks
or has an earlier write of, unless a purged delete could explain the difference. After the damage is resolved, the
leaf still uploads such rows if they predate the damage, because it may have been disconnected meanwhile.
"""

from itertools import islice, takewhile

import msgspec

from ....clock import timestamp_ms
from ....core.rows import Entry
from ....core.stored_state import StoredState
from ....core.turn import Turn
from ....store_wiring import StoreComponents
from ....types import FullKey, NodeId
from ..messages import DamagedRow, Page, Position, Row
from ..pages import OVERSIZE, PAGE_ROWS
from ..ranges import is_within
from ..rows import compared_rows, full_key_at, has_hidden_rows, is_later, owner_of, read_range
from .mirror import Mirror
from .outbox import Dot

COMPARISON_META_KEY = "leaf_comparison"
LOCAL_ROWS_MAX = 2 * OVERSIZE * PAGE_ROWS
"""The most local rows that a leaf compares with one page of its member's rows.

The leaf may have many rows that the member has purged.
"""
DAMAGED_ROWS_MAX = 1024
"""How many of the member's corrupt rows a leaf remembers.

With more, no comparison with the member counts as complete.
"""
DENSE_INTERVAL_MS = 7 * 24 * 3600 * 1000
"""How often a comparison with the member includes all tombstones, to drop the internal rows of long-deleted keys."""
DOUBT = "the member has lost rows, and cannot tell which"


class Gap(msgspec.Struct, array_like=True):
    """A leaf's record of a row that is corrupt on its member.

    `is_held` says that the leaf had received the row's last write when it learned of the damage. This cannot be found
    out later, because the leaf adopts the member's version vector all the same.
    """

    keyspace: int
    row: DamagedRow
    is_held: bool
    returned: Dot = (0, 0)
    """The (lineage, sequence number) under which the leaf has queued its own copy of the row for upload."""

    @property
    def owner(self) -> FullKey:
        return self.keyspace, self.row.position[0]

    @property
    def full_key(self) -> FullKey:
        return full_key_at(self.keyspace, self.row.position)


class ComparisonState(msgspec.Struct):
    gaps: list[Gap] = []
    dense_ms: int = 0
    """The cluster time at which the leaf last completed a comparison with a member that included all tombstones."""


class Comparison:
    """Applies a member's rows on a leaf, without mistaking the member's corrupt or lost rows for deletes.

    It also selects the local rows with which each page of the member's rows is compared.
    """

    def __init__(self, root: StoreComponents, mirror: Mirror) -> None:
        self._root = root
        self._replica = root.replica
        self._mirror = mirror
        stored = StoredState.decode(root.store.get_meta(COMPARISON_META_KEY), list[ComparisonState])
        self._state = stored[0] if stored else ComparisonState()
        self.stored = StoredState(COMPARISON_META_KEY)
        self.is_doubtful = False
        """Whether the member may have lost rows without knowing which, so that a missing row does not prove a delete.

        It is set from the member's last page, and also if there are more corrupt rows than `DAMAGED_ROWS_MAX`.
        """
        self.may_be_sparse = False

    @property
    def problem(self) -> str:
        """A message if damage on the member may keep a change from this leaf, or else an empty string."""
        for gap in self._state.gaps:
            entry = self._replica.newest(gap.full_key)
            if not gap.is_held or (entry is not None and has_hidden_rows(entry)):
                key, keyspace = (
                    gap.owner[1].decode(errors="backslashreplace"),
                    self._mirror.state.names[gap.keyspace],
                )
                return f"the key {key!r} of the keyspace {keyspace!r} is damaged on the member"
        return DOUBT if self.is_doubtful else ""

    def begin_round(self, turn: Turn) -> None:
        self.may_be_sparse = abs(self._root.time.time_ms(turn.now) - self._state.dense_ms) < DENSE_INTERVAL_MS

    def end_round(self, turn: Turn, *, is_current: bool) -> None:
        """Finish a comparison of all granted keys, and update the keys that count as lost to the member's damage.

        `is_current` says that the leaf has all of the member's changes. Only then does a key stop counting as lost
        when the member no longer reports it as damaged, because only then is the key known not to exist.
        """
        if gaps := self._state.gaps:
            self._state.gaps = [gap for gap in gaps if self._mirror.ranges.may_read(gap.owner)]
            self.stored.is_outdated |= self._state.gaps != gaps
        if is_current and not self.may_be_sparse:
            self._state.dense_ms, self.stored.is_outdated = self._root.time.time_ms(turn.now), True
        self._save(turn, set() if is_current else self._replica.lost_keys.keys)

    def apply(self, turn: Turn, rows: list[Row]) -> None:
        """Apply a member's rows, except those of a key with a corrupt internal row, whose value would be wrong."""
        partial = {gap.owner for gap in self._state.gaps if gap.owner != gap.full_key}
        lost = {owner for owner in partial if self._replica.newest(owner) is None}
        for row in rows if self.is_doubtful else ():
            if (
                local := self._replica.newest(row.full_key)
            ) is not None and local.write_hlc > row.entry.write_hlc:
                self._supply(turn, local)
        self._mirror.apply(turn, [row for row in rows if row.owner not in lost] if lost else rows)

    def drop_absent(self, turn: Turn, keyspace: int, local: list[tuple[Position, Entry]], page: Page) -> None:
        """Handle the `local` rows that a complete page of the member's rows lacks.

        The rows that the member may have lost are uploaded again. The rest are dropped, unless the member cannot tell
        which rows it has lost.
        """
        present = {row.full_key for row in page.rows}
        absent = [(key, entry) for (key, _, _), entry in local if (entry.keyspace, entry.key) not in present]
        for _, entry in absent:
            if _may_be_lost(entry, page) and self._replica.is_newest(entry):
                self._supply(turn, entry)
        if not self.is_doubtful:
            self._mirror.apply(
                turn, [Row.absent((keyspace, key), (entry.keyspace, entry.key)) for key, entry in absent]
            )

    def apply_page(self, turn: Turn, span: FullKey, after: Position, page: Page) -> None:
        """Apply a page of the member's rows, and update the record of which rows in it are corrupt there."""

        def is_on_page(gap: Gap) -> bool:
            position = gap.row.position
            return is_within(gap.owner, [span]) and after < position <= (page.until or position)

        known = {gap.row: gap for gap in self._state.gaps if is_on_page(gap)}
        found = [known.get(row) or Gap(span[0], row, self._holds(span[0], row)) for row in page.damaged]
        gaps = [gap for gap in self._state.gaps if not is_on_page(gap)] + found
        self.is_doubtful = page.is_doubtful or len(gaps) > DAMAGED_ROWS_MAX
        self._mirror.differs |= len(gaps) > DAMAGED_ROWS_MAX
        for gap in found:
            if gap.is_held and page.wants_damaged:
                self._return(turn, gap)
            elif all(self._lacks(other_gap) for other_gap in gaps if other_gap.owner == gap.owner):
                self._drop_incomplete(turn, gap.owner)
        self.stored.is_outdated |= known.keys() != set(page.damaged)
        self._mirror.differs |= any(self._lacks(known[row]) for row in known.keys() - set(page.damaged))
        self._state.gaps = gaps[:DAMAGED_ROWS_MAX]
        for row in page.rows if page.lost_ms else ():
            local = self._replica.newest(row.full_key)
            if local is not None and _may_be_lost(local, page) and is_later(local, row.entry):
                self._supply(turn, local)
        self.apply(turn, page.rows)
        self._save(turn, self._replica.lost_keys.keys)

    def local_page(
        self, span: FullKey, after: Position, page: Page
    ) -> tuple[list[tuple[Position, Entry]], Position | None]:
        """Return the local rows in the key range of a member's page, and the position at which they end.

        That position is before the end of the page if reading stops at the limit of `LOCAL_ROWS_MAX` rows.
        """
        store, until = self._root.store, page.until
        stored = read_range(store, span, after, {} if page.is_sparse else None)
        read = list(
            islice(
                takewhile(lambda keyed_entry: until is None or keyed_entry[0] <= until, stored),
                LOCAL_ROWS_MAX,
            )
        )
        damaged = {gap.row.position for gap in self._state.gaps if gap.keyspace == span[0]}
        rows = [
            (position, entry)
            for position, entry in read
            if entry is not None and position not in damaged and (position[0], 0, b"") not in damaged
        ]
        end = read[-1][0] if len(read) == LOCAL_ROWS_MAX else until
        return compared_rows(store, span[0], rows, is_sparse=page.is_sparse), end

    def _holds(self, keyspace: int, row: DamagedRow) -> bool:
        """Return whether this leaf has received the version of a row that the member cannot read."""
        if row.dot is None:
            return False
        (node, lineage, seq), entry = row.dot, self._replica.newest(full_key_at(keyspace, row.position))
        if entry is None:
            return False
        is_filled = is_within((keyspace, row.position[0]), self._mirror.state.filled)
        is_covered = is_filled and seq <= self._replica.versions.staged_head((NodeId(node), lineage))
        return is_covered or (entry.node, entry.lineage, entry.seq) == row.dot

    def _lacks(self, gap: Gap) -> bool:
        return self._replica.newest(gap.full_key) is None

    def _return(self, turn: Turn, gap: Gap) -> None:
        """Queue this leaf's copy of a row that is corrupt on the member for upload. It is tried only once."""
        mirror, entry = self._mirror, self._replica.newest(gap.full_key)
        if entry is None or (entry.lineage, entry.seq) == gap.returned:
            return
        is_allowed = mirror.ranges.may_write(gap.owner) and (
            entry.value is None or mirror.may_supply(gap.owner, entry)
        )
        if is_allowed and not (mirror.outbox.is_waiting(entry) or self._root.disk.state.unwritable_reason):
            gap.returned = self._replica.origin[1], self._replica.versions.next_seq
            mirror.outbox.requeue(turn, entry, is_unseen=True)
            self.stored.is_outdated = True

    def _supply(self, turn: Turn, entry: Entry) -> None:
        """Queue a live row for upload again, if the member once had it and this leaf may write it."""
        mirror, clock = self._mirror, self._root.clock
        is_known = timestamp_ms(entry.hlc) <= mirror.member_highest_ms or not clock.is_ahead(
            entry.hlc, turn.now
        )
        is_valid = is_known and entry.is_live_at(clock.time.time_ms(turn.now))
        owner = owner_of(entry)
        if is_valid and owner and mirror.outbox.is_seen(entry) and mirror.may_supply(owner, entry):
            mirror.outbox.requeue(turn, entry, is_unseen=True)

    def _drop_incomplete(self, turn: Turn, owner: FullKey) -> None:
        """Drop all local rows of a key that lacks one of its internal rows, unless some have yet to be uploaded."""
        rows = self._mirror.outbox.rows_of(owner)
        if rows and all(map(self._mirror.outbox.is_seen, rows)):
            for row in rows:
                self._replica.drop(turn, row)
            self._replica.force_watch_resync(turn, owner[0])

    def _save(self, turn: Turn, also_lost: set[FullKey]) -> None:
        lost = also_lost | {gap.owner for gap in self._state.gaps if self._replica.newest(gap.owner) is None}
        lost_keys = self._replica.lost_keys
        self.stored.is_outdated |= lost - lost_keys.acknowledged != lost_keys.keys
        if self.stored.is_outdated and (lost or not self._root.disk.state.unwritable_reason):
            lost_keys.replace(turn, lost)
            self.stored.stage(turn, [self._state])


def _may_be_lost(entry: Entry, page: Page) -> bool:
    """Return whether a write may be missing from a member's page because of damage, and not a purged delete."""
    written_ms = timestamp_ms(entry.hlc)
    return written_ms > page.purged_ms and (page.is_doubtful or written_ms <= page.lost_ms)

"""Divides the keys of a grant into pages for comparison, and caches their digests for all leaves with that grant.

Where most rows are deleted, both ends skip the tombstones that the leaf has had, except in one comparison a week.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from ...core.rows import Entry
from ...replica.entry import NEVER_MS, row_bytes
from ...replica.store import Origin, Store, is_plain_tombstone
from ...types import FullKey
from .messages import BATCH_BYTES, START, DamagedRow, Page, Position, Pull, Row
from .rows import compared_rows, digest_of, for_leaf, read_range

PAGE_ROWS = 512
"""The number of rows in a full page, the unit in which a leaf compares its keys with a member's.

A member reads a page in one step, and a leaf fetches all its rows if the digests differ.
"""
OVERSIZE = 4
"""The factor by which a page may exceed `PAGE_ROWS`, to keep the internal rows of one key on the same page."""
SPARSE_ORIGINS_MAX = 64
"""The most writers that a leaf may lag behind for a member to still skip the tombstones that the leaf has received.

Each such writer adds a comparison for every tombstone that is scanned.
"""
SPARSE_TOMBSTONE_COST = 10
"""The rate-limit cost, in rows read, of each tombstone in a sparse page.

Such a page skips the tombstones that the leaf has already received, possibly many for each one that it includes.
"""

StoredRows = list[tuple[Position, Entry | None]]


class PageSummary(NamedTuple):
    """The cached digest and bounds of a page of rows.

    It answers a leaf's request for the page without reading rows if the leaf's version vector covers `max_seqs`, and
    is valid until a row expires.
    """

    page: Page
    max_seqs: dict[Origin, int]
    valid_ms: range

    def suffices(self, heads: Mapping[Origin, int], time_ms: int) -> bool:
        return time_ms in self.valid_ms and all(
            seq <= heads.get(origin, 0) for origin, seq in self.max_seqs.items()
        )


class Pages:
    """Reads the rows under one granted prefix in pages, and caches the pages' digests.

    Only the consecutive pages from the first key are cached, so a request for an arbitrary position cannot enlarge
    the cache. A key for which `withholds` is true is reported as damaged.
    """

    def __init__(self, store: Store, span: FullKey, withholds: Callable[[FullKey], bool]) -> None:
        self._store, self._span = store, span
        self._withholds = withholds
        self._starts = [START]
        self._summaries: dict[Position, PageSummary] = {}

    def page(
        self, pull: Pull, heads: Mapping[Origin, int], ahead: Mapping[Origin, int], time_ms: int
    ) -> tuple[Page, int]:
        """Return the requested page for a leaf whose version vector is `heads`, and the cost in rows read.

        `ahead` is the part of `heads` in which this store has later writes. Where most rows are deleted, the page is
        *sparse*: it skips the tombstones that the leaf has had, and so covers many more keys.
        """
        cached = self._summaries.get(pull.after)
        is_usable = cached is not None and not pull.is_whole and cached.page.is_sparse <= pull.may_be_sparse
        if cached is not None and is_usable and cached.suffices(heads, time_ms):
            return cached.page, 0
        stored, until = self._read(pull.after, None)
        cost, may_be_sparse = len(stored), pull.may_be_sparse and len(ahead) <= SPARSE_ORIGINS_MAX
        if is_sparse := may_be_sparse and until is not None and 2 * _count_deleted(stored) > len(stored):
            stored, until = self._read(pull.after, ahead)
            cost += len(stored) + SPARSE_TOMBSTONE_COST * _count_tombstones(stored)
        keys = {position[0] for position, _ in stored}
        withheld = {key for key in keys if self._withholds((pull.keyspace, key))}
        rows = [
            (position, for_leaf(entry)) for position, entry in stored if entry and position[0] not in withheld
        ]
        compared = compared_rows(self._store, pull.keyspace, rows, is_sparse=is_sparse)
        damaged = [
            DamagedRow(position)
            for position, entry in stored
            if entry is None or (position[0] in withheld and not position[1])
        ]
        page = Page(until, digest_of((entry for _, entry in compared), time_ms), [], is_sparse, damaged)
        self._remember(
            pull.after, _summarize(page, [entry for _, entry in rows], heads if is_sparse else {}, time_ms)
        )
        wanted = [
            Row.of((pull.keyspace, position[0]), entry)
            for position, entry in rows
            if pull.is_whole or entry.seq > heads.get(entry.origin, 0)
        ]
        return replace(page, rows=wanted), cost

    def clear(self) -> None:
        self._summaries.clear()

    def invalidate(self, key: bytes) -> None:
        """Forget the cached digests of the pages that hold rows of this key, because it has changed."""
        if self._summaries:
            first, end = bisect_left(self._starts, (key,)), bisect_left(self._starts, (key + b"\0",))
            for start in self._starts[max(first - 1, 0) : end]:
                self._summaries.pop(start, None)

    def _read(
        self, after: Position, heads: Mapping[Origin, int] | None
    ) -> tuple[StoredRows, Position | None]:
        rows: StoredRows = []
        size = 0
        for position, entry in read_range(self._store, self._span, after, heads):
            factor = OVERSIZE if position[1] else 1
            if len(rows) >= factor * PAGE_ROWS or size >= factor * BATCH_BYTES:
                return rows, rows[-1][0]
            rows.append((position, entry))
            size += row_bytes(entry) if entry else 0
        return rows, None

    def _remember(self, after: Position, summary: PageSummary) -> None:
        index = bisect_left(self._starts, after) + 1
        if self._starts[index - 1 : index] != [after]:
            return
        self._summaries[after] = summary
        following = [] if summary.page.until is None else [summary.page.until]
        if self._starts[index : index + 1] != following:
            for start in self._starts[index:]:
                self._summaries.pop(start, None)
            self._starts[index:] = following


def _count_tombstones(rows: StoredRows) -> int:
    return sum(entry is not None and is_plain_tombstone(entry) for _, entry in rows)


def _count_deleted(rows: StoredRows) -> int:
    """Return the number of rows that are tombstones, or belong to a deleted key."""
    deleted = {position for position, entry in rows if entry is not None and is_plain_tombstone(entry)}
    return sum(position in deleted or (position[0], 0, b"") in deleted for position, _ in rows)


def _summarize(page: Page, entries: list[Entry], unread: Mapping[Origin, int], time_ms: int) -> PageSummary:
    """Build the cache entry for a page of rows.

    `unread` is the version vector that covers those of the page's rows that are not in `entries`.
    """
    max_seqs = dict(unread)
    for entry in entries:
        if entry.seq > max_seqs.get(origin := entry.origin, 0):
            max_seqs[origin] = entry.seq
    expiry_ms = min((entry.expires_ms for entry in entries if entry.expires_ms > time_ms), default=NEVER_MS)
    return PageSummary(page, max_seqs, range(time_ms, expiry_ms))

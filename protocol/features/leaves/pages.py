"""Divides a range into pages, and caches their digests for all leaves that hold the range."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from typing import NamedTuple

from ...core.rows import Entry
from ...replica.entry import NEVER_MS, row_bytes
from ...replica.store import Origin, Store
from ...types import FullKey
from .messages import BATCH_BYTES, START, Page, Position, Row
from .rows import digest_of, for_leaf, rows_after

PAGE_ROWS = 512
"""The rows at which a page ends. A member reads them in one step, and a leaf fetches them all if it differs."""
OVERSIZE = 4
"""How many times the usual size a page may have, so that it need not end among the rows of one key."""


class PageSummary(NamedTuple):
    """The cached digest and end of a page.

    It answers a `Pull` without reading rows if the leaf's heads cover `max_seqs`, and is valid until a row expires.
    """

    until: Position | None
    digest: bytes
    max_seqs: dict[Origin, int]
    valid_ms: range

    def suffices(self, heads: Mapping[Origin, int], time_ms: int) -> bool:
        return time_ms in self.valid_ms and all(seq <= heads.get(it, 0) for it, seq in self.max_seqs.items())


class Pages:
    """Reads the pages of one range, and caches their summaries.

    Only the consecutive pages from the start of the range are cached, so a request for an arbitrary position cannot
    enlarge the cache.
    """

    def __init__(self, store: Store, span: FullKey) -> None:
        self._store, self._span = store, span
        self._starts = [START]
        self._summaries: dict[Position, PageSummary] = {}

    def page(self, after: Position, heads: Mapping[Origin, int] | None, time_ms: int) -> tuple[Page, int]:
        """Return the page with its rows above `heads`, and the number of rows read. Raises `CorruptRow`."""
        cached = self._summaries.get(after)
        if cached is not None and heads is not None and cached.suffices(heads, time_ms):
            return Page(cached.until, cached.digest, []), 0
        rows, until = self._read(after)
        summary = _summarize([entry for _, entry in rows], until, time_ms)
        self._remember(after, summary)
        wanted = [
            Row.of((self._span[0], position[0]), entry)
            for position, entry in rows
            if heads is None or entry.seq > heads.get(entry.origin, 0)
        ]
        return Page(until, summary.digest, wanted), len(rows)

    def invalidate(self, key: bytes) -> None:
        """Forget the digests of the pages that hold rows of a user key."""
        if self._summaries:
            first, end = bisect_left(self._starts, (key,)), bisect_left(self._starts, (key + b"\0",))
            for start in self._starts[max(first - 1, 0) : end]:
                self._summaries.pop(start, None)

    def _read(self, after: Position) -> tuple[list[tuple[Position, Entry]], Position | None]:
        rows: list[tuple[Position, Entry]] = []
        size = 0
        for position, entry in rows_after(self._store, self._span, after):
            factor = OVERSIZE if position[1] else 1
            if len(rows) >= factor * PAGE_ROWS or size >= factor * BATCH_BYTES:
                return rows, rows[-1][0]
            rows.append((position, for_leaf(entry)))
            size += row_bytes(entry)
        return rows, None

    def _remember(self, after: Position, summary: PageSummary) -> None:
        index = bisect_left(self._starts, after) + 1
        if self._starts[index - 1 : index] != [after]:
            return
        self._summaries[after] = summary
        following = [] if summary.until is None else [summary.until]
        if self._starts[index : index + 1] != following:
            for start in self._starts[index:]:
                self._summaries.pop(start, None)
            self._starts[index:] = following


def _summarize(entries: list[Entry], until: Position | None, time_ms: int) -> PageSummary:
    max_seqs: dict[Origin, int] = {}
    for entry in entries:
        if entry.seq > max_seqs.get(origin := entry.origin, 0):
            max_seqs[origin] = entry.seq
    expiry_ms = min((it.expires_ms for it in entries if it.expires_ms > time_ms), default=NEVER_MS)
    return PageSummary(until, digest_of(entries, time_ms), max_seqs, range(time_ms, expiry_ms))

"""Remembers the deadlines of collections that their headers no longer show, so that watchers learn of them.

The change feed finds the expiry of a collection through its header. A node that sees the collection as expired and
adds a member writes a header without a deadline. If that header reaches another node before the deadline has passed
there, the old members expire without any entry that would report it.
"""

from collections.abc import Iterable
from contextlib import suppress

from ..clock import AHEAD_MAX_MS
from ..collections.layout import is_header
from ..collections.reader import CollectionReader
from ..core.rows import Entry
from ..replica.store import CorruptRow
from ..types import FullKey


class UnmarkedDeadlines:
    """The expiry times of one store's collections that their headers no longer show.

    Each is kept for at most as long as two clocks may differ.
    """

    def __init__(self, reader: CollectionReader) -> None:
        self._reader = reader
        self._deadlines_ms: dict[FullKey, int] = {}

    def on_committed(self, entries: Iterable[Entry], time_ms: int) -> None:
        """Note the imminent deadline of each collection whose new header does not show it."""
        for header in filter(is_header, entries):
            full_key = (header.keyspace, header.key)
            with suppress(CorruptRow):
                deadline_ms = self._reader.bounds(full_key, time_ms).deadline_ms
                if deadline_ms not in (0, header.expires_ms) and deadline_ms <= time_ms + AHEAD_MAX_MS:
                    self._deadlines_ms[full_key] = deadline_ms

    def take_passed(self, time_ms: int) -> list[Entry]:
        """Forget the deadlines that have passed, and return the headers of their collections.

        A header that shows the deadline by now is left out, because the change feed finds that expiry by itself.
        """
        headers = []
        for full_key in [key for key, deadline_ms in self._deadlines_ms.items() if deadline_ms <= time_ms]:
            deadline_ms = self._deadlines_ms.pop(full_key)
            with suppress(CorruptRow):
                header = self._reader.entry(full_key)
                if header is not None and is_header(header) and header.expires_ms != deadline_ms:
                    headers.append(header)
        return headers

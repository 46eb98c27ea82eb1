"""Keeps the pages that have changed last, because an application is likely to overwrite them before they are sent."""

RECENT_BYTES_MAX = 4 << 20
"""The size of the changed pages that a sender keeps in memory. It reads the others from the disk again."""


class RecentPages:
    """A bounded cache of recently changed pages, by their checksums, which cover the page number too."""

    def __init__(self) -> None:
        self._pages: dict[int, bytes] = {}

    def add(self, checksum: int, page: bytes) -> None:
        self._pages.pop(checksum, None)
        self._pages[checksum] = page
        while len(self._pages) * len(page) > RECENT_BYTES_MAX:
            del self._pages[next(iter(self._pages))]

    def get(self, checksum: int) -> bytes | None:
        return self._pages.get(checksum)

    def clear(self) -> None:
        self._pages.clear()

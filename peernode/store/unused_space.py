"""Overwrites the unused middle of the database's B-tree pages with zeros.

When SQLite moves rows to balance a B-tree, it can leave copies of them between a page's cell pointers and its cells
(https://sqlite.org/fileformat2.html#b_tree_pages). `secure_delete` does not reach those copies, and no statement but
VACUUM removes them all. They are therefore overwritten in the file. SQLite never interprets these bytes, so neither a
concurrent reader nor a crash can observe the change.
"""

import os
from pathlib import Path
from struct import Struct, unpack_from

from ..system.descriptors import sync_file
from .schema import PAGE_BYTES

HEADER_BYTES_BY_TYPE = {2: 12, 5: 12, 10: 8, 13: 8}
"""The size of a B-tree page's header, by the page's first byte."""
CELL_COUNT_AND_START = Struct(">3xHH")
READ_PAGES = 256
ZEROS = bytes(PAGE_BYTES)


class UnusedSpace:
    """The open database file. Close it after the connections, because that releases their POSIX locks too."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)

    def page_count(self) -> int:
        return os.fstat(self._file).st_size // PAGE_BYTES

    def clear(self, pages: range) -> None:
        """Durably clear these pages, which are numbered from 0. Raises `OSError`.

        The WAL must be empty, and nothing may write to the database meanwhile.
        """
        has_changed, page_count = False, self.page_count()
        for first in pages[::READ_PAGES]:
            offset = first * PAGE_BYTES
            content = os.pread(self._file, min(READ_PAGES, pages.stop - first) * PAGE_BYTES, offset)
            for start in range(0, len(content) - PAGE_BYTES + 1, PAGE_BYTES):
                if stale := stale_range(content, start, page_count):
                    os.pwrite(self._file, ZEROS[: len(stale)], offset + stale.start)
                    has_changed = True
        if has_changed:
            sync_file(self._file, is_data_enough=True)

    def close(self) -> None:
        os.close(self._file)


def stale_range(content: bytes, start: int, page_count: int) -> range | None:
    """Return the unused middle of the page at `start`, if it is an intact B-tree page and has data there."""
    page_type = content[start]
    # An overflow or freelist page begins with a page number, which must not be mistaken for a type.
    if page_type not in HEADER_BYTES_BY_TYPE or page_type << 24 <= page_count:
        return None
    count, cells_at = CELL_COUNT_AND_START.unpack_from(content, start)
    pointers = start + HEADER_BYTES_BY_TYPE[page_type]
    unused = range(pointers + 2 * count, start + cells_at)
    if not unused or cells_at > PAGE_BYTES or content.startswith(ZEROS[: len(unused)], unused.start):
        return None
    is_intact = min(unpack_from(f">{count}H", content, pointers), default=cells_at) >= cells_at
    return unused if is_intact else None

"""Reads a database file in the chunks of a base image (a full copy), which is much faster than by pages."""

from __future__ import annotations

import os
from collections.abc import Iterator

from .base_image import chunk_ranges
from .page_checksums import PageReader, checksums_of
from .page_collections import PageMap
from .transfer import ProgressListener, Transfer


class ChunkReader:
    """Reads the main file of a database through the descriptor `file`, without regard to its WAL."""

    def __init__(self, file: int) -> None:
        self._file = file

    def read(self, numbers: range, page_bytes: int) -> bytes:
        size = len(numbers) * page_bytes
        return os.pread(self._file, size, (numbers.start - 1) * page_bytes).ljust(size, b"\0")

    def checksum_all(
        self, read: PageReader, in_wal: PageMap, count: int, size: int, listener: ProgressListener
    ) -> Iterator[tuple[int, int]]:
        """Yield the number and the checksum of every page of the database.

        A chunk that has a page in `in_wal` is read through `read`, and all others directly from the main file.
        """
        has_frames = bool(in_wal)
        if not count:
            return
        for numbers in chunk_ranges(count, size):
            if done := numbers.start - 1:
                listener(Transfer("reading", done * size, (count - done) * size))
            is_in_wal = has_frames and any(number in in_wal for number in numbers)
            pages = b"".join(map(read, numbers)) if is_in_wal else self.read(numbers, size)
            yield from zip(numbers, checksums_of(numbers, pages), strict=True)

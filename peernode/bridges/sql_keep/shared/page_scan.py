"""Finds the pages of a SQLite file that may have changed between two snapshots, and reads the pages of a snapshot.

The WAL normally lists the changed pages, so a scan costs time in proportion to the change. `ScanCase` names the
situations in which it does not, or in which the database file must be checked too.
"""

import os
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import count as count_from
from pathlib import Path

from .base_image import chunk_ranges
from .page_checksums import (
    CHANGE_COUNTER_OFFSET,
    FLAGS_OFFSET,
    PAGE_COUNT_OFFSET,
    VALID_FOR_OFFSET,
    checksums_of,
    header_word,
    page_checksum,
)
from .page_collections import PageMap, PageSet
from .tamper_detection import RecentChanges
from .transfer import ProgressListener, Transfer, with_progress
from .wal import DatabaseBusy, WalFiles, WalIndexHeader, has_wal


class ScanCase(Enum):
    """What is known about the changes since the last snapshot. The first case that applies counts."""

    JUST_CREATED = auto()
    """The file is as `SqliteFile.create` left it, so its checksums are known."""
    UNKNOWN_CHANGES = auto()
    """There is no WAL or no earlier snapshot, or the WAL was reset before it was read. All pages are read."""
    FILE_TOUCHED = auto()
    """The WAL lists the changes, but a checkpoint or another program has also written to the database file.

    The listed pages are read, and others are verified against their checksums.
    """
    WAL_ONLY = auto()
    """The WAL lists all changes, so only those pages are read."""


class PageScan:
    """One snapshot of the open database `file`. It is valid only during the caller's read transaction.

    `before` is the WAL-index header of the previous snapshot, and `frames` has the latest WAL frame of each page at
    that time. The constructor reads the current `index`, and brings `frames` up to date, in place unless the WAL
    was reset. It raises DatabaseBusy if the index cannot be read now.
    """

    def __init__(
        self,
        file: int,
        page_bytes: int,
        wal: WalFiles | None,
        before: WalIndexHeader | None,
        frames: PageMap,
        on_progress: ProgressListener,
    ) -> None:
        self._file = file
        self._page_bytes = page_bytes
        self._wal = wal
        self._on_progress = on_progress
        self.frames = frames
        self.index: WalIndexHeader | None
        self.index, self.checkpointed = wal.read_index() if wal else (None, 0)
        self._written: PageSet | None = None
        """The pages that were committed since `before`, or None if the WAL cannot tell."""
        if wal and self.index:
            self._follow_wal(wal, before, self.index)

    @property
    def progress(self) -> tuple[bytes, int]:
        """The WAL's salt and its number of checkpointed frames. Every checkpoint changes one of them."""
        return self.index.salt if self.index else b"", self.checkpointed

    def classify(self, *, is_as_created: bool, is_touched: bool) -> ScanCase:
        """Return the case of this scan, without any I/O.

        The arguments say whether the size and modification time of the database file are those with which it was
        just created, and whether they have changed since the last snapshot.
        """
        if is_as_created and self.index and not self.index.frames:
            return ScanCase.JUST_CREATED
        if self._written is None:
            return ScanCase.UNKNOWN_CHANGES
        return ScanCase.FILE_TOUCHED if is_touched else ScanCase.WAL_ONLY

    def read(self, number: int) -> bytes:
        """Return a page of the snapshot, from the WAL unless its latest frame has been checkpointed."""
        if self._wal and (frame := self.frames.get(number)) is not None and frame >= self.checkpointed:
            return self._wal.page(frame)
        return read_pages(self._file, number, 1, self._page_bytes)

    def read_first_page(self) -> tuple[bytes, int]:
        """Return page 1 and the size of the database in pages. The file must not be empty."""
        first_page = self.read(1)
        file_pages = os.fstat(self._file).st_size // self._page_bytes
        return first_page, page_count_of(first_page, file_pages, self.index.pages if self.index else 0)

    def suspects(
        self, recent: RecentChanges, count: int, signed_progress: tuple[bytes, int]
    ) -> Iterator[int]:
        """Yield the pages to verify in the case `FILE_TOUCHED`, among the `count` that the last snapshot had.

        A sample is enough if a checkpoint since `signed_progress` explains the write to the database file.
        """
        assert self._wal is not None and self.index is not None and self._written is not None
        is_explained = self._wal.has_checkpoint_since(*signed_progress)
        for number in self._reading(recent.sample(count) if is_explained else range(1, count + 1)):
            if number not in self._written and number <= (self.index.pages or number):
                yield number

    def checksum_all(self, count: int) -> Iterator[tuple[int, int]]:
        """Yield the number and the checksum of each of the database's `count` pages.

        The main file is read in the chunks of a base image (a full copy), which is much faster than by pages. Only
        a chunk that has a page in the WAL is read by pages.
        """
        size, has_frames = self._page_bytes, bool(self.frames)
        if not count:
            return
        for numbers in chunk_ranges(count, size):
            if done := numbers.start - 1:
                self._on_progress(Transfer("reading", done * size, (count - done) * size))
            if has_frames and any(number in self.frames for number in numbers):
                pages = b"".join(map(self.read, numbers))
            else:
                pages = read_pages(self._file, numbers.start, len(numbers), size)
            yield from zip(numbers, checksums_of(numbers, pages), strict=True)

    def checksum_written(self, old_count: int, count: int) -> Iterator[tuple[int, int]]:
        """Return the number and checksum of each page that the WAL lists, or by which the database has grown."""
        written = PageSet() if self._written is None else self._written
        written.update(range(old_count + 1, count + 1))
        numbers = (number for number in self._reading(written) if number <= count)
        return ((number, page_checksum(number, self.read(number))) for number in numbers)

    def _follow_wal(self, wal: WalFiles, before: WalIndexHeader | None, now: WalIndexHeader) -> None:
        self._written = wal.pages_written(before, now) if before else None
        if not now.is_valid:
            raise DatabaseBusy("SQLite is rebuilding the WAL index")
        known_frames = (
            before.frames if before and before.salt == now.salt and self._written is not None else 0
        )
        begin = max(known_frames, self.checkpointed)
        added = wal.frames(now.salt, begin, now.frames).pages
        if not known_frames:
            self.frames = PageMap()
        self.frames.update(zip(added, count_from(begin)))

    def _reading(self, numbers: PageSet | range) -> Iterable[int]:
        return with_progress(numbers, len(numbers), self._page_bytes, "reading", self._on_progress)


def read_pages(file: int, first: int, count: int, page_bytes: int) -> bytes:
    """Read `count` pages of a main file, without regard to its WAL. Pages beyond its end are zeros."""
    size = count * page_bytes
    return os.pread(file, size, (first - 1) * page_bytes).ljust(size, b"\0")


def uses_wal(path: Path, header: bytes) -> bool:
    """Return whether SQLite uses a WAL for the database at `path`, which begins with `header`."""
    return bool(header) and (header[FLAGS_OFFSET + 1 : FLAGS_OFFSET + 2] == b"\2" or has_wal(path))


def page_count_of(first_page: bytes, file_pages: int, wal_pages: int) -> int:
    """Return the size of a database in pages, given its sizes according to the file's length and to the WAL index.

    The size in the header counts only if it is valid (sqlite.org/fileformat2.html, 1.3).
    """
    stated = header_word(first_page, PAGE_COUNT_OFFSET)
    is_valid = header_word(first_page, CHANGE_COUNTER_OFFSET) == header_word(first_page, VALID_FOR_OFFSET)
    return min(stated, max(file_pages, wal_pages)) if is_valid and stated else file_pages

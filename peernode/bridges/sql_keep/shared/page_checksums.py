"""Page checksums, and the *head record*, which describes a replicated SQLite file. This module does no I/O.

The file checksum, called `total`, is the XOR of all page checksums, so updating it costs time proportional to the
change. A set of pages whose file checksum equals that of a head record is a consistent snapshot of the writer's
file.
"""

import struct
from array import array
from collections.abc import Callable, Iterator
from functools import reduce
from hashlib import blake2b
from operator import xor
from typing import NamedTuple

from ....limits import WRITER_TERMS_KEPT
from .page_collections import BLOCK_PAGES, PageMap

MAGIC = b"SQLite format 3\0"
WORD = struct.Struct(">I")
FLAGS_OFFSET = 18
CHANGE_COUNTER_OFFSET = 24
PAGE_COUNT_OFFSET = 28
SCHEMA_COOKIE_OFFSET = 40
VALID_FOR_OFFSET = 92
SQLITE_VERSION_OFFSET = 96
"""Offsets of the SQLite header fields (sqlite.org/fileformat2.html, 1.3) that each replica maintains separately."""
RESERVED_BYTES_OFFSET, AUTO_VACUUM_OFFSET = 20, 52
"""Offsets of header fields that are the same in all replicas."""

# Values of the header's write and read version bytes. SQLite refuses to write if the write version is above 2.
ROLLBACK_MODE = b"\1\1"
WAL_MODE = b"\2\2"
READ_ONLY_MODE = b"\3\2"


PageReader = Callable[[int], bytes]
"""A function that returns the content of a page, given its number."""


class FileSnapshot(NamedTuple):
    """Identifies a published state of the file by fencing token, page-log position and file checksum."""

    fence: int
    end: int
    total: int


class FileHead(NamedTuple):
    """The head record, which describes the cluster's current version of a SQLite file.

    That version consists of the base image if there is one, overlaid with the stored pages and then with the log
    chunks from `start` up to `end`. `fence` is the writer's fencing token, and `total` the file checksum. The field
    names are part of the stored format.
    """

    fence: int
    writer: str
    page_bytes: int
    mode: int
    pages: int = 0
    total: int = 0
    schema: int = 0
    is_whole: bool = False
    """Whether the cluster has the whole file. It is False until the first writer has sent all pages."""
    start: int = 0
    end: int = 0
    log_bytes: int = 0
    stored_pages: int = 0
    at_ms: int = 0
    claims: int = 0
    first_total: int = 0
    """The checksum of the file that was first replicated.

    Other machines may have been set up with an identical copy.
    """
    reigns: tuple[FileSnapshot, ...] = ()
    """The last snapshot that each previous writer published."""
    generation: int = 0
    """A number that identifies the base image (a full copy), or 0 if there is none.

    This field and the following ones are stored only if there is a base image.
    """
    base_pages: int = 0
    overlay_writes: int = 0
    """How many pages compaction has stored on top of the base image (a full copy), counting repeated writes."""
    previous_ms: int | None = None
    """For a version from `--send-only`, the `at_ms` of the one before it, or 0 if changes were held back in between.

    With failover it is None, and is not stored.
    """

    @property
    def snapshot(self) -> FileSnapshot:
        return FileSnapshot(self.fence, self.end, self.total)

    def claimed_by(self, fence: int, writer: str) -> FileHead:
        """Return this version record as `writer` rewrites it to start or resume writing with the token `fence`.

        It always differs from this record, so any pending commit that is conditional on this record will fail.
        """
        final_snapshots = (
            self.reigns if fence == self.fence else (*self.reigns, self.snapshot)[-WRITER_TERMS_KEPT:]
        )
        return self._replace(fence=fence, writer=writer, claims=self.claims + 1, reigns=final_snapshots)

    def lists_term(self, fence: int) -> bool:
        """Return whether `fence` is the token of the current writer, or of an earlier one that is still recorded."""
        return any(snapshot.fence == fence for snapshot in (*self.reigns, self.snapshot))

    def find_ancestor(self, total: int, snapshots: list[FileSnapshot]) -> FileSnapshot | None:
        """Return the earlier or current version that has the file checksum `total`, or None.

        The candidates are the locally recorded `snapshots`, the final snapshots of previous writers and, if nothing
        is recorded, the initial file.
        """
        ends = {snapshot.fence: snapshot.end for snapshot in (*self.reigns, self.snapshot)}
        # An earlier one means a restore.
        later = (snapshot for snapshot in self.reigns if not snapshots or snapshot >= min(snapshots))
        matches = (
            snapshot
            for snapshot in (*snapshots, *later)
            if snapshot.total == total and snapshot.end <= ends.get(snapshot.fence, -1)
        )
        return max(
            matches,
            default=FileSnapshot(0, 0, total) if total == self.first_total and not snapshots else None,
        )


class PageChecksums:
    """The checksum of each page of a file, and their XOR in `total`. Page numbers start at 1."""

    def __init__(self) -> None:
        self._checksums = array("Q")
        self.total = 0

    def __len__(self) -> int:
        return len(self._checksums)

    def get(self, number: int) -> int | None:
        return self._checksums[number - 1] if number <= len(self._checksums) else None

    def of_range(self, numbers: range) -> array[int]:
        """Return the checksums of consecutive pages, as far as the file has them."""
        return self._checksums[numbers.start - 1 : numbers.stop - 1]

    def total_of(self, numbers: range) -> int:
        return reduce(xor, self.of_range(numbers), 0)

    def differences(self, others: array[int]) -> Iterator[tuple[int, int]]:
        """Yield the page number and the checksum from `others` for each page whose checksum in this file differs."""
        for start in range(0, len(others), BLOCK_PAGES):
            block = others[start : start + BLOCK_PAGES]
            if block != self._checksums[start : start + BLOCK_PAGES]:
                yield from (page for page in enumerate(block, start + 1) if page[1] != self.get(page[0]))

    def total_with(self, checksums: PageMap, count: int) -> int | None:
        """Return the file checksum that applying `checksums` and resizing to `count` pages would give.

        Returns None if the file would grow by a page that is not in `checksums`.
        """
        old, kept = self._checksums, min(len(self), count)
        total, added = reduce(xor, old[count:], self.total), 0
        for number, new in checksums.items():
            if number <= kept:
                total ^= new ^ old[number - 1]
            elif number <= count:
                total, added = total ^ new, added + 1
        return total if kept + added == count else None

    def update(self, checksums: PageMap, count: int) -> None:
        total = self.total_with(checksums, count)
        assert total is not None
        del self._checksums[count:]
        self._checksums.frombytes(bytes(self._checksums.itemsize * (count - len(self))))
        for number, new in checksums.items():
            if number <= count:
                self._checksums[number - 1] = new
        self.total = total


def page_checksum(number: int, page: bytes) -> int:
    """Return a 64-bit hash of a page and its number, excluding header fields that differ between replicas."""
    if number == 1:
        page = (
            with_header(page, ROLLBACK_MODE, 0, 0, 0)[:SQLITE_VERSION_OFFSET]
            + page[SQLITE_VERSION_OFFSET + WORD.size :]
        )
    return int.from_bytes(blake2b(page, digest_size=8, salt=number.to_bytes(8)).digest())


def checksums_of(numbers: range, pages: bytes) -> array[int]:
    """Return the checksums of consecutive pages, given their concatenated content."""
    size = len(pages) // len(numbers)
    return array(
        "Q",
        map(
            page_checksum, numbers, [pages[at : at + size] for at in range(0, len(pages), size)], strict=False
        ),
    )


def header_word(first_page: bytes, offset: int) -> int:
    return int.from_bytes(first_page[offset : offset + WORD.size])


def flags_of(first_page: bytes) -> bytes:
    """Return the header's write and read version bytes, such as `WAL_MODE`."""
    return first_page[FLAGS_OFFSET : FLAGS_OFFSET + 2]


def has_data(first_page: bytes, count: int) -> bool:
    """Return whether a database is nonempty: it has several pages, or a schema entry such as a view on page 1."""
    return count > 1 or any(first_page[103:105])


def with_header(first_page: bytes, flags: bytes, count: int, counter: int, schema: int) -> bytes:
    """Return a copy of page 1 with new values in the header fields that each replica maintains separately."""
    page = bytearray(first_page)
    page[FLAGS_OFFSET : FLAGS_OFFSET + 2] = flags
    for offset, value in (
        (CHANGE_COUNTER_OFFSET, counter),
        (VALID_FOR_OFFSET, counter),
        (PAGE_COUNT_OFFSET, count),
        (SCHEMA_COOKIE_OFFSET, schema),
    ):
        WORD.pack_into(page, offset, value % (1 << 32))
    return bytes(page)


def page_bytes_of(first_page: bytes) -> int:
    size = int.from_bytes(first_page[16:18])
    return 65536 if size == 1 else size


def has_page_trailer(first_page: bytes) -> bool:
    """Return whether an extension of SQLite, such as the checksum VFS or a cipher, appends data to each page.

    That data covers the header, which each copy rewrites, so the application could not open a copy.
    """
    return any(first_page[len(first_page) - first_page[RESERVED_BYTES_OFFSET] :])

"""Tests whether the file of `sql keep --send-only` descends from the cluster's version, or from an older backup."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from enum import Enum, auto
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from ...sqlite_sharing import passes_integrity_check
from ..passive.reader import PassiveFile
from ..passive.spool import Spool
from ..shared.page_checksums import (
    AUTO_VACUUM_OFFSET,
    FREE_PAGES_OFFSET,
    SCHEMA_COOKIE_OFFSET,
    FileHead,
    PageReader,
    header_word,
)
from ..shared.page_collections import PageSet
from ..shared.page_patch import PagePatch

INDEX_INTERIOR, TABLE_INTERIOR, INDEX_LEAF, TABLE_LEAF = 0x02, 0x05, 0x0A, 0x0D
"""The first byte of a b-tree page (sqlite.org/fileformat2.html, 1.6)."""
TREE_DEPTH_MAX = 20
"""The greatest depth of a b-tree. It is SQLite's own limit, and ends a search in a damaged file."""
COMPARED_CHANGE_BYTES_MAX = 4 << 20
"""The size limit for the pages of a sent change that are compared with a file, to detect a restored backup.

The limit exists because the rows are compared in memory.
"""

Cell = tuple[int | None, bytes]
"""A row id and a record. Entries of indexes and of tables WITHOUT ROWID have no row id."""


class Trace(Enum):
    """Whether a file still contains a change that was sent earlier. A backup from before the change would lack it."""

    PRESENT = auto()
    OVERWRITTEN = auto()
    """The change inserted no row, and all rows that it updated have been changed again, so it proves nothing."""
    UNCERTAIN = auto()
    """A row that the change has added is missing or differs, or the change could not be examined."""
    REVERTED = auto()


class Version(NamedTuple):
    """A version of the database in the cluster, with the pages in which it differs from the local file."""

    head: FileHead
    patch: PagePatch


def is_older(file: PassiveFile, head: FileHead) -> bool:
    """Return whether no series of transactions can have led from the version `head` to the file.

    SQLite never lowers the schema cookie. Without auto-vacuum, only VACUUM and a restore shrink a file, and both
    raise the cookie.
    """
    schema = header_word(file.first_page, SCHEMA_COOKIE_OFFSET)
    may_shrink = schema > head.schema or header_word(file.first_page, AUTO_VACUUM_OFFSET)
    return schema < head.schema or (len(file.checksums) < head.pages and not may_shrink)


def holds_less(file: PassiveFile, read: PageReader, patch: PagePatch, head: FileHead) -> bool:
    """Return whether the file uses fewer pages than the version `head`, or equally many pages but has fewer rows.

    That is true of a backup from before the last insert, but also after a delete. `patch` has the version's pages
    that differ from the file, and `read` returns the file's own pages.
    """
    first_page = patch.read(1) if 1 in patch.checksums else file.first_page
    used = len(file.checksums) - header_word(file.first_page, FREE_PAGES_OFFSET)
    used_before = head.pages - header_word(first_page, FREE_PAGES_OFFSET)
    if used != used_before:
        return used < used_before
    return (
        sum(_entries(read(it)) - _entries(patch.read(it)) for it in patch.checksums if it <= head.pages) < 0
    )


def lacks_last_rows(file: PassiveFile, patch: PagePatch, head: FileHead) -> bool:
    """Return whether a table in the file has new rows, but lacks the last two rows that it had in the version `head`.

    That suggests a restored backup to which the application has since added more rows than the backup lacked. It is
    also true if both rows were updated or deleted, unless the table was emptied. `patch` has the version's pages that
    differ from the file. Raises NoSnapshot.
    """

    def read_earlier(number: int) -> bytes:
        return patch.read(number) if number in patch.checksums else file.read(number)

    def rows_near(number: int, row_id: int | None) -> dict[int, bytes]:
        return _rows_near(file.read, file.page_count, number, row_id)

    lost_ids, predecessors = set[int](), set[int]()
    for number in (it for it in patch.checksums if 1 < it <= head.pages):
        with suppress(IndexError, ValueError):  # the page is free, or only looks like a part of a table
            rows = _rows_near(read_earlier, head.pages, number, None)
            rows |= _rows_near(read_earlier, head.pages, number, min(rows) - 1)
            *before, last = sorted(rows)[-2:]
            lost = {it for it in (*before, last) if rows_near(number, it).get(it) != rows[it]}
            lost_ids |= lost & {last}
            if last in lost and max(rows_near(number, None)) > last >= min(rows_near(number, 0)):
                if not before:
                    predecessors.add(last - 1)  # it is the last row of another page
                elif before[0] in lost:
                    return True
    return bool(lost_ids & predecessors)


def find_change(file: PassiveFile, spool: Spool, before: Version, after: Version) -> Trace:
    """Return whether the file still contains the change between two of the cluster's versions.

    The file has at least the pages of `after`. Raises NoSnapshot and OSError.
    """
    new_pages = range(before.head.pages + 1, file.page_count + 1)
    numbers = PageSet(chain(before.patch.checksums, after.patch.checksums, new_pages))
    numbers.truncate(file.page_count)
    old_sums, new_sums = before.patch.checksums, after.patch.checksums
    changed = PageSet(
        it
        for it in numbers
        if it <= after.head.pages and (it in new_pages or old_sums.get(it) != new_sums.get(it))
    )
    if len(changed) * file.page_bytes > COMPARED_CHANGE_BYTES_MAX:
        return Trace.UNCERTAIN
    read = spool.hold(numbers)

    def cells_in(version: Version) -> set[Cell]:
        pages = (it for it in changed if it <= version.head.pages)
        return {
            cell
            for it in pages
            for cell in _cells(version.patch.read(it) if it in version.patch.checksums else read(it))
        }

    old, new = cells_in(before), cells_in(after)
    is_migrated = header_word(file.first_page, SCHEMA_COOKIE_OFFSET) != after.head.schema
    return _find_cells(
        (cell for it in numbers for cell in _cells(read(it))), new - old, old - new, is_migrated
    )


def _find_cells(found: Iterator[Cell], written: set[Cell], removed: set[Cell], is_migrated: bool) -> Trace:
    """Return whether a file's b-tree cells (`found`) contain a change that replaced the cells `removed` by `written`.

    Every new row must be there, because the change may consist of many commits. An updated row may have been updated
    again, and a migration may have added columns.
    """
    updated = {row_id for row_id, _ in removed} | {None}
    inserted = {row_id: record for row_id, record in written if row_id not in updated}
    missing, lost = set(inserted), set(written)
    for cell in found:
        if cell in removed:
            return Trace.REVERTED
        lost.discard(cell)
        row_id, record = cell
        if row_id in missing and (
            cell in written or (is_migrated and _values(record).startswith(_values(inserted[row_id])))
        ):
            missing.remove(row_id)
    if inserted:
        return Trace.UNCERTAIN if missing else Trace.PRESENT
    lost_keys, replaced_keys = (sum(row_id is None for row_id, _ in it) for it in (lost, removed))
    if lost_keys > replaced_keys:
        return Trace.UNCERTAIN
    return Trace.OVERWRITTEN if lost == written else Trace.PRESENT


def is_intact(database: Path) -> bool:
    """Return whether SQLite finds no damage in a database that no program is using."""
    with closing(_connect(database)) as connection:
        return passes_integrity_check(connection)


def has_all_rows(database: Path, earlier: Path, *, allows_updates: bool = False) -> bool:
    """Return whether a database has every row of an earlier one, in the same order, as it does after VACUUM.

    With `allows_updates`, a table that has as many rows as before may have other content.
    """
    with (
        suppress(sqlite3.DatabaseError),
        closing(_connect(database)) as new,
        closing(_connect(earlier)) as old,
    ):
        old.text_factory = new.text_factory = bytes  # text need not be valid UTF-8
        tables = old.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage").fetchall()
        for (name,) in tables:
            source = 'FROM "{}" NOT INDEXED'.format(name.decode(errors="replace").replace('"', '""'))
            counts = {it.execute(f"SELECT count(*) {source}").fetchone() for it in (old, new)}
            if not (allows_updates and len(counts) == 1):
                remaining = new.execute(f"SELECT * {source}")
                if not all(row in remaining for row in old.execute(f"SELECT * {source}")):
                    return False
        return True
    return False


def _connect(database: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(f"{database.as_uri()}?immutable=1", uri=True)
    connection.execute("PRAGMA writable_schema=ON")  # the schema may come from a newer SQLite
    return connection


def _entries(page: bytes) -> int:
    """Return the number of entries in a leaf of a b-tree, or 0 for other pages."""
    return int.from_bytes(page[3:5]) if page[0] in (INDEX_LEAF, TABLE_LEAF) else 0


def _cells(page: bytes) -> list[Cell]:
    """Return the cells of a b-tree page, without the parts on overflow pages. Other kinds of pages have no cells."""
    with suppress(IndexError):
        if page[0] == TABLE_LEAF:
            return [_row_at(page, it) for it in _cell_offsets(page, 8)]
        if page[0] in (INDEX_LEAF, INDEX_INTERIOR):
            child_bytes, cells = 4 * (page[0] == INDEX_INTERIOR), list[Cell]()
            for offset in _cell_offsets(page, 8 + child_bytes):
                size, begin = _varint(page, offset + child_bytes)
                is_local = size <= (len(page) - 12) * 64 // 255 - 23
                cells.append((None, page[begin : begin + (size if is_local else _local_bytes_min(page))]))
            return cells
    return []


def _values(record: bytes) -> bytes:
    """Return a record without its header, which lists the types of its columns."""
    return record[_varint(record.ljust(9, b"\0"), 0)[0] :]


def _local_bytes_min(page: bytes) -> int:
    return (len(page) - 12) * 32 // 255 - 23


def _rows_near(read: PageReader, pages: int, number: int, row_id: int | None) -> dict[int, bytes]:
    """Descend from a page of a table to the leaf for `row_id`, or to the last one, and return its rows by id.

    Of a long row, only the part is returned that is never moved to overflow pages.
    """
    for _ in range(TREE_DEPTH_MAX):
        page = read(number) if 1 < number <= pages else b"\0"
        if page[0] == TABLE_LEAF:
            return dict(_row_at(page, it) for it in _cell_offsets(page, 8))
        if page[0] != TABLE_INTERIOR:
            break
        left = (
            it for it in _cell_offsets(page, 12) if row_id is not None and _varint(page, it + 4)[0] >= row_id
        )
        number = header_word(page, next(left, 8))
    return {}


def _cell_offsets(page: bytes, header_bytes: int) -> Iterator[int]:
    end = min(len(page), header_bytes + 2 * int.from_bytes(page[3:5]))
    return (int.from_bytes(page[at : at + 2]) for at in range(header_bytes, end, 2))


def _row_at(page: bytes, offset: int) -> tuple[int, bytes]:
    size, offset = _varint(page, offset)
    row_id, offset = _varint(page, offset)
    local_bytes = size if size <= len(page) - 35 else _local_bytes_min(page)
    return row_id, page[offset : offset + local_bytes]


def _varint(page: bytes, offset: int) -> tuple[int, int]:
    """Return the variable-length integer at `offset`, and the offset after it."""
    value = 0
    for at in range(offset, offset + 8):
        value = value << 7 | page[at] & 0x7F
        if page[at] < 0x80:
            return value, at + 1
    return value << 8 | page[offset + 8], offset + 9

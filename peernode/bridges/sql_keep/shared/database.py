"""Page-level access to the user's SQLite file: finding changed pages, reading them, and applying replicated ones.

This is how a standby or a receive-only copy uses its file. The writer and the sender read theirs through passive/.
"""

import os
import sqlite3
import time
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from itertools import count as count_from
from pathlib import Path

from ....system.descriptors import SQLITE_FULL_SYNC
from . import page_checksums
from .file_permissions import PERMISSIONS, FileOwner, assign_owner, copy_owner
from .kernel_cache import KernelCache
from .page_checksums import (
    CHANGE_COUNTER_OFFSET,
    SCHEMA_COOKIE_OFFSET,
    PageChecksums,
    PageReader,
    flags_of,
    header_word,
    page_checksum,
    with_header,
)
from .page_collections import PageMap, PageSet
from .page_patch import PagePatch
from .page_scan import PageScan, ScanCase, read_pages, uses_wal
from .raw_file_writer import create, remove_logs, rename, saved_copy_path
from .tamper_detection import (
    FileTampered,
    RecentChanges,
    TruncationTripwire,
    is_same_file,
    lstat_or_none,
)
from .transfer import ProgressListener, copy_reader, ignore_progress, with_progress
from .wal import DatabaseBusy, WalFiles, WalIndexHeader, prevent_checkpoint_on_close

BUSY_TIMEOUT_S = 2.0
CHECKPOINT_TIMEOUT_MS = 20
"""How long a standby's checkpoint waits for readers before it leaves the applied changes in the WAL."""
AUDIT_PAGES = 256
"""The number of pages that one call of `SqliteFile.audit` verifies against their checksums."""


class SqliteFile:
    """A local SQLite file, accessed by pages. The file need not exist yet.

    `checksums` reflects the last `snapshot` or `apply_pages`. `changed` accumulates the numbers of the pages that
    differed between snapshots, until the caller clears it.

    If a file in WAL mode is modified other than through SQLite, methods raise FileTampered until `move_aside` is
    called.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checksums = PageChecksums()
        self.changed = PageSet()
        self.on_progress: ProgressListener = ignore_progress
        self.page_count = 0
        """The size of the database in pages. Unlike `checksums`, it is known while the pages are being read."""
        self.first_page = b""
        self._connection: sqlite3.Connection | None = None
        self._file = -1
        self._signature = (0, 0)
        self.busy_timeout_s = BUSY_TIMEOUT_S
        self._wal: WalFiles | None = None
        self._last_index: WalIndexHeader | None = None
        self._frames = PageMap()
        """For each page number, the index of its latest WAL frame as of `_last_index`."""
        self._tripwire: TruncationTripwire | None = None
        self.is_overwritten = False
        """Whether the content of the open file was changed without SQLite."""
        self._signed_progress = b"", 0
        """The WAL's salt and its number of checkpointed frames when the file's modification time was last noted.

        If that time changes while these do not, a program has written to the file without SQLite.
        """
        self._recent = RecentChanges()
        self._audited = 0
        self.cache = KernelCache(self._file)
        self._created: tuple[int, int] | None = None
        """The size and modification time with which `create` left the file, until it is first opened."""

    def close(self) -> None:
        """Close the database. A WAL is deleted if it belongs to content that another file or `cp` has replaced.

        A file that was only moved away gets the WAL's transactions first. Content that `cp` has written does not.
        """
        if self._connection is not None and self._wal is not None and self._tripwire is not None:
            if self._tripwire.is_tripped:
                prevent_checkpoint_on_close(self._file)
                self._wal.unlink()
            elif self.is_replaced:
                with suppress(sqlite3.DatabaseError):
                    self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
                self._wal.unlink()
        self._disconnect()

    @property
    def page_bytes(self) -> int:
        return page_checksums.page_bytes_of(self.first_page)

    @property
    def status(self) -> os.stat_result:
        return os.fstat(self._file)

    @property
    def frames(self) -> int:
        return self._last_index.frames if self._last_index else 0

    @property
    def has_data(self) -> bool:
        return page_checksums.has_data(self.first_page, len(self.checksums))

    @property
    def is_read_only(self) -> bool:
        return flags_of(self.first_page) == page_checksums.READ_ONLY_MODE

    @property
    def is_replaced(self) -> bool:
        """Whether the open database file has been deleted, or replaced by another file at the same path."""
        return self._connection is not None and not is_same_file(self.path, self._file)

    @property
    def has_changed(self) -> bool:
        if self._wal is None:
            return not self.first_page or self._signature != self._current_signature()
        self.check()
        return self._wal.read_index()[0] != self._last_index or self._signature != self._current_signature()

    @property
    def is_shared(self) -> bool:
        """Whether the file is in WAL mode, and another process has a connection to it."""
        return self._wal is not None and self._wal.is_shared

    def check(self) -> None:
        """Raise FileTampered if the file or its WAL was replaced, or the file was truncated. Reads no pages."""
        if self._wal is None or self._tripwire is None:
            return
        self.is_overwritten = self.is_overwritten or self._tripwire.is_tripped
        if self.is_overwritten:
            raise FileTampered(f"{self.path.name} was overwritten or damaged")
        if self.is_replaced:
            raise FileTampered(f"{self.path.name} was removed or replaced")
        if self._wal.is_replaced:
            raise FileTampered(f"{self.path.name}-wal or {self.path.name}-shm was removed or replaced")

    def verified(self, number: int, page: bytes) -> bytes:
        """Verify a page from the current snapshot against its checksum, and return it. Raises FileTampered."""
        if page_checksum(number, page) != self.checksums.get(number):
            self.is_overwritten = True
            self.check()
        return page

    def audit(self, count: int = AUDIT_PAGES) -> None:
        """Compare the next `count` pages with their checksums, to find changes that have left no other trace."""
        if self._wal is not None:
            with self.snapshot() as read:
                start = self._audited if max(self._audited, count) < len(self.checksums) else 0
                self._audited = min(start + count, len(self.checksums))
                self.cache.prefetch(start * self.page_bytes, count * self.page_bytes)
                for number in range(start + 1, self._audited + 1):
                    self.verified(number, read(number))

    def assign_owner(self, owner: FileOwner | None) -> list[str]:
        """Chown a root-owned database file to `owner`, and give the WAL the same owner as the file.

        Returns the user and group names that do not exist on this machine.
        """
        if self._wal is None:
            return []
        missing = assign_owner(self._file, owner) if owner else []
        self._wal.copy_owner(self.status)
        return missing

    def refresh(self) -> None:
        """Bring the page checksums up to date. Raises sqlite3.Error if the file is not a database."""
        if self.has_changed and (self._connection is not None or self.path.exists()):
            with self.snapshot():
                pass

    @contextmanager
    def snapshot(self) -> Iterator[PageReader]:
        """Yield a function that reads pages from a transaction-consistent snapshot of the database.

        A read transaction is held during the block. A checkpoint copies no frame that is newer than an open reader,
        and the WAL is reset only after all frames are copied (sqlite.org/wal.html, 2.2). The snapshot's pages
        therefore stay intact, even if they are newer than that read transaction.
        """
        self.check()
        connection = self._connect()
        connection.execute("BEGIN")
        try:
            with self._noticing_damage():
                connection.execute("PRAGMA schema_version").fetchall()
            yield self._scan_changes()
        finally:
            connection.rollback()

    def checkpoint(self) -> bool:
        """Copy the WAL into the file, as far as readers allow. Return whether no frame is left to copy."""
        self.refresh()
        with self._noticing_damage():
            ((_, frames, copied),) = self._connect().execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        self.refresh()
        return bool(copied == frames)

    def use_wal(self) -> None:
        """Switch the file to WAL mode."""
        if self._wal is None:
            self._connect().execute("PRAGMA journal_mode=WAL").fetchall()
            with self.snapshot():
                if self._wal is None:
                    raise OSError(f"SQLite cannot enable WAL mode for {self.path}")
        if flags_of(self.first_page) == page_checksums.ROLLBACK_MODE:
            # SQLite has found a WAL, and has left the header unchanged.
            self._commit(PageMap(), lambda _: b"", len(self.checksums), False, is_new_schema=False)

    def set_read_only(self, is_read_only: bool = True) -> None:
        """Set or clear the header flag that makes SQLite refuse all writes to the file.

        A connection that has seen the flag stays read-only until it is reopened.
        """
        self.refresh()
        if self.first_page and self.is_read_only != is_read_only and not self.is_replaced:
            self.use_wal()
            until_s = time.monotonic() + self.busy_timeout_s
            while True:
                try:
                    self._commit(
                        PageMap(), lambda _: b"", len(self.checksums), is_read_only, is_new_schema=False
                    )
                    return
                except DatabaseBusy:
                    if time.monotonic() > until_s:
                        raise
                    time.sleep(0.001)
                    self.refresh()

    def apply_pages(self, checksums: PageMap, read: PageReader, count: int, is_new_schema: bool) -> None:
        """Replace the pages listed in `checksums` in one transaction, and leave the file read-only.

        `read` supplies their content, and `count` is the new size of the database in pages.
        """
        self._commit(checksums, read, count, True, is_new_schema)

    def create(self, patch: PagePatch, count: int, mode: int, owner: FileOwner | None) -> None:
        """Write a read-only database of `count` pages in place of a missing or empty file."""

        def prepare(file: int) -> None:
            os.fchmod(file, (owner.mode if owner else mode) & PERMISSIONS | 0o600)
            if owner:
                assign_owner(file, owner)

        self.close()
        first_page = with_header(patch.read(1), page_checksums.READ_ONLY_MODE, count, 1, 1)
        status = patch.install(self.path, first_page, count, prepare)
        if status is None:
            copied = copy_reader(first_page, patch.read, count, self.on_progress)
            create(self.path, self._temporary, copied, count, prepare)
        else:
            self.checksums.update(patch.checksums, count)
            self._created = status.st_size, status.st_mtime_ns
        try:
            self.refresh()
        finally:
            if not self.first_page:  # the checksums must not describe a file that could not be opened
                self.close()

    def save_copy(self, read: PageReader, count: int) -> Path:
        """Write `count` pages from `read` to a new database, `FILE.lost-TIME`, and return its path."""
        name = saved_copy_path(self.path)
        first_page = with_header(read(1), page_checksums.ROLLBACK_MODE, count, 1, 1)
        copied = copy_reader(first_page, read, count, self.on_progress)
        create(name, self._temporary, copied, count, partial(copy_owner, self.path.stat()))
        return name

    def save_snapshot(self) -> Path:
        """Save the database as it is now under a new name, as `save_copy` does, and return that name."""
        with self.snapshot() as read:
            return self.save_copy(read, len(self.checksums))

    def wal_pages(self) -> PageSet:
        """Return the numbers of the pages that the WAL holds."""
        return PageSet(self._wal.committed()[1].pages if self._wal else ())

    def copy_to(self, target: int) -> None:
        """Copy the main database file, without the WAL, into the open file `target`."""
        offset = 0
        while sent := os.sendfile(target, self._file, offset, 1 << 24):
            offset += sent

    def read_page(self, number: int) -> bytes:
        """Return the page that `checksums` describes, without a transaction, or b"" if that content is gone."""
        expected, page = self.checksums.get(number), self.read_file_page(number)
        if page_checksum(number, page) == expected:
            return page
        if self._wal is None or (at := self._frames.get(number)) is None:
            return b""
        page = self._wal.page(at).ljust(self.page_bytes, b"\0")
        return page if page_checksum(number, page) == expected else b""

    def read_file_page(self, number: int) -> bytes:
        """Read a page directly from the main database file, ignoring any newer version in the WAL."""
        return read_pages(self._file, number, 1, self.page_bytes)

    def move_aside(self) -> Path | None:
        """Rename whatever is at the path, and close the database. Return the new name, or None if nothing was there.

        A file that has replaced the database is separated from the old WAL. It is renamed before the connection is
        closed, because SQLite would otherwise checkpoint that WAL into it.
        """
        if self._wal is not None and (self.is_overwritten or self.is_replaced):
            self._wal.unlink()
        name = saved_copy_path(self.path) if lstat_or_none(self.path) else None
        if name:
            rename(self.path, name)
        self._disconnect()
        return name

    def delete(self) -> None:
        """Delete and close the database, and make the next query of every open connection fail.

        Those connections would otherwise show its last state forever. A header of zeros is committed to the deleted
        WAL, so a transaction that is in progress keeps its snapshot.
        """
        self.use_wal()
        assert self._wal is not None
        with self._wal.write_lock() as end:
            self.path.unlink()
            remove_logs(self.path)
            try:
                self._wal.commit(end, (), bytes(self.page_bytes), len(self.checksums))
            except OSError:  # a full disk must not keep the file from being closed
                os.ftruncate(self._file, 0)
        self._disconnect()

    @property
    def _temporary(self) -> Path:
        return Path(f"{self.path}-saving")

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            os.close(self._file)
        for resource in (self._wal, self._tripwire):
            if resource is not None:
                resource.close()
        self._connection = self._wal = self._tripwire = self._last_index = None
        self.checksums = PageChecksums()
        self.first_page = b""
        self.is_overwritten = False
        self.page_count = 0
        self._created = None
        self._frames = PageMap()
        self.changed.clear()

    def _connect(self) -> sqlite3.Connection:
        if self._connection is None:
            self._file = os.open(self.path, os.O_RDWR | os.O_NOFOLLOW)
            self.cache = KernelCache(self._file)
            self._connection = sqlite3.connect(  # the workers of a collector take turns with a file
                self.path, timeout=self.busy_timeout_s, isolation_level=None, check_same_thread=False
            )
            self._connection.execute("PRAGMA writable_schema=ON")  # the schema may come from a newer SQLite
            self._connection.execute(SQLITE_FULL_SYNC)
        return self._connection

    def _scan_changes(self) -> PageReader:
        """Record the pages changed since the last snapshot, and return a page reader. Needs a read transaction."""
        signature, header = self._current_signature(), os.pread(self._file, 100, 0)
        size = self.page_bytes if self._last_index else page_checksums.page_bytes_of(header)
        if self._wal is None and uses_wal(self.path, header):
            self._tripwire = self._tripwire or TruncationTripwire(self._file)
            self._wal = WalFiles(self.path, size)
        scan = PageScan(self._file, size, self._wal, self._last_index, self._frames, self.on_progress)
        case = scan.classify(
            is_as_created=signature == self._created, is_touched=signature != self._signature
        )
        self._frames, self._created = scan.frames, None
        if case is ScanCase.FILE_TOUCHED:
            for number in scan.suspects(self._recent, len(self.checksums), self._signed_progress):
                self.verified(number, scan.read(number))
        first_page, count = scan.read_first_page() if header else (b"", 0)
        self.page_count = count
        if case is ScanCase.UNKNOWN_CHANGES:
            found = scan.checksum_all(count)
        else:
            found = scan.checksum_written(len(self.checksums), count)
        differing = (
            (number, checksum) for number, checksum in found if checksum != self.checksums.get(number)
        )
        checksums = PageMap(differing if self.checksums else found)
        self.check()  # last, so that all frames that were read precede any tampering
        self._record_pages(first_page, checksums, count)
        self.changed.update(checksums)
        self._last_index = scan.index
        self._signature, self._signed_progress = signature, scan.progress
        return scan.read

    def _record_pages(self, first_page: bytes, checksums: PageMap, count: int) -> None:
        self.first_page, self.page_count = first_page, count
        self.checksums.update(checksums, count)
        self._recent.add(checksums)

    def _commit(
        self,
        checksums: PageMap,
        read: PageReader,
        count: int,
        is_read_only: bool,
        is_new_schema: bool,
    ) -> None:
        """Append the given pages and an updated header page to the WAL as one transaction, then checkpoint.

        Readers reload the schema when the schema cookie changes. Two successive writers may have used one cookie
        value for different schemas, so each file increments its own cookie instead of copying the writer's.
        """
        assert self._wal is not None and self._connection is not None
        counter = header_word(self.first_page, CHANGE_COUNTER_OFFSET) + 1
        schema = header_word(self.first_page, SCHEMA_COOKIE_OFFSET) + is_new_schema
        flags = page_checksums.READ_ONLY_MODE if is_read_only else page_checksums.WAL_MODE
        first_page = with_header(
            read(1) if 1 in checksums else self.first_page, flags, count, counter, schema
        )
        self.check()
        with self._wal.write_lock() as end:
            if end != self._last_index or self._signature != self._current_signature():
                raise DatabaseBusy("another process has just written to the database")
            numbers = array("I", (number for number in checksums if 1 < number <= count))
            written = with_progress(numbers, len(numbers), self.page_bytes, "writing", self.on_progress)
            self._last_index = self._wal.commit(
                end, ((number, read(number)) for number in written), first_page, count
            )
        self._frames = self._frames if end.frames else PageMap()
        self._frames.update(zip(chain(numbers, [1]), count_from(end.frames)))
        last_changed = self._recent.latest(count, self._frames)
        self._record_pages(first_page, checksums, count)
        self.check()
        is_trusted = self._signature == self._current_signature() and self._checkpoint(last_changed)
        index, checkpointed = self._wal.read_index()
        self._signed_progress = index.salt, checkpointed
        if not is_trusted:
            self._signature = 0, 0  # the next snapshot verifies all pages

    def _checkpoint(self, last_changed: list[int]) -> bool:
        """Checkpoint and truncate the WAL, unless readers prevent it.

        Returns False if another program may have written to the file meanwhile. The modification time cannot show
        that, so the header and the pages `last_changed`, which the WAL does not hold, are verified.
        """
        assert self._connection is not None and self._wal is not None
        with self._noticing_damage():
            self._connection.executescript(
                f"PRAGMA busy_timeout={CHECKPOINT_TIMEOUT_MS}; PRAGMA wal_checkpoint(TRUNCATE);"
                f"PRAGMA busy_timeout={self.busy_timeout_s * 1000:.0f}"
            )
        self._signature = self._current_signature()
        index, checkpointed = self._wal.read_index()
        has_header = checkpointed < index.frames or self.read_file_page(1) == self.first_page
        return has_header and all(map(self.read_page, last_changed))

    @contextmanager
    def _noticing_damage(self) -> Iterator[None]:
        """Raise FileTampered if SQLite finds the file corrupt in WAL mode, as it does while `cp` overwrites it."""
        try:
            yield
        except sqlite3.DatabaseError as error:
            if self._wal is not None and not isinstance(error, sqlite3.OperationalError):
                self.is_overwritten = True
            self.check()
            raise

    def _current_signature(self) -> tuple[int, int]:
        status = os.fstat(self._file)
        return status.st_size, status.st_mtime_ns

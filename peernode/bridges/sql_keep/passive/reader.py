"""Takes snapshots of a database: committed states, of which only the page checksums are kept.

With a rollback journal, or an empty WAL, the file is a committed state whenever no writer is active in it. A scan of
the file is valid if no writer was active at its start, and the file's *stamp* (its size, timestamps and header) is
unchanged at its end. It therefore needs a pause in the writes. Right after a write, the next write could leave the
stamp as it is, so a scan then also has to agree with a second scan.

With a WAL, checkpoints may change the file during a scan, but only in pages that are in the WAL. A scan is valid if
all frames have been read meanwhile, and they take precedence. From then on, reading new frames suffices, unless a
program such as `dd` writes to the file. It is therefore scanned again after a write that no checkpoint explains, and
the most recently changed pages are verified after each reset of the WAL. A slow audit finds what remains.
"""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from heapq import nlargest
from pathlib import Path

from ....system.descriptors import sync_if_supported
from ...file_times import SETTLE_NS
from ..shared import page_checksums
from ..shared.file_permissions import PERMISSIONS
from ..shared.page_checksums import (
    CHANGE_COUNTER_OFFSET,
    PAGE_COUNT_OFFSET,
    SCHEMA_COOKIE_OFFSET,
    VALID_FOR_OFFSET,
    PageChecksums,
    flags_of,
    header_word,
    page_checksum,
)
from ..shared.page_collections import PageMap, PageSet
from ..shared.page_scan import uses_wal
from ..shared.sent_format import PAGE_SIZES, is_database_header
from ..shared.tamper_detection import LAST_CHANGED_PAGES
from ..shared.transfer import ProgressListener, ignore_progress
from .file_mark import FileMark
from .file_scan import FileScan
from .forced_pause import forced_pause
from .former_files import FormerFiles
from .obstacles import NoSnapshot, Obstacle
from .open_database import OpenDatabase
from .probes import HEADER_BYTES, Stamp, opened
from .recent_pages import RecentPages
from .wal_reader import WalBroken, WalEnd, WalFile, WalFollower

LASTING_S = 1.0
"""How long reading the database must fail before the reason is reported, or a missing file counts as deleted.

Until then, the database is reported as busy.
"""
SCANNED_TWICE_BYTES_MAX = 16 << 20
"""The largest file that is scanned twice right after a write, to detect another write with the same timestamp.

For a larger one, waiting until the timestamp is old enough takes less time.
"""
RETRY_S = 0.01
PAUSED_SHARE = 0.125
"""The duration of a forced pause in the application's writes, as a fraction of the time until the next one."""
AUDIT_BYTES = 256 << 10
"""The size of the pages that one call of `PassiveFile.audit` verifies against their checksums."""
OVERWRITE_PAUSE_S = 2.0
"""A file that has been overwritten without SQLite is read again once such writes have paused for this long."""


class PassiveFile:
    """Reads committed states (snapshots) of the database at `path` without locks, and holds the last one.

    A missing or empty file is a snapshot without pages.

    `changed` accumulates the numbers of the pages that differed between snapshots, until `forget_changes`.
    `former_record` is the file in which `FormerFiles` lists replaced database files for the next process.
    """

    def __init__(self, path: Path, former_record: Path | None = None) -> None:
        self.path = path
        self.checksums = PageChecksums()
        self.changed = PageSet()
        self.first_page = b""
        self.mode = 0
        self.has_snapshot = False
        self.obstacle: Obstacle | None = None
        """Why the last attempt to take a snapshot has failed, or None if it has succeeded."""
        self.mark: FileMark | None = None
        """The file's identity and counters at the last nonempty snapshot.

        The caller may set this to the value that an earlier process has saved.
        """
        self.is_suspect = False
        """Whether something other than a transaction has changed the file. The caller resets it."""
        self.was_truncated = False
        """Whether a program such as `cp` has emptied the file, and written it again. The caller resets it."""
        self.on_progress: ProgressListener = ignore_progress
        self.former = FormerFiles(path, former_record)
        self._open: OpenDatabase | None = None
        self._scan, self._recent = FileScan(0), RecentPages()
        self._follower: WalFollower | None = None
        self._scanned: Stamp | None = None
        """The database file's size, timestamps and header at the time when its pages had the checksums in `_scan`."""
        self._whole: Stamp | None = None
        """The database file's size, timestamps and header when it held the last snapshot alone, without a WAL."""
        self._doubted = 0
        """The number of a page whose content on the disk did not match the snapshot's checksum, or 0.

        Unless a later commit has written that page, the file is scanned again.
        """
        self._is_replaced = self._is_truncated = False
        """What the next snapshot passes on to `is_suspect` and `was_truncated`."""
        self._audited, self._overwrite_ends_s = 0, 0.0
        self._has_foreign_write = False
        """Whether, since the last snapshot, the file has had a write that no checkpoint explains."""
        self._failure: Obstacle | None = None
        self._failure_since_s = self._absent_since_s = self._pause_due_s = 0.0
        self._snapshot_s = time.monotonic()

    def close(self) -> None:
        self.former.close()
        self._close_database()

    def _close_database(self) -> None:
        if self._open is not None:
            self._open.close()
        self._open = self._follower = self._scanned = self._whole = None

    @property
    def page_bytes(self) -> int:
        return page_checksums.page_bytes_of(self.first_page)

    @property
    def page_count(self) -> int:
        return len(self.checksums)

    @property
    def has_data(self) -> bool:
        return page_checksums.has_data(self.first_page, self.page_count)

    @property
    def may_be_replaced(self) -> bool:
        """Whether something other than a transaction has changed the file, even if no snapshot shows that yet."""
        return self.is_suspect or self._is_replaced or (self._open is not None and self._open.is_replaced)

    @property
    def awaits_pause(self) -> bool:
        """Whether the next attempt at a snapshot would succeed if the application's writes paused for a moment."""
        return self.obstacle == Obstacle.BUSY and self._scan.has_credit

    def refresh(self) -> None:
        """Take a snapshot of the last commit, or else keep the previous one and set `obstacle`. Raises OSError."""
        try:
            self._take_snapshot()
        except (NoSnapshot, PermissionError) as error:
            obstacle = error.obstacle if isinstance(error, NoSnapshot) else Obstacle.NO_PERMISSION
            if obstacle != self._failure:
                self._failure, self._failure_since_s = obstacle, time.monotonic()
            self.obstacle = (
                obstacle if time.monotonic() >= self._failure_since_s + LASTING_S else Obstacle.BUSY
            )
        else:
            self.obstacle = None
            self._failure = None
            self.has_snapshot, self._snapshot_s = True, time.monotonic()
        finally:
            self.former.refresh()

    def force_pause(self, after_s: float, on_snapshot: Callable[[], object] = bool) -> None:
        """Lock the file for one scan, if the application's writes have prevented every snapshot for `after_s`.

        `on_snapshot` runs before the lock is released.
        """
        if self.obstacle is not Obstacle.BUSY or self._open is None:
            return
        if time.monotonic() < max(self._snapshot_s + after_s, self._pause_due_s):
            return
        began_s, header = time.monotonic(), Stamp.of(self._open.descriptor).header
        if not self.await_snapshot(0):
            with forced_pause(self.path, uses_wal=uses_wal(self.path, header)) as is_paused:
                began_s = time.monotonic()
                if self.await_snapshot(is_paused * 2 * SETTLE_NS / 1e9):
                    on_snapshot()
        self._pause_due_s = time.monotonic() + max(after_s, (time.monotonic() - began_s) / PAUSED_SHARE)

    def await_snapshot(self, timeout_s: float) -> bool:
        """Try to take a snapshot until that succeeds or the time is up, at any CPU cost. Return whether it did."""
        until_s = time.monotonic() + timeout_s
        while True:
            is_last = time.monotonic() >= until_s
            self.hurry()
            self.refresh()
            if self.obstacle is None or is_last:
                return self.obstacle is None
            time.sleep(RETRY_S)

    def hurry(self) -> None:
        """Let the next attempt to take a snapshot scan the file, even if scans have used their share of the CPU."""
        self._scan.hurry()

    def read(self, number: int) -> bytes:
        """Return a page of the snapshot. Raises NoSnapshot if the application has overwritten it meanwhile."""
        if number == 1:  # its checksum omits a part of the header
            return self.first_page
        return self._recent.get(self.checksums.get(number) or 0) or self._read_from_disk(number)

    def forget_changes(self) -> None:
        self.changed.clear()
        self._recent.clear()

    def audit(self) -> None:
        """Read the next few pages, so that a later snapshot finds changes that the timestamps do not show."""
        with suppress(NoSnapshot, PermissionError):
            for _ in range(min(AUDIT_BYTES // max(self.page_bytes, min(PAGE_SIZES)), self.page_count)):
                self._audited = self._audited + 1 if self._audited < self.page_count else 1
                self._read_from_disk(self._audited)

    def sync(self) -> None:
        """Make the snapshot survive a power cut, whatever the application's setting of `synchronous`."""
        for suffix in ("-wal", "-journal"):
            # A journal that may not be read has appeared after the snapshot.
            with suppress(PermissionError), opened(self.path, suffix) as log:
                if log is not None:
                    sync_if_supported(log)
        if self._open is not None:
            sync_if_supported(self._open.descriptor)
        # A commit may consist in deleting the journal.
        with suppress(PermissionError), opened(self.path.parent, "") as directory:
            if directory is not None:
                sync_if_supported(directory)

    def _take_snapshot(self) -> None:
        if self._open is not None and self._open.is_replaced:
            self._is_truncated |= self._open.is_truncated
            self.former.note_replaced(self._open.descriptor)
            self._close_database()
            self._is_replaced = True
        if (database := self._open or self._open_again()) is None:
            self._accept_absence()
            return
        self._absent_since_s, stamp = 0.0, Stamp.of(database.descriptor)
        is_settled = stamp.is_settled
        with database.wal(page_checksums.page_bytes_of(stamp.header)) as wal:
            end = database.find_last_commit(stamp, wal, is_known=stamp == self._whole and not self._doubted)
            if end is not None and database.poll_foreign_write(wal, end):
                self._follower = self._scanned = self._whole = None
                self._has_foreign_write, self._overwrite_ends_s = True, time.monotonic() + OVERWRITE_PAUSE_S
            if self._follower is not None and self._follow(self._follower, wal, end, stamp):
                return
            self._await_end_of_overwrite()
            if not _is_header(stamp.header):
                raise NoSnapshot(Obstacle.NO_DATABASE)
            if page_checksums.page_bytes_of(stamp.header) != self._scan.page_bytes:
                self._scan, self._scanned = FileScan(page_checksums.page_bytes_of(stamp.header)), None
            if self._doubted:
                self._scanned = None
            if wal is not None and end is not None and end.frames:
                self._scan_with_wal(database, wal, end)
            elif Stamp.of(database.descriptor) != stamp:  # a checkpoint may just have emptied the WAL
                raise NoSnapshot
            elif stamp != self._whole or self._doubted:
                self._scan_alone(database, stamp, is_settled=is_settled)

    def _await_end_of_overwrite(self) -> None:
        """Raise NoSnapshot while a program may still be writing a backup over the file, which is torn until then."""
        if self._is_replaced and time.monotonic() < self._overwrite_ends_s:
            raise NoSnapshot

    def _open_again(self) -> OpenDatabase | None:
        self._open = database = OpenDatabase.open(self.path)
        if database is not None:
            self.former.note_opened(database.descriptor)
        if database is not None and not self._is_replaced:
            stamp, mark = Stamp.of(database.descriptor), self.mark
            was_renamed = stamp.ctime_ns != stamp.mtime_ns
            identity = stamp.inode, database.generation
            is_marked = mark is not None and (mark.inode, mark.generation) == identity
            database.wal_ends.owns_index = is_marked or (mark is None and not was_renamed)
        return database

    def _accept_absence(self) -> None:
        if self.first_page:
            self._absent_since_s = self._absent_since_s or time.monotonic()
            if time.monotonic() < self._absent_since_s + LASTING_S:  # it may be about to be replaced
                raise NoSnapshot
            self.checksums = PageChecksums()
            self.first_page = b""
            self.is_suspect = True

    def _follow(self, follower: WalFollower, wal: WalFile | None, end: WalEnd | None, stamp: Stamp) -> bool:
        """Update the snapshot from the WAL's new commits. Return False if the file has to be scanned instead."""
        self._follower, frames = None, follower.frames
        try:
            follower.advance(wal, end)
        except WalBroken:
            return False
        written = follower.written
        if 0 < self._doubted <= follower.page_count and self._doubted not in written:
            self._is_replaced = True
            return False
        self._follower, self._doubted = follower, 0
        if frames is not follower.frames:
            self._verify_checkpoint(follower, frames)
        if written:
            self._accept(written, follower.first_page or self.first_page, follower.page_count, stamp)
            follower.written = PageMap()
        return True

    def _verify_checkpoint(self, follower: WalFollower, checkpointed: PageMap) -> None:
        """Raise NoSnapshot unless the file has the last pages of a WAL that was just reset, which a backup lacks.

        `checkpointed` has the index of the latest frame of each page that the WAL held.
        """
        kept = ((index, number) for number, index in checkpointed.items() if number not in follower.written)
        for _, number in nlargest(LAST_CHANGED_PAGES, kept):
            if number <= min(self.page_count, follower.page_count):
                self._read_from_disk(number)

    def _scan_with_wal(self, database: OpenDatabase, wal: WalFile, end: WalEnd) -> None:
        follower = WalFollower(self._recent, self.on_progress)

        def follow() -> None:
            with database.wal(wal.page_bytes) as current:
                follower.advance(current, database.wal_ends.find(current))

        # The stamp is read after the end of the WAL, so it would show the checkpoint of any earlier WAL.
        is_scanned = (stamp := Stamp.of(database.descriptor)) == self._scanned
        if not is_scanned:
            self._scan.require_credit()
        follower.advance(wal, end)
        if not is_scanned:
            self._scanned = None
            self._scan.run(database.descriptor, follow, self._recent, self.on_progress)
        found = self._scanned_changes(follower.page_count)
        self._note_overwrite(number for number in found if number not in follower.written)
        found.update(follower.written.items())
        self._accept(found, follower.first_page or self._scan.first_page, follower.page_count, stamp)
        self._follower, follower.written = follower, PageMap()

    def _note_overwrite(self, differing: Iterable[int]) -> None:
        """Note whether a write that no checkpoint explains was more than a `touch`."""
        if self._has_foreign_write:
            self._is_replaced |= any(number <= self.page_count for number in differing)

    def _scan_alone(self, database: OpenDatabase, stamp: Stamp, *, is_settled: bool) -> None:
        """Take a snapshot by scanning the database file without a WAL.

        The file is known to have held a committed state at some moment after it had the size, timestamps and header
        in `stamp`.
        """
        header, count = stamp.header, stamp.size // self._scan.page_bytes
        if header_word(header, CHANGE_COUNTER_OFFSET) == header_word(header, VALID_FOR_OFFSET):
            if header_word(header, PAGE_COUNT_OFFSET) > count:
                raise NoSnapshot(Obstacle.NO_DATABASE)
            count = header_word(header, PAGE_COUNT_OFFSET) or count
        if not count:
            raise NoSnapshot(Obstacle.NO_DATABASE)
        if stamp != self._scanned:
            self._scan_still_file(database, stamp, is_settled)
        found = self._scanned_changes(count)
        self._note_overwrite(found)
        self._is_replaced |= bool(found) and stamp == self._whole  # there has been no commit
        self._accept(found, self._scan.first_page, count, stamp)
        self._scanned = self._whole = stamp if is_settled else None

    def _scan_still_file(self, database: OpenDatabase, stamp: Stamp, is_settled: bool) -> None:
        def validate() -> None:
            if Stamp.of(database.descriptor) != stamp:
                raise NoSnapshot

        if not is_settled and stamp.size > SCANNED_TWICE_BYTES_MAX:
            raise NoSnapshot
        self._scan.require_credit()
        self._scanned = None
        self._scan.run(database.descriptor, validate, self._recent, self.on_progress)
        if not is_settled:
            with database.wal(self._scan.page_bytes) as wal:
                end = database.find_last_commit(stamp, wal)
            if (end and end.frames) or self._scan.run(
                database.descriptor, validate, self._recent, self.on_progress
            ):
                raise NoSnapshot

    def _scanned_changes(self, count: int) -> PageMap:
        """Return the checksums of the first `count` pages of the file, where they differ from the last snapshot."""
        scanned, zeros = self._scan.checksums[:count], bytes(self._scan.page_bytes)
        found = PageMap(self.checksums.differences(scanned))
        found.update((number, page_checksum(number, zeros)) for number in range(len(scanned) + 1, count + 1))
        return found

    def _accept(self, found: PageMap, first_page: bytes, count: int, stamp: Stamp) -> None:
        """Record a new snapshot of `count` pages, which differs from the last one in the page checksums `found`."""
        assert self._open is not None
        if self._open.is_replaced:
            raise NoSnapshot
        self._await_end_of_overwrite()
        # SQLite never writes the page that holds its lock bytes.
        unwritten = (number for number in range(self.page_count + 1, count + 1) if number not in found)
        found.update([(number, page_checksum(number, bytes(len(first_page)))) for number in unwritten])
        differing = PageMap(
            page for page in found.items() if page[0] <= count and page[1] != self.checksums.get(page[0])
        )
        self.checksums.update(differing, count)
        self.changed.update(differing)
        self.changed.truncate(count)
        if flags_of(first_page) != flags_of(self.first_page):
            self.changed.update([1])
        counter = header_word(first_page, CHANGE_COUNTER_OFFSET)
        schema = header_word(first_page, SCHEMA_COOKIE_OFFSET)
        self.mark = FileMark(self.checksums.total, stamp.inode, self._open.generation, counter, schema, count)
        self.first_page, self.mode = first_page, os.fstat(self._open.descriptor).st_mode & PERMISSIONS
        self.is_suspect |= self._is_replaced
        self.was_truncated |= self._is_truncated
        self._is_replaced = self._is_truncated = self._has_foreign_write = False
        self._doubted, self._whole = 0, None

    def _read_from_disk(self, number: int) -> bytes:
        if self._open is None:
            raise NoSnapshot
        expected, size = self.checksums.get(number), self.page_bytes
        if self._follower is not None and (index := self._follower.frames.get(number)) is not None:
            with self._open.wal(size) as wal:
                page = wal.page(index).ljust(size, b"\0") if wal else bytes(size)
            if page_checksum(number, page) == expected:
                return page
        page = os.pread(self._open.descriptor, size, (number - 1) * size).ljust(size, b"\0")
        if page_checksum(number, page) != expected:
            self._doubted = number
            raise NoSnapshot
        return page


def _is_header(header: bytes) -> bool:
    """Return whether these are the first bytes of a database with a rollback journal or an ordinary WAL."""
    return (
        len(header) == HEADER_BYTES
        and (page_bytes := page_checksums.page_bytes_of(header)) in PAGE_SIZES
        and is_database_header(header, page_bytes)
        and flags_of(header)[1] in (1, 2)
    )

"""Takes snapshots of a database: committed states, of which only the page checksums are kept.

With a rollback journal, or an empty WAL, the file is a committed state whenever no writer is active in it. A scan of
the file is valid if no writer was active at its start, and the file's *stamp* (its size, timestamps and header) is
unchanged at its end. It therefore needs a pause in the writes. Right after a write, the next write could leave the
stamp as it is, so a scan then also has to agree with a second scan.

With a WAL, checkpoints may change the file during a scan, but only in pages that are in the WAL. A scan is valid if
all frames have been read meanwhile, and they take precedence. From then on, reading new frames suffices, unless a
program such as `dd` writes to the file. All pages are therefore verified after a write that no checkpoint explains,
and the most recently changed ones after each reset of the WAL. If the WAL is emptied or deleted before that
verification ends, the caller has to compare table rows instead. overwrite_detector.py has the evidence that remains
if a checkpoint follows such a write at once.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from heapq import nlargest
from itertools import chain
from pathlib import Path

from ..shared import page_checksums
from ..shared.file_permissions import PERMISSIONS
from ..shared.page_checksums import (
    CHANGE_COUNTER_OFFSET,
    FREE_PAGES_OFFSET,
    PAGE_COUNT_OFFSET,
    VALID_FOR_OFFSET,
    PageChecksums,
    flags_of,
    header_word,
    page_checksum,
)
from ..shared.page_collections import PageMap, PageSet
from ..shared.sent_format import PAGE_SIZES
from ..shared.tamper_detection import LAST_CHANGED_PAGES
from ..shared.transfer import ProgressListener, ignore_progress
from ..shared.wal import FRAME_BYTES
from .file_mark import FileMark
from .file_scan import FileScan
from .former_files import FormerFiles
from .obstacles import NoSnapshot, Obstacle
from .open_database import OpenDatabase
from .probes import HEADER_BYTES, Stamp, is_recent, opened, sync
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
AUDIT_BYTES = 256 << 10
"""The size of the pages that one call of `PassiveFile.audit` verifies against their checksums."""
VERIFIED_BYTES = 8 << 20
"""The most bytes of pages verified per snapshot, after a write to the database file that no checkpoint explains."""
VERIFYING_SHARE = 0.1
"""The largest fraction of the time that is spent on verifying pages after a write that no checkpoint explains.

The limit is needed because a mere `touch` of the database looks like such a write too.
"""
OVERWRITE_PAUSE_S = 2.0
"""A file that has been overwritten without SQLite is read again once such writes have paused for this long."""


class PassiveFile:
    """Reads committed states (snapshots) of the database at `path` without locks, and holds the last one.

    A missing or empty file is a snapshot without pages.

    `changed` accumulates the numbers of the pages that differed between snapshots, until `forget_changes`.
    `former_record` is the file in which `FormerFiles` lists replaced database files for the next process.
    """

    def __init__(self, path: Path, former_record: Path | None = None) -> None:
        self.path, self.checksums, self.changed = path, PageChecksums(), PageSet()
        self.first_page, self.mode, self.has_snapshot = b"", 0, False
        self.obstacle: Obstacle | None = None
        """Why the last attempt to take a snapshot has failed, or None if it has succeeded."""
        self.mark: FileMark | None = None
        """The file's identity and counters at the last nonempty snapshot.

        The caller may set this to the value that an earlier process has saved.
        """
        self.is_suspect = False
        """Whether something other than a transaction has changed the file. The caller resets it."""
        self.may_be_overwritten = False
        """Whether pages were changed either by a write without SQLite, or by a checkpoint of unseen commits.

        The caller resets it.
        """
        self.was_swapped = False
        """Whether another file was renamed over the database while the application was writing to it.

        The replaced file had writes that no snapshot has shown, or the new one has commits already. The caller resets
        this flag.
        """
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
        self._unverified = 0
        """How many pages remain to be verified after a write to the file that may have bypassed SQLite."""
        self._is_unexplained = False
        """Whether no checkpoint explains the write after which pages are being verified."""
        self._has_unknown_base = False
        """Whether a write that no checkpoint explains may have changed pages on which the next snapshot builds."""
        self._verifying_due_s = self._overwrite_ends_s = 0.0
        self._empty_wal: bytes | int | None = None
        """The salt or modification time of the WAL if it was in use and empty at the last snapshot, or None.

        A WAL that still has this identity holds every commit since that snapshot.
        """
        self._is_replaced, self._has_missed_writes, self._audited = False, False, 0
        self._is_renamed = False
        """Whether `is_suspect` was set because another file was renamed into place."""
        self._failure: Obstacle | None = None
        self._failure_since_s = self._absent_since_s = 0.0
        self._had_visible_wal = False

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
    def awaits_pause(self) -> bool:
        """Whether the next attempt at a snapshot would succeed if the application's writes paused for a moment."""
        return self.obstacle == Obstacle.BUSY and self._scan.has_credit

    def refresh(self) -> None:
        """Take a snapshot of the last commit, or else keep the previous one and set `obstacle`. Raises OSError."""
        try:
            end = self._take_snapshot()
        except (NoSnapshot, PermissionError) as error:
            obstacle = error.obstacle if isinstance(error, NoSnapshot) else Obstacle.NO_PERMISSION
            if obstacle != self._failure:
                self._failure, self._failure_since_s = obstacle, time.monotonic()
            self.obstacle = (
                obstacle if time.monotonic() >= self._failure_since_s + LASTING_S else Obstacle.BUSY
            )
        else:
            self.obstacle, self._failure, self.has_snapshot = None, None, True
            if self._open is not None and self._open.detector is not None:
                self._open.detector.note_snapshot(end)
        finally:
            self.former.refresh(self._open.descriptor if self._open else None)

    def await_snapshot(self, timeout_s: float) -> bool:
        """Try to take a snapshot until that succeeds or the time is up, at any CPU cost. Return whether it did."""
        until_s = time.monotonic() + timeout_s
        while True:
            self.hurry()
            self.refresh()
            if self.obstacle is None or time.monotonic() > until_s:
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

    def wal_explains(self, mark: FileMark, differing: Iterable[int]) -> bool | None:
        """Return whether the WAL continues from the earlier snapshot `mark`, and holds all the `differing` pages.

        Returns None if the WAL has been reset or replaced since, or if `mark` has no WAL position.
        """
        follower, seal = self._follower, bytes.fromhex(mark.wal_seal)
        if not (self._open and seal and follower and follower.end and seal.startswith(follower.end.salt)):
            return None
        with self._open.wal(self.page_bytes) as wal:
            header = wal.frame(mark.wal_frames - 1)[:FRAME_BYTES] if wal else b""
            if wal is None or not wal.has_frame(0, follower.end.salt):
                raise NoSnapshot
        return header.endswith(seal) and all(it in follower.frames for it in differing)

    def forget_changes(self) -> None:
        self.changed.clear()
        self._recent.clear()

    def audit(self) -> None:
        """Read the next few pages, so that a later snapshot finds changes that the timestamps do not show."""
        with suppress(NoSnapshot, PermissionError):
            for number in self._next_pages(AUDIT_BYTES, self.page_count):
                self._read_from_disk(number)

    def _next_pages(self, size: int, count: int) -> Iterator[int]:
        """Yield the numbers of the next pages to verify, at most `size` bytes or `count` pages, in a cycle."""
        for _ in range(min(size // max(self.page_bytes, min(PAGE_SIZES)), count)):
            self._audited = self._audited + 1 if self._audited < self.page_count else 1
            yield self._audited
            self._unverified = max(0, self._unverified - 1)

    def sync(self) -> None:
        """Make the snapshot survive a power cut, whatever the application's setting of `synchronous`."""
        for suffix in ("-wal", "-journal"):
            # A journal that may not be read has appeared after the snapshot.
            with suppress(PermissionError), opened(self.path, suffix) as log:
                if log is not None:
                    sync(log)
        if self._open is not None:
            sync(self._open.descriptor)
        # A commit may consist in deleting the journal.
        with suppress(PermissionError), opened(self.path.parent, "") as directory:
            if directory is not None:
                sync(directory)

    def _take_snapshot(self) -> WalEnd | None:
        """Take a snapshot, and return its position in the WAL, if the database has one."""
        if self._open is not None and self._open.is_replaced:
            last_ns = os.fstat(self._open.descriptor).st_mtime_ns
            self._has_missed_writes = self.mark is not None and self.mark.mtime_ns != last_ns
            self.former.note_replaced(self._open.descriptor)
            self._close_database()
            self._is_replaced = True
        if (database := self._open or self._open_again()) is None:
            self._accept_absence()
            return None
        self._absent_since_s, stamp = 0.0, Stamp.of(database.descriptor)
        is_settled = stamp.is_settled
        with database.wal(page_checksums.page_bytes_of(stamp.header)) as wal:
            end = database.find_last_commit(stamp, wal, is_known=stamp == self._whole and not self._doubted)
            self._is_unexplained &= self._unverified > 0
            if end is not None and database.poll_foreign_write(wal, end):
                self._unverified, self._is_unexplained = self.page_count, self.page_count > 0
                self._overwrite_ends_s = time.monotonic() + OVERWRITE_PAUSE_S
            self._poll_detector(database)
            if self._follower is not None and self._follow(self._follower, wal, end, stamp):
                return end
            self._await_end_of_overwrite()
            if not _is_header(stamp.header):
                raise NoSnapshot(Obstacle.NO_DATABASE)
            if page_checksums.page_bytes_of(stamp.header) != self._scan.page_bytes:
                self._scan, self._scanned = FileScan(page_checksums.page_bytes_of(stamp.header)), None
            if self._doubted:
                self._scanned = None
            empty_wal = _identify_empty_wal(wal, end)
            if wal is not None and end is not None and end.frames:
                self._scan_with_wal(database, wal, end)
            elif Stamp.of(database.descriptor) != stamp:  # a checkpoint may just have emptied the WAL
                raise NoSnapshot
            elif stamp != self._whole or self._doubted:
                self._scan_alone(
                    database, stamp, end, empty_wal, is_settled=is_settled, has_wal=wal is not None
                )
            self._empty_wal, self._unverified = empty_wal, 0
            return self._follower.end if self._follower else end

    def _poll_detector(self, database: OpenDatabase) -> None:
        """Act on the evidence of overwrites that inotify has given since the last call."""
        if (detector := database.detector) is None:
            return
        detector.poll()
        if detector.is_overwritten:
            self._follower = self._scanned = self._whole = None
            self._is_replaced = True
            self._overwrite_ends_s = time.monotonic() + OVERWRITE_PAUSE_S
        if detector.needs_verifying:
            self._unverified = self.page_count
        detector.is_overwritten = detector.needs_verifying = False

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
            is_marked = mark is not None and (mark.inode, mark.generation) == (
                stamp.inode,
                database.generation,
            )
            database.wal_ends.owns_index = is_marked or (mark is None and not was_renamed)
        return database

    def _accept_absence(self) -> None:
        if self.first_page:
            self._absent_since_s = self._absent_since_s or time.monotonic()
            if time.monotonic() < self._absent_since_s + LASTING_S:  # it may be about to be replaced
                raise NoSnapshot
            self.checksums, self.first_page, self.is_suspect = PageChecksums(), b"", True

    def _follow(self, follower: WalFollower, wal: WalFile | None, end: WalEnd | None, stamp: Stamp) -> bool:
        """Update the snapshot from the WAL's new commits. Return False if the file has to be scanned instead."""
        self._follower, frames = None, follower.frames
        logged = PageSet(frames if self._is_unexplained else ())
        try:
            follower.advance(wal, end)
        except WalBroken:
            return False
        written = follower.written
        if 0 < self._doubted <= follower.page_count and self._doubted not in written:
            self._is_replaced = True
            return False
        self._follower, self._doubted = follower, 0
        is_reset = frames is not follower.frames
        if self._is_unexplained:
            self._has_unknown_base |= any(
                self._is_unknown_in_file(*it) for it in written.items() if is_reset or it[0] not in logged
            )
        self._verify(follower, frames if is_reset else PageMap())
        if written:
            self._accept(written, follower.first_page or self.first_page, follower.page_count, stamp, end)
            follower.written = PageMap()
        return True

    def _is_unknown_in_file(self, number: int, committed: int) -> bool:
        """Return whether a page of the file has neither the last snapshot's checksum nor the newly `committed` one.

        The page may then have been overwritten without SQLite, and the commit may build on that content. The WAL's
        version of the page hides this from now on.
        """
        known = self.checksums.get(number), committed
        return number <= self.page_count and page_checksum(number, self._read_from_file(number)) not in known

    def _verify(self, follower: WalFollower, checkpointed: PageMap) -> None:
        """Raise NoSnapshot if a page that may have been overwritten without SQLite differs from the last snapshot.

        If the WAL has just been reset, `checkpointed` has the index of the latest frame of each page that it held.
        """
        kept = ((index, number) for number, index in checkpointed.items() if number not in follower.written)
        last_changed = (number for _, number in nlargest(LAST_CHANGED_PAGES, kept))
        began_s = time.monotonic()
        due = self._unverified if began_s >= self._verifying_due_s else 0
        for number in chain(last_changed, self._next_pages(VERIFIED_BYTES, due)):
            if number <= min(self.page_count, follower.page_count) and number not in follower.written:
                self._read_from_disk(number)
        if due:
            self._verifying_due_s = began_s + (time.monotonic() - began_s) / VERIFYING_SHARE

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
        if end.salt == self._empty_wal or database.has_only(follower.commits, follower.end):
            self._is_replaced |= any(it <= self.page_count and it not in follower.written for it in found)
        self._has_unknown_base |= self._is_unexplained and any(it <= self.page_count for it in found)
        found.update(follower.written.items())
        self._accept(
            found, follower.first_page or self._scan.first_page, follower.page_count, stamp, follower.end
        )
        self._follower, follower.written, self._had_visible_wal = follower, PageMap(), True

    def _scan_alone(
        self,
        database: OpenDatabase,
        stamp: Stamp,
        end: WalEnd | None,
        empty_wal: bytes | int | None,
        *,
        is_settled: bool,
        has_wal: bool,
    ) -> None:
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
        is_wal_mode = has_wal or flags_of(header) != page_checksums.ROLLBACK_MODE
        # A rollback does not restore free pages, and one exclusive lock covers many commits with one count.
        counts_commits = not (is_wal_mode or header_word(header, FREE_PAGES_OFFSET) or database.is_in_use)
        # The last connection deletes its WAL after writing the file, unless that WAL is in another directory.
        had_visible_wal = has_wal or self.path.parent.stat().st_ctime_ns >= stamp.mtime_ns
        earlier = self.checksums.total if self.first_page else None
        if stamp != self._scanned:
            self._scan_still_file(database, stamp, is_settled)
        found = self._scanned_changes(count)
        is_wal_unused = (empty_wal and empty_wal == self._empty_wal) or database.has_only(0, end)
        if found and (stamp == self._whole or is_wal_unused):
            self._is_replaced = True  # there has been no commit
        self._has_unknown_base |= self._is_unexplained and bool(found)
        self._accept(found, self._scan.first_page, count, stamp, None, counts_commits)
        self._scanned = self._whole = stamp if is_settled else None
        if earlier not in (None, self.checksums.total):
            self.is_suspect = self.is_suspect or (
                is_wal_mode and self._had_visible_wal and not had_visible_wal
            )
            self._had_visible_wal = is_wal_mode and had_visible_wal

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
        found.update((it, page_checksum(it, zeros)) for it in range(len(scanned) + 1, count + 1))
        return found

    def _accept(
        self,
        found: PageMap,
        first_page: bytes,
        count: int,
        stamp: Stamp,
        end: WalEnd | None,
        counts_commits: bool = False,
    ) -> None:
        """Record a new snapshot of `count` pages, which differs from the last one in the page checksums `found`."""
        assert self._open is not None
        if self._open.is_replaced:
            raise NoSnapshot
        self._await_end_of_overwrite()
        # SQLite never writes the page that holds its lock bytes.
        unwritten = (it for it in range(self.page_count + 1, count + 1) if it not in found)
        found.update([(it, page_checksum(it, bytes(len(first_page)))) for it in unwritten])
        differing = PageMap(
            it for it in found.items() if it[0] <= count and it[1] != self.checksums.get(it[0])
        )
        self.checksums.update(differing, count)
        self.changed.update(differing)
        self.changed.truncate(count)
        if flags_of(first_page) != flags_of(self.first_page):
            self.changed.update([1])
        counter = header_word(first_page, CHANGE_COUNTER_OFFSET)
        mark = FileMark(
            self.checksums.total,
            stamp.inode,
            self._open.generation,
            counter,
            counter + counts_commits,
            stamp.mtime_ns,
            stamp.ctime_ns,
            end.frames if end else 0,
            end.seal.hex() if end and end.frames else "",
        )
        if self.mark is not None and ((self._is_replaced and differing) or not mark.may_follow(self.mark)):
            self._is_renamed = self._is_replaced and mark.inode != self.mark.inode
            self.is_suspect, self.was_swapped = True, self._is_renamed and self._has_missed_writes
        elif self.mark is not None and mark.total != self.mark.total:
            self.former.note_commit()
        self._is_renamed &= self.is_suspect
        # The result of VACUUM INTO has a change counter of 1. A commit may come before the sender has judged it.
        self.was_swapped |= self._is_renamed and counter > 1
        self.first_page, self.mark = first_page, mark
        self.mode = os.fstat(self._open.descriptor).st_mode & PERMISSIONS
        self.may_be_overwritten |= self._has_unknown_base
        self._is_replaced, self._has_unknown_base, self._doubted, self._whole = False, False, 0, None

    def _read_from_disk(self, number: int) -> bytes:
        if self._open is None:
            raise NoSnapshot
        expected, size = self.checksums.get(number), self.page_bytes
        if self._follower is not None and (index := self._follower.frames.get(number)) is not None:
            with self._open.wal(size) as wal:
                page = wal.page(index).ljust(size, b"\0") if wal else bytes(size)
            if page_checksum(number, page) == expected:
                return page
        page = self._read_from_file(number)
        if page_checksum(number, page) != expected:
            self._doubted = number
            raise NoSnapshot
        return page

    def _read_from_file(self, number: int) -> bytes:
        assert self._open is not None
        size = self.page_bytes
        return os.pread(self._open.descriptor, size, (number - 1) * size).ljust(size, b"\0")


def _identify_empty_wal(wal: WalFile | None, end: WalEnd | None) -> bytes | int | None:
    """Return a value by which an empty WAL differs from every later one, or None if there is no such value.

    That is its salt. A new WAL has none until its first commit, so its modification time serves instead.
    """
    if wal is None or end is None or end.frames:
        return None
    if any(end.salt):
        return end.salt
    status = os.fstat(wal.descriptor)
    return None if status.st_size or is_recent(status.st_mtime_ns) else status.st_mtime_ns


def _is_header(header: bytes) -> bool:
    """Return whether these are the first bytes of a database with a rollback journal or an ordinary WAL."""
    return (
        len(header) == HEADER_BYTES
        and header.startswith(page_checksums.MAGIC)
        and page_checksums.page_bytes_of(header) in PAGE_SIZES
        and flags_of(header)[1] in (1, 2)
    )

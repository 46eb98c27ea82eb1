"""Follows the commits in the write-ahead log (WAL) of a database, without being one of its connections.

A connection would hold a read mark, which keeps SQLite from resetting the WAL and overwriting it from the start.
Without a read mark, a range of frames is valid only if the first of them still has its salt after all have been read.
"""

import fcntl
import os
import struct
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from ...sqlite_locks import ATTACHED_BYTE, SHARED_BYTES, lock_on
from ..shared.page_checksums import page_checksum
from ..shared.page_collections import PageMap
from ..shared.transfer import ProgressListener, with_progress
from ..shared.wal import (
    CHECKSUM,
    FRAME,
    FRAME_BYTES,
    HEADER,
    HEADER_BYTES,
    INDEX,
    MAGIC,
    WalIndexHeader,
    checksum,
)
from .lock_holders import LockHolders
from .obstacles import NoSnapshot, Obstacle
from .probes import Stamp, opened
from .recent_pages import RecentPages

INDEX_READS_MAX = 3
"""The most attempts to read a consistent header from the WAL index, which writers may be changing."""
CHECKPOINT = struct.Struct("=32x8s56xI28xI")
"""The layout of the fields of `CheckpointProgress` in the WAL index."""
OUTDATED_NS = 2_000_000_000
"""A WAL without connections may belong to another file if the database was written this much later.

The margin allows for the time that copying both files takes.
"""


class WalEnd(NamedTuple):
    """The end of the last commit in a WAL. Each reset of the WAL changes `salt`.

    `commits` counts transactions across resets. It is None if no connection maintains the WAL index.
    """

    salt: bytes
    frames: int
    checksums: tuple[int, int]
    commits: int | None = None


class CheckpointProgress(NamedTuple):
    """How many frames of the WAL with `salt` are in the database file, and how many the last checkpoint aimed for.

    A checkpoint sets `goal` before its first write to that file, and `copied` after its last.
    """

    salt: bytes
    copied: int
    goal: int

    @classmethod
    def of(cls, index: int | None) -> CheckpointProgress:
        header = b"" if index is None else os.pread(index, CHECKPOINT.size, 0)
        return cls(*CHECKPOINT.unpack(header.ljust(CHECKPOINT.size, b"\0")))


class WalBroken(NoSnapshot):
    """Raised if WAL frames were overwritten or removed before they were read, so that the file must be scanned."""


class WalFile(NamedTuple):
    """An open write-ahead log (WAL) of SQLite, whose frames are read directly."""

    descriptor: int
    page_bytes: int

    def header(self, index: int, salt: bytes) -> tuple[int, int] | None:
        """Return a frame's page number and the database's page count, or None if the frame does not have `salt`.

        The page count is 0 unless the frame ends a commit.
        """
        header = os.pread(self.descriptor, FRAME.size, self._offset(index))
        return FRAME.unpack(header)[:2] if header[8:] == salt else None

    def has_frame(self, index: int, salt: bytes) -> bool:
        return self.header(index, salt) is not None

    def has_tail(self, end: WalEnd) -> bool:
        """Return whether the WAL still has the last frame of `end`, and no frame after it has been cut in two."""
        is_cut = (os.fstat(self.descriptor).st_size - HEADER_BYTES) % (FRAME_BYTES + self.page_bytes)
        return end.frames > 0 and self.has_frame(end.frames - 1, end.salt) and not is_cut

    def headers(self, salt: bytes, begin: int) -> Iterator[tuple[int, int]]:
        """Yield the page number and page count of each frame from `begin` on, as long as the frames have `salt`."""
        for index in count(begin):
            if (header := self.header(index, salt)) is None:
                return
            yield header

    def committed_frames(self, salt: bytes, begin: int) -> int:
        """Return the index after the last frame from `begin` on that has `salt` and ends a commit."""
        frames = enumerate(self.headers(salt, begin), begin + 1)
        return max((end for end, (_, pages) in frames if pages), default=begin)

    def page(self, index: int) -> bytes:
        return os.pread(self.descriptor, self.page_bytes, self._offset(index) + FRAME_BYTES)

    def frame(self, index: int) -> bytes:
        return os.pread(self.descriptor, FRAME_BYTES + self.page_bytes, self._offset(index))

    def _offset(self, index: int) -> int:
        return HEADER_BYTES + index * (FRAME_BYTES + self.page_bytes)


class WalEndFinder:
    """Finds the last commit in the WAL of the open database `file`."""

    def __init__(self, path: Path, file: int) -> None:
        self._path, self._file = path, file
        self._holders = LockHolders(file)
        self._verified: WalEnd | None = None
        """The last commit that the checksums of the frames have confirmed."""
        self._unindexed: tuple[tuple[Stamp, Stamp, bool], WalEnd | Obstacle | None] | None = None
        """The cached result of `_find_without_index`, with the key for which it is valid.

        The key is the `Stamp` of the database, that of its WAL, and whether the database was locked exclusively.
        """
        self.owns_index = False
        """Whether the WAL index is known to be that of this file, and not of one that it has replaced."""

    def find(self, wal: WalFile | None) -> WalEnd | None:
        """Return the position of the last commit in the WAL, or None if the database file is complete without a WAL.

        Raises NoSnapshot.
        """
        with opened(self._path, "-shm") as index:
            lock = lock_on(self._file, SHARED_BYTES)
            users = fcntl.F_UNLCK if index is None else lock_on(index, ATTACHED_BYTE)
            if index is not None and users != fcntl.F_UNLCK:
                # A program loses its lock by closing any descriptor of the file, for example after copying it.
                self.owns_index = self.owns_index or lock != fcntl.F_UNLCK
                if not self.owns_index:
                    raise NoSnapshot(Obstacle.FOREIGN_WAL)
                if users == fcntl.F_WRLCK:  # the first connection is rebuilding the index
                    raise NoSnapshot
                # Checksums could confirm the commit of a killed writer, which the other connections then overwrite.
                return indexed_end(index)
        if lock == fcntl.F_RDLCK and not (wal and self._holders.all_have_open(wal.descriptor)):
            raise NoSnapshot(Obstacle.HIDDEN_WAL)
        if wal is None:
            return None
        return self._find_without_index(wal, lock == fcntl.F_WRLCK)

    def _find_without_index(self, wal: WalFile, is_locked: bool) -> WalEnd | None:
        """Find the last commit in a WAL whose index is not in use, or return None if the database file needs no WAL.

        Such a WAL belongs to a connection with `locking_mode=EXCLUSIVE`, or no writer has it open. After a crash, the
        database may have been written with another WAL. Raises NoSnapshot if this WAL may not belong to it.
        """
        key = file_stamp, wal_stamp, _ = Stamp.of(self._file), Stamp.of(wal.descriptor), is_locked
        if self._unindexed is not None and self._unindexed[0] == key:
            result = self._unindexed[1]
        else:
            is_settled = file_stamp.is_settled and wal_stamp.is_settled
            result = end = self._recover(wal)
            if end and not is_locked and file_stamp.mtime_ns > wal_stamp.mtime_ns + OUTDATED_NS:
                result = self._judge_outdated(wal, end)
            self._unindexed = (key, result) if is_settled else None
        if isinstance(result, Obstacle):
            raise NoSnapshot(result)
        return result

    def _judge_outdated(self, wal: WalFile, end: WalEnd) -> WalEnd | Obstacle | None:
        """Decide whether a WAL that is much older than its database file still belongs to that file.

        Return None if a checkpoint has copied all its pages, which makes the WAL obsolete. Return `end` if a
        checkpoint was interrupted: the WAL index shows it as begun, and the file has the lowest of its pages, which a
        checkpoint writes first. Otherwise return `Obstacle.FOREIGN_WAL`.
        """
        latest, pages = PageMap(), 0
        for index, (number, pages_after) in zip(range(end.frames), wal.headers(end.salt, 0), strict=False):
            latest.update([(number, index)])
            pages = pages_after

        def is_copied(number: int, index: int) -> bool:
            return wal.page(index) == os.pread(self._file, wal.page_bytes, (number - 1) * wal.page_bytes)

        if all(is_copied(*frame) for frame in latest.items() if frame[0] <= pages):
            return None
        with opened(self._path, "-shm") as file:
            salt, copied, goal = CheckpointProgress.of(file)
        first = min((frame for frame in latest.items() if copied <= frame[1] < goal), default=None)
        return end if salt == end.salt and first and is_copied(*first) else Obstacle.FOREIGN_WAL

    def _recover(self, wal: WalFile) -> WalEnd | None:
        """Find the last commit by the checksums of the frames, as the next connection would."""
        header = os.pread(wal.descriptor, HEADER_BYTES, 0)
        if len(header) < HEADER_BYTES:
            return None
        magic, _, page_bytes, _, salt = HEADER.unpack_from(header)
        if magic & ~1 != MAGIC:
            return None
        order = ">" if magic & 1 else "<"
        sums = checksum(header[: HEADER.size], (0, 0), order)
        if sums != CHECKSUM.unpack_from(header, HEADER.size) or page_bytes != wal.page_bytes:
            raise NoSnapshot(Obstacle.FOREIGN_WAL)
        end = self._verified
        if end is None or end.salt != salt or not wal.has_frame(end.frames - 1, salt):
            end = WalEnd(salt, 0, sums)
        sums = end.checksums
        for index in range(end.frames, wal.committed_frames(salt, end.frames)):
            frame = wal.frame(index)
            if len(frame) < FRAME_BYTES + page_bytes:
                break
            sums = checksum(frame[:8] + frame[FRAME_BYTES:], sums, order)
            if sums != CHECKSUM.unpack_from(frame, FRAME.size):
                break
            if FRAME.unpack_from(frame)[1]:
                end = WalEnd(salt, index + 1, sums)
        if os.pread(wal.descriptor, HEADER_BYTES, 0) != header or not os.fstat(wal.descriptor).st_nlink:
            raise NoSnapshot
        self._verified = end if end.frames else None
        return self._verified


class WalFollower:
    """Reads each commit from the start of one WAL on, also across its resets.

    `written` has the checksums of the pages that these commits have written, until the caller replaces it.
    `page_count` and `first_page` are those of the last commit, and `first_page` is empty if none has written it.
    """

    def __init__(self, recent: RecentPages, listener: ProgressListener) -> None:
        self._recent, self._listener = recent, listener
        self.end: WalEnd | None = None
        self.written = PageMap()
        self.page_count = 0
        self.first_page = b""
        self.frames = PageMap()
        """For each page that the WAL holds, the index of its latest frame."""

    def advance(self, wal: WalFile | None, end: WalEnd | None) -> None:
        """Read the commits up to `end`. Raises WalBroken, after which this object is of no further use."""
        known = self.end
        if end == known and end is not None:
            return
        if wal is None or end is None:
            raise WalBroken
        if known is None:
            self._read(wal, end.salt, range(end.frames))
        elif known.salt == end.salt and known.frames <= end.frames:
            self._read(wal, end.salt, range(known.frames, end.frames))
        else:
            self._cross_reset(wal, known, end)
        self.end = end

    def _cross_reset(self, wal: WalFile, known: WalEnd, end: WalEnd) -> None:
        """Read the last frames from before the WAL was reset, which usually survive, and then the new ones.

        The old frames are complete if new ones have not reached them, and the WAL was not truncated. The count of
        commits must agree too, but cannot prove that alone, because it starts again whenever the first connection
        rebuilds the index.
        """
        if (expected := _commits_between(known, end)) is None:
            raise WalBroken
        last_frames = range(known.frames, wal.committed_frames(known.salt, known.frames))
        commits = self._read(wal, known.salt, last_frames)
        if not wal.has_tail(known):
            raise WalBroken
        self.frames = PageMap()
        commits += self._read(wal, end.salt, range(end.frames))
        if commits != expected:
            raise WalBroken

    def _read(self, wal: WalFile, salt: bytes, indexes: range) -> int:
        """Read consecutive frames that end with a commit, and return the number of commits."""
        latest, commits = PageMap(), 0
        for index in indexes:
            if (header := wal.header(index, salt)) is None or not header[0]:
                raise WalBroken
            latest.update([(header[0], index)])
            if header[1]:
                self.page_count, commits = header[1], commits + 1
        for number in with_progress(latest, len(latest), wal.page_bytes, "reading", self._listener):
            page = wal.page(latest.get(number) or 0)
            if len(page) < wal.page_bytes:
                raise WalBroken
            self.written.update([(number, found := page_checksum(number, page))])
            self._recent.add(found, page)
            if number == 1:
                self.first_page = page
        if indexes and not wal.has_frame(indexes[0], salt):
            raise WalBroken
        self.frames.update(latest.items())
        return commits


def _commits_between(before: WalEnd, after: WalEnd) -> int | None:
    """Return the number of commits between two positions of a WAL, or None unless exactly one reset separates them.

    A reset raises the salt by one.
    """
    resets = (int.from_bytes(after.salt[:4]) - int.from_bytes(before.salt[:4])) % (1 << 32)
    if resets != 1 or before.commits is None or after.commits is None:
        return None
    return (after.commits - before.commits) % (1 << 32)


def indexed_end(index: int) -> WalEnd:
    """Return the last commit according to a WAL index that is in use. Its header is stored twice."""
    size = INDEX.size
    for _ in range(INDEX_READS_MAX):
        copies = os.pread(index, 2 * size, 0)
        if len(copies) == 2 * size and copies[:size] == copies[size:]:
            header = WalIndexHeader(*INDEX.unpack_from(copies))
            stated = memoryview(copies[size - CHECKSUM.size : size]).cast("I")
            if header.is_valid and checksum(copies[: size - CHECKSUM.size], (0, 0), "=") == tuple(stated):
                return WalEnd(
                    header.salt, header.frames, (header.checksum_1, header.checksum_2), header.commits
                )
    raise NoSnapshot

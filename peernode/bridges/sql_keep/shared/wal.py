"""The write-ahead log of SQLite and its index, read and appended to without SQLite.

The formats are those of sqlite.org/fileformat2.html#walformat and sqlite.org/walformat.html. A commit updates the
index as SQLite's own writers do, so readers never have to wait for a recovery or run one. As with those writers, a
reader without write permission can get a transient SQLITE_READONLY_RECOVERY or SQLITE_READONLY_CANTINIT if its query
starts during a commit or checkpoint.
"""

import fcntl
import mmap
import os
import struct
from array import array
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from ....system.descriptors import sync_file
from ...sqlite_locks import (
    ATTACHED_BYTE,
    CHECKPOINT_BYTE,
    SHARED_BYTES,
    WAL_WRITE_BYTE,
    is_read_locked,
    lock_on,
    packed_lock,
)
from .file_permissions import copy_owner
from .page_collections import PageSet
from .tamper_detection import is_same_file, lstat_or_none

HEADER = struct.Struct(">IIII8s")
FRAME = struct.Struct(">II8s")
CHECKSUM = struct.Struct(">II")
HEADER_BYTES, FRAME_BYTES = HEADER.size + CHECKSUM.size, FRAME.size + CHECKSUM.size
MAGIC, FORMAT = 0x377F0682, 3007000
INDEX = struct.Struct("=8xI??2xIIII8s8x")
"""The WAL-index header. The -shm file starts with two copies of it, followed by the number of checkpointed frames."""
INDEX_FIELDS = struct.Struct("=I4xI??HIIII8s")
"""All fields of the WAL-index header except its checksum."""
NATIVE_WORD = struct.Struct("=I")

# Byte offsets in the WAL index (the -shm file).
FIRST_READ_MARK = 104
WRITE_LOCK = WAL_WRITE_BYTE[0]
INDEX_HEADER_BYTES = 136


# The index consists of blocks. Each has the page numbers of its frames, followed by a hash table of them.
BLOCK_BYTES = 32768
BLOCK_FRAMES = 4096
BLOCK_SLOTS = 8192
HASH_FACTOR = 383

READ_ATTEMPTS_MAX = 100
BATCH_BYTES = 1 << 20
"""About this many bytes of frames are checksummed and written at once."""
PARALLEL_FRAMES_MIN = 8
"""With fewer frames than this, `running_checksums` is faster one frame at a time."""


class DatabaseBusy(OSError):
    """Another process is currently using the database file. The operation can be retried."""


class WalIndexHeader(NamedTuple):
    """The WAL-index header, which describes the end of the log.

    A reset of the WAL changes `salt`, but does not reset the transaction counter `commits`.
    """

    commits: int
    is_valid: bool
    is_big_endian: bool
    frames: int
    pages: int
    checksum_1: int
    checksum_2: int
    salt: bytes


class WalFrames(NamedTuple):
    """The headers of consecutive frames, with one array for each field."""

    pages: array[int]
    pages_after: array[int]
    """The size of the database if the frame ends a transaction, and otherwise 0."""

    @property
    def commits(self) -> int:
        return len(self.pages_after) - self.pages_after.count(0)


class WalFiles:
    """Direct access to the WAL and WAL index of a database that this process has open in SQLite.

    Close this object only after the SQLite connection, because closing a file releases all of the process's locks
    on it (sqlite.org/howtocorrupt.html, 2.2).
    """

    def __init__(self, database: Path, page_bytes: int) -> None:
        self._paths = Path(f"{database}-wal"), Path(f"{database}-shm")
        self._log, self._index = (os.open(path, os.O_RDWR | os.O_NOFOLLOW) for path in self._paths)
        self._page_bytes = page_bytes

    def close(self) -> None:
        os.close(self._log)
        os.close(self._index)

    @property
    def is_replaced(self) -> bool:
        return not all(map(is_same_file, self._paths, (self._log, self._index), strict=False))

    def has_checkpoint_since(self, salt: bytes, checkpointed: int) -> bool:
        """Return whether a checkpoint is running, or has run since the WAL had this salt and checkpointed frames."""
        if lock_on(self._index, CHECKPOINT_BYTE) != fcntl.F_UNLCK:
            return True
        header, copied = self.read_index()
        return (header.salt, copied) != (salt, checkpointed)

    def unlink(self) -> None:
        """Delete the -wal and -shm files, so that SQLite cannot apply them to a new database at the same path."""
        for path, file in zip(self._paths, (self._log, self._index), strict=True):
            if is_same_file(path, file):
                path.unlink(missing_ok=True)

    def copy_owner(self, database: os.stat_result) -> None:
        copy_owner(database, self._log)
        copy_owner(database, self._index)

    def committed(self) -> tuple[bytes, WalFrames]:
        """Return the salt and the frames of all complete transactions, without relying on the index."""
        salt = os.pread(self._log, HEADER.size, 0)[16:]
        frames = self.frames(salt, 0)
        while frames.pages and not frames.pages_after[-1]:
            del frames.pages[-1], frames.pages_after[-1]
        return salt, frames

    def read_index(self) -> tuple[WalIndexHeader, int]:
        """Return the WAL-index header and the number of checkpointed frames.

        Raises DatabaseBusy if concurrent updates prevent a consistent read.
        """
        size = INDEX.size
        for _ in range(READ_ATTEMPTS_MAX):
            first, second = (os.pread(self._index, 2 * size + 4, 0) for _ in range(2))
            if len(first) > 2 * size and first == second and first[:size] == first[size : 2 * size]:
                return WalIndexHeader(*INDEX.unpack_from(first)), struct.unpack_from("=I", first, 2 * size)[0]
        raise DatabaseBusy("the WAL index keeps changing while it is being read")

    def frames(self, salt: bytes, after: int, until: int = 1 << 32) -> WalFrames:
        """Return the frame headers with indexes in `range(after, until)`, stopping at one with another salt."""
        frames = WalFrames(array("I"), array("I"))
        for frame_index in range(after, until):
            header = os.pread(self._log, FRAME.size, self._offset(frame_index))
            if len(header) < FRAME.size or header[8:] != salt:
                break
            page, pages_after, _ = FRAME.unpack(header)
            frames.pages.append(page)
            frames.pages_after.append(pages_after)
        return frames

    def page(self, frame_index: int) -> bytes:
        """Return the page content of the WAL frame with this zero-based index."""
        return os.pread(self._log, self._page_bytes, self._offset(frame_index) + FRAME_BYTES)

    def pages_written(self, before: WalIndexHeader, now: WalIndexHeader) -> PageSet | None:
        """Return the pages written between two states of the WAL, or None if some can no longer be determined.

        After a reset, the WAL is overwritten from the start, so the old tail usually survives. The commit counter
        shows whether all transactions were found.
        """
        if now.salt == before.salt:
            parts = [self.frames(now.salt, before.frames, now.frames)]
        else:
            old = self.frames(before.salt, before.frames)
            parts = [old, self.frames(now.salt, 0, now.frames)]
            if old != self.frames(before.salt, before.frames):
                return None
        is_complete = sum(frames.commits for frames in parts) == (now.commits - before.commits) % (1 << 32)
        return PageSet(chain.from_iterable(frames.pages for frames in parts)) if is_complete else None

    @property
    def is_shared(self) -> bool:
        """Whether another process has a connection to the database."""
        return is_read_locked(self._index, ATTACHED_BYTE)

    @contextmanager
    def write_lock(self) -> Iterator[WalIndexHeader]:
        """Hold SQLite's WAL write lock, and yield the index header. Raises DatabaseBusy if the lock is taken."""
        try:
            fcntl.lockf(self._index, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, WRITE_LOCK)
        except BlockingIOError, PermissionError:
            raise DatabaseBusy("another process has a write transaction open on the database") from None
        try:
            yield self.read_index()[0]
        finally:
            fcntl.lockf(self._index, fcntl.LOCK_UN, 1, WRITE_LOCK)

    def commit(
        self, end: WalIndexHeader, pages: Iterable[tuple[int, bytes]], first_page: bytes, count: int
    ) -> WalIndexHeader:
        """Append `pages` and `first_page` to the WAL as one transaction. Return the new index header.

        The caller must hold `write_lock`. `count` is the resulting size of the database in pages.
        """
        numbers = array("I")
        order = ">" if end.frames and end.is_big_endian else "<"
        salt = end.salt
        checksums = (end.checksum_1, end.checksum_2)
        frame_index = end.frames
        if not frame_index:
            salt = os.urandom(8)
            header = HEADER.pack(MAGIC, FORMAT, self._page_bytes, 0, salt)
            checksums = checksum(header, (0, 0), order)
            write_all(self._log, header + CHECKSUM.pack(*checksums), 0)
        frames = chain(((number, 0, page) for number, page in pages), [(1, count, first_page)])
        while batch := list(islice(frames, BATCH_BYTES // self._page_bytes)):
            contents = [
                FRAME.pack(number, pages_after, salt)[:8] + page for number, pages_after, page in batch
            ]
            running = running_checksums(contents, checksums, order)
            packed = (
                content[:8] + salt + CHECKSUM.pack(*sums) + content[8:]
                for content, sums in zip(contents, running, strict=True)
            )
            write_all(self._log, b"".join(packed), self._offset(frame_index))
            numbers.extend(number for number, _, _ in batch)
            checksums, frame_index = running[-1], frame_index + len(batch)
        sync_file(self._log)
        self._index_frames(end.frames, numbers)
        if not end.frames:
            # A reader without write access to the index needs a read mark that another process has set.
            write_all(self._index, NATIVE_WORD.pack(0), FIRST_READ_MARK)
        after = WalIndexHeader(
            (end.commits + 1) % (1 << 32), True, order == ">", frame_index, count, *checksums, salt
        )
        page_bytes = 1 if self._page_bytes == 65536 else self._page_bytes
        fields = INDEX_FIELDS.pack(FORMAT, *after[:3], page_bytes, *after[3:])
        write_all(self._index, 2 * (fields + struct.pack("=II", *checksum(fields, (0, 0), "="))), 0)
        return after

    def _index_frames(self, after: int, numbers: array[int]) -> None:
        """Enter the page numbers of the frames that follow the first `after` into the index.

        Each hash table is rebuilt, which drops the entries of aborted transactions. The entries that readers use keep
        their slots, because they are inserted in the same order as before.
        """
        header_words = INDEX_HEADER_BYTES // NATIVE_WORD.size
        while numbers:
            block, used = divmod(header_words + after, BLOCK_FRAMES)
            skipped = 0 if block else header_words
            offset = block * BLOCK_BYTES + skipped * NATIVE_WORD.size
            entries = array("I", os.pread(self._index, (used - skipped) * NATIVE_WORD.size, offset))
            capacity = BLOCK_FRAMES - used
            entries += numbers[:capacity]
            slots = array("H", bytes(2 * BLOCK_SLOTS))
            for position, number in enumerate(entries, 1):
                slot = number * HASH_FACTOR % BLOCK_SLOTS
                while slots[slot]:
                    slot = (slot + 1) % BLOCK_SLOTS
                slots[slot] = position
            padded = entries.tobytes().ljust((BLOCK_FRAMES - skipped) * NATIVE_WORD.size, b"\0")
            write_differing(self._index, padded + slots.tobytes(), offset)
            after, numbers = after + capacity, numbers[capacity:]

    def _offset(self, frame_index: int) -> int:
        return HEADER_BYTES + frame_index * (FRAME_BYTES + self._page_bytes)


def has_wal(database: Path) -> bool:
    """Return whether a nonempty WAL file exists. SQLite uses one regardless of the mode in the database header."""
    status = lstat_or_none(Path(f"{database}-wal"))
    return status is not None and status.st_size > 0


def prevent_checkpoint_on_close(database: int) -> None:
    """Keep SQLite from copying the WAL into a database when its last connection closes, until `database` is closed.

    SQLite does that only with an exclusive lock. A lock of an open file also excludes the process that holds it.
    """
    with suppress(BlockingIOError):  # another process has the exclusive lock
        fcntl.fcntl(database, fcntl.F_OFD_SETLK, packed_lock(fcntl.F_RDLCK, SHARED_BYTES))


def write_all(file: int, content: bytes, offset: int) -> None:
    while content:  # on a full disk, the first write is short and the second raises the error
        written = os.pwrite(file, content, offset)
        content, offset = content[written:], offset + written


def write_differing(file: int, content: bytes, offset: int) -> None:
    """Write `content` at `offset`, but skip unchanged OS pages, so that the kernel need not flush them again."""
    old = os.pread(file, len(content), offset)
    for start in range(-(offset % mmap.PAGESIZE), len(content), mmap.PAGESIZE):
        span = slice(max(0, start), start + mmap.PAGESIZE)
        if content[span] != old[span]:
            write_all(file, content[span], offset + span.start)


def running_checksums(contents: list[bytes], before: tuple[int, int], order: str) -> list[tuple[int, int]]:
    """Return the WAL checksum after each of `contents`, which have equal lengths.

    The checksum is linear in its initial value. The contents are therefore summed from zero side by side, each in 64
    bits of one long integer, and the share of the initial value is added afterwards.
    """
    if order != "<" or len(contents) < PARALLEL_FRAMES_MIN:
        return [before := checksum(content, before, order) for content in contents]
    words, stride = array("Q", b"".join(contents)), len(contents[0]) // 8
    mask = int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * len(contents), "little")
    ones = twos = 0
    for position in range(stride):
        column = int.from_bytes(words[position::stride].tobytes(), "little")
        ones = (ones + (column & mask) + twos) & mask
        twos = (twos + (column >> 32 & mask) + ones) & mask
    of_one, of_two = (checksum(bytes(8 * stride), unit, order) for unit in ((1, 0), (0, 1)))
    (one, two), results = before, []
    for first, second in struct.iter_unpack("<II", (ones | twos << 32).to_bytes(8 * len(contents), "little")):
        one, two = (
            (first + one * of_one[0] + two * of_two[0]) & 0xFFFFFFFF,
            (second + one * of_one[1] + two * of_two[1]) & 0xFFFFFFFF,
        )
        results.append((one, two))
    return results


def checksum(content: bytes, before: tuple[int, int], order: str) -> tuple[int, int]:
    one, two = before
    for first, second in struct.iter_unpack(f"{order}II", content):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return one, two

"""The write-ahead log of SQLite and its index, read and appended to without SQLite.

The formats are those of sqlite.org/fileformat2.html#walformat and sqlite.org/walformat.html. The index is never
changed but in one way: its header is spoilt, and the next reader makes it anew from the log, as after a crash.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

HEADER = struct.Struct(">IIII8s")
FRAME = struct.Struct(">II8s")
CHECKSUM = struct.Struct(">II")
HEADER_BYTES, FRAME_BYTES = HEADER.size + CHECKSUM.size, FRAME.size + CHECKSUM.size
MAGIC, FORMAT = 0x377F0682, 3007000
INDEX = struct.Struct("=8xI??2xIIII8s8x")
"""It stands there twice, and behind that how many frames are in the database file."""
WRITE_LOCK = 120
LOOKS = 100


class Busy(OSError):
    """Somebody else works on the file just now."""


class Index(NamedTuple):
    """Where the log ends. `commits` goes on counting when it begins anew, which changes its `salt`."""

    commits: int
    is_valid: bool
    is_big_endian: bool
    frames: int
    pages: int
    checksum_1: int
    checksum_2: int
    salt: bytes


class Frame(NamedTuple):
    page: int
    is_commit: bool


class Wal:
    """The log of a database that this process has open.

    Close it after that: closing a file ends all locks of the process on it (sqlite.org/howtocorrupt.html, 2.2).
    """

    def __init__(self, database: Path, page_bytes: int) -> None:
        self._paths = Path(f"{database}-wal"), Path(f"{database}-shm")
        self._log, self._index = (os.open(path, os.O_RDWR) for path in self._paths)
        self._page_bytes = page_bytes

    def close(self) -> None:
        os.close(self._log)
        os.close(self._index)

    def unlink(self) -> None:
        """Take its names away: SQLite would apply it to whatever file gets the name of its database."""
        for path, file in zip(self._paths, (self._log, self._index), strict=True):
            with suppress(FileNotFoundError):
                if os.path.samestat(path.stat(), os.fstat(file)):
                    path.unlink()

    def look(self) -> tuple[Index, int]:
        """Where the log ends, and how many of its frames the database file has. Raises Busy."""
        size = INDEX.size
        for _ in range(LOOKS):
            first, second = (os.pread(self._index, 2 * size + 4, 0) for _ in range(2))
            if len(first) > 2 * size and first == second and first[:size] == first[size : 2 * size]:
                return Index(*INDEX.unpack_from(first)), struct.unpack_from("=I", first, 2 * size)[0]
        raise Busy("the index of the WAL does not keep still")

    def frames(self, salt: bytes, after: int, until: int = 1 << 32) -> list[Frame]:
        """The frames behind the first `after`, up to number `until` or the first that has another salt."""
        found: list[Frame] = []
        for at in range(after, until):
            header = os.pread(self._log, FRAME.size, self._offset(at))
            if header[8:] != salt:
                break
            page, pages_after, _ = FRAME.unpack(header)
            found.append(Frame(page, pages_after > 0))
        return found

    def page(self, at: int) -> bytes:
        """What the frame behind the first `at` holds."""
        return os.pread(self._log, self._page_bytes, self._offset(at) + FRAME_BYTES)

    def written(self, before: Index, now: Index) -> set[int] | None:
        """The pages that were written in between; None: the log does not tell all of them any more.

        A log that has begun anew overwrites the old one from its start, so the end of that is mostly still there. The
        count of commits shows whether all was found.
        """
        if now.salt == before.salt:
            frames = self.frames(now.salt, before.frames, now.frames)
        else:
            old = self.frames(before.salt, before.frames)
            frames = old + self.frames(now.salt, 0, now.frames)
            if old != self.frames(before.salt, before.frames):
                return None
        is_all = sum(it.is_commit for it in frames) == (now.commits - before.commits) % (1 << 32)
        return {it.page for it in frames} if is_all else None

    @contextmanager
    def writing(self) -> Iterator[Index]:
        """Be the only writer during the block. Raises Busy."""
        try:
            fcntl.lockf(self._index, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, WRITE_LOCK)
        except (BlockingIOError, PermissionError):
            raise Busy("a program is in a transaction that writes") from None
        try:
            yield self.look()[0]
        finally:
            fcntl.lockf(self._index, fcntl.LOCK_UN, 1, WRITE_LOCK)

    def commit(
        self, end: Index, pages: Iterable[tuple[int, bytes]], first: bytes, count: int
    ) -> tuple[bytes, int]:
        """Append a transaction, while `writing`: these pages and the `first`, after which the file has `count`.

        Returns the salt and the frames that the log has then.
        """
        order = ">" if end.frames and end.is_big_endian else "<"
        salt, sums, at = end.salt, (end.checksum_1, end.checksum_2), end.frames
        if not at:
            salt = os.urandom(8)
            header = HEADER.pack(MAGIC, FORMAT, self._page_bytes, 0, salt)
            sums = checksum(header, (0, 0), order)
            self._write(header + CHECKSUM.pack(*sums), 0)

        def append(number: int, page: bytes, pages_after: int) -> None:
            nonlocal sums, at
            header = FRAME.pack(number, pages_after, salt)
            sums = checksum(header[:8] + page, sums, order)
            self._write(header + CHECKSUM.pack(*sums) + page, self._offset(at))
            at += 1

        for number, page in pages:
            append(number, page, 0)
        append(1, first, count)
        os.fsync(self._log)
        os.pwrite(self._index, bytes(2 * INDEX.size), 0)
        return salt, at

    def _write(self, content: bytes, offset: int) -> None:
        while content:  # on a full disk the first write is short, and the second one says why
            written = os.pwrite(self._log, content, offset)
            content, offset = content[written:], offset + written

    def _offset(self, at: int) -> int:
        return HEADER_BYTES + at * (FRAME_BYTES + self._page_bytes)


def checksum(content: bytes, before: tuple[int, int], order: str) -> tuple[int, int]:
    one, two = before
    for first, second in struct.iter_unpack(f"{order}II", content):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return one, two

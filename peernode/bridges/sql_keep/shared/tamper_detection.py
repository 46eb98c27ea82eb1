"""Detects that a database file was changed by something other than SQLite, such as `cp`, `mv` or `tar`.

SQLite does not notice this. It applies the write-ahead log of the old file to the new one, and the result is a
mixture of both (sqlite.org/howtocorrupt.html, 1.4 and 2.5).
"""

import errno
import mmap
import os
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path

from .page_collections import PageMap, PageSet

SUFFIXES = ("", "-wal", "-shm", "-journal")
"""The name suffixes of the files that make up one SQLite database."""
QUIET_S = 0.3
"""A program is assumed to have finished with a file that has not changed for this long."""
QUIET_WAIT_S = 5.0
"""The maximum time to wait for a database's files to stop changing."""
SAMPLE_PAGES = 128
"""How many recently changed pages, and how many others, the writer verifies after the application's checkpoint."""
LAST_CHANGED_PAGES = 16
"""How many of the most recently changed pages a standby or a sender verifies after a checkpoint."""


class FileTampered(Exception):
    """The open database was modified or replaced outside SQLite, and must no longer be used."""


class TruncationTripwire:
    """Notices that a file was truncated to zero length, even if it has been written again since.

    Linux discards the private copy of a mapped page when that page is cut off the file. The mapping is accessed only
    through a pipe, because direct access past the end of the file would raise SIGBUS. Closing the tripwire releases
    the POSIX locks that this process holds on the file.
    """

    def __init__(self, file: int) -> None:
        self._token = os.urandom(8)
        try:
            self._page = mmap.mmap(file, len(self._token), access=mmap.ACCESS_COPY)
        except ValueError:
            raise OSError("the file was truncated while it was being opened") from None
        with open_pipe() as (reading, writing):
            os.write(writing, self._token)
            os.readv(reading, [self._page])

    def close(self) -> None:
        self._page.close()

    @property
    def is_tripped(self) -> bool:
        try:
            with open_pipe() as (reading, writing):
                return os.read(reading, os.write(writing, self._page)) != self._token
        except OSError as error:
            if error.errno != errno.EFAULT:
                raise
            return True


class RecentChanges:
    """The most recently changed pages of a database, in which an older backup is most likely to differ.

    They are verified after a checkpoint. A checkpoint changes the file's modification time, which therefore cannot
    reveal whether another program has overwritten the file too.
    """

    def __init__(self) -> None:
        self._numbers: deque[int] = deque()

    def add(self, numbers: Iterable[int]) -> None:
        if added := dict.fromkeys(deque(numbers, SAMPLE_PAGES)):
            self._numbers = deque(
                chain((number for number in self._numbers if number not in added), added), SAMPLE_PAGES
            )

    def latest(self, count: int, excluded: PageMap) -> list[int]:
        """Return the last changed pages of a file with `count` pages, apart from the `excluded` ones."""
        kept = (number for number in reversed(self._numbers) if number <= count and number not in excluded)
        return list(islice(kept, LAST_CHANGED_PAGES))

    def sample(self, count: int) -> PageSet:
        """Return the recently changed pages of a file with `count` pages, its last one, and evenly spread ones."""
        spread = range(1, count + 1, max(1, count // SAMPLE_PAGES))
        return PageSet(number for number in (*spread, *self._numbers, count) if 0 < number <= count)


class QuietPeriod:
    """Waits, without blocking, for a pause in the changes to the files of a database."""

    def __init__(self, path: Path) -> None:
        self._path, self._signatures = path, signatures_of(path)
        self._began_s = self._changed_s = time.monotonic()

    def is_reached(self) -> bool:
        """Return whether the files have not changed for a moment, or the wait has lasted too long."""
        now_s, signatures = time.monotonic(), signatures_of(self._path)
        if signatures != self._signatures:
            self._signatures, self._changed_s = signatures, now_s
        return now_s > min(self._changed_s + QUIET_S, self._began_s + QUIET_WAIT_S)


@contextmanager
def open_pipe() -> Iterator[tuple[int, int]]:
    """Yield both ends of a new pipe, and close them after the block.

    A pipe that stayed open would cost two descriptors per database, and one process may receive a thousand databases.
    """
    reading, writing = os.pipe()
    try:
        yield reading, writing
    finally:
        os.close(reading)
        os.close(writing)


def signatures_of(path: Path) -> list[tuple[int, int, int] | None]:
    statuses = (lstat_or_none(Path(f"{path}{suffix}")) for suffix in SUFFIXES)
    return [stat and (stat.st_ino, stat.st_size, stat.st_mtime_ns) for stat in statuses]


def lstat_or_none(path: Path) -> os.stat_result | None:
    try:
        return path.lstat()
    except FileNotFoundError:
        return None


def is_same_file(path: Path, file: int) -> bool:
    """Return whether the path still names this open file."""
    status = lstat_or_none(path)
    return status is not None and os.path.samestat(status, os.fstat(file))

"""Writes a complete database file directly, without SQLite and without a write-ahead log."""

import fcntl
import os
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count as count_from
from pathlib import Path

from ....system.atomic_files import sync_directory
from ....system.descriptors import open_fd, sync_file
from .page_checksums import PageReader
from .tamper_detection import SUFFIXES, lstat_or_none
from .wal import DatabaseBusy, write_all

LOCK_OFFSET, LOCK_BYTES = 1 << 30, 512
"""The bytes that SQLite locks in a database file (sqlite.org/fileformat2.html, 1.4)."""


def create(
    path: Path, temporary: Path, read: PageReader, count: int, prepare: Callable[[int], object]
) -> None:
    """Create a database of `count` pages at `path`. Raises DatabaseBusy unless `path` is missing or empty.

    `prepare` receives the descriptor of the new file before anything is written to it.
    """
    if lstat_or_none(path) is None:
        temporary.unlink(missing_ok=True)
        try:
            with temporary.open("xb") as file:
                prepare(file.fileno())
                file.writelines(map(read, range(1, count + 1)))
                file.flush()
                sync_file(file.fileno())
            if install(temporary, path):
                return
        finally:
            temporary.unlink(missing_ok=True)
    fill(path, read, count)


def install(complete: Path, path: Path) -> bool:
    """Rename a synced database to `path`, unless a file exists there. Return whether it was renamed.

    An existing file may be open, and its readers would then share a WAL with those of the new one
    (sqlite.org/howtocorrupt.html, 2.5).
    """
    if lstat_or_none(path) is not None:
        return False
    remove_logs(path)
    complete.rename(path)
    sync_directory(path.parent)
    return True


def fill(path: Path, read: PageReader, count: int) -> None:
    """Write the pages into an empty file, which a reader may have created and still have open.

    The header is written last, so that a crash leaves a file that SQLite does not accept as a database.
    """
    with open_fd(path, os.O_RDWR | os.O_NOFOLLOW) as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, LOCK_BYTES, LOCK_OFFSET)
        except BlockingIOError, PermissionError:
            raise DatabaseBusy(f"another process has locked {path.name}") from None
        if os.fstat(file).st_size:
            raise DatabaseBusy(f"another process has just written to {path.name}")
        remove_logs(path)
        try:
            for numbers in (range(2, count + 1), [1]):
                for number in numbers:
                    page = read(number)
                    write_all(file, page, (number - 1) * len(page))
                sync_file(file)
        except OSError:
            os.ftruncate(file, 0)
            raise


def rename(database: Path, name: Path) -> None:
    """Rename a database together with its -wal, -shm and -journal files."""
    for suffix in reversed(SUFFIXES):
        with suppress(FileNotFoundError):
            Path(f"{database}{suffix}").rename(f"{name}{suffix}")


def remove_logs(path: Path) -> None:
    """Remove the WAL and journal of a deleted database, which SQLite would apply to a new file at `path`."""
    for suffix in filter(None, SUFFIXES):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def saved_copy_path(path: Path) -> Path:
    """Return an unused name of the form `FILE.lost-TIME`."""
    name = f"{path}.lost-{time.strftime('%Y%m%d-%H%M%S')}"
    names = (Path(f"{name}-{number}" if number > 1 else name) for number in count_from(1))
    return next(saved for saved in names if not saved.exists())

"""Operations on bare file descriptors."""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
"""On macOS, the request that also empties the drive's cache, which `fsync` and `O_DSYNC` do not do there."""
SQLITE_FULL_SYNC = "PRAGMA fullfsync=ON"
"""Makes a connection of SQLite use `FULL_SYNC`. Elsewhere it has no effect."""


@contextmanager
def open_fd(path: Path | str | bytes, flags: int, parent: int | None = None) -> Iterator[int]:
    """Yield a descriptor of `path`, which is relative to the open directory `parent`, and close it afterwards."""
    file = os.open(path, flags, 0o600, dir_fd=parent)
    try:
        yield file
    finally:
        os.close(file)


def sync_file(file: int, *, is_data_enough: bool = False) -> None:
    """Make an open file or directory durable against a power cut. No other function of the package does that.

    With `is_data_enough`, metadata that is not needed to read the data, such as its time, may still be lost.
    """
    if FULL_SYNC is not None:
        try:
            fcntl.fcntl(file, FULL_SYNC)
            return
        except OSError as error:
            if error.errno != errno.ENOTSUP:  # a network file system has only `fsync`
                raise
    if is_data_enough and hasattr(os, "fdatasync"):
        os.fdatasync(file)  # noqa: TID251
    else:
        os.fsync(file)  # noqa: TID251


def sync_if_supported(file: int) -> None:
    """Sync an open file or directory, unless its file system is read-only or has no such operation."""
    try:
        sync_file(file)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EROFS):
            raise

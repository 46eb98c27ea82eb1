"""Operations on bare file descriptors."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def open_fd(
    path: Path | str | bytes, flags: int, parent: int | None = None, mode: int = 0o600
) -> Iterator[int]:
    """Yield a descriptor of `path`, which is relative to the open directory `parent`, and close it afterwards."""
    file = os.open(path, flags, mode, dir_fd=parent)
    try:
        yield file
    finally:
        os.close(file)


def sync_file(file: int) -> None:
    """Sync an open file or directory, unless its file system is read-only or has no such operation."""
    try:
        os.fsync(file)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EROFS):
            raise

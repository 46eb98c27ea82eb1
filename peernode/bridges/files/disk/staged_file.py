"""A large file that is being written, and that gets its name only when it is complete."""

import errno
import os
from collections.abc import Iterable
from contextlib import suppress

from ....limits import FILE_SPACE_RESERVE_BYTES_MAX, FILE_SPACE_RESERVE_BYTES_MIN, FILE_UNSYNCED_BYTES_MAX
from ....system.descriptors import sync_file
from ....system.disk_usage import disk_usage
from ....text.progress import size_text
from ..ignore.rules import TEMP_PREFIX

STAGED_PREFIX = TEMP_PREFIX + b"%b-" % os.urandom(4).hex().encode()
"""Starts the names of this process's staged files. A scan removes all other temporary files."""
OPEN_FILES = "/proc/self/fd"


class StagedFile:
    """A new file on the file system of the open `directory`. Methods raise OSError.

    Where `O_TMPFILE` is supported, the file has no name, so that no program sees it and a crash leaves nothing
    behind. Elsewhere it has a temporary name.
    """

    def __init__(self, directory: int) -> None:
        self._name = b""
        try:
            self.fd = open_unnamed(directory)
        except OSError:
            self._name = STAGED_PREFIX + os.urandom(8).hex().encode()
            self.fd = os.open(self._name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
        self._directory = os.dup(directory)

    def fill(self, size: int, chunks: Iterable[bytes]) -> None:
        """Write `size` bytes durably. Fail as soon as it is clear that they would fill the disk."""
        self._check_space(size, size)
        written = synced = 0
        with os.fdopen(self.fd, "wb", closefd=False) as file:
            for chunk in chunks:
                self._check_space(size - written, size)
                written += len(chunk)
                if chunk.startswith(b"\0") and chunk == bytes(len(chunk)):
                    file.truncate(file.seek(written))  # a hole, so that a sparse file stays sparse
                else:
                    file.write(chunk)
                    self._evict()
                if written - synced >= FILE_UNSYNCED_BYTES_MAX:
                    sync_file(self.fd)
                    synced = written
        sync_file(self.fd)
        self._evict()
        self._reopen_read_only()

    def link(self, parent: int, name: bytes) -> None:
        """Give the file an unused name in the open directory `parent`."""
        if self._name:
            os.rename(self._name, name, src_dir_fd=self._directory, dst_dir_fd=parent)
        else:
            os.link(f"{OPEN_FILES}/{self.fd}", name, dst_dir_fd=parent)

    def close(self) -> None:
        """Close the file. It is discarded unless `link` was called."""
        os.close(self.fd)
        if self._name:
            with suppress(OSError):  # it has been renamed, or the next process removes it
                os.unlink(self._name, dir_fd=self._directory)
        os.close(self._directory)

    def _evict(self) -> None:
        """Start writing new data, and free the cache of older data. A large sync would delay other commits."""
        if hasattr(os, "posix_fadvise"):
            with suppress(OSError):  # it is only advice
                os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def _reopen_read_only(self) -> None:
        """Give up write access, because a program that is open for writing cannot be executed (ETXTBSY)."""
        name, flags = (self._name, os.O_NOFOLLOW) if self._name else (f"{OPEN_FILES}/{self.fd}".encode(), 0)
        writable = self.fd
        self.fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | flags, dir_fd=self._directory)
        try:
            if not os.path.sameopenfile(writable, self.fd):
                raise OSError("another program has replaced the temporary file")
        finally:
            os.close(writable)

    def _check_space(self, remaining: int, size: int) -> None:
        total, free = disk_usage(self.fd)
        reserve = min(max(FILE_SPACE_RESERVE_BYTES_MIN, total // 8), FILE_SPACE_RESERVE_BYTES_MAX)
        if free < remaining + reserve:
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} for a file of {size_text(size)}")


def open_unnamed(directory: int) -> int:
    """Create a file without a name. Raises OSError if that is not supported, or if it could not be linked later."""
    if not hasattr(os, "O_TMPFILE") or not os.access(OPEN_FILES, os.X_OK):
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
    return os.open(".", os.O_RDWR | os.O_TMPFILE, 0o600, dir_fd=directory)

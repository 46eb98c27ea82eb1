"""Keeps the kernel from caching a database copy in the large folios that readahead allocates.

Such a folio has up to 2 MiB, and the kernel treats all of it as dirty when one page changes.
"""

import os

DROPPED_FILE_BYTES_MAX = 32 << 20
"""The largest file that is dropped from the page cache. The readers of a larger one would take long to reload it."""


class KernelCache:
    """Advises the kernel about an open file. On a platform without `posix_fadvise`, this does nothing."""

    def __init__(self, file: int) -> None:
        self._file, self._is_dropped = file, False

    def drop_once(self, file_bytes: int) -> None:
        """Drop a small file from the cache, and read it without readahead from now on."""
        if not self._is_dropped and 0 < file_bytes <= DROPPED_FILE_BYTES_MAX and hasattr(os, "posix_fadvise"):
            self._is_dropped = True
            os.posix_fadvise(self._file, 0, 0, os.POSIX_FADV_DONTNEED)
            os.posix_fadvise(self._file, 0, 0, os.POSIX_FADV_RANDOM)

    def prefetch(self, offset: int, size: int) -> None:
        """Load a range that is about to be read page by page."""
        if self._is_dropped:
            os.posix_fadvise(self._file, offset, size, os.POSIX_FADV_WILLNEED)

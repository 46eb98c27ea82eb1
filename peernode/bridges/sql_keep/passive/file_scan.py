"""Computes the page checksums of a database file, at a cost that is mostly one fast hash of its content."""

import os
import time
from array import array
from collections.abc import Callable

from ....client.blobs import chunk_of
from ..shared.page_checksums import page_checksum
from ..shared.transfer import ProgressListener, Transfer
from .obstacles import NoSnapshot
from .recent_pages import RecentPages

BLOCK_BYTES = 1 << 16
"""A scan hashes blocks of this size, and looks at single pages only in the blocks that have changed."""
VALIDATED_BLOCKS = 64
"""A scan of the file checks after this many blocks whether a write has invalidated it, so that it can end early."""
CPU_SHARE = 0.05
"""The fraction of one core that scans of the database file may use on average."""
CREDIT_S_MAX = 20.0
"""The period over which `CPU_SHARE` is averaged, so that a few changes in a row need not wait."""


class FileScan:
    """Scans a database file, and keeps the checksum that each page had when it was last read.

    The checksums from an abandoned scan are kept too, so the next scan need not compute them again.
    """

    def __init__(self, page_bytes: int) -> None:
        self.page_bytes = page_bytes
        self.checksums = array("Q")
        self.first_page = b""
        self._hashes: list[bytes] = []
        self._due_s = 0.0

    @property
    def has_credit(self) -> bool:
        return time.monotonic() >= self._due_s

    def hurry(self) -> None:
        """Let the next scan of the database file begin at once, even if scans have used their share of the CPU."""
        self._due_s = 0.0

    def require_credit(self) -> None:
        """Raise NoSnapshot if scans have used their share of the CPU for now."""
        if not self.has_credit:
            raise NoSnapshot

    def run(
        self, file: int, validate: Callable[[], object], recent: RecentPages, listener: ProgressListener
    ) -> bool:
        """Read the file, update its page checksums, and add the changed pages to `recent`.

        Return whether the file's content has changed since it was last read.

        `validate` is called now and then, and after the last read. It raises NoSnapshot to abandon the scan.
        """
        began_cpu_s, size = time.thread_time(), os.fstat(file).st_size
        known_blocks = len(self._hashes)
        index = 0
        has_changed = False
        try:
            while block := os.pread(file, BLOCK_BYTES, index * BLOCK_BYTES):
                has_changed |= self._take_block(index, block, recent if known_blocks else None)
                index += 1
                if len(block) < BLOCK_BYTES:  # what is appended from now on would leave a gap
                    break
                if not index % VALIDATED_BLOCKS:
                    validate()
                    listener(Transfer("reading", index * BLOCK_BYTES, max(0, size - index * BLOCK_BYTES)))
            del self._hashes[index:], self.checksums[index * BLOCK_BYTES // self.page_bytes :]
            validate()
        finally:
            if index <= 2 * known_blocks:  # the first reading of a file is needed anyway
                rest_s = (time.thread_time() - began_cpu_s) / CPU_SHARE
                self._due_s = max(self._due_s, time.monotonic() - CREDIT_S_MAX) + rest_s
        return has_changed

    def _take_block(self, index: int, block: bytes, recent: RecentPages | None) -> bool:
        size, block_hash = self.page_bytes, chunk_of(block).hash
        if not index:
            self.first_page = block[:size].ljust(size, b"\0")
        if self._hashes[index : index + 1] == [block_hash]:
            return False
        first, count = index * BLOCK_BYTES // size, BLOCK_BYTES // size
        pages = [block[at : at + size].ljust(size, b"\0") for at in range(0, len(block), size)]
        checksums = array("Q", map(page_checksum, range(first + 1, first + count + 1), pages, strict=False))
        if recent is not None:
            earlier = set(self.checksums[first : first + count])
            for checksum, page in zip(checksums, pages, strict=True):
                if checksum not in earlier:
                    recent.add(checksum, page)
        self.checksums[first : first + count] = checksums
        self._hashes[index : index + 1] = [block_hash]
        if len(block) < BLOCK_BYTES:
            del self._hashes[index + 1 :], self.checksums[first + len(pages) :]
        return True

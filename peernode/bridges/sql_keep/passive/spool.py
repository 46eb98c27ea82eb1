"""Copies a snapshot's pages aside while they are sent or checked, since no lock protects the originals."""

import errno
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from ....limits import KEPT_FILE_FREE_BYTES_MIN
from ....system.disk_usage import disk_usage
from ....text.progress import size_text
from ..shared.page_checksums import ROLLBACK_MODE, PageReader, with_header
from ..shared.page_collections import PageMap, PageSet
from ..shared.page_patch import IN_MEMORY_BYTES, PageChunk, PagePatch
from ..shared.transfer import with_progress
from ..shared.wal import write_all
from . import recent_pages
from .obstacles import NoSnapshot
from .reader import PassiveFile


class Spool:
    """A sparse temporary file at `path`, with pages of `file` at their usual offsets.

    Copying many pages fails if the application overwrites some of them first. The others stay, so that the attempt
    for the next snapshot copies only what has changed. The attempts thus get shorter, until one succeeds.
    """

    def __init__(self, file: PassiveFile, path: Path) -> None:
        self._file, self._path = file, path
        self._descriptor: int | None = None
        self._checksums, self._page_bytes = PageMap(), 0

    def close(self) -> None:
        """Delete the temporary file. The next call that needs one creates it again."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._path.unlink(missing_ok=True)
        self._descriptor, self._checksums = None, PageMap()

    def hold(self, numbers: PageSet) -> PageReader:
        """Return a reader for these pages of the current snapshot. Raises NoSnapshot and OSError."""
        file, size = self._file, self._file.page_bytes
        if self._descriptor is None and len(numbers) * size <= recent_pages.RECENT_BYTES_MAX:
            return {number: file.read(number) for number in numbers}.__getitem__
        descriptor = self._copy(numbers)
        return lambda number: (
            file.first_page if number == 1 else os.pread(descriptor, size, (number - 1) * size)
        )

    def hold_database(self) -> Path:
        """Return the path of a database that equals the current snapshot. Raises NoSnapshot and OSError."""
        file = self._file
        descriptor = self._copy(range(1, file.page_count + 1))
        write_all(descriptor, with_header(file.first_page, ROLLBACK_MODE, file.page_count, 1, 1), 0)
        os.ftruncate(descriptor, file.page_count * file.page_bytes)
        self._checksums = PageMap(page for page in self._checksums.items() if page[0] <= file.page_count)
        return self._path

    def _copy(self, numbers: PageSet | range) -> int:
        file, size = self._file, self._file.page_bytes
        if size != self._page_bytes:
            self.close()
        stale = PageSet(
            number for number in numbers if self._checksums.get(number) != file.checksums.get(number)
        )
        check_room(
            self._path.parent,
            size * sum(number not in self._checksums for number in stale),
            f"sending {file.path.name}",
        )
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
            self._page_bytes = size
        is_complete = True
        for number in with_progress(stale, len(stale), size, "reading", file.on_progress):
            try:
                page = file.read(number)
            except NoSnapshot:
                is_complete = False
                continue
            self._checksums.update([(number, 0)])  # the write may fail half way
            write_all(self._descriptor, page, (number - 1) * size)
            self._checksums.update([(number, file.checksums.get(number) or 0)])
        if not is_complete:
            raise NoSnapshot
        return self._descriptor


def check_room(directory: Path, size: int, task: str) -> None:
    """Raise OSError if writing `size` more bytes would leave too little disk space for the application.

    The space that must remain is an eighth of the disk or `size`, whichever is larger, but no more than
    `KEPT_FILE_FREE_BYTES_MIN`.
    """
    disk = disk_usage(directory)
    needed = size + min(max(size, disk.total // 8), KEPT_FILE_FREE_BYTES_MIN)
    if size and disk.free < needed:
        error = OSError(f"{task} needs {size_text(needed)} of free space in {directory}")
        error.errno = errno.ENOSPC
        raise error


class SparingPatch(PagePatch):
    """The fetched pages of a stored version, which a sender is about to save.

    This `PagePatch` raises OSError if its temporary data would leave too little disk space for the application.
    """

    def check_space(self, size: int) -> None:
        check_room(self._image.path.parent, size, "saving a version")

    def load_log(self, chunks: Iterable[PageChunk]) -> None:
        super().load_log(self._checked(chunks))

    def _checked(self, chunks: Iterable[PageChunk]) -> Iterator[PageChunk]:
        total = 0
        for chunk in chunks:
            written = total if total > IN_MEMORY_BYTES else 0
            total += sum(map(len, chunk.values()))
            if total > IN_MEMORY_BYTES:
                self.check_space(total - written)
            yield chunk

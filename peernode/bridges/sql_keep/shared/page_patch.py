"""Collects the pages in which the cluster's version differs from the local file, before any of them is applied.

The pages come in three layers: the base image (a full copy), the stored pages and the page log. Later layers take
precedence. Content is spooled to disk, and only checksums and positions stay in memory.
"""

import os
import tempfile
import zlib
from array import array
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import reduce
from operator import xor
from pathlib import Path

from ....limits import KEPT_FILE_FREE_BYTES_MIN
from ....system.descriptors import sync_file
from ....system.disk_usage import disk_usage
from ....system.self_closing import SelfClosing
from ....text.progress import size_text
from ...history_space import SpaceNeeded
from .base_image import unpack_chunk
from .page_checksums import FileHead, PageChecksums, page_checksum
from .page_collections import PageMap
from .raw_file_writer import install
from .wal import write_all

IN_MEMORY_BYTES = 8 << 20
SIZE_LIMIT = 1 << 24
"""The multiplier that packs a page's place in the temporary file into one integer: offset * SIZE_LIMIT + size.

The size is that of the compressed page.
"""

PageChunk = dict[int, bytes]
"""Compressed pages by page number."""


def incoming_path(database: Path) -> Path:
    return Path(f"{database}-incoming")


class PagePatch(SelfClosing):
    """The fetched pages of the cluster's version of `database`, whose own page checksums are `local`.

    With `is_dry_run`, the patch keeps no content, and computes the checksum of every page itself, unless it
    `trusts_local` pages that equal a chunk of the base image.
    """

    def __init__(
        self, local: PageChecksums, database: Path, *, is_dry_run: bool = False, trusts_local: bool = False
    ) -> None:
        self._local, self._is_dry_run = local, is_dry_run
        self._trusts_local = trusts_local or not is_dry_run
        self._image = ImageFile(incoming_path(database))
        self._base, self._page_bytes = array("Q"), 0
        """The page checksums of the base image (a full copy).

        Each loaded page is in `_image`, or equals the local one.
        """
        self._stored, self._logged = SpooledPages(database.parent), SpooledPages(database.parent)
        self._differing: PageMap | None = None

    def close(self) -> None:
        with closing(self._stored), closing(self._logged):
            self._image.close()

    @property
    def checksums(self) -> PageMap:
        """The checksums of the fetched pages that differ from the local ones."""
        if self._differing is None:
            merged = PageMap(enumerate(self._base, 1))
            merged.update(self._stored.checksums.items())
            merged.update(self._logged.checksums.items())
            differing = (page for page in merged.items() if page[1] != self._local.get(page[0]))
            self._differing = PageMap(differing) if self._local else merged
        return self._differing

    def matches(self, head: FileHead) -> bool:
        """Return whether applying this patch would give the local file the checksum recorded in `head`."""
        return self._local.total_with(self.checksums, head.pages) == head.total

    def is_sound(self, head: FileHead, is_header: Callable[[bytes, int], bool]) -> bool:
        """Return whether each page has the checksum that came with it, and a new first page passes `is_header`."""
        if self._is_dry_run:
            return True
        for number, checksum in self.checksums.items():
            if number > head.pages:
                break
            page = self.read(number)
            if len(page) != head.page_bytes or page_checksum(number, page) != checksum:
                return False
            if number == 1 and not is_header(page, head.page_bytes):
                return False
        return True

    def has_all(self, head: FileHead) -> bool:
        """Return whether the cluster has supplied every page, including those that the local file already has."""
        numbers = range(len(self._base) + 1, head.pages + 1)
        return all(number in self._stored.checksums or number in self._logged.checksums for number in numbers)

    def read(self, number: int) -> bytes:
        """Return one of the pages in `checksums`."""
        page = self._logged.read(number) or self._stored.read(number)
        return page or self._image.read(self._page_bytes, (number - 1) * self._page_bytes)

    def start_generation(self, head: FileHead) -> None:
        """Prepare to load the version `head`, which builds on another stored full copy than the loaded pages do.

        The chunks that both copies share stay loaded.
        """
        self._stored.clear()
        self._logged.clear()
        self._page_bytes, self._differing = head.page_bytes, None
        del self._base[head.base_pages :]
        self._base.frombytes(bytes(self._base.itemsize * (head.base_pages - len(self._base))))

    def reuse_chunk(self, numbers: range, total: int) -> bool:
        """Return whether the pages `numbers` of a full copy (base image) need no download.

        That is so if pages with their combined checksum `total` are already loaded, or are in the local file.
        """
        span = slice(numbers.start - 1, numbers.stop - 1)
        if reduce(xor, self._base[span]) == total:
            return True
        if not self._trusts_local or self._local.total_of(numbers) != total:
            return False
        self._base[span], self._differing = self._local.of_range(numbers), None
        return True

    def check_space(self, size: int) -> None:
        """Raise OSError if downloading `size` more bytes would nearly fill a disk that the daemon may share."""
        if self._local:  # the pages also go to the WAL, and from there to the file
            size += min(size + self._image.bytes_written, len(self._base) * self._page_bytes)
            size += max(0, len(self._base) - len(self._local)) * self._page_bytes
        needed, directory = size + KEPT_FILE_FREE_BYTES_MIN, self._image.path.parent
        if not self._is_dry_run and disk_usage(directory).free < needed:
            text = f"updating the copy needs {size_text(needed)} of free space in {directory}"
            raise SpaceNeeded(text, needed)

    def load_chunk(self, numbers: range, chunk: bytes) -> None:
        size, first = self._page_bytes, numbers.start - 1
        pages, checksums = unpack_chunk(chunk, size)
        if len(checksums) != len(numbers):  # the file checksum will not match
            return
        if self._is_dry_run:
            checksums = [
                page_checksum(number, pages[at * size : (at + 1) * size]) for at, number in enumerate(numbers)
            ]
        else:
            self._image.write(pages, first * size)
        self._base[first : numbers.stop - 1], self._differing = array("Q", checksums), None

    def load_page(self, number: int, compressed: bytes) -> None:
        self._spool_page(self._stored, number, compressed)

    def load_log(self, chunks: Iterable[PageChunk]) -> None:
        self._logged.clear()
        self._differing = None
        for chunk in chunks:
            for number, compressed in chunk.items():
                self._spool_page(self._logged, number, compressed)

    def install(
        self, path: Path, first_page: bytes, count: int, prepare: Callable[[int], object]
    ) -> os.stat_result | None:
        """Build a database of `count` pages from the fetched full copy and changes, and rename it to `path`.

        `prepare` receives its descriptor before the rename. Returns the new file's `stat` result, or None if no full
        copy was fetched or a database exists already.
        """
        if not self._base or self._local or path.exists():
            return None
        file, size = self._image.descriptor, self._page_bytes
        for layer in (self._stored, self._logged):
            for number in layer.positions:
                write_all(file, self.read(number), (number - 1) * size)
        write_all(file, first_page, 0)
        os.ftruncate(file, count * size)
        prepare(file)
        sync_file(file)
        status = os.fstat(file)
        if not install(self._image.path, path):
            return None
        self._image.close()  # closing it later would release the locks that SQLite takes on the file
        return status

    def _spool_page(self, layer: SpooledPages, number: int, compressed: bytes) -> None:
        try:
            checksum = page_checksum(number, zlib.decompress(compressed))
        except zlib.error:  # the file checksum will not match
            checksum = 0
        self._differing = None
        layer.checksums.update([(number, checksum)])
        if checksum != self._local.get(number) and not self._is_dry_run:
            layer.write(number, compressed)


class SpooledPages:
    """The checksums of fetched pages, and a temporary file with those that differ from the local ones."""

    def __init__(self, directory: Path) -> None:
        self.checksums, self.positions = PageMap(), PageMap()
        self._spool = tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES, dir=str(directory))  # noqa: SIM115

    def read(self, number: int) -> bytes | None:
        if (position := self.positions.get(number)) is None:
            return None
        self._spool.seek(position // SIZE_LIMIT)
        return zlib.decompress(self._spool.read(position % SIZE_LIMIT))

    def write(self, number: int, compressed: bytes) -> None:
        offset = self._spool.seek(0, os.SEEK_END)
        self.positions.update([(number, offset * SIZE_LIMIT + self._spool.write(compressed))])

    def clear(self) -> None:
        self.checksums, self.positions = PageMap(), PageMap()
        self._spool.truncate(0)

    def close(self) -> None:
        self._spool.close()


class ImageFile:
    """A sparse temporary file with the chunks of a base image (a full copy) at their final offsets.

    The first write creates it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.descriptor = -1
        self.bytes_written = 0

    def read(self, size: int, offset: int) -> bytes:
        return os.pread(self.descriptor, size, offset) if self.descriptor >= 0 else b""

    def write(self, content: bytes, offset: int) -> None:
        if self.descriptor < 0:
            self.path.unlink(missing_ok=True)
            self.descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        write_all(self.descriptor, content, offset)
        self.bytes_written += len(content)
        if hasattr(os, "posix_fadvise"):
            # This starts the writeback. One sync of the whole file would delay the daemon's commits.
            os.posix_fadvise(self.descriptor, offset, len(content), os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
            self.path.unlink(missing_ok=True)

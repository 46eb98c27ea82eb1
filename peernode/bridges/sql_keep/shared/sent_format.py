"""The records in which `sql keep --send-only` stores a file, and their validation. This module does no I/O.

An *edition* is a base image (a full copy) and a log of the transactions that followed it. Editions are ordered by
their *fence*, a fencing token that the sender chooses. `image/ID` names the blob, and `log/ID/N` has changed pages. A
record is written once, and the last one of a transaction describes the resulting version. An image and any unbroken
beginning of its log are therefore a committed version, in whatever order the rows arrive.

After a restart, an edition names the image of its predecessor again, and inherits that log as its first *segments*.

A sender may lie, so the size of its image bounds everything that its records make a reader allocate or write.
"""

import zlib
from array import array
from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import msgpack

from ....client.blobs import split_value
from ....limits import (
    SENT_FILE_BYTES_MAX,
    SENT_LOG_BYTES_MIN,
    SENT_PAGE_CACHE_BYTES,
    SENT_RECORD_BYTES_MAX,
    SENT_SEGMENTS_MAX,
)
from .base_image import CHECKSUM_BYTES, BaseImage, chunk_ranges
from .page_checksums import MAGIC, FileHead, PageReader, header_word, page_bytes_of

IMAGE_PREFIX, RECORD_PREFIX = b"image/", b"log/"
PAGE_SIZES = tuple(512 << shift for shift in range(8))
ROW_OVERHEAD_BYTES = 256
"""About how many bytes a node stores for a log record besides its value."""

# The bit layout of a sender's fencing token (fence), which orders its full copies without a clock. From its highest
# bits down, a token has a term that each takeover raises, a counter of full copies, and a random number that
# distinguishes those of two clones.
RANDOM_BITS = 24
TERM_SHIFT = 52
FENCE_LIMIT = 1 << 63

FENCE_CEILING = FENCE_LIMIT - (1 << 48)
"""Too few fencing tokens are left above this one, so a new sender first deletes versions with such tokens."""

TIME_LIMIT_MS = 1 << 45
WORD_LIMIT = 1 << 32
CHECKSUM_LIMIT = 1 << 64
WRITER_CHARS_MAX = 256


class Commit(NamedTuple):
    """A committed version of the file, with the fields of `FileHead` that have the same names."""

    pages: int
    total: int
    schema: int
    at_ms: int
    previous_ms: int = 0


class Segment(NamedTuple):
    """The part of a sender's log under one key prefix and fencing token. `end` is the index of the next record."""

    id: bytes
    fence: int
    end: int


class ImageRecord(NamedTuple):
    """Describes a full copy of the database that `sql keep --send-only` has stored as a blob.

    It follows the blob reference in the key `image/ID`. `totals` has each chunk's checksum.
    """

    fence: int
    writer: str
    page_bytes: int
    mode: int
    commit: Commit
    totals: list[int]
    inherited: tuple[Segment, ...] = ()


class LogRecord(NamedTuple):
    """One record of a sender's log: changed pages, as `PageCache.encode` returns them.

    Only the last record of a transaction has a `commit`.
    """

    fence: int
    numbers: list[int]
    content: bytes
    commit: Commit | None


class Bookmark(NamedTuple):
    """A copy's resume point in a sender's log, so that it need not read the first `records` again.

    `fence` is the fencing token of the log's versions. `last_crc` is the CRC of the last record that was read. That
    record contains a partly random token and a file checksum, so its CRC identifies the records before it too.
    `cached` has the page numbers of the `PageCache`, the oldest first.
    """

    fence: int
    records: int
    log_bytes: int
    log_crc: int
    last_crc: int
    cached: array[int]

    @property
    def text(self) -> str:
        return b64encode(zlib.compress(msgpack.packb([*self[:-1], *self.cached]), 1)).decode()


def parse_bookmark(text: str) -> Bookmark | None:
    """Decode a copy's resume point in the log from `Bookmark.text`. Return None if that is empty or damaged."""
    with suppress(ValueError, TypeError, OverflowError, zlib.error):
        fence, records, size, log_crc, last_crc, *cached = msgpack.unpackb(zlib.decompress(b64decode(text)))
        return Bookmark(fence, _integer(records, 1, WORD_LIMIT), size, log_crc, last_crc, array("I", cached))
    return None


def pack(record: ImageRecord | LogRecord) -> bytes:
    return bytes(msgpack.packb(record))


def unpack_record(value: bytes) -> LogRecord | None:
    """Decode a record of the log, or return None if `value` is something else."""
    with suppress(ValueError, TypeError):
        match msgpack.unpackb(value):
            case [fence, list(numbers), bytes(content), fields]:
                commit = None if fields is None else _commit_of(fields)
                numbers = [_integer(number, 1, WORD_LIMIT) for number in numbers]
                return LogRecord(_integer(fence, 1, FENCE_LIMIT), numbers, content, commit)
    return None


def _unpack_image_record(payload: bytes) -> ImageRecord | None:
    with suppress(ValueError, TypeError):
        match msgpack.unpackb(payload):
            case [fence, str(writer), int(size), int(mode), fields, list(totals), list(segments)]:
                totals = [_integer(total, 0, CHECKSUM_LIMIT) for total in totals]
                fence, inherited = _integer(fence, 1, FENCE_LIMIT), tuple(map(_segment_of, segments))
                return ImageRecord(fence, writer, size, mode, _commit_of(fields), totals, inherited)
    return None


def _segment_of(fields: list[object]) -> Segment:
    edition_id, fence, end = fields
    if not isinstance(edition_id, bytes) or len(edition_id) > WRITER_CHARS_MAX:
        raise ValueError("the id of a segment is invalid")
    return Segment(edition_id, _integer(fence, 1, FENCE_LIMIT), _integer(end, 0, WORD_LIMIT))


def _commit_of(fields: list[object]) -> Commit:
    pages, total, schema, at_ms, previous_ms = fields
    return Commit(
        _integer(pages, 1, WORD_LIMIT),
        _integer(total, 0, CHECKSUM_LIMIT),
        _integer(schema, 0, WORD_LIMIT),
        _integer(at_ms, 0, TIME_LIMIT_MS),
        _integer(previous_ms, 0, TIME_LIMIT_MS),
    )


def _integer(value: object, lowest: int, limit: int) -> int:
    if type(value) is not int or not lowest <= value < limit:
        raise ValueError("a field of the record is out of range")
    return value


def unpack_image(value: bytes) -> tuple[ImageRecord, FileHead, BaseImage] | None:
    """Decode the key `image/ID`, which describes a full copy, into its record, version and blob, or return None.

    A version has the fencing token under which its log began, so a copy does not notice a restart of the sender.
    """
    ref, payload = split_value(value)
    if ref is None or (record := _unpack_image_record(payload)) is None:
        return None
    size, count = record.page_bytes, record.commit.pages
    if (
        size not in PAGE_SIZES
        or len(record.writer) > WRITER_CHARS_MAX
        or not record.writer.isprintable()
        or len(record.inherited) > SENT_SEGMENTS_MAX
        or count * size > SENT_FILE_BYTES_MAX
        or ref.size != count * (size + CHECKSUM_BYTES)
        or len(record.totals) != len(chunk_ranges(count, size))
    ):
        return None
    fence = record.inherited[0].fence if record.inherited else record.fence
    head = FileHead(
        fence, record.writer, size, record.mode, is_whole=True, generation=fence, base_pages=count
    )
    return record, with_commit(head, record.commit, 0), BaseImage(ref, fence, record.totals)


def with_commit(head: FileHead, commit: Commit, end: int) -> FileHead:
    return head._replace(end=end, **commit._asdict())


def record_key(edition_id: bytes, index: int) -> bytes:
    return b"%b%b/%d" % (RECORD_PREFIX, edition_id, index)


def position_of(key: bytes, value: bytes) -> tuple[int, int] | None:
    """Return the fencing token in a stored value of `sql keep --send-only`, and the log's length up to that value.

    The result is None unless the value is a log record, or describes a full copy of the database.
    """
    if key.startswith(IMAGE_PREFIX) and (image := unpack_image(value)):
        return image[0].fence, 0
    index = key.rpartition(b"/")[2]
    if key.startswith(RECORD_PREFIX) and index.isdigit() and (record := unpack_record(value)):
        return record.fence, int(index) + 1
    return None


def log_budget(head: FileHead) -> int:
    """Return the most bytes that a sender's log may hold after a full copy of the database.

    The same number limits how much that log may make the database grow.
    """
    return max(SENT_LOG_BYTES_MIN, head.base_pages * head.page_bytes)


def pages_max(head: FileHead) -> int:
    return head.base_pages + log_budget(head) // head.page_bytes


def record_pages_max(page_bytes: int) -> int:
    return SENT_RECORD_BYTES_MAX // page_bytes


def is_database_header(page: bytes, page_bytes: int) -> bool:
    """Return whether SQLite opens a file with this first page (sqlite.org/fileformat2.html, 1.3)."""
    return (
        page.startswith(MAGIC)
        and page_bytes_of(page) == page_bytes
        and page_bytes - page[20] >= 480
        and page[21:24] == b"\x40\x20\x20"
        and header_word(page, 44) <= 4
    )


def cached_numbers(changed: array[int], page_bytes: int) -> array[int]:
    """Return the page numbers that a `PageCache` has after changes to the pages `changed`, the oldest first."""
    newest_first = array("I", dict.fromkeys(reversed(changed)))
    return newest_first[: SENT_PAGE_CACHE_BYTES // page_bytes][::-1]


class PageCache:
    """The pages that a sender's log has changed most recently. The sender and each reader have equal caches.

    The log stores a change to a cached page as the XOR with the page's earlier content, which is mostly zeros and
    compresses to a few bytes.

    A cache can begin with the pages `numbers`, whose content `read` supplies on demand. Their values in `pages` are
    empty.
    """

    def __init__(
        self, page_bytes: int, numbers: Iterable[int] = (), read: PageReader = lambda _: b""
    ) -> None:
        self._page_bytes, self._read = page_bytes, read
        self.pages = dict.fromkeys(numbers, b"")

    def encode(self, pages: dict[int, bytes]) -> bytes:
        return zlib.compress(b"".join(self._difference(*numbered_page) for numbered_page in pages.items()))

    def decode(self, record: LogRecord) -> dict[int, bytes] | None:
        """Return the pages of a record, or None if its content does not have their size."""
        size = self._page_bytes
        try:
            content = zlib.decompressobj().decompress(record.content, len(record.numbers) * size + 1)
        except zlib.error:
            return None
        if len(content) != len(record.numbers) * size:
            return None
        return {
            number: self._difference(number, content[at * size : (at + 1) * size])
            for at, number in enumerate(record.numbers)
        }

    def advance(self, pages: dict[int, bytes]) -> dict[int, bytes]:
        """Add the pages of the next record to the cache, and return the pages that this evicts."""
        for number, page in pages.items():
            self.pages.pop(number, None)
            self.pages[number] = page
        excess = len(self.pages) - SENT_PAGE_CACHE_BYTES // self._page_bytes
        return {number: self.pages.pop(number) for number in list(self.pages)[:excess]} if excess > 0 else {}

    def _difference(self, number: int, page: bytes) -> bytes:
        if (earlier := self.pages.get(number)) is None:
            return page
        return (int.from_bytes(page) ^ int.from_bytes(earlier or self._read(number))).to_bytes(len(page))

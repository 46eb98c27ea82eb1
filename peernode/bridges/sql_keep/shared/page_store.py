"""Stores a SQLite file in a coordinated (transactional) keyspace.

`page/N` holds one page, `log/N` a chunk of changed pages, and `head` the record that describes the current version.

The design mirrors SQLite's WAL. Changes are appended to the log and take effect when the head includes them; old
chunks are later compacted into the page keys. The keyspace therefore holds a consistent file whenever a writer
crashes. Every commit is conditional on the head, which fences off a writer that has been replaced.

A large file has a base image (a full copy) instead of `page/N`. The key `base` names its blob, and changes in one
commit with the head. The log is then compacted into `overlay/GENERATION/N`, so a new image makes all those keys
obsolete at once.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import msgpack

from ....client import Changes, Client, Item
from ....client.blobs import STALL_S, Blobs
from ....limits import (
    PAGE_LOG_BYTES_KEPT,
    PAGE_LOG_CHUNKS_KEPT,
    PAGES_COMMIT_BYTES_MAX,
    PAGES_COMMIT_KEYS_MAX,
)
from ...main_loop import invalid_error
from .base_image import BaseImage, chunk_ranges, unpack_base
from .file_permissions import FileOwner
from .page_checksums import FileHead, FileSnapshot, PageReader
from .page_patch import PageChunk, PagePatch

HEAD_KEY = b"head"
PAGE_PREFIX = b"page/"
LOG_PREFIX = b"log/"
BASE_KEY, OVERLAY_PREFIX = b"base", b"overlay/"
OWNER_KEY = b"owner"
"""The key that stores the owner of the writer's file. It is separate from the `FileHead`."""
JOURNAL_KEY = b"journal"
"""The key that exists while the application uses a rollback journal. Without it, the journal mode is WAL."""
RESERVED_KEY = b"reserved"
"""The key with the name of a writer that began a planned stop, until it has published its final version."""
COMPACTION_CHUNKS_MAX = 25
"""The maximum number of log chunks compacted in one step. New changes are not published during a step."""


class PageStore:
    """Reads and writes the keyspace that stores one replicated SQLite file.

    Methods that write take the expected version (`FileHead`), and raise Conflict if the stored one differs.
    """

    has_sender = False
    """Whether the keyspace is that of `sql keep --send-only`, which has no voters and no stored pages."""

    def __init__(self, node: Client, keyspace: str) -> None:
        self._node, self._keyspace = node, keyspace

    def head(self, *, quorum: bool = False) -> FileHead | None:
        """Return the record that describes the file's current version, or None if there is none yet.

        With `quorum`, read the latest one from the voters. Otherwise read the local replica, which may lag.
        """
        item = self._node.get(HEAD_KEY, keyspace=self._keyspace, level="quorum" if quorum else None)
        head = item and unpack_head(item.value)
        if item and head is None:
            text = (
                f"the keyspace {self._keyspace!r} contains data that this version of `sql keep` cannot read"
            )
            raise invalid_error(text, "choose another keyspace with --keyspace")
        return head

    def base(self, head: FileHead) -> BaseImage | None:
        """Return the full copy of the pages on which the version `head` builds (its base image).

        Returns None if it has none, or if the local replica has another one.
        """
        item = self._node.get(BASE_KEY, keyspace=self._keyspace) if head.generation else None
        base = unpack_base(item.value) if item else None
        if base is None or base.generation != head.generation:
            return None
        return base if len(base.totals) == len(chunk_ranges(head.base_pages, head.page_bytes)) else None

    def blobs(self, stall_s: float = STALL_S) -> Blobs:
        return Blobs(self._node, self._keyspace, stall_s=stall_s)

    def owner(self, *, quorum: bool = False) -> FileOwner | None:
        """Return the owner of the writer's file, or None if no writer has published it."""
        item = self._node.get(OWNER_KEY, keyspace=self._keyspace, level="quorum" if quorum else None)
        with suppress(ValueError):
            match item and msgpack.unpackb(item.value):
                case [str(user), str(group), int(mode)]:
                    return FileOwner(user, group, mode)
        return None

    def set_owner(self, head: FileHead, owner: FileOwner) -> None:
        self.commit(head, None, {OWNER_KEY: msgpack.packb(owner)})

    def note(self, key: bytes, *, quorum: bool = False) -> bytes | None:
        """Return the value of `JOURNAL_KEY` or `RESERVED_KEY`."""
        item = self._node.get(key, keyspace=self._keyspace, level="quorum" if quorum else None)
        return item.value if item else None

    def watch(self, prefix: bytes) -> Changes:
        return self._node.watch(prefix, keyspace=self._keyspace)

    def confirms(self, patch: PagePatch, head: FileHead) -> bool:
        """Return whether applying the fetched pages gives the version `head`."""
        return patch.matches(head)

    def read_log(
        self, start: int, end: int, *, quorum: bool = False, on_chunk: Callable[[int], object] | None = None
    ) -> Iterator[PageChunk]:
        """Yield the log chunks numbered from `start` up to but excluding `end`, skipping any that are missing.

        `on_chunk` receives the number of chunks that have been read so far.
        """
        keys = (key_of(LOG_PREFIX, number) for number in range(start, end))
        items: Iterable[Item | None] = (
            (self._node.get(key, keyspace=self._keyspace, level="quorum") for key in keys)
            if quorum
            else self._node.get_many(keys, keyspace=self._keyspace)
        )
        for done, item in enumerate(filter(None, items)):
            if on_chunk and done:
                on_chunk(done)
            with suppress(ValueError):  # the file checksum will not match
                yield msgpack.unpackb(item.value, strict_map_key=False)

    def commit(
        self, head: FileHead | None, after: FileHead | None, writes: dict[bytes, bytes | None]
    ) -> None:
        """Atomically apply `writes` if the stored version is still `head`. A value of None deletes its key.

        Unless `after` is None, it becomes the new version.
        """
        check = {"absent": True} if head is None else {"value": packed_head(head)}
        writes = writes if after is None else writes | {HEAD_KEY: packed_head(after)}
        self._node.commit(
            {
                "checks": [{"keyspace": self._keyspace, "key": HEAD_KEY, **check}],
                "writes": [{"keyspace": self._keyspace, **write_of(*write)} for write in writes.items()],
            }
        )

    def compact(self, head: FileHead) -> FileHead:
        """Do one step of compaction, and return the resulting `FileHead`.

        A step merges the oldest log chunks into the page keys, or deletes pages beyond the end of a file that has
        shrunk.
        """
        if log_size_ratio(head) > 1:
            return self._compact_log(head)
        if head.stored_pages <= head.pages:
            return head
        after = head._replace(stored_pages=max(head.pages, head.stored_pages - PAGES_COMMIT_KEYS_MAX))
        truncated = range(after.stored_pages + 1, head.stored_pages + 1)
        self.commit(head, after, {key_of(page_prefix(head.generation), number): None for number in truncated})
        return after

    def obsolete_keys(self, head: FileHead) -> Iterator[bytes]:
        """Yield the keys of pages and log chunks that `head` no longer needs, after a new full copy was stored."""
        first_used = {
            LOG_PREFIX: key_of(LOG_PREFIX, head.start),
            # Without a base image, this follows all overlay keys.
            OVERLAY_PREFIX: page_prefix(head.generation),
            PAGE_PREFIX: PAGE_PREFIX + (b"\xff" if head.generation else b""),
        }
        for prefix, bound in first_used.items():
            for item in self._node.scan(prefix, keyspace=self._keyspace, damaged=[]):
                if item.key >= bound:
                    break
                yield item.key

    def _compact_log(self, head: FileHead) -> FileHead:
        compacted: PageChunk = {}
        start, size = head.start, 0
        while start < head.end and start - head.start < COMPACTION_CHUNKS_MAX and not is_full(compacted):
            # Read from a quorum: the local replica may still have an earlier writer's chunk that never took effect.
            for chunk in self.read_log(start, start + 1, quorum=True):
                compacted |= {number: page for number, page in chunk.items() if number <= head.pages}
                size += size_of(chunk)
            start += 1
        stored = max([head.stored_pages, *compacted])
        after = head._replace(start=start, log_bytes=head.log_bytes - size, stored_pages=stored)
        if head.generation:
            after = after._replace(overlay_writes=head.overlay_writes + len(compacted))
        self.commit(
            head,
            after,
            as_pages(compacted, head.generation)
            | {key_of(LOG_PREFIX, number): None for number in range(head.start, start)},
        )
        return after


def log_size_ratio(head: FileHead) -> float:
    """Return the ratio of the page log's size to its target size, in bytes or chunks, whichever is higher."""
    target_bytes = max(PAGE_LOG_BYTES_KEPT, head.pages * head.page_bytes // 8)
    return max(head.log_bytes / target_bytes, (head.end - head.start) / PAGE_LOG_CHUNKS_KEPT)


def chunks_of(numbers: Iterable[int], read: PageReader) -> Iterator[tuple[PageChunk, bool]]:
    """Compress the given pages into chunks that each fit in one commit.

    Yields (chunk, is_last) at least once, even if there are no pages.
    """
    chunk: PageChunk = {}
    size = 0
    for number in numbers:
        if size >= PAGES_COMMIT_BYTES_MAX or len(chunk) >= PAGES_COMMIT_KEYS_MAX:
            yield chunk, False
            chunk, size = {}, 0
        chunk[number] = zlib.compress(read(number), 1)
        size += len(chunk[number])
    yield chunk, True


def is_full(chunk: PageChunk) -> bool:
    return size_of(chunk) >= PAGES_COMMIT_BYTES_MAX or len(chunk) >= PAGES_COMMIT_KEYS_MAX


def size_of(chunk: PageChunk) -> int:
    return sum(map(len, chunk.values()))


def page_prefix(generation: int) -> bytes:
    """Return the prefix of the page keys on top of the full copy with this `generation`, which is 0 without one."""
    return key_of(OVERLAY_PREFIX, generation) + b"/" if generation else PAGE_PREFIX


def as_pages(chunk: PageChunk, generation: int = 0) -> dict[bytes, bytes | None]:
    return {key_of(page_prefix(generation), number): compressed for number, compressed in chunk.items()}


def as_log(number: int, chunk: PageChunk) -> dict[bytes, bytes | None]:
    return {key_of(LOG_PREFIX, number): msgpack.packb(chunk)}


def key_of(prefix: bytes, number: int) -> bytes:
    return b"%b%010d" % (prefix, number)


def packed_head(head: FileHead) -> bytes:
    count = head._fields.index("previous_ms" if head.generation else "generation")
    return bytes(msgpack.packb(dict(islice(head._asdict().items(), count))))


def unpack_head(value: bytes) -> FileHead | None:
    """Decode the stored description of a file's current version, or return None if `value` is something else."""
    try:
        head = FileHead(**msgpack.unpackb(value))
        reigns = tuple(FileSnapshot(*snapshot) for snapshot in head.reigns)
    except ValueError, TypeError:
        return None
    others = "writer", "reigns", "previous_ms"
    numbers = chain((item for name, item in head._asdict().items() if name not in others), *reigns)
    is_valid = isinstance(head.writer, str) and all(isinstance(number, int) for number in numbers)
    return head._replace(reigns=reigns, previous_ms=None) if is_valid else None


def write_of(key: bytes, value: bytes | None) -> dict[str, Any]:
    return {"key": key, "delete": True} if value is None else {"key": key, "value": value}

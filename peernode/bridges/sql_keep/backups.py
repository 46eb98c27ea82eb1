"""Backs up and restores the keys of a replicated SQLite file, which are usable only together.

A scan would read the key `head` (the version's description), the log and the pages at different times, and a busy
writer compacts its log of changed pages in between. A backup therefore follows the keyspace with a watch until its
copy has the checksum that `head` gives.
"""

import sqlite3
import time
import zlib
from array import array
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import reduce
from itertools import islice
from operator import xor

import msgpack

from ...bridge_reports import keeps
from ...client import Changes, Client
from ...limits import PAGES_COMMIT_KEYS_MAX
from ..main_loop import survey_reports
from .shared.base_image import unpack_base, unpack_chunk
from .shared.page_checksums import FileHead, page_checksum
from .shared.page_store import (
    BASE_KEY,
    HEAD_KEY,
    LOG_PREFIX,
    OVERLAY_PREFIX,
    PAGE_PREFIX,
    PageStore,
    key_of,
    page_prefix,
    unpack_head,
)
from .shared.sent_format import IMAGE_PREFIX

POLL_S = 0.1


def is_file_key(key: bytes) -> bool:
    """Return whether a key in the keyspace of a replicated file holds part of that file."""
    return key in (HEAD_KEY, BASE_KEY) or key.startswith(
        (LOG_PREFIX, OVERLAY_PREFIX, PAGE_PREFIX, IMAGE_PREFIX)
    )


class ConsistentCopy:
    """A temporary copy of the keys of one version of a file. Methods raise sqlite3.Error if its disk is full."""

    def __init__(self, page_store: PageStore, stall_s: float) -> None:
        self._page_store, self._stall_s = page_store, stall_s
        self._spool = sqlite3.connect("")
        self._spool.execute("CREATE TABLE item (key BLOB PRIMARY KEY, value BLOB)")
        self._base_record, self._base_checksums = b"", array("Q")

    def close(self) -> None:
        self._spool.close()

    def capture(self) -> FileHead | None:
        """Copy one consistent version, and return its `FileHead`, or None if none is found for `stall_s` seconds.

        Raises PeernodeError if the base image (a full copy) cannot be read.
        """
        with self._page_store.watch(b"") as changes:
            self._catch_up(changes)
            head = self._verified_head()
            deadline_s = time.monotonic() + self._stall_s
            while head is None and time.monotonic() < deadline_s:
                if self._catch_up(changes):
                    head = self._verified_head()
            return head

    def items(self, head: FileHead) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of the captured version. The key `head`, which describes it, comes first."""
        yield HEAD_KEY, self._value(HEAD_KEY)
        yield from self._range(LOG_PREFIX, head.start, head.end)
        yield from self._range(page_prefix(head.generation), 1, max(head.pages, head.stored_pages) + 1)
        if head.generation:
            yield BASE_KEY, self._value(BASE_KEY)

    def _catch_up(self, changes: Changes) -> bool:
        """Apply the changes that the watch has reported so far to this copy, and return whether there were any."""
        has_changed = False
        while True:
            if change := changes.hear(POLL_S):
                has_changed = True
                if change.type == "resync":
                    self._spool.execute("DELETE FROM item")
                elif change.value is None:
                    self._spool.execute("DELETE FROM item WHERE key = ?", (change.key,))
                else:
                    self._spool.execute("REPLACE INTO item VALUES (?, ?)", (change.key, change.value))
            if changes.is_complete:
                return has_changed

    def _verified_head(self) -> FileHead | None:
        if (head := unpack_head(self._value(HEAD_KEY))) is None:
            return None
        checksums = self._read_base(head)[: head.pages]
        checksums.frombytes(bytes(checksums.itemsize * (head.pages - len(checksums))))
        with suppress(ValueError, zlib.error):
            for number, compressed in self._pages(head):
                if number <= head.pages:
                    checksums[number - 1] = page_checksum(number, zlib.decompress(compressed))
            if reduce(xor, checksums, 0) == head.total:
                return head
        return None

    def _read_base(self, head: FileHead) -> array[int]:
        """Return the page checksums of the full copy of the database on which the version `head` builds.

        The result is empty if the captured keys refer to no full copy, or to another one.
        """
        base = unpack_base(record := self._value(BASE_KEY))
        if base is None or base.generation != head.generation:
            return array("Q")
        if record != self._base_record:
            chunks = self._page_store.blobs(self._stall_s).read(base.ref)
            with closing(chunks):
                checksums = (
                    checksum for chunk in chunks for checksum in unpack_chunk(chunk, head.page_bytes)[1]
                )
                self._base_record, self._base_checksums = record, array("Q", checksums)
        return self._base_checksums

    def _pages(self, head: FileHead) -> Iterator[tuple[int, bytes]]:
        """Yield the compressed pages that have changed since the last full copy (base image), the oldest first."""
        prefix = page_prefix(head.generation)
        for key, compressed in self._range(prefix, 1, head.pages + 1):
            yield int(key.removeprefix(prefix)), compressed
        for _, chunk in self._range(LOG_PREFIX, head.start, head.end):
            yield from dict(msgpack.unpackb(chunk, strict_map_key=False)).items()

    def _value(self, key: bytes) -> bytes:
        row = self._spool.execute("SELECT value FROM item WHERE key = ?", (key,)).fetchone()
        return bytes(row[0]) if row else b""

    def _range(self, prefix: bytes, start: int, end: int) -> Iterator[tuple[bytes, bytes]]:
        query = "SELECT key, value FROM item WHERE key >= ? AND key < ? ORDER BY key"
        return self._spool.execute(query, (key_of(prefix, start), key_of(prefix, end)))


def prepare_restore(node: Client, keyspace: str, saved: FileHead, *, overwrite: bool) -> str:
    """Prepare a keyspace for the keys of the version `saved`. Return why they must not be written, or "".

    Only the pages that have changed since the base image (a full copy) have keys, so those of two versions would
    combine into a file that matches neither.
    """
    item = node.get(HEAD_KEY, keyspace=keyspace, level="quorum")
    current = unpack_head(item.value) if item else None
    if current is None:
        return ""
    if not overwrite:
        if current.snapshot == saved.snapshot:
            return ""
        return "the cluster has another version of this database; use --overwrite to replace it"
    reports, doubts = survey_reports(node, "keep")
    if doubts:
        return f"the database may be in use: {doubts[0]}"
    if running := [report["node"] for report in reports if keeps(report, keyspace)]:
        return f"the database is in use; stop `sql keep` on {', '.join(running)}, and repeat the restore"
    page_store = PageStore(node, keyspace)
    if not saved.generation:
        page_store.commit(current, None, {BASE_KEY: None})
    keys = (item.key for item in node.scan(OVERLAY_PREFIX, keyspace=keyspace))
    while batch := list(islice(keys, PAGES_COMMIT_KEYS_MAX)):
        page_store.commit(current, None, dict.fromkeys(batch))
    return ""

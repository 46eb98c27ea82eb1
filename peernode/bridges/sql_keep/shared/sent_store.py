"""Stores and reads the versions of a file of `sql keep --send-only`, in a keyspace without voters.

An *edition* is a full copy of the file (a base image) with the log of later changes. The current version is in the
edition with the highest fencing token whose image this node holds. `SentStore` offers it through the interface of
`PageStore`, so that receivers fetch it exactly as with failover.

A log record stores pages as differences from their earlier content. A receiver has that content in its own file, so
it keeps only a resume point, `Bookmark`, and reads each record once. If the resulting file has the wrong checksum,
the log is decoded from its start.
"""

import heapq
import zlib
from array import array
from collections.abc import Callable, Iterator
from functools import reduce
from itertools import islice
from typing import Any

from ....client import Client, Item, NotAllowed, PeernodeError
from ....limits import PAGES_COMMIT_KEYS_MAX, SENT_EDITIONS_READ_MAX, SENT_LOG_RECORDS_MAX, SENT_SEGMENTS_MAX
from ...replica_freshness import is_behind
from .base_image import BaseImage
from .page_checksums import FileHead, PageReader
from .page_patch import PageChunk, PagePatch
from .page_store import PageStore
from .sent_format import (
    IMAGE_PREFIX,
    RECORD_PREFIX,
    ROW_OVERHEAD_BYTES,
    Bookmark,
    ImageRecord,
    LogRecord,
    PageCache,
    Segment,
    cached_numbers,
    is_database_header,
    log_budget,
    pages_max,
    position_of,
    record_key,
    record_pages_max,
    unpack_image,
    unpack_record,
    with_commit,
)

READ_BATCH_MAX = 64
"""The most log records that are requested from the daemon at once."""
AUDITED_RECORDS_PER_S, AUDITED_BYTES_PER_S = 100, 100_000
"""The average rate at which a sender's log is read again to find damage, which costs less than 1% of a core."""
GAP_INTERVAL_S, GAP_LASTING_S = 60.0, 2.0
"""How often a copy looks for missing records in the sender's log, and how soon it looks again after finding one."""

# The limits for finding missing records in a long log. A log of more than `LONG_LOG_RECORDS` is only sampled. It is
# read whole after `LONG_LOG_REST_RATIO` times `audit_rest_s`, or at the latest after `LONG_LOG_REST_S_MAX`.
LONG_LOG_RECORDS = 32
LONG_LOG_REST_RATIO = 1000
LONG_LOG_REST_S_MAX = 86400.0

PROBED_OFFSETS = (*range(16), *(16 << shift for shift in range(12)))
"""The offsets past the end of the known log at which a copy looks for records that follow a missing one."""
CUT_BYTES_MAX = 64 << 10
"""The most bytes of cached pages that a copy keeps in memory after its file has shrunk, in case it grows again."""
CHANGED_NUMBERS_MAX = 1 << 14
"""When an `Edition` lists this many changed pages, it trims the list to those that a `PageCache` would hold."""


def open_page_store(node: Client, keyspace: str) -> PageStore:
    """Return the store of a keyspace of `sql keep`, whether it has failover or a sender. Raises PeernodeError."""
    has_voters = node.keyspace(keyspace)["policy"] == "coordinated"
    return PageStore(node, keyspace) if has_voters else SentStore(node, keyspace)


class Edition:
    """A full copy of a sender's database (a base image), and as much of its log as this node holds without a gap.

    `head` is the last version in it.
    """

    def __init__(
        self, edition_id: bytes, value: bytes, image: ImageRecord, head: FileHead, base: BaseImage
    ) -> None:
        self.id = edition_id
        self.value = value
        self.image = image
        self.head = head
        self.base = base
        self.fence = image.fence
        self.records = 0
        self.log_bytes = 0
        self.fences = {image.fence, *(segment.fence for segment in image.inherited)}
        """The fencing tokens under which the parts of this log were written."""
        self.last_crc: int | None = None
        self.log_crc = 0
        self._changed = array("I")
        """The numbers of the pages that the latest log records have changed, in the order of those records."""
        self.totals = array("Q", [head.total])
        """The file checksum of each version in the log. A receive-only copy does not keep them."""

    @property
    def segments(self) -> tuple[Segment, ...]:
        """The parts of the log so far: the inherited ones, and then this edition's own."""
        return *self.image.inherited, Segment(self.id, self.fence, self.records)

    def key(self, index: int) -> bytes:
        """Return the key of a record of the log."""
        return record_key(self.segment_of(index).id, index)

    def segment_of(self, index: int) -> Segment:
        """Return the part of the log that holds the record with this index, which gives its key and fencing token."""
        own = Segment(self.id, self.fence, SENT_LOG_RECORDS_MAX)
        return next((segment for segment in self.image.inherited if index < segment.end), own)

    def parse(self, value: bytes) -> LogRecord | None:
        """Decode a log record, or return None if it is invalid, or was left under the same key by an earlier log."""
        record = unpack_record(value)
        if record is None or record.fence not in self.fences:
            return None
        highest = max([*record.numbers, record.commit.pages if record.commit else 0])
        is_bounded = len(record.numbers) <= record_pages_max(self.head.page_bytes)
        return record if is_bounded and highest <= pages_max(self.head) else None

    def append(self, value: bytes) -> bool:
        """Add `value` to the log as its next record. Return False if it is not a valid next record."""
        is_full = self.records >= SENT_LOG_RECORDS_MAX or self.log_bytes > 2 * log_budget(self.head)
        if is_full or (record := self.parse(value)) is None:
            return False
        if self.image.inherited and record.fence != self.segment_of(self.records).fence:
            return False  # a clone has continued an inherited segment, whose id is in use again
        self.records, self.last_crc = self.records + 1, zlib.crc32(value)
        self._changed.extend(record.numbers)
        if len(self._changed) > CHANGED_NUMBERS_MAX:
            self._changed = cached_numbers(self._changed, self.head.page_bytes)
        self.log_crc = zlib.crc32(value, self.log_crc)
        self.log_bytes += len(value) + ROW_OVERHEAD_BYTES
        if record.commit is not None:
            self.head = with_commit(self.head, record.commit, self.records)
            self.totals.append(self.head.total)
        return True

    def bookmark(self) -> Bookmark | None:
        """Return a resume point at the end of the known log, or None if the log is empty."""
        if self.last_crc is None:
            return None
        cached = cached_numbers(self._changed, self.head.page_bytes)
        self._changed = cached[:]
        return Bookmark(self.head.fence, self.records, self.log_bytes, self.log_crc, self.last_crc, cached)

    def skip_to(self, bookmark: Bookmark, last_value: bytes) -> None:
        """Resume reading the log after `bookmark`, if `last_value` is still the record at which that was made."""
        self.records = bookmark.records - 1
        if zlib.crc32(last_value) == bookmark.last_crc and self.append(last_value):
            self.log_bytes, self.log_crc = bookmark.log_bytes, bookmark.log_crc
            self._changed = bookmark.cached[:]
        else:
            self.records = 0


class SentStore(PageStore):
    """Reads and writes the keyspace of `sql keep --send-only` on this node.

    It has no voters, so `quorum` is ignored.
    """

    has_sender = True

    def __init__(self, node: Client, keyspace: str) -> None:
        super().__init__(node, keyspace)
        self._editions: list[Edition] = []
        self._decoded: tuple[Edition, int, PageCache] | None = None
        """Where `read_log` has stopped, so that it can continue from there."""
        self.bookmark: Bookmark | None = None
        """The position in the sender's log up to which the local copy has applied it."""
        self._is_for_copy = self._has_skipped = False
        self._scanned_s: float | None = None
        """When `look_for_gap` last searched the whole log for missing records, or else when it was first called."""
        self._cut_pages: dict[int, bytes] = {}

    def serve_copy(self, bookmark: Bookmark | None) -> None:
        """Use this store for a receive-only copy, which needs no checksums or decoded pages of earlier versions.

        `bookmark` is the position in the sender's log at which an earlier process stopped reading.
        """
        self._is_for_copy, self.bookmark = True, bookmark

    def note_applied(self, head: FileHead) -> None:
        """Move the copy's resume point in the log to `head`, which it has reached, unless later records are known."""
        if (edition := self.edition_of(head)) and edition.records == head.end:
            self.bookmark = edition.bookmark()

    def editions(self) -> list[Edition]:
        """Read any new records, and return the stored full copies of the database with their logs, newest first."""
        known = {
            (edition.id, edition.value): edition for edition in self._editions if self._is_unchanged(edition)
        }
        images = (
            (item.key.removeprefix(IMAGE_PREFIX), item.value, image)
            for item in self._node.scan(IMAGE_PREFIX, keyspace=self._keyspace, damaged=[])
            if (image := unpack_image(item.value or b""))
        )
        found = (known.get((name, value)) or Edition(name, value, *image) for name, value, image in images)
        self._editions = heapq.nlargest(SENT_EDITIONS_READ_MAX, found, key=lambda edition: edition.fence)
        for edition in self._editions:
            if not edition.records and (mark := self.bookmark) and mark.fence == edition.head.fence:
                edition.skip_to(mark, next(self.values(edition, mark.records - 1, mark.records), b""))
                self._has_skipped = True
            all(map(edition.append, self.values(edition, edition.records, SENT_LOG_RECORDS_MAX)))
            if self._is_for_copy:
                del edition.totals[:]
        return self._editions

    def head(self, *, quorum: bool = False) -> FileHead | None:
        """Return the file's current version. Its `is_whole` is false if this node lacks a full copy to build on."""
        editions = self.editions()
        if whole := next(filter(self.has_image, editions), None):
            return whole.head
        return editions[0].head._replace(is_whole=False) if editions else None

    def audit(self) -> bool:
        """Read the stored logs of changed pages again, to find damage. Return False if a record has changed.

        Such a log is forgotten, so that it is read from its start.
        """

        def is_intact(edition: Edition) -> bool:
            values = self.values(edition, 0, edition.records)
            return reduce(lambda crc, value: zlib.crc32(value, crc), values, 0) == edition.log_crc

        known, self._editions = self._editions, list(filter(is_intact, self._editions))
        if known != self._editions:
            self.bookmark = None
        self._has_skipped = False
        return known == self._editions

    @property
    def audit_rest_s(self) -> float:
        """How long to pause after `audit` or `gap`, which both read every log record, to limit their CPU time."""
        return sum(
            edition.records / AUDITED_RECORDS_PER_S + edition.log_bytes / AUDITED_BYTES_PER_S
            for edition in self._editions
        )

    def gap(self) -> str:
        """Return a message if a missing log record or full copy keeps later versions from being applied, or else "".

        A damaged row counts as missing. The keys are scanned before the log is read, so that rows which arrive in
        order meanwhile are no gap.
        """
        damaged, ends = list[bytes](), dict[int, int]()
        for item in self._node.scan(RECORD_PREFIX, keyspace=self._keyspace, damaged=damaged):
            if position := position_of(item.key, item.value or b""):
                ends[position[0]] = max(position[1], ends.get(position[0], 0))
            else:
                damaged.append(item.key)
        editions = self.editions()
        if (current := next(filter(self.has_image, editions), None)) is None:
            return ""
        if any(
            fence > current.fence and all(fence not in edition.fences for edition in editions)
            for fence in ends
        ):
            return "the base image of a later version is missing or damaged"
        end = max([ends.get(current.fence, 0), *(segment.end for segment in current.image.inherited)])
        if (key := current.key(current.records)) in damaged or current.records < end:
            return f"the record {key.decode(errors='replace')!r} of the log is missing or damaged"
        return ""

    def look_for_gap(self, now_s: float) -> str:
        """Search the log for missing records, as `gap` does, if that is cheap, overdue or suggested by a sample.

        Otherwise return "". A search also verifies the records before the copy's resume point.
        """
        self._scanned_s = now_s if self._scanned_s is None else self._scanned_s
        is_due = now_s >= self._scanned_s + min(LONG_LOG_REST_RATIO * self.audit_rest_s, LONG_LOG_REST_S_MAX)
        is_short = sum(edition.records for edition in self._editions) <= LONG_LOG_RECORDS
        if not (is_short or is_due or self._has_unread_records()):
            return ""
        self._scanned_s = now_s
        if self._has_skipped:
            self.audit()
        return self.gap()

    def _has_unread_records(self) -> bool:
        """Return whether a sample of keys shows records past the latest log's end, or a log without a full copy."""
        latest, fences = self._editions[0], {fence for edition in self._editions for fence in edition.fences}
        if any(self._get_intact([latest.key(latest.records + offset) for offset in PROBED_OFFSETS])):
            return True
        after = RECORD_PREFIX
        for _ in range(2 * SENT_SEGMENTS_MAX):
            page = self._node.call(
                "kv.scan",
                prefix=RECORD_PREFIX,
                after=after,
                limit=1,
                keyspace=self._keyspace,
                skip_damaged=True,
            )
            if page.get("damaged"):
                return True
            for item in page["items"]:
                if (record := unpack_record(item.get("value") or b"")) is None or record.fence not in fences:
                    return True
            if page["next"] is None:
                return False
            after = page["items"][0]["key"].rpartition(b"/")[0] + b"/\xff" if page["items"] else page["next"]
        return True

    def orphans(self) -> set[tuple[int, int]]:
        """Return the fencing token and the position of each log record whose preceding full copy is not stored."""
        items = self._node.scan(RECORD_PREFIX, keyspace=self._keyspace, damaged=[])
        positions = {at for item in items if (at := position_of(item.key, item.value or b""))}
        stored = {fence for edition in self.editions() for fence in edition.fences}
        return {position for position in positions if position[0] not in stored}

    def has_image(self, edition: Edition) -> bool:
        return self.blobs().state(edition.base.ref).is_complete

    def edition_of(self, head: FileHead) -> Edition | None:
        return next((edition for edition in self._editions if edition.head.fence == head.fence), None)

    def awaits_image(self, head: FileHead) -> bool:
        """Return whether a later version than `head` is known, whose full copy may still be on its way.

        No watch tells when that copy arrives.
        """
        return any(edition.head != head for edition in self._editions[:1])

    def base(self, head: FileHead) -> BaseImage | None:
        self.editions()
        edition = self.edition_of(head)
        return edition.base if edition and edition.head.base_pages == head.base_pages else None

    def owner(self, *, quorum: bool = False) -> None:
        """Return None, because a sender has no say in who owns a copy."""

    def confirms(self, patch: PagePatch, head: FileHead) -> bool:
        return patch.matches(head) and patch.is_sound(head, is_database_header)

    def read_log(
        self, start: int, end: int, *, quorum: bool = False, on_chunk: Callable[[int], object] | None = None
    ) -> Iterator[PageChunk]:
        """Yield at least the pages that the records from `start` up to `end` have changed in the current log.

        A page is yielded only when it is evicted from the `PageCache`, or at the end. The output therefore grows with
        the stored size of the log, and not with the size of all the page versions that it encodes.
        """
        if (edition := next(filter(self.has_image, self._editions), None)) is None:
            return
        resumed, self._decoded = self._decoded, None
        if resumed is None or resumed[:2] != (edition, start):
            resumed = edition, 0, PageCache(edition.head.page_bytes)
        _, position, cache = resumed
        yield from self._decode(edition, cache, position, range(start, end), on_chunk)

    def read_changes(
        self, start: int, end: int, read_copy: PageReader, on_chunk: Callable[[int], object]
    ) -> Iterator[PageChunk]:
        """Yield the pages that the log records from `start` up to `end` have changed, without decoding earlier ones.

        `read_copy` returns the pages of the version at `start`.

        In page 1, the header fields that differ between replicas are arbitrary.
        """
        if (edition := next(filter(self.has_image, self._editions), None)) is None:
            return
        mark = self.bookmark
        size = edition.head.page_bytes
        cut = self._cut_pages
        position, numbers = 0, array("I")
        if mark and mark.fence == edition.head.fence and mark.records <= start:
            position, numbers = mark.records, mark.cached[:]
        for record in filter(None, map(edition.parse, self.values(edition, position, start))):
            numbers.extend(record.numbers)

        def read(number: int) -> bytes:
            return (read_copy(number) or cut.get(number, b""))[:size]

        cache = PageCache(size, cached_numbers(numbers, size), read)
        yield from self._decode(edition, cache, start, range(start, end), on_chunk)
        beyond = sorted(number for number in cache.pages if number > edition.head.pages)[
            : CUT_BYTES_MAX // size
        ]
        self._cut_pages = {number: cache.pages[number] or read(number) for number in beyond}

    def _decode(
        self,
        edition: Edition,
        cache: PageCache,
        position: int,
        wanted: range,
        on_chunk: Callable[[int], object] | None,
    ) -> Iterator[PageChunk]:
        """Decode the log from `position` to the end of `wanted` into `cache`, and yield the changed pages."""
        changed = set[int]()
        for value in self.values(edition, position, wanted.stop):
            if (record := edition.parse(value)) is None or (pages := cache.decode(record)) is None:
                return  # the file checksum will not match
            changed.update(pages)
            evicted = cache.advance(pages)
            yield {number: zlib.compress(page, 1) for number, page in evicted.items() if number in changed}
            changed.difference_update(evicted)
            position += 1
            if on_chunk and wanted.start < position < wanted.stop:
                on_chunk(position - wanted.start)
        self._decoded = None if self._is_for_copy else (edition, position, cache)
        yield {number: zlib.compress(cache.pages[number], 1) for number in changed}

    def cache_after(self, edition: Edition) -> PageCache | None:
        """Return the cache of recent pages at the end of a log, or None unless `read_log` has just read all of it."""
        return self._decoded[2] if self._decoded and self._decoded[:2] == (edition, edition.records) else None

    def values(self, edition: Edition, start: int, end: int) -> Iterator[bytes]:
        """Yield the values under the keys of the records from `start` up to `end`, until one cannot be read."""
        count = 2
        while start < end:
            keys = [edition.key(number) for number in range(start, min(start + count, end))]
            for item in self._get_intact(keys):
                if item is None:
                    return
                yield item.value
            start, count = start + count, min(2 * count, READ_BATCH_MAX)

    def is_cut_off(self) -> bool:
        """Return whether the cluster has other members that store data, but this node reaches none of them.

        The check causes no network traffic. A leaf's member list has only the leaf itself, so a leaf counts as cut
        off if it has no link to a member.
        """
        others = (
            member
            for member in self._node.members()
            if not member["self"] and "witness" not in member["roles"]
        )
        if states := {member["state"] for member in others} - {"left"}:
            return "alive" not in states
        try:
            uplink = self._node.status().get("leaf")
        except NotAllowed:
            return not self._node.roster()[0]["present"]
        return uplink is not None and uplink["member"] is None

    def is_held_elsewhere(self, edition: Edition) -> bool:
        """Return whether another node has both the key and the blob of an edition's image, or there is no other.

        A leaf answers from the members' confirmations of its uploads, which count only once it has compared its keys
        with the member that it is connected to now.
        """
        return any(copy["holders"] or copy["state"] == "synced" for copy in self._copies(edition))

    def holders(self, edition: Edition) -> list[str]:
        """Return the other members that are known to have the full copy of `edition`, both its key and its blob."""
        return [name for copy in self._copies(edition) for name in copy["holders"]]

    def _copies(self, edition: Edition) -> list[dict[str, Any]]:
        if self.is_cut_off() or is_behind(self._node, allows_lag=True):
            return []
        key = IMAGE_PREFIX + edition.id
        items = self._node.call("sync.keys", prefix=key, limit=1, keyspace=self._keyspace)["items"]
        return [item for item in items if item["key"] == key]

    def put(self, key: bytes, value: bytes) -> None:
        self._node.put(key, value, keyspace=self._keyspace)

    def delete(self, is_obsolete: Callable[[int, int], bool]) -> None:
        """Delete each stored full copy and log record for which `is_obsolete(fencing token, log position)` holds."""
        kept = [edition for edition in self.editions() if not is_obsolete(edition.fence, edition.records)]
        images = {edition.fence for edition in kept}
        logs = {fence for edition in kept for fence in edition.fences}

        def is_unneeded(key: bytes, value: bytes) -> bool:
            if (position := position_of(key, value)) is None:
                return key.startswith(RECORD_PREFIX)  # it would look like a gap when its id is used again
            return position[0] not in (logs if position[1] else images) and is_obsolete(*position)

        items = self._node.scan(keyspace=self._keyspace, damaged=[])
        keys = (item.key for item in items if is_unneeded(item.key, item.value or b""))
        while batch := list(islice(keys, PAGES_COMMIT_KEYS_MAX)):
            for result in self._node.call_many(
                [("kv.delete", {"key": key, "keyspace": self._keyspace}) for key in batch]
            ):
                if isinstance(result, PeernodeError):
                    raise result

    def _get_intact(self, keys: list[bytes]) -> list[Item | None]:
        """Read the log records under `keys`, with None for each that is missing or fails its checksum.

        A damaged row makes a read by key fail, so the records are then read with a scan, which can skip such rows.
        """
        try:
            return list(self._node.get_many(keys, keyspace=self._keyspace))
        except PeernodeError as error:
            if error.code != "internal":
                raise
        found = self._node.scan(RECORD_PREFIX, keyspace=self._keyspace, damaged=[])
        items = {item.key: item for item in found if item.key in keys}
        return [items.get(key) for key in keys]

    def _is_unchanged(self, edition: Edition) -> bool:
        """Return whether the last record that was read still exists. The node may have started from an old copy."""
        last = self.values(edition, max(0, edition.records - 1), edition.records)
        return next(map(zlib.crc32, last), None) == edition.last_crc

"""Writes the undo log (history) of a database copy. A failure to write it never stops the copy's updates.

A replaced page is normally saved as its difference from its successor. If a power cut took that record with it, every
earlier state would lack the page. As in a rollback journal, the log is therefore synced before a page is replaced.
A page that changes in quick succession is instead saved whole once in an *edition*, which here is a period of
`EDITION_S`. Its further changes need no sync, so a power cut can cost the states of the last edition, and no others.

The whole file is saved, if it fits, when it is removed, when the node becomes the writer, and for a small file
whenever many pages have been replaced. Earlier states then no longer depend on the current file. A large file is
saved slowly while the application runs. Until that has finished, earlier states may show as lost.
"""

import math
import os
import shutil
import sqlite3
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, islice, pairwise, takewhile
from tempfile import TemporaryFile

from .....client import PeernodeError
from .....system.disk_usage import disk_usage
from .....text.progress import size_text
from ....cluster_clock import ClusterClock
from ....history_space import NO_SPACE, SpaceNeeded
from ...shared.database import SqliteFile
from ...shared.page_checksums import FileHead, PageReader, page_checksum
from ...shared.page_collections import PageMap, PageSet
from ...shared.page_patch import PageChunk
from ...shared.page_store import PageStore, is_full
from ...shared.transfer import with_progress
from .pinning import StatePinner, pinned_bytes
from .reader import is_gap
from .records import Mark, ReplacedPages, difference
from .segments import SOUND, SegmentLog, expire_others, history_path, list_pinned, read_segment

EDITION_S = 5.0
QUICK_SUCCESSION_S = 0.5
PRUNE_INTERVAL_S = 10.0
EXPIRE_OTHERS_INTERVAL_S = 600.0
RECORD_BYTES = 256 << 10
"""The uncompressed size of the pages in one record of the undo log."""
IMAGE_STEP_RECORDS = 32
"""How many records of a full copy of the database one `HistoryRecorder.step` adds to the undo log.

This applies after the node has become the writer, which publishes nothing during a step.
"""
IMAGE_FILE_BYTES_MAX = 32 << 20
"""The largest database that is copied whole into the undo log in one go, while an update or a failover waits."""
WHOLE_INTERVAL_PAGES = 256
"""After this many replaced pages, a small change is logged as whole pages instead of differences.

That limits how many states one damaged difference can cost.
"""
CHANGES_PER_IMAGE = 16
"""A small file is saved whole once the replaced pages add up to this multiple of its size.

Damage to later records or to the file then does not affect the earlier states.
"""


class HistoryRecorder:
    """Writes the undo log from which the states of `file` can be recovered for `age_s`. `clock` dates their arrival.

    `problem` describes a failure other than a lack of space, and `loss` the recent loss of the oldest state.
    """

    expires_others = True
    """Whether `step` also expires the histories of other databases. One recorder of a process is enough for that."""

    def __init__(
        self, file: SqliteFile, age_s: float, log: Callable[[str], None], clock: ClusterClock
    ) -> None:
        self._file = file
        self._age_s = age_s
        self._log = log
        self._clock = clock
        self._pinner = StatePinner(file, age_s, self._now_ms)
        self._directory = history_path(file.path)
        self._opened: SegmentLog | None = None
        self._mark: Mark | None = None
        self.problem = self.loss = self._last_logged = ""
        self._edition_end_s = self._next_prune_s = self._next_expiry_s = self._replaced_s = -math.inf
        self._edition_pages = 0
        """The file's page count when the current period of `EDITION_S` began.

        The states from before that period need no page with a higher number.
        """
        self._synced = PageSet()
        """The pages that were saved whole and synced in the current period of `EDITION_S`."""
        self._last_replaced = PageSet()
        """The pages that the last update replaced, if they fit into one record. They were logged at `_replaced_s`."""
        self.pages_since_image = 0
        """How many pages were replaced since the last full copy of the file.

        The caller keeps this across restarts.
        """
        self._pending: Iterator[None] = iter(())
        """A generator that saves the rest of the full copy that `prepare_for_writes` has begun, a record per item."""

    def close(self) -> None:
        """Finish any pending full copy of the file, and close the log."""
        self._continue_image()
        if self._opened is not None:
            with suppress(OSError):
                self._opened.close()

    def mark(self, head: FileHead) -> None:
        """Record in the undo log that the file now has the published version `head`."""
        if not (self._age_s and head.is_whole):
            return
        last = self._current_mark()
        arrival = (
            (last.arrived_ms, last.has_arrival)
            if last and last.at_ms == head.at_ms
            else (self._now_ms(), True)
        )
        mark = Mark(
            head.at_ms,
            head.fence,
            head.end,
            head.total,
            head.pages,
            head.page_bytes,
            head.previous_ms,
            *arrival,
        )
        if mark != self._mark:
            self._continue_image()
            with self._tolerating_failure():
                segments, self._mark = self._segments(), mark
                segments.append(mark)

    def rule_out_gap(self, head: FileHead, page_store: PageStore) -> None:
        """Keep the history from showing missed states if the version `head` is just one commit after the file's.

        The positions alone suggest a gap after a failover, and when a commit fills several chunks of the log. The
        last logged state is therefore moved to the position just before `head`.
        """
        mark = self._current_mark()
        if mark is None or page_store.has_sender or head.end <= mark.end or not is_gap(mark, head):
            return
        chunks = pairwise(page_store.read_log(mark.end, head.end))
        if sum(1 for _ in takewhile(lambda pair: is_same_commit(*pair), chunks)) == head.end - 1 - mark.end:
            self._mark = mark._replace(fence=head.fence, end=head.end - 1)

    def save_replaced(self, changed: PageMap, read: PageReader, count: int) -> None:
        """Save the pages that the file is about to lose.

        The update replaces the pages in `changed` by those that `read` returns, and resizes the file to `count`
        pages.
        """
        old_count = len(self._file.checksums)
        numbers = PageSet(number for number in changed if number <= old_count)
        numbers.update(range(count + 1, old_count + 1))
        self.pages_since_image += len(numbers)
        if self.pages_since_image >= CHANGES_PER_IMAGE * old_count and self._is_small:
            self.save_image()
            return
        is_small = len(numbers) * self._file.page_bytes <= RECORD_BYTES
        whole = self._pages_to_save_whole(numbers) if is_small else PageSet()
        # The header on page 1 differs between replicas, so that page cannot be the base of a difference.
        whole.update(number for number in numbers if not 1 < number <= count)
        paired = PageSet(number for number in numbers if number not in whole)
        self._save(numbers, chain(self._records(whole), self._differences(paired, changed, read)), whole)
        self._last_replaced, self._replaced_s = numbers if is_small else PageSet(), time.monotonic()

    def _pages_to_save_whole(self, numbers: PageSet) -> PageSet:
        """Choose the pages of a small change that are logged whole, instead of as differences."""
        if self.pages_since_image % WHOLE_INTERVAL_PAGES < len(numbers):
            return PageSet(numbers)
        now_s = time.monotonic()
        repeated = (
            number
            for number in numbers
            if number in self._last_replaced and now_s < self._replaced_s + QUICK_SUCCESSION_S
        )
        return PageSet(
            number for number in repeated if now_s >= self._edition_end_s or number not in self._synced
        )

    def save_image(self) -> None:
        """Save every page, so that the states up to now no longer depend on the file."""
        self.pages_since_image, self._edition_end_s = 0, -math.inf
        numbers = PageSet(range(1, len(self._file.checksums) + 1))
        self._save(numbers, self._records(numbers), numbers)

    def detach(self) -> None:
        """Save all pages of the database in the undo log, before the file is removed or gets unlogged changes."""
        self._continue_image()
        if self._current_mark() is not None:
            self.save_image()

    def prepare_for_writes(self) -> None:
        """Save all pages of the database in the undo log before this node becomes the writer, which logs no changes.

        A large file is saved by the next calls of `step`.
        """
        self._continue_image()
        if self._is_small or not self._age_s or self._current_mark() is None:
            self.detach()
        else:
            self._pending = self._saving_copied_image()
            next(self._pending, None)

    def pin_sound(self, total: int | None) -> int | None:
        """Keep the state with the checksum `total` until `release_sound`. Return when it arrived, or None if lost."""
        with suppress(OSError):  # `problem` reports a history that cannot be used
            return self._pinner.pin_sound(self._segments(), total) if self._age_s else None
        return None

    def release_sound(self) -> None:
        for pinned in list_pinned(self._directory, (SOUND,)):
            shutil.rmtree(pinned, ignore_errors=True)

    def step(self) -> None:
        """Continue any pending full copy of the file, and periodically prune this history and expire the others.

        Pruning is needed even without changes, because states age and other programs fill the disk.
        """
        self._continue_image(IMAGE_STEP_RECORDS)
        if time.monotonic() >= self._next_prune_s:
            self._next_prune_s = time.monotonic() + PRUNE_INTERVAL_S
            with suppress(OSError):  # the next write reports a history that cannot be used
                (segments := self._segments()).prune()
                if not segments.sizes and self._age_s:
                    self._repeat_mark(segments)
                self._pinner.prune(segments)
                self._report_loss(segments)
        if self.expires_others and time.monotonic() >= self._next_expiry_s:
            self._next_expiry_s = time.monotonic() + EXPIRE_OTHERS_INTERVAL_S
            with suppress(OSError):
                expire_others(self._directory)

    @contextmanager
    def giving_way(self) -> Iterator[None]:
        """Return a context manager that drops old states from the history if its block fails on the same, full disk.

        That makes room for a retry, and the error is still raised. Nothing is dropped if the error shows that
        deleting the whole history would not free enough space.
        """
        try:
            yield
        except (OSError, sqlite3.OperationalError) as error:
            code = getattr(error, "sqlite_errorcode", None)
            with suppress(OSError):
                has_no_space = code == sqlite3.SQLITE_FULL or getattr(error, "errno", None) in NO_SPACE
                is_shared = self._directory.stat().st_dev == self._file.path.parent.stat().st_dev
                if has_no_space and is_shared:
                    self._free(error.needed if isinstance(error, SpaceNeeded) else None)
            raise

    def _free(self, needed: int | None) -> None:
        """Drop old states until the disk has `needed` bytes free, or as few as possible if that is unknown."""
        segments = self._segments()
        missing = 1 if needed is None else needed - disk_usage(self._directory).free
        if 0 < missing <= sum(segments.sizes.values()) + pinned_bytes(self._directory):
            if segments.sizes:
                segments.evict(missing)
            else:
                self._pinner.drop_newest(segments)
            self._report_loss(segments)

    def _report_loss(self, segments: SegmentLog) -> None:
        if not self._pinner.has_recent_loss(segments):
            self.loss = ""
        elif not self.loss:
            self.loss = (
                f"the history of {self._file.path.name} has lost its oldest states, and cannot go back a day, "
                f"because {self._directory.parent} lacks space; check what has changed the file, and free some space"
            )
            self._log(self.loss)

    def _now_ms(self) -> int:
        try:
            return self._clock.now_ms()
        except PeernodeError:  # a state that was applied must be marked even without the daemon
            return ClusterClock(None).now_ms()

    @property
    def _is_small(self) -> bool:
        return len(self._file.checksums) * self._file.page_bytes <= IMAGE_FILE_BYTES_MAX

    def _segments(self) -> SegmentLog:
        if self._opened is None:
            self._opened = SegmentLog(self._directory, self._age_s, self._pinner)
            newest_first = (
                record
                for name in reversed(self._opened.sizes)
                for _, record in reversed(read_segment(self._directory, name))
            )
            self._mark = next((replaced for replaced in newest_first if isinstance(replaced, Mark)), None)
        return self._opened

    def _repeat_mark(self, segments: SegmentLog) -> None:
        """Log the file's current state again, in the newest file (segment) of the undo log.

        A state must be kept for the full age after it has ended, and the segment that first recorded it may expire
        earlier.
        """
        if mark := self._current_mark():
            segments.append(mark)

    def _current_mark(self) -> Mark | None:
        """Return the last logged state, even one from an earlier process, if the file still has that state."""
        with suppress(OSError):
            self._segments()
        return self._mark if self._mark and self._mark.total == self._file.checksums.total else None

    def _continue_image(self, records_max: int | None = None) -> None:
        for _ in islice(self._pending, records_max):
            pass

    def _saving_copied_image(self) -> Iterator[None]:
        """Save the file as it is now, from a temporary copy, which is much faster to make than the records."""
        file, numbers = self._file, range(1, len(self._file.checksums) + 1)
        checksums, size = file.checksums.of_range(numbers), file.page_bytes

        def records(copy: int) -> Iterator[ReplacedPages]:
            remaining = iter(numbers)
            while batch := list(islice(remaining, RECORD_BYTES // size)):
                found = ((number, os.pread(copy, size, (number - 1) * size)) for number in batch)
                pages = {
                    number: page
                    for number, page in found
                    if page_checksum(number, page) == checksums[number - 1]
                }
                if pages:
                    yield packed(pages, [checksums[number - 1] for number in pages])

        with self._tolerating_failure(), TemporaryFile(dir=self._directory) as copy:
            file.copy_to(copy.fileno())
            in_wal = PageSet(number for number in file.wal_pages() if number in numbers)
            for _ in self._saving(in_wal, self._records(in_wal), in_wal):
                pass
            self.pages_since_image, self._edition_end_s = 0, -math.inf
            yield from self._saving(everything := PageSet(numbers), records(copy.fileno()), everything)

    def _save(self, numbers: PageSet, records: Iterable[ReplacedPages], whole: PageSet) -> None:
        self._continue_image()
        for _ in self._saving(numbers, records, whole):
            pass

    def _saving(self, numbers: PageSet, records: Iterable[ReplacedPages], whole: PageSet) -> Iterator[None]:
        """Append `records`, which hold the pages `numbers`, to the undo log, and yield after each.

        `whole` lists those of the pages that the records hold in full, and not as differences.
        """
        if not self._age_s:
            return
        with self._tolerating_failure():
            segments, count = self._segments(), len(numbers)
            self._repeat_mark(segments)
            if (size := count * self._file.page_bytes) > RECORD_BYTES:
                segments.prune(leaving=2 * size)  # for the WAL and the file
            if not segments.sizes:
                self._repeat_mark(segments)
            saved_pages = saved_bytes = 0
            for record in records:
                saved_pages += len(record.numbers)
                saved_bytes += len(record.content)
                if saved_bytes * count // saved_pages > segments.bytes_max:
                    self._log(
                        f"a change of {size_text(size)} does not fit into the history of {self._file.path.name}, "
                        "so earlier states may no longer be recoverable"
                    )
                    self._pinner.before_eviction(segments, [])
                    return
                segments.append(record)
                yield
            self._sync(segments, numbers, whole)
            self.problem = self._last_logged = ""

    def _records(self, numbers: PageSet) -> Iterator[ReplacedPages]:
        return (packed(*batch) for batch in self._batches(numbers))

    def _differences(self, numbers: PageSet, changed: PageMap, read: PageReader) -> Iterator[ReplacedPages]:
        """Yield the records for the pages `numbers`, as differences from the new pages where that saves space.

        A record uses differences if at least half of its first page is unchanged.
        """
        for pages, checksums in self._batches(numbers):
            number, page = next(iter(pages.items()))
            if 2 * difference(page, read(number)).count(0) < len(page):
                yield packed(pages, checksums)
            else:
                differences = {number: difference(old, read(number)) for number, old in pages.items()}
                yield packed(differences, checksums)._replace(
                    bases=[changed.get(number) or 0 for number in pages]
                )

    def _batches(self, numbers: PageSet) -> Iterator[tuple[dict[int, bytes], list[int]]]:
        """Yield the pages `numbers` with their checksums, in batches that each fit into one record of the undo log.

        Pages that the file no longer has are skipped.
        """
        file = self._file
        remaining = with_progress(numbers, len(numbers), file.page_bytes, "reading", file.on_progress)
        while batch := list(islice(remaining, RECORD_BYTES // file.page_bytes)):
            if pages := {number: page for number in batch if (page := file.read_page(number))}:
                yield pages, [file.checksums.get(number) or 0 for number in pages]

    def _sync(self, segments: SegmentLog, numbers: PageSet, whole: PageSet) -> None:
        if is_new_edition := time.monotonic() >= self._edition_end_s:
            self._edition_end_s, self._edition_pages = time.monotonic() + EDITION_S, len(self._file.checksums)
            self._synced.clear()
        if is_new_edition or any(
            number <= self._edition_pages and number not in self._synced for number in numbers
        ):
            segments.sync()
            self._synced.update(whole)

    @contextmanager
    def _tolerating_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            text = f"the history of {self._file.path.name} cannot be kept in {self._directory}"
            text += f" ({error.strerror or error})"
            if error.errno not in NO_SPACE:
                self.problem = text = f"{text}; remove the cause, or pass --keep-history 0"
            elif self._opened is not None:  # the earlier states need the pages that were not saved
                with suppress(OSError):
                    self._pinner.before_eviction(self._opened, [])
            if text != self._last_logged:
                self._last_logged = text
                self._log(text)


def is_same_commit(chunk: PageChunk, following: PageChunk) -> bool:
    """Return whether two chunks of the page log belong together. A commit fills its chunks in page order."""
    return is_full(chunk) and max(chunk) < min(following, default=0)


def packed(pages: dict[int, bytes], checksums: list[int]) -> ReplacedPages:
    return ReplacedPages(list(pages), checksums, zlib.compress(b"".join(pages.values()), 1))

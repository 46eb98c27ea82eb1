"""Writes the history of a copy. No failure in here stops the copy.

If a power cut took a replaced page with it, every earlier state would lack that page. As in a rollback journal, the
log is therefore synced before a page is replaced for the first time in an epoch. A page that changes again needs no
sync, so a power cut can cost the states of the last epoch, and no others.
"""

from __future__ import annotations

import math
import sqlite3
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice

from ....text.progress import size_text
from ...history_space import NO_SPACE
from ..database import SqliteFile
from ..page_checksums import FileHead
from ..page_collections import PageMap, PageSet
from ..transfer import with_progress
from .records import Mark, ReplacedPages
from .segments import SegmentLog, expire_others, history_path, read_segment

EPOCH_S = 5.0
PRUNE_INTERVAL_S = 10.0
EXPIRE_OTHERS_INTERVAL_S = 600.0
RECORD_BYTES = 256 << 10
"""The size of the pages in one record, before compression."""
IMAGE_FILE_BYTES_MAX = 32 << 20
"""The largest file that is saved whole although only a part of it changes. That delays the copy or a failover."""
CHANGES_PER_IMAGE = 16
"""A file is saved whole after this multiple of its size was replaced, so that later damage spares earlier states."""


class HistoryRecorder:
    """Keeps the states of `file` for `age_s`. `problem` describes a failure other than a lack of space."""

    def __init__(self, file: SqliteFile, age_s: float, log: Callable[[str], None]) -> None:
        self._file, self._age_s, self._log = file, age_s, log
        self._directory = history_path(file.path)
        self._opened: SegmentLog | None = None
        self._mark: Mark | None = None
        self.problem = self._last_logged = ""
        self._epoch_end_s = self._next_prune_s = self._next_expiry_s = -math.inf
        self._epoch_pages = 0
        """The size of the file when the epoch began. Earlier states need no page that was added since."""
        self._synced = PageSet()
        self._pages_since_image = 0

    def close(self) -> None:
        if self._opened is not None:
            with suppress(OSError):
                self._opened.close()

    def mark(self, head: FileHead) -> None:
        """Record that the file has the published state `head`."""
        mark = Mark(head.at_ms, head.fence, head.end, head.total, head.pages, head.page_bytes)
        if self._age_s and head.is_whole and mark != self._mark:
            with self._tolerating_failure():
                segments, self._mark = self._segments(), mark
                segments.append(mark)

    def save_replaced(self, changed: PageMap, count: int) -> None:
        """Save what the file loses when it gets the pages in `changed`, and a size of `count` pages."""
        old_count = len(self._file.checksums)
        numbers = PageSet(it for it in changed if it <= old_count)
        numbers.update(range(count + 1, old_count + 1))
        self._pages_since_image += len(numbers)
        if self._pages_since_image >= CHANGES_PER_IMAGE * old_count and self._is_small:
            self.save_image()
        else:
            self._save(numbers)

    def save_image(self) -> None:
        """Save every page, so that the states up to now no longer depend on the file."""
        self._pages_since_image, self._epoch_end_s = 0, -math.inf
        self._save(PageSet(range(1, len(self._file.checksums) + 1)))

    def detach(self) -> None:
        """Prepare for changes that this history will not see: the file becomes the writer's, or was taken away."""
        if self._current_mark() is None:
            return
        if self._is_small:
            self.save_image()
        elif self._age_s:
            self._log(
                f"the history of {self._file.path.name} ends here; other copies keep the earlier states"
            )

    def step(self) -> None:
        """Enforce the limits at intervals, because states age, and other programs fill the disk."""
        if time.monotonic() >= self._next_prune_s:
            self._next_prune_s = time.monotonic() + PRUNE_INTERVAL_S
            with suppress(OSError):  # the next write reports a history that cannot be used
                (segments := self._segments()).prune()
                if not segments.sizes and self._age_s:
                    self._repeat_mark(segments)
        if time.monotonic() >= self._next_expiry_s:
            self._next_expiry_s = time.monotonic() + EXPIRE_OTHERS_INTERVAL_S
            with suppress(OSError):
                expire_others(self._directory)

    @contextmanager
    def giving_way(self) -> Iterator[None]:
        """If the block fails because the history's disk is full, free some of it for the next attempt."""
        try:
            yield
        except (OSError, sqlite3.OperationalError) as error:
            code = getattr(error, "sqlite_errorcode", None)
            with suppress(OSError):
                is_full = code == sqlite3.SQLITE_FULL or getattr(error, "errno", None) in NO_SPACE
                is_shared = self._directory.stat().st_dev == self._file.path.parent.stat().st_dev
                if is_full and is_shared and self._segments().sizes:
                    self._segments().drop_oldest()
            raise

    @property
    def _is_small(self) -> bool:
        return len(self._file.checksums) * self._file.page_bytes <= IMAGE_FILE_BYTES_MAX

    def _segments(self) -> SegmentLog:
        if self._opened is None:
            self._opened = SegmentLog(self._directory, self._age_s)
            newest_first = (
                record
                for name in reversed(self._opened.sizes)
                for _, record in reversed(read_segment(self._directory, name))
            )
            self._mark = next((it for it in newest_first if isinstance(it, Mark)), None)
        return self._opened

    def _repeat_mark(self, segments: SegmentLog) -> None:
        """Mark the current state again, because a state ages from its end, and its first mark may expire earlier."""
        if mark := self._current_mark():
            segments.append(mark)

    def _current_mark(self) -> Mark | None:
        """Return the last mark, which an earlier process may have written, if the file still has that state."""
        with suppress(OSError):
            self._segments()
        return self._mark if self._mark and self._mark.total == self._file.checksums.total else None

    def _save(self, numbers: PageSet) -> None:
        if not self._age_s:
            return
        with self._tolerating_failure():
            segments, count = self._segments(), len(numbers)
            if (size := count * self._file.page_bytes) > RECORD_BYTES:
                segments.prune(leaving=2 * size)  # for the WAL and the file
            self._repeat_mark(segments)
            saved_pages = saved_bytes = 0
            for record in self._records(numbers):
                saved_pages += len(record.numbers)
                saved_bytes += len(record.content)
                if saved_bytes * count // saved_pages > segments.bytes_max:
                    self._log(
                        f"a change of {size_text(size)} does not fit into the history of {self._file.path.name}, "
                        "so earlier states may no longer be recoverable"
                    )
                    return
                segments.append(record)
            self._sync(segments, numbers)
            self.problem = self._last_logged = ""

    def _records(self, numbers: PageSet) -> Iterator[ReplacedPages]:
        """Yield the pages, without those that have lost their content."""
        file = self._file
        remaining = with_progress(numbers, len(numbers), file.page_bytes, "reading", file.on_progress)
        while batch := list(islice(remaining, RECORD_BYTES // file.page_bytes)):
            if pages := {it: page for it in batch if (page := file.read_page(it))}:
                checksums = [file.checksums.get(it) or 0 for it in pages]
                yield ReplacedPages(list(pages), checksums, zlib.compress(b"".join(pages.values()), 1))

    def _sync(self, segments: SegmentLog, numbers: PageSet) -> None:
        if is_new_epoch := time.monotonic() >= self._epoch_end_s:
            self._epoch_end_s, self._epoch_pages = time.monotonic() + EPOCH_S, len(self._file.checksums)
            self._synced.clear()
        if is_new_epoch or any(it <= self._epoch_pages and it not in self._synced for it in numbers):
            segments.sync()
            self._synced.update(numbers)

    @contextmanager
    def _tolerating_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            text = f"the history of {self._file.path.name} cannot be kept in {self._directory}"
            text += f" ({error.strerror or error})"
            if error.errno not in NO_SPACE:
                self.problem = text = f"{text}; remove the cause, or pass --keep-history 0"
            if text != self._last_logged:
                self._last_logged = text
                self._log(text)

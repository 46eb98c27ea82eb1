"""Saves a full copy of a database's state from a day ago, when its undo log is about to lose that state.

A state in the undo log needs every later record, so a few large changes can displace all states. Before that happens,
one state is *pinned*: all of its pages are saved, as a log of their own. Pinned states do not count toward the size
limit of the history, and give way only to a full disk. There are at most two: one that is a day old, and a younger
one that will succeed it. A damaged copy also has its last sound state pinned.
"""

import errno
import math
import os
import shutil
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from .....system.atomic_files import sync_directory
from .....system.descriptors import sync_file
from .....system.disk_usage import disk_usage
from ....history_space import PINNED_S, available_bytes
from ...shared.database import SqliteFile
from ...shared.page_checksums import page_checksum
from ...shared.transfer import with_progress
from .reader import HistoryReader, State, pinned_mark
from .records import Record, ReplacedPages, encode
from .segments import PINNED, SEGMENT_BYTES, SOUND, SegmentLog, list_pinned, list_segments, start_s

RETRY_S = 600.0
"""The delay before retrying a failed attempt to save a full copy of an old database state.

Each attempt may read the whole file.
"""
LOSS_REPORTED_S = 86400
TEMPORARY_NAME = "pinning"


class StatePinner:
    """Saves (pins) full copies of old states of `file`, so that they outlast its undo log.

    The history is kept for `age_s`. `now_ms` reads the clock that dates the arrival of states.

    If the day-old state is lost for lack of space, an empty file `TIME-.loss` records that. Such a file needs no
    space and outlasts a restart.
    """

    def __init__(self, file: SqliteFile, age_s: float, now_ms: Callable[[], int]) -> None:
        self._file = file
        self._is_enabled = age_s >= PINNED_S
        self._now_ms = now_ms
        self._retry_s = self._lost_s = -math.inf

    def before_eviction(self, log: SegmentLog, surviving: list[str]) -> None:
        """Save a full copy of a state if dropping all log segments but `surviving` would leave no day-old state."""
        if not self._is_enabled or log.reaches_back(surviving):
            return
        pinned, old_ms = list_pinned(log.directory), self._now_ms() - PINNED_S * 1000
        if pinned and (newest := pinned_mark(pinned[-1])) and newest.arrived_ms > old_ms:
            return
        if log.now_s() >= self._retry_s:
            try:
                self._pin_if_needed(log, surviving, pinned, old_ms)
            except OSError:
                self._retry_s = log.now_s() + RETRY_S
        if log.now_s() < self._retry_s and not pinned:
            self._record_loss(log)

    def pin_sound(self, log: SegmentLog, total: int | None) -> int | None:
        """Keep the state with the checksum `total` if there is room. Return when it arrived, or None if lost."""
        for mark in map(pinned_mark, list_pinned(log.directory, (SOUND,))):
            if mark and mark.total == total:
                return mark.arrived_ms
        reader = HistoryReader(log.directory, self._file.checksums, self._file.read_page, ("", 0))
        if (state := reader.with_checksum(total)) is None:
            return None
        with suppress(OSError):  # the next check tries again
            target = (state.pinned or pinned_path(log, state)).with_suffix(SOUND)
            self._write(log, self._records(reader, state, log.directory), target)
        return state.mark.arrived_ms

    def prune(self, log: SegmentLog) -> None:
        """Delete full copies of old states, newest first, until the rest would fit on the disk without the undo log.

        A partly written copy is deleted too.
        """
        shutil.rmtree(log.directory / TEMPORARY_NAME, ignore_errors=True)
        while (size := pinned_bytes(log.directory)) and size > self._bytes_max(log):
            self.drop_newest(log)

    def drop_newest(self, log: SegmentLog) -> None:
        if pinned := list_pinned(log.directory) or list_pinned(log.directory, (SOUND,)):
            shutil.rmtree(pinned.pop())
            if not pinned:
                self._record_loss(log)

    def has_recent_loss(self, log: SegmentLog) -> bool:
        """Return whether the history has lost its day-old state for lack of space, within `LOSS_REPORTED_S`."""
        recorded = (start_s(loss.name) for loss in log.directory.glob("*.loss"))
        return self._is_enabled and max([self._lost_s, *recorded]) > log.now_s() - LOSS_REPORTED_S

    def _pin_if_needed(self, log: SegmentLog, surviving: list[str], pinned: list[Path], old_ms: int) -> None:
        """Save a full copy of the newest state that had arrived by `old_ms`, unless it stays in the log.

        If no state is that old, the oldest one is chosen, because it will be the first to reach that age. But if an
        old enough full copy exists already (`pinned`), the newest state is chosen, so that the next full copy is
        needed only in a day.
        """
        reader = HistoryReader(log.directory, self._file.checksums, self._file.read_page, ("", 0))
        chosen = None
        for state in reader.logged_states():
            if state.is_recoverable and state.mark.arrived_ms <= old_ms:
                chosen = state
                break
            if state.is_recoverable and not (pinned and chosen):
                chosen = state
        if chosen is None:
            return
        is_old = chosen.mark.arrived_ms <= old_ms
        if chosen.position[0] in surviving and (is_old or not pinned):
            return
        if (target := pinned_path(log, chosen)) not in pinned:
            self._write(log, self._records(reader, chosen, log.directory), target)
            for superseded in pinned if is_old else pinned[:-1]:
                shutil.rmtree(superseded)

    def _records(self, reader: HistoryReader, state: State, directory: Path) -> Iterator[Record]:
        """Yield the records for a full copy of `state`: its description, then all pages.

        Raises OSError if the pages do not match the state's checksum.
        """
        mark, total = state.mark, 0
        yield mark
        progress = with_progress(
            range(mark.pages), mark.pages, mark.page_bytes, "reading", self._file.on_progress
        )
        pages = (page for _, page in zip(progress, reader.pages(state, directory), strict=False))
        while batch := dict(sorted(islice(pages, SEGMENT_BYTES // mark.page_bytes))):
            checksums = [page_checksum(*numbered_page) for numbered_page in batch.items()]
            for checksum in checksums:
                total ^= checksum
            yield ReplacedPages(list(batch), checksums, zlib.compress(b"".join(batch.values()), 1))
        if total != mark.total:
            raise OSError("the file has changed")

    def _write(self, log: SegmentLog, records: Iterator[Record], target: Path) -> None:
        """Write a full copy of a state to `target`, one file per record, within half of the free space.

        Raises OSError.
        """
        temporary = log.directory / TEMPORARY_NAME
        shutil.rmtree(temporary, ignore_errors=True)
        room = min(self._bytes_max(log) - pinned_bytes(log.directory), disk_usage(log.directory).free // 2)
        try:
            temporary.mkdir(0o700)
            for number, record in enumerate(records):
                encoded = encode(record, name := f"{number:020d}-0.undo")
                if (room := room - len(encoded)) < 0:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                with (temporary / name).open("xb") as file:
                    file.write(encoded)
                    file.flush()
                    sync_file(file.fileno())
            sync_directory(temporary)
            temporary.rename(target)
            sync_directory(log.directory)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)

    def _bytes_max(self, log: SegmentLog) -> int:
        used = pinned_bytes(log.directory) + sum(log.sizes.values())
        return available_bytes(disk_usage(log.directory), used, 0)

    def _record_loss(self, log: SegmentLog) -> None:
        self._lost_s = log.now_s()
        with suppress(OSError):
            for earlier in list(log.directory.glob("*.loss")):
                earlier.unlink()
            (log.directory / f"{int(self._lost_s * 1e6):020d}-.loss").touch()


def pinned_path(log: SegmentLog, state: State) -> Path:
    segment, offset = state.position
    return log.directory / f"{Path(segment).stem}-{offset:012d}{PINNED}"


def pinned_bytes(directory: Path) -> int:
    return sum(sum(list_segments(path).values()) for path in list_pinned(directory, (PINNED, SOUND)))

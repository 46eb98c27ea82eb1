"""Stores the records of a history in a directory of append-only segment files, within an age and a size.

A segment is named `START-AGE.undo`. START is its creation in microseconds of the history's `AgeClock`, and AGE is
`--keep-history` in milliseconds, by which other bridges expire a history whose own bridge is gone.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from pathlib import Path

from ....limits import FILE_HISTORY_BYTES_MAX
from ....system.atomic_files import sync_directory
from ....system.disk_usage import disk_usage
from ...age_clock import DOWNTIME_SHARE, AgeClock, Reading
from ...database_lock import home_directory, name_in_home
from ...history_space import available_bytes
from ..wal import write_all
from .records import Record, decode, encode

SEGMENT_NAME = re.compile(r"(\d{20})-(\d+)\.undo")
SEGMENT_BYTES = 4 << 20
"""The size at which a segment is closed. A reader holds one segment in memory."""
SEGMENTS_MIN = 16
"""A segment covers at most 1/`SEGMENTS_MIN` of the history's age and size, because it is dropped as a whole."""


def history_path(database: Path) -> Path:
    """Return where the history of the resolved path `database` is kept."""
    return home_directory() / f"{name_in_home(database)}.history"


def list_segments(directory: Path) -> dict[str, int]:
    """Return the size of each segment by its name, oldest first. Raises OSError."""
    sizes = {}
    with suppress(FileNotFoundError):
        for name in sorted(filter(SEGMENT_NAME.fullmatch, os.listdir(directory))):  # noqa: PTH208
            with suppress(FileNotFoundError):
                sizes[name] = (directory / name).stat().st_size
    return sizes


def read_segment(directory: Path, name: str) -> list[tuple[int, Record]]:
    """Return the intact records with their offsets. A segment that has expired or is unreadable has none."""
    try:
        return list(decode((directory / name).read_bytes(), name))
    except OSError:
        return []


def expire_others(own: Path) -> None:
    """Expire old states in every history but `own`, each by its own age limit, since its bridge may be gone."""
    for directory in own.parent.glob("*.history"):
        with suppress(OSError):
            if directory != own and (names := list(list_segments(directory))):
                SegmentLog(directory, int(Path(names[-1]).stem.partition("-")[2]) / 1000).prune()


class SegmentLog:
    """Appends to the history in `directory`, and drops what is older than `age_s`. Methods raise OSError."""

    def __init__(self, directory: Path, age_s: float) -> None:
        self.directory, self._age_s = directory, age_s
        self.sizes = list_segments(directory)
        self.bytes_max = FILE_HISTORY_BYTES_MAX
        """The size that the history may have, as of the last `prune`."""
        newest_s = max(map(start_s, self.sizes), default=0.0)
        last = Reading(newest_s, time.time())
        self._clock = AgeClock(directory.with_suffix(".clock"), last, age_s * DOWNTIME_SHARE)
        self._clock.advance_to(newest_s)
        self._file, self._name = -1, ""

    def append(self, record: Record) -> None:
        """Write a record without syncing it. The next one overwrites what a failure leaves behind."""
        if not self._name or self._is_complete():
            self._start_segment()
        encoded = encode(record, self._name)
        write_all(self._file, encoded, self.sizes[self._name])
        self.sizes[self._name] += len(encoded)

    def sync(self) -> None:
        """Make the newest segment durable, also if an earlier process wrote it."""
        if self._name:
            os.fsync(self._file)
        elif self.sizes:
            with suppress(OSError), (self.directory / max(self.sizes)).open("rb") as file:
                os.fsync(file)

    def close(self) -> None:
        if self._name:
            self._name = ""
            os.close(self._file)

    def prune(self, leaving: int = 0) -> None:
        """Enforce the limits, and leave `leaving` further bytes free on the disk."""
        self.sizes = list_segments(self.directory)
        if self._name not in self.sizes:
            self.close()
        if not self.directory.exists():
            return
        used = sum(self.sizes.values())
        self.bytes_max = min(
            available_bytes(disk_usage(self.directory), used, leaving), FILE_HISTORY_BYTES_MAX
        )
        oldest_s = self._clock.now_s() - self._age_s * (1 + 1 / SEGMENTS_MIN)
        while self.sizes and (used > self.bytes_max or start_s(next(iter(self.sizes))) <= oldest_s):
            used -= self.drop_oldest()
        self._clock.save()

    def drop_oldest(self) -> int:
        """Delete the oldest segment, and return its size."""
        if (name := next(iter(self.sizes))) == self._name:
            self.close()
        (self.directory / name).unlink(missing_ok=True)
        return self.sizes.pop(name)

    def _is_complete(self) -> bool:
        is_old = self._clock.now_s() > start_s(self._name) + self._age_s / SEGMENTS_MIN
        return is_old or self.sizes[self._name] >= min(SEGMENT_BYTES, self.bytes_max // SEGMENTS_MIN)

    def _start_segment(self) -> None:
        try:
            self.sync()
        finally:
            self.close()
        self.directory.parent.mkdir(0o700, parents=True, exist_ok=True)
        self.directory.mkdir(0o700, exist_ok=True)
        self.prune()
        self._clock.advance_to(max(map(start_s, self.sizes), default=0.0) + 0.001)
        name = f"{int(self._clock.now_s() * 1e6):020d}-{round(self._age_s * 1000)}.undo"
        self._file = os.open(self.directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._name, self.sizes[name] = name, 0
        sync_directory(self.directory)


def start_s(segment: str) -> float:
    return int(segment.partition("-")[0]) / 1e6

"""Stores a database copy's undo log (its history) in append-only segment files, within an age and a size.

A segment is named `START-AGE.undo`. START is its creation in microseconds of the history's `AgeClock`, and AGE is
`--keep-history` in milliseconds, by which other `sql keep` processes expire a history whose own process is gone. A
subdirectory `START-AGE-OFFSET.pinned` has all pages of the state that was logged at that position, and expires when
that segment would, but not before a later state can be a day old. With the suffix `.sound`, it has the last
sound state of a damaged copy, and does not expire.
"""

import os
import re
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from .....limits import FILE_HISTORY_BYTES_MAX
from .....system.atomic_files import sync_directory
from .....system.daemon_registry import make_directories
from .....system.descriptors import sync_file
from .....system.disk_usage import disk_usage
from ....age_clock import DOWNTIME_SHARE, AgeClock, Reading
from ....database_lock import home_directory, name_in_home
from ....history_space import PINNED_S, available_bytes
from ...shared.wal import write_all
from .records import Mark, Record, decode, encode

SEGMENT_NAME = re.compile(r"(\d{20})-(\d+)\.undo")
PINNED, SOUND = ".pinned", ".sound"
SEGMENT_BYTES = 4 << 20
"""The size at which a file of the undo log is closed, and the next begun. A reader holds one in memory."""
SEGMENTS_MIN = 16
"""A segment covers at most 1/`SEGMENTS_MIN` of the history's age and size, because it is dropped as a whole."""
TAIL_BYTES = 4096
"""How many bytes at the end of a log segment are searched for the last recorded state, which normally ends it."""


def history_path(database: Path) -> Path:
    """Return where the history of the resolved path `database` is kept."""
    return home_directory() / f"{name_in_home(database)}.history"


def list_segments(directory: Path) -> dict[str, int]:
    """Return the size of each file of an undo log by its name, oldest first. Raises OSError."""
    sizes = {}
    with suppress(FileNotFoundError):
        for name in sorted(filter(SEGMENT_NAME.fullmatch, os.listdir(directory))):  # noqa: PTH208
            with suppress(FileNotFoundError):
                sizes[name] = (directory / name).stat().st_size
    return sizes


def list_pinned(directory: Path, suffixes: tuple[str, ...] = (PINNED,)) -> list[Path]:
    """Return the directories that hold full copies of old states (pinned states), oldest first."""
    return sorted(path for suffix in suffixes for path in directory.glob(f"*{suffix}"))


def read_segment(directory: Path, name: str) -> list[tuple[int, Record]]:
    """Return the intact records of one file of an undo log, with their offsets. An unreadable file has none."""
    try:
        return list(decode((directory / name).read_bytes(), name))
    except OSError:
        return []


def last_mark(directory: Path) -> Mark | None:
    """Return the last database state that an undo log has recorded, or None.

    Only the end of each of its files is read.
    """
    with suppress(OSError):
        for name, size in reversed(list_segments(directory).items()):
            with (directory / name).open("rb") as file:
                file.seek(max(0, size - TAIL_BYTES))
                if marks := [
                    replaced
                    for _, replaced in decode(file.read(TAIL_BYTES), name)
                    if isinstance(replaced, Mark)
                ]:
                    return marks[-1]
    return None


def expire_others(own: Path) -> None:
    """Expire old states in every history but `own`, each by its own age limit, since its `sql keep` may be gone."""
    for directory in own.parent.glob("*.history"):
        with suppress(OSError):
            if directory != own and (names := [*map(str, list_pinned(directory)), *list_segments(directory)]):
                SegmentLog(directory, int(Path(names[-1]).stem.split("-")[1]) / 1000, None).prune()


class EvictionListener(Protocol):
    """Learns of the database states that an undo log is about to drop for lack of space, before they have expired."""

    def before_eviction(self, log: SegmentLog, surviving: list[str]) -> None:
        """Save what is needed before all segments of the undo log but `surviving` are dropped."""


class SegmentLog:
    """Appends to the undo log in `directory`, and drops what is older than `age_s`. Methods raise OSError.

    Without a `listener`, nothing saves a full copy of an old state, so the segments that reach back `PINNED_S` are
    dropped only by age.
    """

    def __init__(self, directory: Path, age_s: float, listener: EvictionListener | None) -> None:
        self.directory = directory
        self._age_s = age_s
        self._listener = listener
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
            sync_file(self._file)
        elif self.sizes:
            with suppress(OSError), (self.directory / max(self.sizes)).open("rb") as file:
                sync_file(file.fileno())

    def close(self) -> None:
        if self._name:
            self._name = ""
            os.close(self._file)

    def prune(self, leaving: int = 0) -> None:
        """Drop the states beyond the history's age and size, and leave `leaving` further bytes free on the disk."""
        self.sizes = list_segments(self.directory)
        if self._name not in self.sizes:
            self.close()
        if not self.directory.exists():
            return
        oldest_s = self.now_s() - self._age_s * (1 + 1 / SEGMENTS_MIN)
        self._drop([segment for segment in self.sizes if start_s(segment) <= oldest_s])
        if self._age_s >= PINNED_S:  # a state may be a day old when it is pinned, and must last for another
            oldest_s = min(oldest_s, self.now_s() - 2 * PINNED_S * (1 + 1 / SEGMENTS_MIN))
        for pinned in list_pinned(self.directory):
            if start_s(pinned.name) <= oldest_s:
                shutil.rmtree(pinned)
        used = sum(self.sizes.values())
        self.bytes_max = min(
            available_bytes(disk_usage(self.directory), used, leaving), FILE_HISTORY_BYTES_MAX
        )
        self.evict(used - self.bytes_max)
        self._clock.save()

    def evict(self, size: int) -> None:
        """Drop the oldest files of the undo log that add up to at least `size` bytes.

        Without a listener, the files that are needed for a state of the age `PINNED_S` are kept, so less may be
        dropped.
        """
        names, count = list(self.sizes), 0
        while size > 0 and count < len(names):
            size -= self.sizes[names[count]]
            count += 1
        if self._listener is None:
            while count and not self.reaches_back(names[count:]):
                count -= 1
        elif count:
            self._listener.before_eviction(self, names[count:])
        self._drop(names[:count])

    def reaches_back(self, names: list[str]) -> bool:
        """Return whether these consecutive files of the undo log hold a state that is at least `PINNED_S` old."""
        return len(names) > 1 and start_s(names[1]) <= self.now_s() - PINNED_S

    def now_s(self) -> float:
        """Return the time in seconds on the clock by which the history's states age (an `AgeClock`)."""
        return self._clock.now_s()

    def _drop(self, names: list[str]) -> None:
        for name in names:
            if name == self._name:
                self.close()
            (self.directory / name).unlink(missing_ok=True)
            del self.sizes[name]

    def _is_complete(self) -> bool:
        is_old = self._clock.now_s() > start_s(self._name) + self._age_s / SEGMENTS_MIN
        return is_old or self.sizes[self._name] >= min(SEGMENT_BYTES, self.bytes_max // SEGMENTS_MIN)

    def _start_segment(self) -> None:
        try:
            self.sync()
        finally:
            self.close()
        make_directories(self.directory)
        self.prune()
        self._clock.advance_to(max(map(start_s, self.sizes), default=0.0) + 0.001)
        name = f"{int(self._clock.now_s() * 1e6):020d}-{round(self._age_s * 1000)}.undo"
        self._file = os.open(self.directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._name, self.sizes[name] = name, 0
        sync_directory(self.directory)


def start_s(segment: str) -> float:
    return int(segment.partition("-")[0]) / 1e6

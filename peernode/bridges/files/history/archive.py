"""Keeps replaced and deleted versions outside the synchronized directory, within an age and a size.

The archive is a directory of two kinds of files, and has no index that could be lost or need space:

- A segment, `TIME-LENGTH-CRC.changes`, describes the versions that were added together at TIME, in nanoseconds of the
  archive's `AgeClock`. Its header, which has that length and checksum, is a MessagePack array of `KeptVersion`. Their
  arrival times are in a last entry with the path `ARRIVALS`, which no file can have. The contents of the small
  files and links follow. A segment with the suffix `.versions` is only read: its TIME is that of the wall clock, and
  is the only date of its changes.
- `HASH.content` is the content of a large file, which was moved or copied there. Its modification time is then
  set to the `AgeClock`'s time, and the file is made read-only to show that this has been done.

To free space, a content file is deleted or a segment is cut after its header. Both work on a full disk. The header
stays, so that `recover` can name what it cannot bring back. Two empty files beside the archive have a meaningful
modification time: `.evicted` that of the newest header that did not fit, and `.loss` that of the last loss of a
pinned file, by the `AgeClock`.
"""

import math
import os
import re
import stat
import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import AbstractContextManager, closing, suppress
from enum import Enum, auto
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

import msgpack

from ....limits import FILE_HISTORY_BYTES_MAX
from ....system import daemon_registry
from ....system.descriptors import open_fd, sync_file
from ....system.disk_usage import disk_usage
from ...age_clock import DOWNTIME_SHARE, AgeClock, Reading
from ...cluster_clock import TOLERANCE_MS
from ...history_space import NO_SPACE, PINNED_S, available_bytes
from ..disk.directory_io import OPEN_DIRECTORY_FLAGS
from ..disk.staged_file import StagedFile
from ..path_versions import ABSENT, PathState, display_path
from .pinning import Pins

SEGMENT_NAME = re.compile(r"(\d{20})-(\d+)-(\d+)\.(?:changes|(versions))")
CONTENT_SUFFIX = ".content"
ARRIVALS = b"/"
DATED_CONTENT_MODE = 0o400
HEADERS_SHARE = 1 / 16
"""The part of the archive's size that the headers of dropped contents may take."""
PRUNE_INTERVAL_S = 10.0
REMEMBERED_PATHS_MAX = 10_000


class KeptVersion(NamedTuple):
    """A version that `path` had from `since_ms`. The member `node` had replaced or deleted it by `until_ms`.

    `summary` is the version's `PathState.summary`, and `size` the length of its content. `is_undo` marks a version
    that `files recover` replaced. From `certain_ms` to `until_ms`, the path had versions that this machine missed.
    An entry with an empty `summary` records only such a gap. The times are in cluster time.

    `arrived_ms` is when the replacement reached this machine, or 0 if it was made here or is not recorded. With
    an empty `summary`, it is the arrival of a new path.
    """

    path: bytes
    summary: PathState
    size: int
    since_ms: int
    node: str
    is_deleted: bool
    is_undo: bool = False
    until_ms: int = 0
    certain_ms: int = 0
    arrived_ms: int = 0

    @property
    def has_gap(self) -> bool:
        return self.certain_ms < self.until_ms

    @property
    def is_late(self) -> bool:
        return self.arrived_ms > self.until_ms + TOLERANCE_MS

    @property
    def undated(self) -> KeptVersion:
        """This version without its end, which may differ when a replacement is retried."""
        return self._replace(until_ms=0, certain_ms=0, arrived_ms=0)

    @property
    def inline_bytes(self) -> int:
        return 0 if self.summary.large_size else self.size


class ArchivedVersion(NamedTuple):
    """A version that was replaced at `at_ms`. Its content is at `offset` in `file`, unless it has been dropped."""

    version: KeptVersion
    at_ms: int
    file: Path
    offset: int
    has_content: bool

    @property
    def arrived_ms(self) -> int:
        return self.version.arrived_ms or self.at_ms


class Usage(Enum):
    """What a file of the archive holds."""

    LARGE = auto()
    SMALL = auto()
    HEADER = auto()
    PINNED = auto()


class ArchiveFile(NamedTuple):
    created_s: float
    disk_bytes: int
    is_dated: bool = True
    """Whether `created_s` is a time of the archive's clock, and not of the wall clock."""


def histories_path() -> Path:
    return daemon_registry.home().resolve() / ".files"


def archive_path(root: Path) -> Path:
    """Return where the history of the resolved directory `root` is kept."""
    name = blake2b(os.fsencode(root), digest_size=8).hexdigest()
    return histories_path() / f"{name}.history"


class Archive:
    """Adds versions to the archive at `path`, and drops those that are older than `age_s` or do not fit.

    Large files are dropped before small ones, so that one of them cannot displace thousands. `problem` describes an
    error other than a lack of space, until a later version has been kept. `loss` is a warning that a version was
    dropped which is needed to restore the directory as it was a day ago. That warning lasts for a day.
    """

    def __init__(self, path: Path, age_s: float, log: Callable[[str], None]) -> None:
        self.path = path
        self.age_s = age_s
        self._log = log
        self.problem = self.loss = self._last_logged = ""
        self._pins = Pins(0)
        self._files: dict[Usage, dict[str, ArchiveFile]] = {usage: {} for usage in Usage}
        """The archive's files, oldest first."""
        self._bytes = dict.fromkeys(Usage, 0)
        self._listed_ns = -1
        """The directory's modification time when `_files` was last up to date. Other processes may add files."""
        self._next_prune_s = -math.inf
        self._clock: AgeClock | None = None
        self._downtime_s_max = (age_s if age_s < math.inf else 0) * DOWNTIME_SHARE
        self._last_kept: dict[bytes, KeptVersion] = {}
        """For recent paths, the last version that was added, because a replacement that fails is retried."""

    def open_directory(self) -> AbstractContextManager[int]:
        daemon_registry.make_directories(self.path)
        return open_fd(os.fsencode(self.path), OPEN_DIRECTORY_FLAGS, None)

    def has_room(self, size: int, *, leaving: int = 0) -> bool:
        """Return whether a large file can be kept, with `leaving` further bytes free on the disk."""
        return size <= self._bytes_max(leaving)

    def add(self, versions: Sequence[tuple[KeptVersion, bytes]]) -> bool:
        """Store versions durably, with the contents of those that are not large. Return whether that succeeded."""
        versions = [
            version for version in versions if self._last_kept.get(version[0].path) != version[0].undated
        ]
        if not versions:
            return True
        arrivals = (ARRIVALS, PathState(), 0, [version.arrived_ms for version, _ in versions], "", False)
        header = msgpack.packb([*(version[:-1] for version, _ in versions), arrivals])
        parts = [header, *(content for version, content in versions if version.inline_bytes)]
        try:
            self._refresh()
            with self.open_directory() as directory, closing(StagedFile(directory)) as staged:
                staged.fill(sum(map(len, parts)), [b"".join(parts)])
                name = f"{int(self._now_s() * 1e9):020d}-{len(header)}-{crc32(header)}.changes"
                staged.link(directory, name.encode())
            self._adopt(name)
        except OSError as error:
            self.report_failure(versions[0][0].path, error)
            return False
        if len(self._last_kept) > REMEMBERED_PATHS_MAX:
            self._last_kept.clear()
        self._last_kept |= {version.path: version.undated for version, _ in versions}
        self.problem = ""
        return True

    def content_path(self, summary: PathState) -> Path:
        """Return where a large file's content belongs. Call `add_content` once it is there."""
        return self.path / content_name(summary)

    def add_content(self, summary: PathState, staged: StagedFile | None = None) -> None:
        """Take over the content of a large file: the copy `staged`, or else the file at `content_path`."""
        if staged:
            self.content_path(summary).unlink(missing_ok=True)
            with self.open_directory() as directory:
                staged.link(directory, content_name(summary).encode())
        self._date(content_name(summary))
        self._adopt(content_name(summary))

    def report_failure(self, path: bytes, error: OSError) -> None:
        text = f"the previous version of {display_path(path)} cannot be kept in {self.path}"
        text += f" ({error.strerror or error})"
        if error.errno not in NO_SPACE:
            self.problem = f"{text}; remove the cause, or pass --keep-deleted 0"
        elif text != self._last_logged:
            self._last_logged = text
            self._log(text)

    def step(self) -> None:
        """Enforce the limits at intervals, because versions age, and other programs fill the disk."""
        if time.monotonic() >= self._next_prune_s:
            self._next_prune_s = time.monotonic() + PRUNE_INTERVAL_S
            with suppress(OSError):  # `add` reports an archive that cannot be used
                self._refresh()
                self._prune()
                self.loss = ""
                if marked_s(self.path, ".loss") > self._now_s() - PINNED_S:
                    self.loss = (
                        f"the history in {self.path} has lost its oldest states, and cannot go back a day, because "
                        "it lacks space; check what has changed the files, and free some space"
                    )

    def _adopt(self, name: str) -> None:
        with self.open_directory() as directory:
            sync_file(directory)
        self._register(*classified(name, (self.path / name).lstat()))
        for pinned in self._pin(name):
            with suppress(FileNotFoundError):  # a large file may be moved here later
                self._register(*classified(pinned, (self.path / pinned).lstat()))
        self._prune()

    def _pin(self, name: str) -> set[str]:
        """Protect from eviction the file versions that are needed to restore the directory as it was a day ago.

        Only the versions in the archive file `name` are considered, and files must be passed in the order of their
        creation. Returns the names of the files that are protected for those versions. See pinning.py.
        """
        match, needed = SEGMENT_NAME.fullmatch(name), set[str]()
        if match and self.age_s >= PINNED_S and (added_s := int(match[1]) / 1e9) >= self._pins.start_s:
            for kept in read_segment(self.path, match, (), []):
                version, names = kept.version, {name, kept.file.name}
                if version.summary.kind != ABSENT:
                    since_s = added_s - (kept.arrived_ms - version.since_ms) / 1000
                    self._pins.add(version.path, since_s, added_s, names)
                    needed |= names
                elif version.arrived_ms:
                    self._pins.add_creation(version.path, added_s)
        return needed & self._pins.since_s.keys()

    def _now_s(self) -> float:
        if self._clock is None:
            self._refresh()
        assert self._clock is not None
        return self._clock.now_s()

    def _date(self, name: str) -> None:
        """Set an archived file's modification time to the archive clock's time, so that it ages from now."""
        os.utime(self.path / name, (now_s := self._now_s(), now_s))
        if name.endswith(CONTENT_SUFFIX):
            (self.path / name).chmod(DATED_CONTENT_MODE)

    def _refresh(self) -> None:
        with self.open_directory() as directory:
            modified_ns = os.fstat(directory).st_mtime_ns
            if modified_ns == self._listed_ns and not self._pins.is_outdated(self._now_s()):
                return
            files = []
            for entry in os.scandir(directory):
                with suppress(FileNotFoundError):
                    files.append(classified(entry.name, entry.stat(follow_symlinks=False)))
        newest_s = max((file.created_s for *_, file in files if file.is_dated), default=0.0)
        if self._clock is None:
            changed_s = min(modified_ns / 1e9, time.time())
            last = Reading(newest_s or changed_s, changed_s)
            self._clock = AgeClock(self.path.with_suffix(".clock"), last, self._downtime_s_max)
        self._clock.advance_to(newest_s)
        self._files, self._bytes = {usage: {} for usage in Usage}, dict.fromkeys(Usage, 0)
        self._pins = Pins(self._clock.now_s())
        for name, *_ in sorted(files):
            self._pin(name)
        for name, usage, file in sorted(files, key=lambda file: file[2]):
            if file.created_s > (now_s := self._clock.now_s()):  # by a wall clock that was ahead
                with suppress(FileNotFoundError):
                    self._date(name)
            self._register(name, usage, file._replace(created_s=min(file.created_s, now_s)))
        self._listed_ns = modified_ns

    def _prune(self) -> None:
        oldest_s = self._now_s() - self.age_s
        for usage, files in self._files.items():
            while files and next(iter(files.values())).created_s <= oldest_s:
                self._drop(usage, keeps_header=False)
        self._limit_pins(min(self._available_bytes(0) // 2, FILE_HISTORY_BYTES_MAX))
        bytes_max = self._bytes_max(0)
        while sum(self._bytes.values()) - self._bytes[Usage.PINNED] > bytes_max:
            is_crowded = self._bytes[Usage.HEADER] > bytes_max * HEADERS_SHARE
            usage = Usage.HEADER if is_crowded else next(usage for usage in Usage if self._files[usage])
            name, file = next(iter(self._files[usage].items()))
            self._drop(usage, keeps_header=usage is Usage.SMALL)
            if name in self._pins.since_s:
                self._mark(".loss", self._now_s())
            if usage is Usage.HEADER:
                self._mark(".evicted", time.time() - (self._now_s() - file.created_s))
        self._listed_ns = self.path.stat().st_mtime_ns
        if self._clock and self.age_s:
            self._clock.save()

    def _limit_pins(self, bytes_max: int) -> None:
        """Make protected versions evictable again, the youngest first, until the others fit into `bytes_max`.

        The youngest are the most likely to stem from a flood of changes. An eighth of the space is freed beyond the
        need, so that not every new version causes a sort.
        """
        if self._bytes[Usage.PINNED] > bytes_max:
            names = sorted(self._files[Usage.PINNED], key=self._pins.since_s.__getitem__)
            while self._bytes[Usage.PINNED] > bytes_max * 7 // 8:
                self._forget(name := names.pop())
                with suppress(FileNotFoundError):
                    self._register(*classified(name, (self.path / name).lstat()), may_pin=False)
            for usage, files in self._files.items():
                self._files[usage] = dict(sorted(files.items(), key=lambda file: file[1]))

    def _mark(self, suffix: str, time_s: float) -> None:
        if time_s > marked_s(self.path, suffix):
            with suppress(OSError):
                self.path.with_suffix(suffix).touch()
                os.utime(self.path.with_suffix(suffix), (time_s, time_s))

    def _drop(self, usage: Usage, *, keeps_header: bool) -> None:
        self._forget(name := next(iter(self._files[usage])))
        with suppress(FileNotFoundError):
            if keeps_header and (match := SEGMENT_NAME.fullmatch(name)):
                os.truncate(self.path / name, int(match[2]))
                self._register(*classified(name, (self.path / name).lstat()), may_pin=False)
            else:
                (self.path / name).unlink()

    def _register(self, name: str, usage: Usage, file: ArchiveFile, *, may_pin: bool = True) -> None:
        self._forget(name)
        usage = Usage.PINNED if may_pin and name in self._pins.since_s else usage
        self._files[usage][name] = file
        self._bytes[usage] += file.disk_bytes

    def _forget(self, name: str) -> None:
        for usage, files in self._files.items():
            if file := files.pop(name, None):
                self._bytes[usage] -= file.disk_bytes

    def _bytes_max(self, leaving: int) -> int:
        """Return the archive's size limit, which excludes the files that are protected to restore a day-old state."""
        left = max(self._available_bytes(leaving) - self._bytes[Usage.PINNED], 0)
        return min(left, FILE_HISTORY_BYTES_MAX)

    def _available_bytes(self, leaving: int) -> int:
        with self.open_directory() as directory:
            disk = disk_usage(directory)
        return available_bytes(disk, sum(self._bytes.values()), leaving)


def marked_s(archive: Path, suffix: str) -> float:
    """Return when an archive last lost or evicted a version: the mtime of its `.loss` or `.evicted` file."""
    with suppress(OSError):
        return archive.with_suffix(suffix).stat().st_mtime
    return -math.inf


def classified(name: str, status: os.stat_result) -> tuple[str, Usage, ArchiveFile]:
    """Describe a file of the archive. A temporary file that a crash has left behind counts as a large file."""
    disk_bytes = max(status.st_blocks * 512, min(status.st_size, status.st_blksize))
    if (match := SEGMENT_NAME.fullmatch(name)) is None:
        is_dated = stat.S_IMODE(status.st_mode) == DATED_CONTENT_MODE
        created_s = status.st_mtime if is_dated or not name.endswith(CONTENT_SUFFIX) else status.st_ctime
        return name, Usage.LARGE, ArchiveFile(created_s, disk_bytes, is_dated)
    usage = Usage.SMALL if status.st_size > int(match[2]) else Usage.HEADER
    created_s = min(int(match[1]) / 1e9, status.st_mtime if match[4] else math.inf)
    return name, usage, ArchiveFile(created_s, disk_bytes, is_dated=not match[4])


def content_name(summary: PathState) -> str:
    return blake2b(summary.content, digest_size=16).hexdigest() + CONTENT_SUFFIX


def read_archive(path: Path, damaged: list[Path]) -> Iterator[ArchivedVersion]:
    """Yield the versions in an archive, oldest first, and add unreadable segments to `damaged`. Raises OSError."""
    names = {child.name for child in path.iterdir()}
    matches = filter(None, map(SEGMENT_NAME.fullmatch, names))
    for match in sorted(matches, key=lambda match: (not match[4], match[0])):
        yield from read_segment(path, match, names, damaged)


def read_segment(
    path: Path, match: re.Match[str], names: Container[str], damaged: list[Path]
) -> Iterator[ArchivedVersion]:
    """Yield the versions in one segment of the archive `path`, whose files are `names`."""
    segment = path / match[0]
    added_ms = int(match[1]) // 10**6
    offset = int(match[2])
    try:
        with segment.open("rb") as file:
            header, length = file.read(offset), os.fstat(file.fileno()).st_size
    except FileNotFoundError:  # it has just expired
        return
    except OSError:
        header, length = b"", 0
    if crc32(header) != int(match[3]):
        damaged.append(segment)
        return
    entries = msgpack.unpackb(header)
    arrivals = entries.pop()[3] if entries[-1][0] == ARRIVALS else [0] * len(entries)
    for (kept_path, summary, *fields), arrived_ms in zip(entries, arrivals, strict=True):
        version = KeptVersion(kept_path, PathState(*summary), *fields)._replace(arrived_ms=arrived_ms)
        at_ms = version.until_ms or added_ms
        if version.summary.large_size:
            name = content_name(version.summary)
            yield ArchivedVersion(version, at_ms, path / name, 0, name in names)
        else:
            has_content = not version.size or offset + version.size <= length
            yield ArchivedVersion(version, at_ms, segment, offset, has_content)
            offset += version.size

"""Distinguishes a restored backup from edits and deletes, so that old files never replace newer ones elsewhere.

An edit sets the file's modification time to the current time, and a delete sets that of the parent directory.
`tar`, `cp -a`, `rsync -a` and `mv` preserve old times instead. A directory is considered restored in any of these
cases:

1. A file is missing or outdated, and the directory's modification time is earlier than the file's recorded version.
2. A file is outdated, and another one is outdated too, or was overwritten by a copy with its old modification time.
3. No file has new content, some files are missing or have earlier content or modes, and the directory or its
   unchanged files were recreated.

The paths in a restored directory are marked with a `Distrust` reason, on which `PathMerger` acts. A single outdated
file is treated as a deliberate rollback. Large files are classified by their size and time, but case 3 depends on the
absence of new content, so its verdict waits until they have been read.
"""

import math
import os
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from ....migrations.files_state import lacks_mounts
from ...forgotten_deletes import ForgottenDeletes
from ..comparison.verify import FileHasher
from ..disk.directory_io import SyncedDirectory, UnreadContent, signature_of
from ..path_versions import (
    ABSENT,
    DIRECTORY,
    Distrust,
    PathRecord,
    StatSignature,
    body_of,
    display_path,
    is_within,
    parents_of,
    size_of,
    times_of,
)
from ..state_db import StateDb
from .mount_monitor import birth_time_ns
from .old_deletes import known_version

QUIET_S, QUIET_WAIT_S_MAX = 0.5, 3.0
"""A change that may be part of a restore is sent after `QUIET_S` without further such changes, or after
`QUIET_WAIT_S_MAX` at the latest.
"""
DIRECTORY_QUIET_S = 2.0
"""How long changes are delayed after a directory is removed, which often precedes the extraction of an archive."""
EVIDENCE_S_MAX = 10.0
"""How long an observed change remains evidence of a restore while suspicious changes keep occurring."""
READ_STEP_S = 0.2
"""How long large files are read in one iteration of the main loop."""
BACKDATED_NS = 10**8
"""A modification time that is this much earlier than the inode's change time was set explicitly."""


class PathChange(Enum):
    """How a path differs from its last synchronized version."""

    NEW_CONTENT = auto()
    MISSING = auto()
    OUTDATED = auto()
    """The file's content is older than the last synchronized version."""
    UNDELETED = auto()
    """The file has reappeared with content from before its delete, or is older than the forgotten deletes."""
    REVERTED = auto()
    """The file has earlier content with a new modification time."""
    COPIED = auto()
    """The file has the same content and modification time, but its inode has changed."""
    REWRITTEN = auto()
    """A large file has a new modification time, and is not known to have new content."""
    METADATA = auto()
    """The path's mode or owner has changed, or a deleted directory has reappeared."""


class ObservedChange(NamedTuple):
    change: PathChange
    signature: StatSignature
    at_s: float
    before: PathRecord
    is_guess: bool


class RestoreDetector:
    """Collects recent local changes, and marks the paths in directories that were restored from a backup.

    `now_s` arguments are monotonic times. `recheck` is called with paths that must be examined again.
    """

    def __init__(
        self,
        directory: SyncedDirectory,
        state_db: StateDb,
        log: Callable[[str], None],
        recheck: Callable[[Iterable[bytes]], None],
        forgotten: ForgottenDeletes,
    ) -> None:
        self._forgotten = forgotten
        self._synced_dir = directory
        self._state_db = state_db
        self._log = log
        self._recheck = recheck
        self._observed: dict[bytes, ObservedChange] = {}
        self._waiting: set[bytes] = set()
        """Paths whose change may be part of a restore, and has not been merged yet."""
        self._restored: dict[bytes, tuple[float, Distrust]] = {}
        """Directories in which a restore may still be running, with the detection time and the `Distrust` reason."""
        self._replaced: dict[bytes, float] = {}
        """Directories that were replaced or recreated since their files were last seen, with the detection time."""
        self._directories: dict[bytes, tuple[StatSignature, int]] = {}
        """The stat signature and birth time of directories, cached for one iteration of the main loop."""
        self.undecided: set[bytes] = set()
        """Directories that are restored unless a large file in them is new. Their paths must not be merged yet."""
        self._hasher: FileHasher | None = None
        self._busy_s = self._removed_s = self._appeared_s = -math.inf
        self._is_upgrading = bool(state_db.records) and lacks_mounts(state_db.meta)

    def begin_iteration(self, now_s: float) -> None:
        """Start an iteration of the main loop: clear the stat cache and discard expired evidence."""
        self._directories.clear()
        if self.undecided:
            return
        is_quiet = not self._waiting and now_s > self._busy_s + QUIET_S
        since_s = now_s - (QUIET_S if is_quiet else EVIDENCE_S_MAX)
        self._observed = {
            path: change
            for path, change in self._observed.items()
            if change.at_s > since_s or path in self._waiting
        }
        self._restored = {
            path: restored for path, restored in self._restored.items() if restored[0] > since_s
        }
        self._replaced = {path: at_s for path, at_s in self._replaced.items() if at_s > since_s}

    def observe(self, path: bytes, signature: StatSignature, now_s: float) -> None:
        """Classify and record the change to a path whose stat signature has changed."""
        record = self._state_db.get(path)
        self._record_replaced(path, signature, record, now_s)
        self.release(path)
        change, is_guess = None, False
        try:
            change = self._classify(path, signature, record)
        except UnreadContent:
            change = None if record.incoming else self._classify_unread(path, signature, record)
            is_guess = True
        except OSError:
            pass  # the merge reports the error
        if change is None:
            self._observed.pop(path, None)
            return
        self._observed[path] = ObservedChange(change, signature, now_s, record, is_guess)
        if change is not PathChange.MISSING:
            self._appeared_s = now_s
        elif record.local.kind == DIRECTORY:
            self._removed_s = now_s
        if change not in (PathChange.NEW_CONTENT, PathChange.REWRITTEN):
            self._busy_s = now_s
            if change is not PathChange.COPIED or record.is_touched(signature):
                self._waiting.add(path)

    def release(self, path: bytes) -> None:
        """Record that the change of a path was merged, or no longer needs to be."""
        if path in self._waiting:
            self._waiting.remove(path)
            del self._observed[path]

    def wait_until_s(self, path: bytes) -> float:
        """Return the earliest time at which the change of a path may be merged."""
        if path not in self._waiting:
            return -math.inf
        until_s = self._busy_s + QUIET_S
        if self._appeared_s < self._removed_s - QUIET_S:
            until_s = max(until_s, self._removed_s + DIRECTORY_QUIET_S)
        return min(until_s, self._observed[path].at_s + QUIET_WAIT_S_MAX)

    def detect(self, examined: Iterable[bytes], ready: Collection[bytes], now_s: float) -> None:
        """Mark restored directories and rollbacks, before the `ready` paths are merged.

        Modification times of directories are checked for all `examined` paths: the bridge's own writes change them.
        """
        waiting = self._waiting.intersection(examined)
        evidence = {
            self._backdated_parent(path)
            for path in waiting
            if self._observed[path].change is not PathChange.UNDELETED
        }
        outdated = self._outdated() if ready and self._waiting else set()
        evidence.update(self._evidence_from_outdated(outdated))
        if self.undecided or not waiting.isdisjoint(ready):  # until then, new content may still appear
            self._read_guessed_files()
            candidates = self._evidence_without_new_content()
            self.undecided = directories_of(self._guessed()).intersection(
                candidate for candidate in candidates if candidate is not None
            )
            evidence.update(candidates - self.undecided)
        restored: dict[bytes, None] = {}
        for directory in sorted(directory for directory in evidence if directory is not None):
            if not is_within(directory, self._restored) and not is_within(directory, restored):
                restored[directory] = None
                self._log(
                    f"{display_path(directory) or self._synced_dir.root} looks like a restored backup: "
                    "the cluster's newer "
                    "files are kept. To roll back on purpose, copy the files with new modification times "
                    "(cp -r, tar -m)"
                )
        if restored:
            self.distrust(restored, Distrust.RESTORED, now_s)
        for reason in {distrust for _, distrust in self._restored.values()}:
            directories = {path for path, restored in self._restored.items() if restored[1] is reason}
            self._mark([path for path in waiting if is_within(path, directories)], reason)
        self._mark(outdated.intersection(ready), Distrust.ROLLBACK)
        self._is_upgrading &= bool(self._waiting)

    def distrust(self, directories: Collection[bytes], reason: Distrust, now_s: float) -> None:
        """Mark all paths in `directories` so that local differences are not assumed to be edits.

        The empty path stands for the whole synchronized directory.
        """
        paths = [path for path in self._state_db.records if is_within(path, directories)]
        self._mark(paths, reason)
        self._restored |= dict.fromkeys(directories, (now_s, reason))
        self._recheck(paths)

    def _guessed(self) -> set[bytes]:
        return {path for path, change in self._observed.items() if change.is_guess}

    def _read_guessed_files(self) -> None:
        """Read the large files in undecided directories for a while, and correct the guesses about them."""
        until_s = time.monotonic() + READ_STEP_S
        for path in sorted(path for path in self._guessed() if is_within(path, self.undecided)):
            observed, change = self._observed[path], None
            if not self._hasher or (self._hasher.path, self._hasher.signature) != (path, observed.signature):
                self._hasher = FileHasher(self._synced_dir, path, observed.signature)
            with suppress(OSError):  # it has changed again, or the merge reports the error
                while not self._hasher.step(1):
                    if time.monotonic() > until_s:
                        return
                change = self._classify(path, observed.signature, observed.before)
            self._observed[path] = observed._replace(change=change or PathChange.REWRITTEN, is_guess=False)
            self._hasher = None
            if time.monotonic() > until_s:
                return

    def _mark(self, paths: Iterable[bytes], reason: Distrust) -> None:
        records = ((path, self._state_db.get(path)) for path in paths)
        self._state_db.update(
            (path, record._replace(distrust=reason))
            for path, record in records
            if not record.distrust or reason < record.distrust
        )

    def _classify(self, path: bytes, signature: StatSignature, record: PathRecord) -> PathChange | None:
        is_directory = bool(signature) and stat.S_ISDIR(signature[0])
        if not signature or (record.local.kind == DIRECTORY and not is_directory):
            return None if record.local.kind == ABSENT else PathChange.MISSING
        if record.may_be_old_copy(signature, self._forgotten.horizon_ms, self._forgotten.clock.from_local):
            return None if record.distrust else PathChange.UNDELETED  # a held file is no new evidence
        if record.version is None:
            return None if is_directory else PathChange.NEW_CONTENT
        summary = self._synced_dir.read(path).summary
        if record.incoming and summary.has_same_content(body_of(record.incoming)):
            return None
        if is_directory:
            return None if summary == record.local else PathChange.METADATA
        modified_ns = times_of(signature)[0]
        if summary == record.local:
            is_copy = record.signature and modified_ns <= times_of(record.signature)[0]
            return PathChange.COPIED if is_copy else None
        if summary.has_same_content(record.local):
            return PathChange.METADATA
        had_content = self._state_db.had_content(path, summary)
        if record.is_newer_than(modified_ns, had_content=had_content):
            if record.local.kind != ABSENT:
                return PathChange.OUTDATED
            if had_content or not self._state_db.had_content(path):
                return PathChange.UNDELETED
        return PathChange.REVERTED if had_content else PathChange.NEW_CONTENT

    def _classify_unread(self, path: bytes, signature: StatSignature, record: PathRecord) -> PathChange:
        """Classify a large file by its size and time, because reading every changed file twice would take too long.

        The merge compares the actual content before it acts on a resulting `Distrust`.
        """
        size, modified_ns = size_of(signature), times_of(signature)[0]
        has_same_size, had_size = size == record.local.large_size, self._state_db.had_size(path, size)
        if has_same_size and record.signature:
            recorded_ns = times_of(record.signature)[0]
            if modified_ns in (recorded_ns, recorded_ns - recorded_ns % 10**9):  # tar rounds down to seconds
                has_same_mode = (
                    signature[0] == record.signature[0] and signature[2:4] == record.signature[2:4]
                )
                if not has_same_mode:
                    return PathChange.METADATA
                if modified_ns == recorded_ns or not had_size:
                    return PathChange.COPIED
        if record.is_newer_than(modified_ns, had_content=had_size):
            if record.local.kind != ABSENT:
                return PathChange.OUTDATED
            if had_size or not self._state_db.had_content(path):
                return PathChange.UNDELETED
        if had_size:
            return PathChange.REVERTED
        return PathChange.REWRITTEN if has_same_size else PathChange.NEW_CONTENT

    def _record_replaced(
        self, path: bytes, signature: StatSignature, record: PathRecord, now_s: float
    ) -> None:
        if record.local.kind == DIRECTORY:
            if not signature or not stat.S_ISDIR(signature[0]):
                return
            # There is no signature if the bridge was stopped just after it created the directory.
            if (
                signature[1] != record.signature[1]
                if record.signature
                else self._is_upgrading and not self._names_in(path)
            ):
                self._replaced[path] = now_s
        elif record.signature:
            for parent in parents_of(path):
                if parent and self._stat_directory(parent)[1] > times_of(record.signature)[1]:
                    self._replaced[parent] = now_s

    def _stat_directory(self, path: bytes) -> tuple[StatSignature, int]:
        """Return a directory's stat signature, including times, and its birth time.

        Returns `(), 0` if `path` is not a directory.
        """
        if path not in self._directories:
            self._directories[path], name = ((), 0), os.fsencode(self._synced_dir.root) + b"/" + path
            with suppress(OSError):
                if stat.S_ISDIR((status := os.lstat(name)).st_mode):
                    times = *signature_of(status), status.st_mtime_ns, status.st_ctime_ns
                    self._directories[path] = times, birth_time_ns(name)
        return self._directories[path]

    def _backdated_parent(self, path: bytes) -> bytes | None:
        """Return the directory of a changed path if its modification time shows that it is from a backup."""
        change, signature, *_ = self._observed[path]
        record = self._state_db.get(path)
        if (
            change not in (PathChange.MISSING, PathChange.OUTDATED, PathChange.UNDELETED)
            or record.local.kind == DIRECTORY
        ):
            return None
        for parent in parents_of(path):
            if (parent_signature := self._stat_directory(parent)[0]) and (
                not parent or self._state_db.get(parent).local.kind == DIRECTORY
            ):
                modified_ns, changed_ns = times_of(parent_signature)
                # A file that is overwritten in place leaves the times of its directory as they were.
                was_set = not signature or changed_ns >= max(
                    times_of(signature)[1], modified_ns + BACKDATED_NS
                )
                written_ns = record.written_ns if record.version else self._forgotten_ns(parent)
                return parent if was_set and modified_ns < written_ns <= time.time_ns() else None
        return None

    def _forgotten_ns(self, directory: bytes) -> int:
        """Return the latest time at which a forgotten delete can have changed a directory, or 0 if it is too new.

        A directory that was just renamed or copied in has an old modification time too.
        """
        known, horizon_ms = known_version(self._state_db.get(directory)), self._forgotten.horizon_ms
        return 0 if known and known.stored_ms > horizon_ms else horizon_ms * 10**6

    def _outdated(self) -> set[bytes]:
        """Return the outdated files, except those that were renamed within the directory, such as a conflict copy."""
        before = (
            change.before for change in self._observed.values() if change.change is not PathChange.COPIED
        )
        sources = {record.signature[1:-1]: record.local for record in before if record.signature}
        outdated = self._paths_with(PathChange.OUTDATED)
        for path in list(outdated):
            with suppress(OSError):  # the merge reports the error
                # Inode numbers are reused, so the content must match too, unless it is too large to read here.
                source = sources.get(self._observed[path].signature[1:-1])
                if source and (
                    source.large_size or source.has_same_content(self._synced_dir.read(path).summary)
                ):
                    outdated.remove(path)
        return outdated

    def _evidence_from_outdated(self, outdated: set[bytes]) -> Iterator[bytes]:
        if outdated and len(old := outdated | self._paths_with(PathChange.COPIED, PathChange.UNDELETED)) > 1:
            yield common_directory(old)
        yield from self._replaced.keys() & directories_of(outdated)

    def _evidence_without_new_content(self) -> set[bytes | None]:
        copied, undeleted = self._paths_with(PathChange.COPIED), self._paths_with(PathChange.UNDELETED)
        new = self._paths_with(PathChange.NEW_CONTENT)
        old = self._paths_with(
            PathChange.MISSING, PathChange.OUTDATED, PathChange.UNDELETED, PathChange.REVERTED
        )
        old.update(filter(self._is_copy_with_other_mode, self._paths_with(PathChange.METADATA)))
        recreated = set(filter(self._was_recreated, copied)) if old else set()
        candidates = {*filter(self._is_refilled, self._replaced), *map(self._backdated_parent, undeleted)}
        candidates.add(common_directory(recreated) if recreated else None)
        return candidates & (directories_of(old) - directories_of(new))

    def _is_refilled(self, directory: bytes) -> bool:
        """Return whether a replaced directory contains one of its previous files, which suggests a restore.

        Replacement alone is not evidence, because `rm -r cache; mkdir cache` and `git checkout` do it deliberately.
        If the state did not list the mounts, the result is always True: the directory may be the mount point of a
        missing volume.
        """
        records = (self._state_db.get(directory + b"/" + name) for name in self._names_in(directory))
        return self._is_upgrading or any(record.local.kind != ABSENT for record in records)

    def _names_in(self, directory: bytes) -> list[bytes]:
        with suppress(OSError):  # the merge reports the error
            return os.listdir(os.fsencode(self._synced_dir.root) + b"/" + directory)  # noqa: PTH208
        return []

    def _is_copy_with_other_mode(self, path: bytes) -> bool:
        """Whether a file has its changed mode or owner from an archive, and not from `chmod` or `chown`."""
        return stat.S_ISREG(self._observed[path].signature[0]) and self._was_recreated(path)

    def _was_recreated(self, path: bytes) -> bool:
        """Return whether a file is a fresh copy with a preserved modification time.

        That is the case if its inode was created at its last change, and later than its modification time.
        """
        modified_ns, changed_ns = times_of(self._observed[path].signature)
        born_ns = birth_time_ns(os.fsencode(self._synced_dir.root) + b"/" + path)
        return born_ns > max(modified_ns, changed_ns - BACKDATED_NS)

    def _paths_with(self, *changes: PathChange) -> set[bytes]:
        return {path for path, change in self._observed.items() if change.change in changes}


def directories_of(paths: set[bytes]) -> set[bytes]:
    return {parent for path in paths for parent in parents_of(path)}


def common_directory(paths: set[bytes]) -> bytes:
    return os.path.commonpath([path.rpartition(b"/")[0] for path in paths])

"""Finds programs that still use a database file after it was moved, deleted or replaced.

A connection in WAL mode keeps its lock, and goes on committing to such a file. SQLite refuses those writes only with
a rollback journal. A running sender still has the file open, and asks for its locks. For the next process, it records
the inodes that it has opened, which /proc/locks lists with the locks of all users.
"""

import fcntl
import json
import math
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ....system.atomic_files import replace_file
from ....system.descriptors import open_fd
from ...age_clock import BOOT_ID
from ...sqlite_locks import SHARED_BYTES, lock_on
from ..shared.tamper_detection import is_same_file
from .lock_holders import RECHECK_S, holders_of, locked_descriptor
from .probes import generation_of

FORMER_FILES_MAX = 4
"""The most replaced database files that are tracked. Each costs a descriptor, and one is enough for the report."""
LOCK_LIST_READS = 3
"""The most times that /proc/locks is read to find the holders of a file's lock.

The list is read in pieces, and may omit a lock if others are released in between.
"""


class FileId(NamedTuple):
    """Identifies a file until the machine reboots. `generation` changes when a new file gets the same inode."""

    device: int
    inode: int
    generation: int

    @classmethod
    def of(cls, file: int) -> FileId:
        status = os.fstat(file)
        return cls(status.st_dev, status.st_ino, generation_of(file))


class FormerFiles:
    """Tracks database files that were moved, deleted or replaced at `path`, while another process has them locked.

    Their identities are stored in the file `record`. So is that of the current database file, which may be replaced
    while no sender runs.
    """

    def __init__(self, path: Path, record: Path | None) -> None:
        self._path = path
        self._record = record
        self._boot_id = ""
        self._current: FileId | None = None
        self._descriptors: dict[FileId, int] = {}
        self._inherited: set[FileId] = set()
        """The database files that an earlier sender process has recorded, and that this one does not have open."""
        self._search_due_s, self._saved = -math.inf, ""
        with suppress(OSError):
            self._boot_id = BOOT_ID.read_text()
        with suppress(OSError, ValueError, TypeError):
            boot_id, files, _ = json.loads(record.read_text() if record else "")
            if boot_id == self._boot_id:
                self._inherited = {FileId(*file) for file in files}

    @property
    def problem(self) -> str:
        """What `health` says while a program writes to a former file, or else ""."""
        return self.are_in_use * (
            f"{self._path.name} was moved or replaced while a program had it open, whose commits are therefore not "
            "sent; restart that program, and copy its latest rows from the old file"
        )

    @property
    def are_in_use(self) -> bool:
        return bool(self._descriptors or self._inherited)

    def note_opened(self, descriptor: int) -> None:
        self._current = FileId.of(descriptor)

    def note_replaced(self, descriptor: int) -> None:
        file, self._current = FileId.of(descriptor), None
        has_room = len(self._descriptors) + len(self._inherited) < FORMER_FILES_MAX
        if has_room and file not in self._descriptors and self._is_in_use(descriptor):
            self._descriptors[file] = os.dup(descriptor)

    def refresh(self) -> None:
        """Forget the files that are no longer in use."""
        for file in [
            file for file, descriptor in self._descriptors.items() if not self._is_in_use(descriptor)
        ]:
            os.close(self._descriptors.pop(file))
        if time.monotonic() >= self._search_due_s:
            self._search_due_s = time.monotonic() + RECHECK_S
            self._inherited = set(filter(self._is_still_locked, self._inherited - {self._current}))
        self._save()

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def _is_in_use(self, descriptor: int) -> bool:
        return lock_on(descriptor, SHARED_BYTES) != fcntl.F_UNLCK and not is_same_file(self._path, descriptor)

    def _is_still_locked(self, file: FileId) -> bool:
        """Return whether a process is known to have a replaced database file locked.

        If the file is still in the database's directory under some name, it is opened and its lock is tested.
        Otherwise it is opened through a process that /proc/locks lists, because a new file may have its inode now.
        """
        with suppress(OSError), os.scandir(self._path.parent) as entries:
            for entry in entries:
                if entry.inode() == file.inode and entry.stat(follow_symlinks=False).st_dev == file.device:
                    return self._is_used_as(Path(entry), file)
        for pid in _listed_holders(file):
            with suppress(OSError):  # it belongs to another user, or has just ended
                if (link := locked_descriptor(pid, file.inode)) and self._is_used_as(link, file):
                    return True
        return False

    def _is_used_as(self, name: Path, file: FileId) -> bool:
        with open_fd(name, os.O_RDONLY | os.O_NONBLOCK) as descriptor:
            return FileId.of(descriptor) == file and self._is_in_use(descriptor)

    def _save(self) -> None:
        """Save the list of replaced database files. It is not synced, because no lock outlasts a power cut."""
        files = {*self._descriptors, *self._inherited, *filter(None, [self._current])}
        # The format has a second list, which is unused.
        content = json.dumps([self._boot_id, sorted(files), []])
        if self._record is not None and content != self._saved:
            with suppress(OSError):  # a full disk must not stop the sender, and the next call tries again
                with replace_file(self._record, self._record.with_suffix(".new"), is_synced=False) as record:
                    record.write(content.encode())
                self._saved = content


def _listed_holders(file: FileId) -> set[str]:
    with suppress(OSError):
        for _ in range(LOCK_LIST_READS):
            if pids := holders_of(file.inode, counts_whole_file=False):
                return pids
    return set()

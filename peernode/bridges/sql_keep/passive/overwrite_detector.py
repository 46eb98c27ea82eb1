"""Finds evidence that a program such as `dd` has written to a database in WAL mode, even if a checkpoint followed.

A checkpoint explains any change of the file's timestamps. The order of inotify(7) events shows more:

- SQLite writes to the file only while its WAL exists, so a write between two connections is an overwrite.
- The WAL index counts commits until it is rebuilt. If all have been read, any other change is an overwrite.
- A checkpoint reads each page from the WAL, so a program that opens, writes and closes the file without such a read
  has overwritten it. With such a read, the pages are only verified: events do not name their processes, so the same
  ones result from an overwrite beside a query, and from an unused connection beside a checkpoint.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from inotify_simple import INotify, flags

from .obstacles import NoSnapshot
from .probes import open_existing
from .wal_reader import WalEnd, indexed_end

FILE_EVENTS = flags.OPEN | flags.MODIFY | flags.CLOSE_WRITE | flags.DONT_FOLLOW
DIRECTORY_EVENTS = flags.CREATE | flags.MOVED_TO | flags.DELETE | flags.CLOSE_WRITE


class Phase(Enum):
    """What the events of a database's WAL show about its connections."""

    UNKNOWN = auto()
    CONNECTED = auto()
    """The WAL exists."""
    CLOSING = auto()
    """The last connection has deleted the WAL. If it writes to the database now, it is leaving WAL mode."""
    DISCONNECTED = auto()
    """The last connection has closed the database too, so SQLite must create a WAL before it writes again."""


@dataclass
class Opening:
    """What has happened since a program last opened the database, until the database or its WAL is next closed."""

    may_have_read_wal: bool
    is_written: bool = False
    may_be_checkpoint: bool = False


class OverwriteDetector:
    """Watches the database at `path` for writes that bypass SQLite. Raises OSError if inotify is not available."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inotify = INotify(nonblocking=True)
        try:
            self._inotify.add_watch(os.fsencode(path.parent), DIRECTORY_EVENTS)
            self._file_watch = self._inotify.add_watch(os.fsencode(path), FILE_EVENTS)
        except OSError:
            self._inotify.close()
            raise
        self.is_overwritten = False
        """Whether the database was written by a program other than SQLite. The caller resets it."""
        self.needs_verifying = False
        """Whether the database may have been written by a program other than SQLite. The caller resets it."""
        self._phase = self._present_phase()
        self._is_wal_visible = False
        """Whether the last write found a WAL beside the database. A container may keep its WAL elsewhere."""
        self._opening: Opening | None = None
        self._watches_wal = False
        """Whether inotify reports the reads of a WAL to which the application has committed."""
        self._is_at_rest = False
        """Whether reads of the WAL are watched, and the database was not written in the last `poll` or since."""
        self._index: int | None = None
        """The WAL index of the last snapshot. It stays open, so that it can be read after SQLite has deleted it."""
        self._commits: int | None = None
        """That index's count of commits at the last snapshot, or None if it may not have counted all since."""

    def close(self) -> None:
        self._close_index()
        self._inotify.close()

    def poll(self) -> None:
        """Update `is_overwritten` and `needs_verifying` from the events since the last call."""
        events = self._inotify.read(timeout=0)
        for event in events:
            if event.wd == self._file_watch:
                self._on_file_event(event.mask)
            elif event.name == f"{self._path.name}-wal":
                self._on_wal_event(event.mask)
            elif event.name == f"{self._path.name}-journal" or event.mask & flags.Q_OVERFLOW:
                self._start_over(self._present_phase())
            elif event.mask & flags.MODIFY:  # the first connection truncates the index to rebuild it
                self._commits = None
            elif event.mask & flags.ACCESS and self._opening is not None:
                self._opening.may_have_read_wal = True
        self._is_at_rest = self._watches_wal and not any(it.mask & flags.MODIFY for it in events)

    def note_snapshot(self, end: WalEnd | None) -> None:
        """Watch the WAL from `end` on, which is the position in the WAL of the snapshot that was just taken."""
        if end is None or not any(end.salt):  # until its first commit, a WAL cannot be told from the next one
            self._close_index()
            return
        if not self._watches_wal:
            with suppress(OSError):
                self._inotify.add_watch(os.fsencode(f"{self._path}-wal"), flags.ACCESS | flags.DONT_FOLLOW)
                self._watches_wal = True
        if end.commits is None:
            self._close_index()
        elif self._commits is not None:
            self._commits = end.commits
        else:
            self._close_index()
            with suppress(OSError, NoSnapshot):
                self._inotify.add_watch(os.fsencode(f"{self._path}-shm"), flags.MODIFY | flags.DONT_FOLLOW)
                self._index = open_existing(f"{self._path}-shm")
                if self._index is not None and indexed_end(self._index) == end:
                    self._commits = end.commits

    def commits_since_snapshot(self, end: WalEnd | None) -> int | None:
        """Return the number of commits from the last snapshot to the WAL position `end`, or None if it is unknown.

        If `end` is None, they are counted until the last connection deleted the WAL.
        """
        if end is None and self._index is not None and not os.fstat(self._index).st_nlink:
            with suppress(NoSnapshot):
                end = indexed_end(self._index)
        self.poll()
        if end is None or end.commits is None or self._commits is None:
            return None
        return (end.commits - self._commits) % (1 << 32)

    def _present_phase(self) -> Phase:
        return Phase.CONNECTED if os.path.lexists(f"{self._path}-wal") else Phase.UNKNOWN

    def _start_over(self, phase: Phase) -> None:
        """Forget what is known about the WAL and its index, which may have been replaced."""
        self._phase = phase
        self._commits = self._opening = None
        self._watches_wal = self._is_at_rest = False

    def _on_wal_event(self, mask: int) -> None:
        if mask & flags.CLOSE_WRITE:
            self._opening = None
        elif mask & flags.DELETE:
            self._phase = Phase.CLOSING
            self._watches_wal = self._is_at_rest = False
        else:
            self._start_over(Phase.CONNECTED)

    def _on_file_event(self, mask: int) -> None:
        if mask & flags.OPEN:
            self._opening = Opening(may_have_read_wal=not self._is_at_rest)
        elif mask & flags.MODIFY:
            self._on_write()
        elif mask & flags.CLOSE_WRITE:
            self._on_close()

    def _on_write(self) -> None:
        self._is_at_rest = False
        self._is_wal_visible = self._phase is Phase.CONNECTED
        self.is_overwritten |= self._phase is Phase.DISCONNECTED
        if not self._is_wal_visible:
            self._commits = None
        if self._opening is not None:
            self._opening.is_written = True
            self._opening.may_be_checkpoint = self._opening.may_have_read_wal

    def _on_close(self) -> None:
        if self._opening is not None and self._opening.is_written:
            self.needs_verifying = True
            if not self._opening.may_be_checkpoint:
                self.is_overwritten = True
                self._watches_wal = False  # the application may keep its WAL elsewhere from now on
        self._opening = None
        if self._phase in (Phase.CLOSING, Phase.DISCONNECTED):
            self._phase = Phase.DISCONNECTED if self._is_wal_visible else Phase.UNKNOWN

    def _close_index(self) -> None:
        if self._index is not None:
            os.close(self._index)
        self._index = self._commits = None

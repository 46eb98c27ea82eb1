"""Decides when a sender checks its database: soon after inotify(7) has reported a write, and rarely otherwise.

An event is only a hint. SQLite writes a commit to the WAL, syncs it, and only then publishes it in the WAL index,
which is mapped into memory and so causes no event. Nor does releasing a lock. The checks therefore continue after an
event, with pauses that double. The longest pause also covers what inotify never reports, such as a new mount.
"""

import errno
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from inotify_simple import INotify, flags

from ...inotify_listener import ENTRY_EVENTS, InotifyListener
from ..shared.tamper_detection import SUFFIXES

PAUSE_RANGE_S = 0.05, 0.5
"""The shortest and longest pause between two checks of a database for new commits.

The shortest applies while the database is being written or cannot be watched, and the longest while it is idle.
"""
FILE_EVENTS = flags.MODIFY | flags.ATTRIB | flags.DONT_FOLLOW
DIRECTORY_EVENTS = ENTRY_EVENTS | flags.MOVE_SELF | flags.ONLYDIR


class WriteWatcher:
    """Calls `wake` from another thread when the database at `path`, or its WAL, may have changed.

    The two files have watches of their own, which also report writes through a hard link or a bind mount. The
    directory is watched only for its entries, so writes to other files in it cost nothing.
    """

    def __init__(self, path: Path, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._masks = {str(path.parent): DIRECTORY_EVENTS, str(path): FILE_EVENTS, f"{path}-wal": FILE_EVENTS}
        self._names = {"", *(path.name + suffix for suffix in SUFFIXES)}
        """The names of the database and its side files, by which inotify events are filtered.

        The empty name matches a queue overflow, and an event of a watched file itself.
        """
        self._watches: set[int] = set()
        self._active_s = time.monotonic()
        self._is_watching = False
        self._listener: InotifyListener | None = None
        with suppress(OSError, AttributeError):
            self._listener = InotifyListener(self._on_events)

    def close(self) -> None:
        if self._listener is not None:
            self._listener.close()

    @property
    def pause_s(self) -> float:
        """How long the sender may wait before it checks the database again, unless `wake` is called."""
        shortest_s, longest_s = PAUSE_RANGE_S
        quiet_s = time.monotonic() - self._active_s if self._is_watching else 0.0
        return min(max(shortest_s, quiet_s), longest_s)

    def note_activity(self) -> None:
        """Reset `pause_s` to its minimum, because the database is being written."""
        self._active_s = time.monotonic()

    def renew(self) -> None:
        """Point the inotify watches at the files that have the database's names now. Call this before each check."""
        if self._listener is None:
            return
        inotify = self._listener.inotify
        watches = set[int]()
        self._is_watching = True
        for path, mask in self._masks.items():
            try:
                watches.add(inotify.add_watch(os.fsencode(path), mask))
            except OSError as error:
                self._is_watching &= error.errno == errno.ENOENT
        for watch in self._watches - watches:
            with suppress(OSError):  # the file was deleted, and its watch with it
                inotify.rm_watch(watch)
        self._watches = watches

    def _on_events(self, inotify: INotify) -> None:
        if any(event.name in self._names for event in inotify.read(timeout=0)):
            self.note_activity()
            self._wake()

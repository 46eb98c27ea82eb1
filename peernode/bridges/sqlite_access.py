"""Notices connections that use a SQLite file with a second WAL, as through a mount of only that file.

Such a connection may be gone within a millisecond, or run in another PID namespace, so only inotify(7) shows it. The
events name no process, but SQLite closes the WAL right before the database. A program that opens the database for
writing, reads it and closes it alone has therefore used another WAL. Programs that can only read, such as `tar`, are
of no concern here.
"""

from __future__ import annotations

import math
import os
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from inotify_simple import INotify, flags

WAL_PROGRESS = struct.Struct("=16xI76xI")
"""The numbers of committed and of checkpointed frames, at the start of the -shm file."""
OPEN, READ = int(flags.OPEN), int(flags.ACCESS)
CLOSE_READER, CLOSE_WRITER = int(flags.CLOSE_NOWRITE), int(flags.CLOSE_WRITE)
USES = OPEN | CLOSE_READER | CLOSE_WRITER
STATEMENT_READS_MIN = 2
"""The number of reads of a database file that prove that an SQL statement has run. Opening it takes only one."""
SETTLED_S = 10.0
"""How long no program must have opened or closed the WAL before reads are attributed to one with a separate WAL.

Until then, the reads may come from a connection that shares the WAL, if there is one.
"""
REPORTED_S = 86400.0
"""How long a connection with a second WAL is reported, since it is unknown whether it has lost commits."""
FLOOD_EVENTS, FLOOD_REST_S = 2000, 5.0
"""After more than `FLOOD_EVENTS` inotify events at once, reads of the database go uncounted for `FLOOD_REST_S`."""
MOUNT_REMEDY = "mount the file's directory instead, and open the file only by this name"


class AccessMonitor:
    """Uses inotify, between `start` and `close`, to detect connections to the file at `path` with a separate WAL."""

    def __init__(self, path: Path) -> None:
        self._path, self._wal_name = path, f"{path.name}-wal"
        self._inotify: INotify | None = None
        self._second_wal_s = -math.inf
        """When the file was last used with a separate WAL."""
        self._is_closing = False
        """Whether a connection has just closed the WAL, and is expected to close the database next."""
        self._reads: int | None = None
        """The number of reads since the database was last opened, or None if a connection has used the WAL since."""
        self._wal_used_s, self._counting_due_s = time.monotonic() - SETTLED_S, 0.0

    def start(self) -> None:
        """Begin to watch. Raises OSError if inotify is not available."""
        self._inotify = self._inotify or INotify()
        try:
            self._watch(0)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
        self._inotify = None

    @property
    def problem(self) -> str:
        """A warning with its remedy if a second WAL was used within `REPORTED_S` or cannot be seen, or else ""."""
        name = self._path.name
        if self._inotify is None:
            return (
                f"cannot watch the directory of {name}, so a program that mounts only this file can go unnoticed; "
                "let this user read the directory, or raise fs.inotify.max_user_instances and max_user_watches"
            )
        if time.monotonic() < self._second_wal_s + REPORTED_S:
            return (
                f"within the last day, a program has opened {name} through a mount of only this file, "
                f"so any commits that it made are lost with its container; {MOUNT_REMEDY}"
            )
        return ""

    @contextmanager
    def counting_reads(self) -> Iterator[None]:
        """Count the reads of the database during the block, in which this process must make none."""
        if self._inotify is not None and time.monotonic() >= self._counting_due_s:
            with suppress(OSError):  # the file is missing
                # The kernel merges equal events in a row, so those of a second watch have to separate them.
                self._inotify.add_watch(self._path, READ)
                self._watch(READ)
        try:
            yield
        finally:
            with suppress(OSError):
                self._watch(0)

    def update(self, *, is_shared: bool) -> None:
        """Examine the inotify events since the last call. `is_shared` means that another process has the WAL open."""
        if self._inotify is None:
            return
        all_events, now_s = self._inotify.read(timeout=0), time.monotonic()
        events = [event for event in all_events if event.name in (self._path.name, self._wal_name)]
        if any(event.name == self._wal_name and event.mask & USES for event in events):
            self._wal_used_s = now_s
        is_alone = now_s >= self._wal_used_s + SETTLED_S or (now_s > self._wal_used_s and not is_shared)
        for event in events:
            if event.name == self._path.name:
                self._on_database(event.mask, is_alone)
            elif event.mask & USES:
                self._reads, self._is_closing = None, not event.mask & OPEN
        if not events:  # SQLite has kept the database open for another connection of its process
            self._is_closing = False
        if len(all_events) > FLOOD_EVENTS:
            self._counting_due_s = now_s + FLOOD_REST_S
        if all_events and all_events[-1].mask & flags.Q_OVERFLOW:
            self._reads = None

    def _watch(self, extra: int) -> None:
        if self._inotify is not None:
            self._inotify.add_watch(self._path.parent, USES | flags.EXCL_UNLINK | extra)

    def _on_database(self, mask: int, is_alone: bool) -> None:
        if mask & OPEN:
            self._reads = 0
        elif mask & READ:
            self._reads = None if self._reads is None else self._reads + 1
        else:
            has_run_statement = (self._reads or 0) >= STATEMENT_READS_MIN
            if mask & CLOSE_WRITER and is_alone and has_run_statement and not self._is_closing:
                self._second_wal_s = time.monotonic()
            self._reads, self._is_closing = None, False


def lacks_commits(index: int) -> bool:
    """Return whether the open -shm file shows frames that have not been copied into the database."""
    header = os.pread(index, WAL_PROGRESS.size, 0)
    frames, copied = WAL_PROGRESS.unpack(header.ljust(WAL_PROGRESS.size, b"\0"))
    return bool(frames > copied)

"""Notices programs that use a SQLite file without its WAL, while peernode's connection keeps that WAL in existence.

Such a program may be gone within a millisecond, or run in another PID namespace, so only inotify(7) shows it. The
events name no process, but SQLite closes the WAL right before the database. A program that closes the database alone
has copied it if it could only read. Otherwise it is a connection with a second WAL, or one that has run no statement.

The `sqlite3` shell reads the header by itself before it connects, which gives the same events as a copy. Its
executable is therefore watched too: a shell that has just started explains one read that a connection follows. If the
shell still runs, /proc must confirm that it uses this database. That check is impossible if /proc shows no shell, or
if a shell starts or ends before the check.
"""

from __future__ import annotations

import math
import os
import shutil
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from inotify_simple import INotify, flags

WAL_PROGRESS = struct.Struct("=16xI76xI")
"""The numbers of committed and of checkpointed frames, at the start of the -shm file."""
OPEN, READ, WRITE = int(flags.OPEN), int(flags.ACCESS), int(flags.MODIFY)
CLOSE_READER, CLOSE_WRITER = int(flags.CLOSE_NOWRITE), int(flags.CLOSE_WRITE)
USES = OPEN | CLOSE_READER | CLOSE_WRITER
REPLACEMENT = int(flags.MOVED_TO | flags.DELETE)
TRUNCATION = int(flags.ATTRIB)
"""A synthetic event mask for a write that has emptied the WAL, which inotify reports like any other write."""
SHELL_START, SHELL_END = int(flags.MOVE_SELF), int(flags.DELETE_SELF)
"""Synthetic event masks for the start and the exit of the `sqlite3` shell.

They stand for the opening and the closing of its executable.
"""
SHELL_START_S = 5.0
"""How long after its start the `sqlite3` shell is expected to have read the database header and connected."""
STATEMENT_READS_MIN = 2
"""The number of reads of a database file that prove that an SQL statement has run. Opening it takes only one."""
SETTLED_S = 10.0
"""How long no program must have opened or closed the WAL before reads are attributed to one with a separate WAL.

Until then, the reads may come from a connection that shares the WAL, if there is one. For the same time after the
database file was replaced, a copy of it is assumed to be made by this process.
"""
REPORTED_S = 86400.0
"""How long an unsafe access to a database is reported, since it is unknown whether harm was done."""
FLOOD_EVENTS, FLOOD_REST_S = 2000, 5.0
"""After more than `FLOOD_EVENTS` inotify events at once, reads of the database go uncounted for `FLOOD_REST_S`."""
MOUNT_REMEDY = "mount the file's directory instead, and open the file only by this name"


class AccessMonitor:
    """Uses inotify to detect programs that copy the SQLite file at `path` without its WAL, or use a separate WAL.

    It watches between `start` and `close`. Set `reads_wal` if this process itself keeps opening the WAL for reading.
    Such events are then not taken as evidence of a connection.
    """

    def __init__(self, path: Path, *, reads_wal: bool = False) -> None:
        self._path, self._wal_name = path, f"{path.name}-wal"
        self._wal_uses = CLOSE_WRITER if reads_wal else USES
        self._inotify: INotify | None = None
        self._stale_copy_s = self._second_wal_s = self._replaced_s = -math.inf
        """When the file was last copied without its WAL, used with a separate WAL, and replaced, respectively."""
        self._lacks_commits = self._is_closing = False
        self._is_read_stale: bool | None = None
        """Whether the database file has lacked commits from its WAL since a program opened it, possibly to copy it.

        It is None if no program can be copying the file.
        """
        self._reads: int | None = None
        """The number of reads since the database was last opened, or None if a connection has used the WAL since."""
        self._wal_used_s, self._counting_due_s = time.monotonic() - SETTLED_S, 0.0
        self._shell_watch: int | None = None
        self._shell_due_s = -math.inf
        """The time until which a `sqlite3` shell that has just started is expected to read the header and connect."""
        self._has_shell_read = self._is_shell_read_stale = False
        self._is_unconfirmed_read_stale: bool | None = None
        """Whether the read last ascribed to a `sqlite3` shell has missed commits. None if no check is due."""
        self._known_shells: dict[str, bool] = {}
        """Whether each `sqlite3` shell used the database at the last check. One that did explains no new read."""

    def start(self) -> None:
        """Begin to watch. Raises OSError if inotify is not available."""
        self._inotify = self._inotify or INotify()
        try:
            self._watch(0)
        except OSError:
            self.close()
            raise
        if shell := shutil.which("sqlite3"):
            with suppress(OSError):  # its reads then count as copies
                if self._shell_watch is None:
                    self._known_shells = _running_shells(self._path)
                self._shell_watch = self._inotify.add_watch(shell, OPEN | CLOSE_READER)

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
        self._inotify, self._lacks_commits, self._is_read_stale = None, False, None
        self._shell_watch = self._is_unconfirmed_read_stale = None
        self._forget_shell()

    @property
    def is_started(self) -> bool:
        return self._inotify is not None

    @property
    def problems(self) -> list[str]:
        """Warnings, with remedies, about the unsafe accesses to the database within `REPORTED_S`."""
        name = self._path.name
        stale_copy = (
            f"within the last day, a program has read {name} without its WAL, which had further commits; "
            "if that was a backup, it is old or damaged: repeat it with VACUUM INTO"
        )
        second_wal = (
            f"within the last day, a program has opened {name} through a mount of only this file, "
            f"so any commits that it made are lost with its container; {MOUNT_REMEDY}"
        )
        found = (self._second_wal_s, second_wal), (self._stale_copy_s, stale_copy)
        return [problem for at_s, problem in found if time.monotonic() < at_s + REPORTED_S]

    @property
    def is_being_read(self) -> bool:
        """Whether a program may still be copying the database file without the commits in its WAL."""
        return self._is_read_stale or self._is_unconfirmed_read_stale or self._is_shell_read_stale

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

    def update(self, *, lacks_commits: bool, is_shared: bool) -> None:
        """Examine the inotify events since the last call for unsafe accesses to the database.

        `lacks_commits` tells whether the WAL has frames that are not checkpointed, and `is_shared` whether another
        process has the WAL open.
        """
        if self._inotify is None:
            return
        # The processes are listed first, so that the events show whether a shell has started or ended meanwhile.
        shells = None if self._is_unconfirmed_read_stale is None else _running_shells(self._path)
        events, now_s = self._inotify.read(timeout=0), time.monotonic()
        if shells is not None and all(event.wd != self._shell_watch for event in events):
            self._confirm_shell_read(shells)
        masks: list[tuple[bool, int]] = [
            (False, SHELL_START if it.mask & OPEN else SHELL_END)
            if it.wd == self._shell_watch
            else (it.name == self._wal_name, it.mask)
            for it in events
            if it.name in (self._path.name, self._wal_name) or it.wd == self._shell_watch
        ]
        writes = [at for at, (_, mask) in enumerate(masks) if mask & WRITE]
        if writes and masks[writes[-1]][0] and not _size_of(self._path.with_name(self._wal_name)):
            masks[writes[-1]] = True, TRUNCATION
        if any(is_wal and mask & self._wal_uses for is_wal, mask in masks):
            self._wal_used_s = now_s
        is_alone = now_s >= self._wal_used_s + SETTLED_S or (now_s > self._wal_used_s and not is_shared)
        self._lacks_commits |= lacks_commits and not writes
        for is_wal, mask in masks:
            if is_wal:
                self._on_wal(mask)
            else:
                self._on_database(mask, is_alone)
        if now_s > self._shell_due_s:
            self._forget_shell()
        if not masks:  # SQLite has kept the database open for another connection of its process
            self._is_closing = False
        if len(events) > FLOOD_EVENTS:
            self._counting_due_s = now_s + FLOOD_REST_S
        if events and events[-1].mask & flags.Q_OVERFLOW:
            self._is_read_stale = self._reads = None

    def _watch(self, extra: int) -> None:
        if self._inotify is not None:
            self._inotify.add_watch(self._path.parent, USES | WRITE | REPLACEMENT | flags.EXCL_UNLINK | extra)

    def _on_wal(self, mask: int) -> None:
        if mask & (WRITE | TRUNCATION | REPLACEMENT):
            self._lacks_commits = bool(mask & WRITE)
        elif mask & self._wal_uses:
            self._reads, self._is_closing = None, not mask & OPEN
            if mask & OPEN:
                self._is_read_stale = None

    def _on_database(self, mask: int, is_alone: bool) -> None:
        if mask & (SHELL_START | SHELL_END):
            self._is_unconfirmed_read_stale = None
            self._forget_shell()
            self._shell_due_s = time.monotonic() + SHELL_START_S if mask & SHELL_START else -math.inf
        elif mask & OPEN:
            if self._has_shell_read:
                self._is_unconfirmed_read_stale = self._is_shell_read_stale
                self._forget_shell(has_connected=True)
            self._is_read_stale, self._reads = self._lacks_commits, 0
        elif mask & READ:
            self._reads = None if self._reads is None else self._reads + 1
        elif mask & WRITE:
            if self._lacks_commits and self._is_read_stale is not None:  # a checkpoint tears the copy
                self._is_read_stale = True
            self._lacks_commits = False
        elif mask & REPLACEMENT:
            self._replaced_s = time.monotonic()
        else:
            self._on_close(mask, is_alone)

    def _on_close(self, mask: int, is_alone: bool) -> None:
        if mask & CLOSE_READER:
            # A bridge itself copies a file that has replaced its database.
            is_own = time.monotonic() < self._replaced_s + SETTLED_S
            is_stale = bool(self._is_read_stale) and not (self._is_closing or is_own)
            if time.monotonic() < self._shell_due_s and not self._has_shell_read:
                self._has_shell_read, self._is_shell_read_stale = True, is_stale
            elif is_stale:
                self._stale_copy_s = time.monotonic()
            self._is_read_stale = None
        elif is_alone and not self._is_closing and (self._reads or 0) >= STATEMENT_READS_MIN:
            self._second_wal_s = time.monotonic()
        self._reads, self._is_closing = None, False

    def _confirm_shell_read(self, shells: dict[str, bool]) -> None:
        """Count a read that seemed to be a `sqlite3` shell's as a copy, unless one has begun to use the database."""
        is_confirmed = any(is_user and not self._known_shells.get(pid) for pid, is_user in shells.items())
        if self._is_unconfirmed_read_stale and shells and not is_confirmed:
            self._stale_copy_s = time.monotonic()
        self._known_shells = shells
        self._is_unconfirmed_read_stale = None

    def _forget_shell(self, *, has_connected: bool = False) -> None:
        """Stop waiting for a newly started `sqlite3` shell to connect to the database.

        Unless the shell `has_connected`, the read that was attributed to it counts as a copy of the file.
        """
        if self._is_shell_read_stale and not has_connected:
            self._stale_copy_s = time.monotonic()
        self._shell_due_s, self._has_shell_read, self._is_shell_read_stale = -math.inf, False, False


def lacks_commits(index: int | None) -> bool:
    """Return whether the open -shm file shows frames that have not been copied into the database."""
    header = b"" if index is None else os.pread(index, WAL_PROGRESS.size, 0)
    frames, copied = WAL_PROGRESS.unpack(header.ljust(WAL_PROGRESS.size, b"\0"))
    return bool(frames > copied)


def _running_shells(database: Path) -> dict[str, bool]:
    """Return the process id of each running `sqlite3` shell, and whether that shell may be using `database`."""
    shells = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has ended
            _, name, state, *_ = (process / "stat").read_bytes().split()
            if name == b"(sqlite3)" and state != b"Z":
                shells[process.name] = _may_use(process, database)
    return shells


def _may_use(process: Path, database: Path) -> bool:
    """Return whether the process with this /proc directory has `database` open, or has it as an argument."""
    line = os.fsdecode((process / "cmdline").read_bytes())
    arguments = line.split("\0")[1:-1]
    try:
        directory = (process / "cwd").readlink()
        paths = [*(directory / argument for argument in arguments), *(process / "fd").iterdir()]
        return not line or os.path.realpath(database) in map(os.path.realpath, paths)
    except OSError:  # it is exiting, or is another user's; without arguments, it may have opened any file
        return not arguments or database.name in (Path(os.path.realpath(word)).name for word in arguments)


def _size_of(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0

"""Protects an application from the connection that `sql keep` or `sql sync` holds to its SQLite file.

That connection keeps the file in WAL mode, in which all programs must share the -wal and -shm files beside it and
use POSIX locks (sqlite.org/wal.html). It also keeps the application's last connection from copying its WAL into the
file. A program that sees the file under another name has a *second WAL*, whose commits would then vanish with its
container.

Closing any descriptor of a file releases all of this process's POSIX locks on it, including those of SQLite. The
descriptors here therefore stay open until their file is replaced or this process ends.

Detection has limits. Only root and the application's user can read a second WAL. For other users, and from another
container, only the locks of a connection that stays open for 2 s show it, and nothing can be saved. A shorter
connection is seen only while this process is idle and no other program opens or closes the file. Transactions over
attached databases are sampled, also only as root or as that user, and only if the other file has a rollback journal.
"""

from __future__ import annotations

import fcntl
import math
import os
import pwd
import sqlite3
import stat
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from itertools import count
from pathlib import Path

from ..client import PeernodeError
from ..system.descriptors import sync_file
from .database_lock import lock_path
from .file_mounts import FileMount, MountFinder
from .main_loop import RETRY_DELAY_S, Bridge, invalid_error
from .sqlite_access import MOUNT_REMEDY, REPORTED_S, AccessMonitor, lacks_commits
from .sqlite_locks import ATTACHED_BYTE, SHARED_BYTES, is_read_locked, packed_lock, written_along

SAMPLE_S, UNSHARED_SAMPLES_MIN = 0.1, 20
"""How often the locks are sampled, and how many samples must show a connection that does not share the WAL.

A connection also lacks its lock on the -shm file while it opens or closes, so only a series of samples counts.
"""
SEARCH_S = 0.25
"""The interval between two searches for containers that bind-mount the database file without its directory.

A container that exits before a search finds it is reported, but its commits cannot be saved.
"""
ATTACHED_SEARCH_SHARE = 0.01
"""The fraction of its time that this process may spend detecting transactions that span ATTACHed databases."""


class SecondWal(Exception):
    """Raised if another program uses the database with a WAL of its own. The caller must close its connection."""


class SharingGuard:
    """Watches how other programs use a SQLite file that peernode has open, and reports what endangers their data.

    If `starts_application` is set, the application runs as the user of this process unless it changes that itself.
    """

    def __init__(self, bridge: Bridge, *, starts_application: bool = False) -> None:
        self._bridge, self._path = bridge, Path(bridge.location)
        self._starts_application = starts_application
        self._files: dict[str, int] = {}
        """The descriptors of the database and its -shm file, by suffix."""
        self._finder = MountFinder(self._path)
        self.mounts: list[FileMount] = []
        self._second_wal: int | None = None
        """A descriptor of another program's separate WAL, which keeps it readable after its container is gone."""
        self._saved: dict[Path, str] = {}
        self._unshared_samples, self._released_ns = 0, 0
        self._sample_due_s = self._search_due_s = self._attached_due_s = 0.0
        self._monitor = AccessMonitor(self._path)
        self._attached: tuple[str, float] = "", -math.inf
        """The name of the last database that was written in one transaction with this one (by ATTACH), and when."""

    def close(self) -> None:
        """Stop watching for other programs' accesses to the database."""
        self._monitor.close()

    def refuse_hazards(self) -> None:
        """Raise PeernodeError if opening the database in WAL mode for the first time would harm the application.

        On later starts, the hazard is only reported.
        """
        self._sample()
        if not lock_path(self._path).exists():
            for hazard in filter(None, (self._mount_hazard(), self._dotfile_hazard(), self._owner_hazard())):
                raise invalid_error(*hazard)

    def announce_wal_mode(self) -> None:
        """Log what it means for the application that peernode has switched its database to WAL mode."""
        self._bridge.log(
            f"switched {self._path.name} to WAL mode: a commit over attached databases is no longer atomic in a "
            "crash, and the application can neither set another journal_mode nor use the unix-dotfile VFS"
        )

    def note_saved(self, saved: Path, problem: str) -> None:
        """Report `problem` until the user has removed the file `saved`."""
        self._saved[saved] = f"{problem}; take what you need from {saved}, and then move it away"
        self._report()
        with suppress(PeernodeError):  # the next report has it too
            self._bridge.publish()

    def watch(self) -> None:
        """Update the reported problems with other programs' use of the database.

        This is rate-limited, so call it in every iteration.
        """
        index = self._files.get("-shm")
        is_shared = index is not None and is_read_locked(index, ATTACHED_BYTE)
        self._monitor.update(is_shared=is_shared)
        if time.monotonic() >= self._sample_due_s:
            self._sample()
            self._report()

    def idling(self) -> AbstractContextManager[None]:
        """Return a context manager that counts other programs' reads of the database, to detect a separate WAL.

        Within the block, this process keeps its connection open, but must not read the file.
        """
        return self._monitor.counting_reads() if self._is_wal_mode else nullcontext()

    def check(self) -> None:
        """Update the reported problems, and raise SecondWal if another program uses a WAL of its own.

        Call this before each use of the connection.
        """
        self.watch()
        self._hold_second_wal()
        if self._has_second_wal:
            self._set_shared_lock(fcntl.F_RDLCK)  # SQLite then closes the database without a checkpoint
            self._report()
            raise SecondWal

    @contextmanager
    def giving_way(self) -> Iterator[None]:
        """Catch SecondWal from the block, and wait until the other program no longer uses its separate WAL.

        The block must close this process's connection to the database.
        """
        try:
            yield
        except SecondWal:
            self.let_go()
            self._wait()

    def let_go(self) -> None:
        """Delete the -wal and -shm files after this process has closed its connection because of a SecondWal error.

        The WAL would otherwise later undo the checkpoints of the program that uses a separate one. Commits that are
        not checkpointed are saved first. The files stay if another connection still uses them.
        """
        index, log = self._open("-shm"), Path(f"{self._path}-wal")
        if index is not None and log.exists() and not is_read_locked(index, ATTACHED_BYTE):
            if lacks_commits(index):
                with log.open("rb") as wal:
                    self._save(wal.fileno(), f"{self._path.name} was written through two WALs at once")
            for suffix in ("-wal", "-shm"):
                Path(f"{self._path}{suffix}").unlink(missing_ok=True)
        self._set_shared_lock(fcntl.F_UNLCK)
        self._released_ns = self._released_ns or os.fstat(self._files[""]).st_mtime_ns

    def rescue(self) -> None:
        """Save the commits in another program's separate WAL, unless it has copied them into the database."""
        if self._second_wal is not None:
            wal, written_ns = os.fstat(self._second_wal), os.fstat(self._files[""]).st_mtime_ns
            if wal.st_size and (
                wal.st_nlink or written_ns < wal.st_mtime_ns or written_ns == self._released_ns
            ):
                problem = (
                    f"{self._path.name} lacks the last commits of a program that had mounted only this file"
                )
                self._save(self._second_wal, problem)
            os.close(self._second_wal)
            self._second_wal = None
            self._report()
        self._released_ns = 0

    def _wait(self) -> None:
        self._bridge.log_state(f"waiting: replication pauses while {self._path.name} has a second WAL")
        while self._has_second_wal and not self._bridge.is_stopped:
            with self._bridge.tolerating(OSError):
                self.watch()
                self._bridge.publish()
                self._bridge.wait(RETRY_DELAY_S)
        self.rescue()

    @property
    def _has_second_wal(self) -> bool:
        return self._second_wal is not None or self._unshared_samples >= UNSHARED_SAMPLES_MIN

    @property
    def _is_wal_mode(self) -> bool:
        return "" in self._files and os.pread(self._files[""], 1, 19) == b"\2"

    def _sample(self) -> None:
        began_s = time.monotonic()
        with suppress(OSError):  # `_report` names this
            self._monitor.start()
        database, index = self._open(""), self._open("-shm")
        if began_s >= self._search_due_s:
            self.mounts, self._search_due_s = self._finder.find(), began_s + SEARCH_S
        if self._second_wal is not None:
            self._hold_second_wal()
            if not self.mounts:
                self.rescue()
        is_unshared = (
            database is not None
            and self._is_wal_mode
            and is_read_locked(database, SHARED_BYTES)
            and (index is None or not is_read_locked(index, ATTACHED_BYTE))
        )
        self._unshared_samples = self._unshared_samples + 1 if is_unshared else 0
        if index is not None and (now_s := time.monotonic()) >= self._attached_due_s:
            cpu_s = time.thread_time()
            if other := written_along(index):
                self._attached = other.name, now_s
            self._attached_due_s = now_s + (time.thread_time() - cpu_s) / ATTACHED_SEARCH_SHARE
        self._sample_due_s = began_s + SAMPLE_S

    def _open(self, suffix: str) -> int | None:
        """Return a descriptor of the database's side file with this suffix, or None if it was never readable."""
        path, old = Path(f"{self._path}{suffix}"), self._files.get(suffix)
        with suppress(FileNotFoundError, PermissionError):
            if path.is_file() and (old is None or not os.path.samestat(path.stat(), os.fstat(old))):
                self._files[suffix] = os.open(path, os.O_RDONLY)
                if old is not None:
                    os.close(old)
        return self._files.get(suffix)

    def _hold_second_wal(self) -> None:
        for mount in self.mounts:
            with suppress(OSError):  # there is none, or it is another user's
                status = (path := Path(f"{mount.view}-wal")).lstat()
                if stat.S_ISREG(status.st_mode) and status.st_size and not self._shares_wal(mount):
                    old, self._second_wal = self._second_wal, os.open(path, os.O_NOFOLLOW | os.O_NONBLOCK)
                    if old is not None:
                        os.close(old)

    def _shares_wal(self, mount: FileMount) -> bool:
        with suppress(OSError):
            return Path(f"{mount.view}-wal").samefile(f"{self._path}-wal")
        return False

    def _set_shared_lock(self, kind: int) -> None:
        with suppress(BlockingIOError):  # the other program is running its last checkpoint
            fcntl.fcntl(self._files[""], fcntl.F_OFD_SETLK, packed_lock(kind, SHARED_BYTES))

    def _save(self, wal: int, problem: str) -> None:
        saved = saved_copy_path(self._path)
        copy_file(self._files[""], saved)
        copy_file(wal, Path(f"{saved}-wal"), like=self._files[""])
        self.note_saved(saved, problem)

    def _report(self) -> None:
        hazard = self._mount_hazard() or self._dotfile_hazard() or self._owner_hazard()
        self._bridge.warn("sharing", "; ".join(hazard or self._link_hazard() or ()))
        self._bridge.warn("attached", self._attached_problem())
        self._bridge.warn("access", self._monitor.problem)
        self._saved = {path: problem for path, problem in self._saved.items() if path.exists()}
        self._bridge.warn("saved", next(reversed(self._saved.values()), ""))

    def _attached_problem(self) -> str:
        other, at_s = self._attached
        problem = (
            f"within the last day, a program has written {self._path.name} and {other} at once; if one is attached "
            "to the other, a crash can tear such a commit, because of WAL mode: keep those tables in one file"
        )
        return problem if time.monotonic() < at_s + REPORTED_S else ""

    def _mount_hazard(self) -> tuple[str, str] | None:
        for mount in self.mounts:
            if not self._shares_wal(mount):
                cause = f"process {mount.pid} has mounted {self._path.name} without its directory"
                return f"{cause}, so its commits go to a second WAL and are not replicated", MOUNT_REMEDY
        if self._has_second_wal:
            cause = f"another program has opened {self._path.name} through a mount or a link"
            return f"{cause}, so its commits go to a second WAL and are not replicated", MOUNT_REMEDY
        return None

    def _link_hazard(self) -> tuple[str, str] | None:
        if "" not in self._files or os.fstat(self._files[""]).st_nlink < 2:
            return None
        text = f"{self._path.name} has a hard link, through which commits would go to a second WAL"
        return text, "remove the link, or use a symbolic one"

    def _dotfile_hazard(self) -> tuple[str, str] | None:
        if not Path(f"{self._path}.lock").is_dir():
            return None
        text = (
            f"{self._path.name}.lock shows that a program uses the unix-dotfile VFS, which cannot share a WAL"
        )
        return text, "let it use the default VFS, or remove that directory if no program is running"

    def _owner_hazard(self) -> tuple[str, str] | None:
        if self._starts_application or "" not in self._files:
            return None
        status = os.fstat(self._files[""])
        if os.geteuid() in (0, status.st_uid) or can_owner_write_wal(self._path, status):
            return None
        text = (
            f"the owner of {self._path.name} could not write the -wal and -shm files that this user creates"
        )
        return text, f"run this command as root or as that owner (uid {status.st_uid})"


def can_owner_write_wal(path: Path, database: os.stat_result) -> bool:
    """Return whether the owner of a database can write its -shm file, which SQLite creates with the same mode."""
    with suppress(OSError):  # with a default access control list, the mode does not tell
        return bool(os.getxattr(path.parent, "system.posix_acl_default"))
    directory = path.parent.stat()
    uid, gid = os.geteuid(), directory.st_gid if directory.st_mode & stat.S_ISGID else os.getegid()
    with suppress(FileNotFoundError):
        index = Path(f"{path}-shm").stat()
        uid, gid = index.st_uid, index.st_gid
    if database.st_uid in (0, uid) or database.st_mode & stat.S_IWOTH:
        return True
    try:
        owner = pwd.getpwuid(database.st_uid)
        groups = os.getgrouplist(owner.pw_name, owner.pw_gid)
    except KeyError:  # a user of a container
        groups = [database.st_gid]
    return bool(database.st_mode & stat.S_IWGRP) and gid in groups


def is_wal_newer(path: Path, replaced: int) -> bool:
    """Return whether the WAL of `path` was written after the database at that path was replaced.

    `replaced` is an open descriptor of the old database file.
    """
    with suppress(FileNotFoundError):
        wal = Path(f"{path}-wal").stat()
        return wal.st_size > 0 and wal.st_mtime_ns >= os.fstat(replaced).st_ctime_ns
    return False


def passes_integrity_check(connection: sqlite3.Connection) -> bool:
    for check in ("quick_check", "integrity_check"):  # only the second compares indexes with their tables
        try:
            if connection.execute(f"PRAGMA {check}(1)").fetchall() != [("ok",)]:
                return False
        except sqlite3.OperationalError:  # the check needs an application-defined collation or module
            break
        except sqlite3.DatabaseError:
            return False
    return True


def save_without_wal(path: Path) -> Path:
    """Save a copy of a file that has replaced the database, without the WAL, which may have frames of both files."""
    with path.open("rb") as file:
        copy_file(file.fileno(), saved := saved_copy_path(path))
    return saved


def saved_copy_path(path: Path) -> Path:
    """Return an unused name of the form `FILE.lost-TIME`."""
    name = f"{path}.lost-{time.strftime('%Y%m%d-%H%M%S')}"
    return next(
        saved
        for number in count(1)
        if not (saved := Path(f"{name}-{number}" if number > 1 else name)).exists()
    )


def copy_file(source: int, target: Path, like: int | None = None) -> None:
    """Durably copy an open file to a new one, with the permissions of `like` or else of the source."""
    mode = os.fstat(source if like is None else like).st_mode & 0o666
    with open(target, "xb", opener=partial(os.open, mode=mode)) as file:
        try:
            offset = 0
            while sent := os.sendfile(file.fileno(), source, offset, 1 << 24):
                offset += sent
            sync_file(file.fileno())
        except OSError:
            target.unlink()
            raise

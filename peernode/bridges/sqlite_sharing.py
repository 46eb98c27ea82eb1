"""Refuses a SQLite file that a bridge could not share safely with the application.

All connections must use POSIX locks. In WAL mode, they must also use the -wal and -shm files beside the database
(sqlite.org/wal.html). A program that sees the file under another name has a *second WAL*, and each connection's
checkpoints would undo those of the other.
"""

import os
import pwd
import stat
import time
from contextlib import suppress
from pathlib import Path

from ..system.descriptors import open_fd
from .database_lock import lock_path
from .file_mounts import MountFinder
from .main_loop import invalid_error
from .sqlite_locks import ATTACHED_BYTE, SHARED_BYTES, is_read_locked

READ_VERSION_OFFSET = 19
MOUNT_REMEDY = "mount the file's directory instead, and open the file only by this name"
SEARCH_S = 0.25
"""The least interval between two searches for containers that mount the database file without its directory."""
UNSHARED_S, RETRY_S = 2.0, 0.01
"""How long a connection must lack its lock on the -shm file, which it also does while it opens or closes."""


class SharingCheck:
    """Finds the programs that use a SQLite file with a second WAL, or with other locks.

    This process must have no connection to the file during a call, because closing a descriptor releases its locks.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._finder = MountFinder(path)
        self._search_due_s = 0.0

    def refuse_first_use(self, *, starts_application: bool = False) -> None:
        """Raise PeernodeError if no bridge has used the file yet, and a connection would harm its application."""
        if lock_path(self._path).exists():
            return
        if hazard := self.hazard():
            raise invalid_error(*hazard)
        if starts_application or not self._uses_wal():
            return
        status = self._path.stat()
        if os.geteuid() not in (0, status.st_uid) and not can_owner_write_wal(self._path, status):
            raise invalid_error(
                f"the owner of {self._path.name} could not write the -wal and -shm files that this user creates",
                f"run this command as root or as that owner (uid {status.st_uid})",
            )

    def hazard(self) -> tuple[str, str] | None:
        """Return why a connection could damage the file now, and the remedy."""
        if Path(f"{self._path}.lock").is_dir():
            return (
                f"{self._path.name}.lock shows that a program uses the unix-dotfile VFS, which ignores other locks",
                "let it use the default VFS, or remove that directory if no program is running",
            )
        return (cause, MOUNT_REMEDY) if (cause := self._second_wal()) else None

    def _second_wal(self) -> str:
        """Return how another program uses the file with a second WAL, or "" if none is known to."""
        if not self._uses_wal():
            return ""
        name, consequence = self._path.name, "so its commits go to a second WAL and are not replicated"
        if time.monotonic() >= self._search_due_s:
            for mount in self._finder.find():
                if not self._is_own_wal(Path(f"{mount.view}-wal")):
                    return f"process {mount.pid} has mounted {name} without its directory, {consequence}"
            self._search_due_s = time.monotonic() + SEARCH_S
        until_s = time.monotonic() + UNSHARED_S
        while self._has_unshared_connection():
            if time.monotonic() > until_s:
                return f"another program has opened {name} through a mount or a link, {consequence}"
            time.sleep(RETRY_S)
        return ""

    def _uses_wal(self) -> bool:
        with suppress(OSError), open_fd(self._path, os.O_RDONLY | os.O_NONBLOCK) as file:
            return os.pread(file, 1, READ_VERSION_OFFSET) == b"\2"
        return False

    def _is_own_wal(self, wal: Path) -> bool:
        with suppress(OSError):
            return wal.samefile(f"{self._path}-wal")
        return False

    def _has_unshared_connection(self) -> bool:
        with suppress(OSError), open_fd(self._path, os.O_RDONLY) as file:
            if is_read_locked(file, SHARED_BYTES):
                with suppress(FileNotFoundError), open_fd(Path(f"{self._path}-shm"), os.O_RDONLY) as index:
                    return not is_read_locked(index, ATTACHED_BYTE)
                return True
        return False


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

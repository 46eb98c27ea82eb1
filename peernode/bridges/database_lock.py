"""The lock files that keep two bridges from one SQLite database.

`sql keep` and `sql sync` lock a file next to a database that they write. A sender creates nothing there, and locks a
file in its directory in the peernode home. Both stay when the bridge stops, and tell `peernode files` to skip the
database.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path

from ..system import daemon_registry
from .main_loop import already_replicating_error, exclusive_lock

LOCK_SUFFIX, SENDER_SUFFIX = "-peernode.lock", ".sender"


def lock_path(database: Path) -> Path:
    return Path(f"{database}{LOCK_SUFFIX}")


def home_directory() -> Path:
    """Return the part of the peernode home that holds the histories of copies, and the directories of senders."""
    return daemon_registry.home().resolve() / ".sql"


def name_in_home(database: Path | bytes) -> str:
    """Return the stem of the names in `home_directory` that belong to the resolved path `database`."""
    return blake2b(os.fsencode(database), digest_size=8).hexdigest()


def sender_directory(database: Path) -> Path:
    """Return the directory in which the sender of the resolved path `database` keeps its files."""
    return home_directory() / f"{name_in_home(database)}{SENDER_SUFFIX}"


@contextmanager
def locked_for_writing(database: Path) -> Iterator[None]:
    """Keep other bridges from a database during the block. Raises PeernodeError if one is running."""
    if _is_locked(sender_directory(database) / "lock"):
        raise already_replicating_error(str(database))
    with exclusive_lock(lock_path(database), str(database)):
        yield


@contextmanager
def locked_for_sending(database: Path) -> Iterator[None]:
    """Do what `locked_for_writing` does, without writing next to the database. The sender's directory must exist."""
    with exclusive_lock(sender_directory(database) / "lock", str(database)), ExitStack() as stack:
        with suppress(FileNotFoundError, PermissionError):
            file = stack.enter_context(lock_path(database).open("rb"))
            try:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):
                raise already_replicating_error(str(database)) from None
        yield


def is_replicating(database: Path) -> bool:
    """Return whether a bridge in another process holds a lock for this database."""
    return _is_locked(lock_path(database)) or _is_locked(sender_directory(database) / "lock")


def restore_lock_file(database: Path) -> None:
    """Create the lock file again if it was deleted. An existing one is not opened: closing it would unlock it."""
    with suppress(OSError):  # it exists, or the next call tries again
        lock_path(database).touch(exist_ok=False)


def _is_locked(lock: Path) -> bool:
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError), lock.open("rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return True
    return False

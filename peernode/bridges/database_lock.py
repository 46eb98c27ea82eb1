"""The lock files that keep two `sql keep` or `sql sync` processes (bridges) from using one SQLite database.

`sql keep` and `sql sync` lock a file next to a database that they write. `sql keep --send-only` (a sender) creates
nothing there, and locks a file in its directory in the peernode home. Both stay when the bridge stops, and tell
`peernode files` to skip the database. For bridges with another home, a running sender also holds a name in the
abstract namespace of unix(7).
"""

import fcntl
import os
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path

from ..system import daemon_registry
from .main_loop import already_replicating_error, exclusive_lock

LOCK_SUFFIX, SENDER_SUFFIX = "-peernode.lock", ".sender"
SOCKET_PREFIX = "peernode-sender-"


def lock_path(database: Path) -> Path:
    return Path(f"{database}{LOCK_SUFFIX}")


def home_directory() -> Path:
    """Return the directory in the peernode home where `sql keep` stores undo logs and the state of `--send-only`."""
    return daemon_registry.home().resolve() / ".sql"


def name_in_home(database: Path | bytes) -> str:
    """Return the stem of the names in `home_directory` that belong to the resolved path `database`."""
    return blake2b(os.fsencode(database), digest_size=8).hexdigest()


def sender_directory(database: Path) -> Path:
    """Return the directory in which `sql keep --send-only` keeps its state for the resolved path `database`."""
    return home_directory() / f"{name_in_home(database)}{SENDER_SUFFIX}"


@contextmanager
def locked_for_writing(database: Path) -> Iterator[None]:
    """Lock other `sql keep` and `sql sync` commands out of a database during the block.

    Raises PeernodeError if one is running.
    """
    if _has_sender(database):
        raise already_replicating_error(str(database))
    with exclusive_lock(lock_path(database), str(database)):
        yield


@contextmanager
def locked_for_sending(database: Path) -> Iterator[None]:
    """Lock other `sql` commands out of a database during the block, without creating a file next to it.

    The directory that `sender_directory` returns must exist.
    """
    with exclusive_lock(sender_directory(database) / "lock", str(database)), ExitStack() as stack:
        named = stack.enter_context(socket.socket(socket.AF_UNIX))
        has_lock_file = os.access(lock_path(database), os.R_OK)
        file = stack.enter_context(lock_path(database).open("rb")) if has_lock_file else None
        try:
            named.bind(f"\0{socket_name(database)}")
            if file is not None:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            raise already_replicating_error(str(database)) from None
        yield


def is_replicating(database: Path) -> bool:
    """Return whether a `sql keep` or `sql sync` in another process holds a lock for this database."""
    return _is_locked(lock_path(database)) or _has_sender(database)


def socket_name(database: Path) -> str:
    """Return the abstract Unix socket name that `sql keep --send-only` holds for a database. Raises OSError.

    It is the same by whichever path the database is reached.
    """
    directory = database.parent.stat()
    return f"{SOCKET_PREFIX}{directory.st_dev}-{directory.st_ino}-{name_in_home(os.fsencode(database.name))}"


def running_senders() -> set[str]:
    """Return the `socket_name` of each running `sql keep --send-only` in this network namespace."""
    with suppress(OSError):
        return set(re.findall(rf"{SOCKET_PREFIX}\S+", Path("/proc/net/unix").read_text(errors="replace")))
    return set()


def restore_lock_file(database: Path) -> None:
    """Create the lock file again if it was deleted. An existing one is not opened: closing it would unlock it."""
    with suppress(OSError):  # it exists, or the next call tries again
        lock_path(database).touch(exist_ok=False)


def _has_sender(database: Path) -> bool:
    with suppress(OSError):  # the directory is missing
        return _is_locked(sender_directory(database) / "lock") or socket_name(database) in running_senders()
    return False


def _is_locked(lock: Path) -> bool:
    with suppress(OSError), lock.open("rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except BlockingIOError, PermissionError:
            return True
    return False

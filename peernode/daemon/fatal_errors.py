"""Maps the errors that stop the daemon to an exit code, a message and a hint for the operator."""

import errno
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from sqlite3 import DatabaseError

from peernode.protocol.errors import CloseReason
from peernode.protocol.replica.store import CorruptRow

from ..migrations.database import WrongSchema
from ..runtime.runtime import Halted
from ..store.wal import StorageFull
from ..store.writer import StoreFilesReplaced

HALTS = {
    CloseReason.CLONED: (
        1,
        "keep this directory, which may hold writes that no member has; on the other machine, run `peernode leave`, "
        "move its data directory away, and join it as a new node with another --name; then start this daemon again",
    ),
    CloseReason.REVOKED: (
        7,
        "the data directory keeps its data, but this machine can only join as a new node: "
        "peernode run --name OTHER --ticket T; if it used a retired secret, restart it with the current one",
    ),
}
"""The exit code and the operator's hint for each reason for which the protocol halts a node."""


LOCKING_UNSUPPORTED = (
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_IOERR_LOCK,
    sqlite3.SQLITE_IOERR_RDLOCK,
    sqlite3.SQLITE_IOERR_SHMLOCK,
    sqlite3.SQLITE_IOERR_SHMMAP,
    sqlite3.SQLITE_IOERR_SHMOPEN,
)
"""SQLite's error codes on network and FUSE file systems that lack locks or shared memory.

SQLITE_BUSY is among them because no other process locks this database.
"""


class StartError(Exception):
    """The daemon cannot start. Carries a message, a hint and the exit code."""

    def __init__(self, message: str, hint: str = "", code: int = 1) -> None:
        super().__init__(message)
        self.hint, self.code = hint, code
        self.options: tuple[str, ...] = ()
        """The fields of `RunOptions` that may have caused the error, the likeliest first."""


class InvalidOption(StartError):
    """The daemon cannot start with these options. The exit code is that of a usage error."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message, hint, code=2)


@contextmanager
def parsing_option(prefix: str = "") -> Iterator[None]:
    """Turn a `ValueError` in the block into an `InvalidOption`, whose message begins with `prefix`."""
    try:
        yield
    except ValueError as error:
        raise InvalidOption(f"{prefix}{error}") from None


@contextmanager
def caused_by_option(*options: str) -> Iterator[None]:
    """Attribute any `StartError` in the block to these options, so that it can cite the configuration file's line."""
    try:
        yield
    except StartError as error:
        error.options += options
        raise


def describe_fatal_error(error: BaseException, data_dir: Callable[[], Path]) -> tuple[int, str, str] | None:
    """Return the exit code, message and hint for an error that stopped the daemon, or None if it is unexpected."""
    stopped = f"the daemon had to stop: {error}"
    match error:
        case StartError():
            return error.code, str(error), error.hint
        case WrongSchema():
            return 1, str(error), error.hint
        case Halted():
            code, hint = HALTS[error.reason]
            return code, str(error), hint
        case _ if is_corruption(error):
            return 1, f"the store is damaged: {error}", corrupt_store_hint(data_dir())
        case sqlite3.OperationalError(sqlite_errorcode=code) if code in LOCKING_UNSUPPORTED:
            why = f"SQLite cannot use shared memory or file locks in {data_dir()}: {error}"
            return 1, why, "choose a directory on a local disk with PEERNODE_HOME or --data-dir"
        case (
            StorageFull()
            | OSError(errno=errno.ENOSPC | errno.EDQUOT)
            | sqlite3.OperationalError(sqlite_errorcode=sqlite3.SQLITE_IOERR_SHMSIZE)
        ):
            return (
                1,
                stopped,
                f"free space on the disk of {data_dir()} or raise its quota, then restart the daemon",
            )
        case StoreFilesReplaced():
            return 1, stopped, deleted_store_hint(data_dir())
        case DatabaseError() | OSError():
            return 1, stopped, ""
    return None


def is_corruption(error: BaseException) -> bool:
    """Return whether an error means that the database file, or an essential row in it, is corrupt."""
    return isinstance(error, CorruptRow) or type(error) is DatabaseError


def deleted_store_hint(data_dir: Path) -> str:
    """Return the hint for a database that was deleted while the daemon ran: restart, or join as a new node."""
    if data_dir.exists():
        return "restart the daemon: it will fetch the data that other members hold"
    return (
        "the data directory is gone too, so this machine can only join as a new node; "
        "create a ticket on any member: peernode invite"
    )


def corrupt_store_hint(data_dir: Path) -> str:
    """Return the hint for a corrupt database: how to start without it and remain the same member."""
    store = f"{data_dir}/store.sqlite"
    return (
        f"move {store} and its -wal, -shm and journal files away, "
        "then restart the daemon: it will fetch the data that other members hold"
    )

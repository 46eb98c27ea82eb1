"""Recognizes the SQLite databases in a synchronized directory.

A database that `sql keep` or `sql sync` manages is skipped with its side files, because replacing any of them damages
it. The evidence is its lock file. That exists before the database does and while that command is stopped, and does
not depend on the user, the peernode home or the path by which the command has reached the database.
`sql keep --send-only` (a sender) creates no such file, and is recognized by its directory in the peernode home. If it
has another home, that directory is created in this one when the sender is first seen running.

Of any other database, only the WAL and the journal are skipped. See also disk/live_databases.py.
"""

import os
import re
import time
from contextlib import suppress
from pathlib import Path

from ....limits import REPORTED_NAMES_MAX
from ....system.daemon_registry import make_directories
from ...database_lock import (
    LOCK_SUFFIX,
    SENDER_SUFFIX,
    home_directory,
    name_in_home,
    running_senders,
    socket_name,
)
from ..disk.live_databases import HEADER, LOG_HEADERS, LOGS, header_of
from ..path_versions import display_path

LOCK = LOCK_SUFFIX.encode()
SIDE_FILE = re.compile(
    rb"(?:-wal|-shm|-journal|-mj[0-9A-F]{9}|-peernode|-peernode\.new|-incoming|-saving"
    rb"|\.lost-\d{8}-\d{6}(?:-\d+)?(?:-wal|-shm|-journal)?)\Z"
)
"""Matches what SQLite and `sql keep` append to the name of a database."""
SENDERS_MEMORY_S = 1.0
"""How long the list of running `sql keep --send-only` processes is cached."""


class Databases:
    """The databases among the paths that have been passed to `is_managed` and `is_log`."""

    def __init__(self, root: Path) -> None:
        self._root = os.fsencode(root) + b"/"
        self._home = home_directory()
        self._senders, self._senders_due_s = set[str](), 0.0
        self.skipped: set[bytes] = set()
        """The paths for which `is_managed` or `is_log` is true, whether or not they exist."""
        self._managed: set[bytes] = set()

    def is_managed(self, path: bytes) -> bool:
        """Return whether `path` is a lock file, a managed database or one of its side files.

        This is not cached, so that it is true as soon as a bridge has started, even without inotify.
        """
        side = SIDE_FILE.search(path)
        names = (path.removesuffix(LOCK), path[: side.start()]) if side else (path.removesuffix(LOCK),)
        managed = [name for name in names if self._has_bridge(name)]
        if not managed and not path.endswith(LOCK):
            return False
        self._managed.update(managed)
        self.skipped.add(path)
        return True

    def is_log(self, path: bytes) -> bool:
        """Return whether `path` is the WAL, its index or the journal of a database."""
        if not path.endswith(LOGS):
            return False
        own_header = header_of(self._root + path) or b""
        if header_of(self._root + database_of(path)) != HEADER and not own_header.startswith(LOG_HEADERS):
            return False
        self.skipped.add(path)
        return True

    def refresh(self) -> bool:
        """Stop skipping the databases that no `sql keep` or `sql sync` manages any more.

        Return whether there were any.
        """
        if all(map(self._has_bridge, self._managed)):
            return False
        paths = self.skipped
        self.skipped = set()
        self._managed = set()
        for path in paths:
            self.is_log(path)
            self.is_managed(path)
        return True

    def managed(self) -> list[str]:
        """Return the first names of the managed databases."""
        return [display_path(path) for path in sorted(self._managed)[:REPORTED_NAMES_MAX]]

    def _has_bridge(self, path: bytes) -> bool:
        sender = f"{self._home}/{name_in_home(self._root + path)}{SENDER_SUFFIX}"
        if os.access(self._root + path + LOCK, os.F_OK) or os.access(sender, os.F_OK):
            return True
        if time.monotonic() >= self._senders_due_s:
            self._senders, self._senders_due_s = running_senders(), time.monotonic() + SENDERS_MEMORY_S
        is_sent = False
        with suppress(OSError):
            if self._senders and socket_name(Path(os.fsdecode(self._root + path))) in self._senders:
                is_sent = True
                make_directories(self._home)
                Path(sender).mkdir(0o700)
        return is_sent


def database_of(log: bytes) -> bytes:
    return log.rpartition(b"-")[0]

"""Keeps the WAL of a database in existence while short connections write to it without pause.

The last connection to close deletes the WAL. If each transaction has its own connection, a reader therefore finds no
frames to follow, and no pause in which to scan a large file. One idle connection solves that. It is the only case in
which a sender uses SQLite on the file, and it ends at the first pause.

The connection lives in a child process, because closing any descriptor of a file releases all of its process's locks
on it (sqlite.org/howtocorrupt.html, 2.2). The child also closes the database properly if the sender is killed.
"""

from __future__ import annotations

import os
import select
import signal
import sqlite3
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from inotify_simple import INotify, flags

from ...sqlite_sharing import is_wal_newer
from ..shared.page_checksums import page_bytes_of
from ..shared.tamper_detection import TruncationTripwire, is_same_file
from ..shared.wal import DatabaseBusy, WalFiles, prevent_checkpoint_on_close
from .probes import HEADER_BYTES

WATCHED_AFTER_S, HELD_AFTER_S = 5.0, 20.0
"""How long snapshots must keep failing before the sender takes each step to preserve the WAL.

After `WATCHED_AFTER_S`, it counts the application's connections. After `HELD_AFTER_S`, it may open an idle connection
of its own, which keeps SQLite from deleting the WAL.
"""
CONNECTIONS_MIN = 5
"""How many connections the application must have closed before the sender opens one to preserve the WAL.

They show that the application uses short connections, and has its WAL next to the database file.
"""
PAUSE_S = 0.5
"""The time without a commit after which the sender closes the connection that keeps the WAL in existence."""
PATIENCE_S = 30.0
"""How long the sender keeps its idle connection despite pauses in the writes, while it has no snapshot yet."""
UNCHECKPOINTED_FRAMES_MAX = 2000
"""The sender closes its idle connection if more frames than this await a checkpoint.

It is twice SQLite's default. An application with more relies on closing the database to empty its WAL.
"""
POLL_S, CREATED_NAMES_MAX = 0.02, 64


class WalHolder:
    """Keeps an idle connection to the database in a child process, when that is needed to preserve its WAL."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fed_s, self._connections = time.monotonic(), 0
        self._inotify: INotify | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._has_told = False

    def close(self) -> None:
        """Close the idle connection that preserves the WAL, if there is one, and wait until that is done."""
        self._stop_counting()
        if self._process is not None:
            self._process.communicate()
            self._process = None

    @property
    def is_holding(self) -> bool:
        return self._process is not None

    @property
    def awaits_snapshot(self) -> bool:
        """Whether the idle connection is kept open, even through pauses, until a snapshot has been sent."""
        return self.is_holding and not self._has_told

    def update(self, *, is_starved: bool) -> None:
        """Open or release the idle connection as needed. Call this after each attempt to read the database.

        `is_starved` means that the attempt has failed because the writes never paused.
        """
        if self._process is not None and self._process.poll() is not None:
            self.close()
        if self._process is not None:
            if not (is_starved or self._has_told) and self._process.stdin:
                self._has_told = True
                with suppress(BrokenPipeError):
                    self._process.stdin.write(b"\n")
        elif not is_starved:
            self._stop_counting()
        elif time.monotonic() > self._fed_s + WATCHED_AFTER_S and self._may_connect():
            has_closed = self._count_connections()
            is_due = self._connections >= CONNECTIONS_MIN and time.monotonic() > self._fed_s + HELD_AFTER_S
            if has_closed and is_due:
                self._connect()

    def _connect(self) -> None:
        self._stop_counting()
        command = sys.executable, "-P", "-m", __name__, str(self._path)
        self._process, self._has_told = subprocess.Popen(command, 0, stdin=subprocess.PIPE), False

    def _may_connect(self) -> bool:
        """Return whether the files that SQLite creates for this user would have the owner of the database."""
        is_writable = os.access(self._path, os.W_OK) and os.access(self._path.parent, os.W_OK)
        return is_writable and os.geteuid() in (0, self._path.stat().st_uid)

    def _count_connections(self) -> bool:
        """Count the connections that have closed the WAL index, and return whether there were new ones."""
        self._inotify = self._inotify or INotify()
        self._inotify.add_watch(self._path.parent, flags.CLOSE_WRITE)
        closed: int = sum(event.name == f"{self._path.name}-shm" for event in self._inotify.read(timeout=0))
        self._connections += closed
        return closed > 0

    def _stop_counting(self) -> None:
        if self._inotify is not None:
            self._inotify.close()
        self._inotify = None
        self._fed_s = time.monotonic()
        self._connections = 0


def hold(path: Path) -> None:
    """Keep a connection open until the writes pause, or standard input ends.

    A line on standard input reports that the sender has its snapshot.
    """
    file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    tripwire = TruncationTripwire(file)
    (directory := INotify()).add_watch(path.parent, flags.CREATE)
    created = deque[str](maxlen=CREATED_NAMES_MAX)

    def is_being_compacted() -> bool:
        """Whether a new database is being written next to this one, as by VACUUM INTO before a rename."""
        created.extend(event.name for event in directory.read(timeout=0))
        return any(f"{name}-journal" in created for name in created)

    def is_replaced() -> bool:
        return tripwire.is_tripped or not is_same_file(path, file)

    with closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", uri=True, isolation_level=None)) as connection:
        connection.execute("PRAGMA writable_schema=ON")  # the schema may come from a newer SQLite
        connection.execute("PRAGMA schema_version").fetchall()
        wal = WalFiles(path, page_bytes_of(os.pread(file, HEADER_BYTES, 0)))
        has_paused = _await_release(connection, wal, lambda: is_replaced() or is_being_compacted())
        is_adopted = not is_same_file(path, file) and is_wal_newer(path, file)
        if is_adopted:
            sys.stderr.write(f"{path.name} was replaced while its WAL was kept open, and may be damaged\n")
        elif not tripwire.is_tripped:  # this checkpoint blocks no writer, unlike the one of closing
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
        if is_replaced() and not is_adopted:  # SQLite would apply the WAL to the new content
            wal.unlink()
        if is_replaced() or not has_paused:  # the application's next connection deletes the WAL
            prevent_checkpoint_on_close(file)


def _await_release(connection: sqlite3.Connection, wal: WalFiles, must_end: Callable[[], bool]) -> bool:
    """Wait until the connection should be closed. Return whether the application has stopped writing."""
    seen, written_s = None, time.monotonic()
    needed_until_s, is_ending = written_s + PATIENCE_S, False
    while not must_end():
        if is_ending:
            time.sleep(POLL_S)
        elif select.select([sys.stdin], [], [], POLL_S)[0]:
            needed_until_s, is_ending = 0.0, not os.read(sys.stdin.fileno(), 1)
        with suppress(DatabaseBusy):
            index, checkpointed = wal.read_index()
            if seen is not None and index != seen and is_ending:
                return False
            if index != seen:
                seen, written_s = index, time.monotonic()
            is_paused = time.monotonic() > written_s + PAUSE_S
            if time.monotonic() <= needed_until_s:
                # The application may have closed the file.
                if is_paused and index.frames > checkpointed and not must_end():
                    connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            elif is_paused:
                return True
            elif index.frames - checkpointed > UNCHECKPOINTED_FRAMES_MAX:
                return False
    return False


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # the sender ends this process
        signal.signal(number, signal.SIG_IGN)
    try:
        hold(Path(sys.argv[1]))
    except (OSError, sqlite3.Error) as error:
        sys.exit(f"cannot keep a connection to {sys.argv[1]}: {error}")

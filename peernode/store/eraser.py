"""Removes the last traces of deleted and overwritten rows from the database file and its WAL.

Rows are written with `secure_delete`, so SQLite overwrites each deleted or replaced row with zeros
(https://sqlite.org/pragma.html#pragma_secure_delete). Two kinds of copies survive that. Old pages in the WAL are
removed by truncating it, some time after every commit. Fragments in the unused middle of pages are removed by a
*sweep* of the whole file (unused_space.py). A small database is swept at each truncation. A large one is swept in
steps, and only on request: after the purge of a shard replica, and after a delete from the history or conflict log.

A metadata value records the request, so that the work resumes after a crash.
"""

import sqlite3
import time
from math import inf

from ..limits import ERASE_PAUSE_FACTOR, ERASE_RETRY_S, ERASE_STEP_PAGES
from .schema import NO_SPACE_ERRNOS
from .unused_space import UnusedSpace
from .wal import DISK_FULL_CODES, Wal

UNERASED_META_KEY = "unerased"


class Eraser:
    """Erases between transactions, on the writing connection."""

    def __init__(self, connection: sqlite3.Connection, wal: Wal, unused_space: UnusedSpace) -> None:
        self._connection, self._wal = connection, wal
        self._unused_space = unused_space
        stored = connection.execute("SELECT 1 FROM mark WHERE name = ?", (UNERASED_META_KEY,)).fetchall()
        self._is_requested = bool(stored)
        """Whether a sweep must still begin."""
        self._unswept = range(0)
        """The pages that the current sweep has not reached."""
        self._sweep_s = 0.0
        """The time that the current sweep has taken so far."""
        self._truncate_at_s = inf
        self._sweep_at_s = self._retry_at_s = 0.0

    @property
    def is_sweeping(self) -> bool:
        """Whether a requested sweep is unfinished."""
        return self._is_requested or bool(self._unswept)

    def schedule(self, delay_s: float) -> None:
        """Have what the stored commits have replaced erased after at most `delay_s`."""
        self._truncate_at_s = min(self._truncate_at_s, time.monotonic() + delay_s)

    def request_sweep(self) -> None:
        self._is_requested = True

    def due_in_s(self) -> float | None:
        """Return how soon `erase` should be called, or None if there is nothing to erase."""
        due_s = min(self._truncate_at_s, self._sweep_at_s if self.is_sweeping else inf)
        return None if due_s == inf else max(0.0, max(due_s, self._retry_at_s) - time.monotonic())

    def erase(self) -> None:
        """Truncate the WAL, and take a step of a sweep. A full disk or a long read postpones the work."""
        try:
            if self._wal.try_truncate():
                self._sweep()
                self._truncate_at_s = inf
                return
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode not in DISK_FULL_CODES:
                raise
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
        self._retry_at_s = time.monotonic() + ERASE_RETRY_S

    def _sweep(self) -> None:
        pages, started_s = range(self._unused_space.page_count()), time.monotonic()
        if not self.is_sweeping:
            if len(pages) <= ERASE_STEP_PAGES:
                self._clear(pages)
            return
        if not self._unswept:
            self._unswept, self._sweep_s = pages, 0.0
            self._is_requested = False
        self._clear(self._unswept[:ERASE_STEP_PAGES])
        if len(self._unswept) <= ERASE_STEP_PAGES and not self._is_requested:
            self._connection.execute("DELETE FROM mark WHERE name = ?", (UNERASED_META_KEY,))
        self._unswept = self._unswept[ERASE_STEP_PAGES:]
        self._sweep_s += time.monotonic() - started_s
        pause_s = 0.0 if self._unswept else max(ERASE_RETRY_S, ERASE_PAUSE_FACTOR * self._sweep_s)
        self._sweep_at_s = time.monotonic() + pause_s

    def _clear(self, pages: range) -> None:
        # SQLite would otherwise write the fragments back with the next change to a page that it has cached.
        self._connection.execute("PRAGMA shrink_memory")
        self._unused_space.clear(pages)

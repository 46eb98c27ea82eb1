"""Removes the last traces of purged shard replicas from the database file and its WAL. Runs in the SQLite thread.

Shard rows are always written with `secure_delete`, so SQLite overwrites each deleted or replaced row with zeros
(https://sqlite.org/pragma.html#pragma_secure_delete). Two kinds of copies survive that: old pages in the WAL, and
stale bytes in the unused middle of a page whose rows SQLite has moved to balance a B-tree. The first are removed by
truncating the WAL. The second are removed by rewriting the remaining shard rows in one transaction. If there are
too many for that, the database is compacted at the next start instead (vacuum.py).

A metadata value records that traces may remain, so that the work resumes after a crash.
"""

from __future__ import annotations

import sqlite3
import time

from ..limits import ERASE_BYTES_MAX, ERASE_PAUSE_FACTOR, ERASE_RETRY_S, ERASE_ROWS_MAX
from .schema import ENTRY_COLUMNS
from .wal import DISK_FULL_CODES, Wal

UNERASED_META_KEY = "unerased"

REWRITTEN_COLUMNS = {
    "shard_entry": f"rowid, replica, {ENTRY_COLUMNS}",
    "shard_record": "replica, kind, key, value, checksum",
    "shard_mark": "replica, name, value, checksum",
}
"""The tables that can contain keys or values. Entries keep their rowids, which serve as scan cursors."""


class Eraser:
    """Finishes the erasure of purged replicas between transactions, on the writing connection."""

    def __init__(self, connection: sqlite3.Connection, wal: Wal) -> None:
        self._connection, self._wal = connection, wal
        stored = connection.execute("SELECT 1 FROM mark WHERE name = ?", (UNERASED_META_KEY,)).fetchall()
        self._is_pending = self._has_stale_bytes = bool(stored)
        self._is_secure = False
        self._not_before_s = 0.0

    def enable_secure_delete(self) -> None:
        """Make SQLite overwrite deleted content from now on. Call this before any change to shard rows."""
        if not self._is_secure:
            self._connection.execute("PRAGMA secure_delete=ON").fetchall()
            self._is_secure = True

    def spare_freed_pages(self) -> None:
        """Stop overwriting freed pages until `enable_secure_delete`, because each takes space in the WAL.

        Some builds of SQLite overwrite them by default, although only shard rows need that.
        """
        self._connection.execute("PRAGMA secure_delete=FAST").fetchall()
        self._is_secure = False

    def needs_vacuum(self) -> bool:
        return self._has_stale_bytes and not self._can_rewrite()

    def on_vacuumed(self) -> None:
        self._has_stale_bytes = False

    def on_purged(self) -> None:
        self._is_pending = self._has_stale_bytes = True

    def due_in_s(self) -> float | None:
        """Return how soon `erase` should be called, or None if there is nothing to erase."""
        return max(0.0, self._not_before_s - time.monotonic()) if self._is_pending else None

    def erase(self) -> None:
        """Remove any traces of purged replicas. A full disk or a long read postpones the work."""
        if not self._is_pending:
            return
        started_s = time.monotonic()
        try:
            if self._has_stale_bytes and self._can_rewrite():
                self._rewrite()
            if self._wal.try_truncate():
                if not self._has_stale_bytes:
                    self._connection.execute("DELETE FROM mark WHERE name = ?", (UNERASED_META_KEY,))
                self._is_pending = False
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode not in DISK_FULL_CODES:
                raise
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
        now_s = time.monotonic()
        self._not_before_s = now_s + max(ERASE_RETRY_S, ERASE_PAUSE_FACTOR * (now_s - started_s))

    def _can_rewrite(self) -> bool:
        sizes = (
            "SELECT length(key) + ifnull(length(value), 0) AS size FROM shard_entry "
            "UNION ALL SELECT length(key) + length(value) FROM shard_record LIMIT ?"
        )
        query = f"SELECT count(*), total(size) FROM ({sizes})"
        ((rows, size),) = self._connection.execute(query, (ERASE_ROWS_MAX + 1,))
        return bool(rows <= ERASE_ROWS_MAX and size <= ERASE_BYTES_MAX)

    def _rewrite(self) -> None:
        """Empty and refill the tables in one transaction, which overwrites all their pages."""
        self.enable_secure_delete()
        statements = "".join(
            f"CREATE TEMP TABLE saved AS SELECT {columns} FROM {table}; DELETE FROM {table};"
            f"INSERT INTO {table} ({columns}) SELECT * FROM saved; DROP TABLE saved;"
            for table, columns in REWRITTEN_COLUMNS.items()
        )
        self._connection.executescript(f"BEGIN IMMEDIATE;{statements}COMMIT;")
        self._has_stale_bytes = False

"""Compacts the database at startup, returning the space of deleted data to the file system.

While a node runs, its file never shrinks, although free pages are reused. VACUUM
(https://sqlite.org/lang_vacuum.html) copies the live data to a temporary file and back through the WAL. That is one
transaction, so a crash leaves the database unchanged.
"""

import sqlite3
from pathlib import Path

from ..limits import VACUUM_BYTES_MAX, VACUUM_FREE_BYTES_MIN
from ..system.disk_usage import disk_usage
from .schema import ReportProgress, sizes
from .wal import DISK_FULL_CODES


def vacuum_if_needed(connection: sqlite3.Connection, path: Path, report: ReportProgress) -> bool:
    """Run VACUUM if most of the database is free pages. Return whether it succeeded.

    Nothing is done if the database is very large, or if the disk lacks space.
    """
    size, used = sizes(connection)
    is_worth_it = size - used >= max(used, VACUUM_FREE_BYTES_MIN) and used <= VACUUM_BYTES_MAX
    if not is_worth_it or disk_usage(path.parent).free < 3 * used:
        return False
    report(f"compacting {path}: it has {size >> 20} MiB, of which {used >> 20} MiB are in use")
    try:
        connection.execute("VACUUM")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode not in (*DISK_FULL_CODES, sqlite3.SQLITE_CANTOPEN):
            raise
        report(f"could not compact {path}: {error}; set SQLITE_TMPDIR to a directory with more free space")
        return False
    return True

"""Copies the database of a running node as of one commit (https://sqlite.org/backup.html)."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from peernode.protocol.recovery.write_gate import LOCATION_META_KEY

from .schema import open_reader, row_checksum

PAGES_PER_STEP = 1024
NO_LOCATION = b"backup"
"""The location that is recorded in the copy.

It matches no `DataDir.location_id`, so a node recognizes the copy as a copy even if its files get the inodes of the
original.
"""


def copy_database(database: Path, copy: Path, check_cancelled: Callable[[], None]) -> None:
    """Write `database` to the new file `copy`, without the commits that only the journal has.

    `check_cancelled` is called regularly, and may raise to abandon the copy. Raises `sqlite3.Error` or `OSError`.
    """
    copy.touch(0o600, exist_ok=False)
    with (
        closing(open_reader(database)) as source,
        closing(sqlite3.connect(copy, isolation_level=None)) as target,
    ):
        # Without a read transaction, each commit of the node would restart the copy.
        source.executescript("BEGIN; SELECT 1 FROM sqlite_master")
        target.execute("PRAGMA synchronous=OFF")
        source.backup(target, pages=PAGES_PER_STEP, progress=lambda *_: check_cancelled())
        target.execute("PRAGMA journal_mode=DELETE")  # so that a reader creates no further files
        target.execute(
            "INSERT OR REPLACE INTO mark (name, value, checksum) VALUES (?, ?, ?)",
            (LOCATION_META_KEY, NO_LOCATION, row_checksum(LOCATION_META_KEY, NO_LOCATION)),
        )

"""Checks the snapshots of a `PassiveFile` against what an application has committed."""

import sqlite3
from contextlib import closing

from peernode.bridges.sql_keep.shared.page_checksums import ROLLBACK_MODE, with_header

from .application import STATE


def state_of(database):
    """Return the number of commits and the sum of the sales in an open database, which must be consistent."""
    try:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)], "committed: it is corrupt"
        ((commits, booked, sold),) = database.execute(STATE).fetchall()
    except sqlite3.DatabaseError as error:
        raise AssertionError(f"committed: {error}") from None
    assert booked == sold, "committed: it has a part of a transaction"
    return commits, sold


class Replica:
    """A database in memory that receives only the pages which `file` lists as changed."""

    def __init__(self, file):
        self._file, self._pages = file, {}

    def update(self):
        """Apply the last snapshot, and return its state. Raises NoSnapshot, and can then be called again."""
        file = self._file
        self._pages.update({it: file.read(it) for it in file.changed})
        file.forget_changes()
        pages = [with_header(file.first_page, ROLLBACK_MODE, file.page_count, 1, 1)]
        pages += (self._pages[it] for it in range(2, file.page_count + 1))
        with closing(sqlite3.connect(":memory:")) as database:
            database.deserialize(b"".join(pages))
            return state_of(database)

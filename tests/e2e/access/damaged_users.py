"""Damages the stored removal of a user."""

import sqlite3
from contextlib import closing

from peernode.protocol.access.rows import KEY_PREFIX, decode_row

from ..harness.journal import replay_journal


def corrupt_removal(daemon):
    path = daemon.directory / "store.sqlite"
    replay_journal(path)
    with closing(sqlite3.connect(path)) as database, database:
        rows = database.execute("SELECT key, value FROM entry WHERE keyspace = 0").fetchall()
        (key,) = (key for key, value in rows if key.startswith(KEY_PREFIX) and decode_row(value).is_removal)
        database.execute("UPDATE entry SET value = x'39' WHERE key = ?", (key,))

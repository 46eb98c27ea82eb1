"""Edits the database of a stopped daemon."""

import sqlite3
from contextlib import closing
from pathlib import Path

from peernode.store.schema import entry_checksum


def edit(database: Path, script: str) -> None:
    with closing(sqlite3.connect(database)) as connection:
        connection.create_function("entry_checksum", 8, entry_checksum)
        connection.executescript(script)

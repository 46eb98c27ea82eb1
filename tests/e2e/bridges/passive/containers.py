"""Runs an application as another user or with its own mounts, and reads the copy of its file."""

import os
import sqlite3
from contextlib import closing, suppress

import pytest

from .snapshots import state_of

OTHER_USER = 65534
WITHOUT_PRIVILEGES = "setpriv", "--bounding-set=-all", "--inh-caps=-all"
"""Runs a command as root without capabilities, which may only read the files of other users."""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def mounting(source, target, *options):
    """Return the prefix of a command that runs with a bind mount of its own."""
    return (
        "unshare",
        "-m",
        "sh",
        "-c",
        f'mount --bind {" ".join(options)} {source} {target} && exec "$@"',
        "sh",
    )


def copied_state(copy):
    with (
        suppress(sqlite3.OperationalError),
        closing(sqlite3.connect(f"file:{copy}?mode=rw", uri=True)) as database,
    ):
        database.execute("BEGIN")
        database.execute("SELECT * FROM sqlite_master").fetchall()
        return state_of(database)
    return None


WAL, EXCLUSIVE = "PRAGMA journal_mode=WAL", "PRAGMA locking_mode=EXCLUSIVE"

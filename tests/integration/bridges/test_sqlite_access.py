"""A connection with a second WAL is noticed, and ordinary connections and readers of a SQLite file are not."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from peernode.bridges.sqlite_access import AccessMonitor

from ...e2e.bridges.mounts import UNSHARE, can_mount

pytestmark = pytest.mark.fast

SALE = "INSERT INTO sale VALUES (1)"
CONNECTION = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], uri=True)
database.executescript(sys.argv[2])
database.close()
"""


class Watched:
    """A file in WAL mode, with the connection and the monitor of a bridge."""

    def __init__(self, path, connection, monitor):
        self.path, self.connection, self.monitor = path, connection, monitor

    def run(self, script, options="", prefix=(), path=None):
        line = *prefix, sys.executable, "-S", "-c", CONNECTION, f"file:{path or self.path}{options}", script
        with self.monitor.counting_reads():
            subprocess.run(line, check=True)

    def problems(self):
        self.monitor.update(is_shared=False)
        return self.monitor.problem


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "app.db"
    with closing(sqlite3.connect(path)) as connection, closing(AccessMonitor(path)) as monitor:
        connection.executescript("PRAGMA journal_mode=WAL; CREATE TABLE sale (id); PRAGMA wal_checkpoint")
        monitor.start()
        yield Watched(path, connection, monitor)


@pytest.mark.parametrize(
    "command",
    [
        "cp app.db copy.db",
        "tar cf copy.tar app.db",
        "head -c 100 app.db",  # as the `sqlite3` shell does before it connects
    ],
)
def test_a_read_just_after_a_commit_is_not_reported(file, command):
    """A nightly backup of the machine raises no alarm, although the file lacks a commit."""
    file.run(SALE)
    with file.monitor.counting_reads():
        subprocess.run(command, shell=True, cwd=file.path.parent, check=True, capture_output=True)
    file.run(SALE)
    assert not file.problems()


def test_ordinary_connections_are_not_reported(file):
    """One only reads, and one runs no statement, while the file lacks a commit."""
    for script, options in (
        (SALE, ""),
        ("SELECT * FROM sale", "?mode=ro"),
        ("", ""),
        (SALE, ""),
    ):
        file.run(script, options)
        assert not file.problems(), (script, options)


@pytest.mark.skipif(not can_mount(), reason="cannot create a mount namespace")
def test_a_short_connection_through_a_mount_is_reported(file):
    """Its process has ended before anything is looked at."""
    (inside := file.path.parent / "container/app.db").parent.mkdir()
    inside.touch()
    mounting = *UNSHARE, "sh", "-c", 'mount --bind "$1" "$2" && shift 2 && exec "$@"', "sh", file.path, inside
    file.run(SALE, prefix=mounting, path=inside)
    assert "lost with its container" in file.problems()

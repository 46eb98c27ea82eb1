"""Programs that use a SQLite file without its WAL are noticed, and its ordinary connections are not."""

import shutil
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

    def copy(self):
        subprocess.run(["cp", self.path, self.path.with_name("copy.db")], check=True)

    def checkpoint(self):
        self.connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def problems(self):
        self.monitor.update(lacks_commits=False, is_shared=False)
        return " ".join(self.monitor.problems)


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "app.db"
    with closing(sqlite3.connect(path)) as connection, closing(AccessMonitor(path)) as monitor:
        connection.executescript("PRAGMA journal_mode=WAL; CREATE TABLE sale (id); PRAGMA wal_checkpoint")
        monitor.start()
        yield Watched(path, connection, monitor)


def test_a_copy_is_reported_although_the_checkpoint_came_before_the_next_look(file):
    """The order of the events decides."""
    file.run(SALE)
    file.copy()
    file.checkpoint()
    assert "old or damaged" in file.problems()


def test_a_checkpoint_within_a_copy_is_reported(file):
    """The file was complete when the copy began."""
    line = (
        sys.executable,
        "-S",
        "-c",
        "import sys; file = open(sys.argv[1]); print(flush=True); input()",
        file.path,
    )
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as copier:
        copier.stdout.readline()
        file.connection.executescript(SALE)
        assert not file.problems()
        file.checkpoint()
        copier.communicate(b"\n")
    assert "old or damaged" in file.problems()


@pytest.mark.parametrize("mode", ["PASSIVE", "TRUNCATE"])
def test_a_copy_after_a_checkpoint_is_not_reported(file, mode):
    """The application has run it, and has closed the file."""
    file.run(f"{SALE}; PRAGMA wal_checkpoint({mode})")
    file.copy()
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


@pytest.mark.skipif(shutil.which("sqlite3") is None, reason="the test is about the sqlite3 shell")
@pytest.mark.parametrize(
    ("commands", "is_reported"),
    [
        ("sqlite3 app.db 'SELECT * FROM sale'; sqlite3 -readonly app.db 'SELECT * FROM sale'", False),
        ("cp app.db copy.db; sqlite3 app.db 'SELECT * FROM sale'", True),
        ("sqlite3 app.db 'SELECT * FROM sale'; cp app.db copy.db", True),
        ("sqlite3 other.db 'SELECT 1'; cp app.db copy.db", True),
        ("sqlite3 other.db '.shell cp app.db copy.db'", True),
    ],
)
def test_a_query_in_the_sqlite_shell_is_no_copy(file, commands, is_reported):
    """The shell reads the header of a file by itself before it connects. A real copy beside it is still reported."""
    file.run(SALE)
    subprocess.run(["sh", "-ec", commands], cwd=file.path.parent, check=True, capture_output=True)
    assert ("old or damaged" in file.problems()) == is_reported

"""Programs that use a SQLite file without its WAL are noticed, and its ordinary connections are not."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from unittest.mock import Mock

import pytest

from peernode.bridges import sqlite_access
from peernode.bridges.sqlite_access import AccessMonitor

from ...e2e.bridges.mounts import UNSHARE, can_mount

pytestmark = pytest.mark.fast
needs_shell = pytest.mark.skipif(
    shutil.which("sqlite3") is None, reason="the test is about the sqlite3 shell"
)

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

    @contextmanager
    def shell(self, *arguments):
        """Keep a `sqlite3` shell running, and yield a function that has it execute a line."""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(["sqlite3", *arguments], cwd=self.path.parent, text=True, **pipes) as shell:

            def execute(line):
                print(line, ".print done", sep="\n", file=shell.stdin, flush=True)
                assert "done\n" in shell.stdout

            execute("")
            yield execute

    def settled_problems(self):
        """Return the problems once the monitor has also examined the running shells."""
        self.problems()
        return self.problems()

    def checkpoint(self):
        self.connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()

    def problems(self):
        self.monitor.update(lacks_commits=False, is_shared=False)
        return " ".join(self.monitor.problems)


@pytest.fixture
def private_shells(tmp_path, tmp_path_factory, monkeypatch):
    """Hide the `sqlite3` shells of concurrent tests, which have another executable and working directory."""
    if shell := shutil.which("sqlite3"):
        shutil.copy(shell, directory := tmp_path_factory.mktemp("bin"))
        monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
    may_use = sqlite_access._may_use
    monkeypatch.setattr(
        sqlite_access,
        "_may_use",
        lambda process, database: tmp_path.samefile(process / "cwd") and may_use(process, database),
    )


@pytest.fixture
def file(tmp_path, private_shells):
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


@needs_shell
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


@needs_shell
@pytest.mark.parametrize("arguments", [(), ("other.db",), ("elsewhere/app.db",)])
def test_a_shell_on_another_file_does_not_hide_a_copy(file, arguments):
    """The application connects after the copy, so the events are those of a query in the shell."""
    file.path.with_name("elsewhere").mkdir()
    file.run(SALE)
    with file.shell(*arguments):
        file.copy()
        file.run(SALE)
        assert "old or damaged" in file.settled_problems()


@needs_shell
@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_connected_shell_explains_only_its_own_read(file, is_foreign, monkeypatch):
    """This also holds for the shells of another user, of which only the arguments can be read."""
    if is_foreign:
        monkeypatch.setattr(os, "readlink", Mock(side_effect=PermissionError))
    file.run(SALE)
    with file.shell("app.db"):
        assert not file.settled_problems()
        with file.shell("other.db"):
            file.copy()
            file.run(SALE)
            assert "old or damaged" in file.settled_problems()


@needs_shell
@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (("-readonly", "app.db"), "SELECT * FROM sale;"),
        (("link.db",), "SELECT * FROM sale;"),
        (("app.db",), ".open other.db"),
        ((), ".open app.db"),
    ],
)
def test_a_shell_that_stays_open_is_no_copy(file, arguments, line):
    """An unrelated shell runs beside it."""
    file.path.with_name("link.db").symlink_to(file.path)
    file.run(SALE)
    with file.shell("other.db"), file.shell(*arguments) as execute:
        execute(line)
        assert not file.settled_problems()
    assert not file.settled_problems()


@needs_shell
def test_a_shell_that_ends_before_it_is_examined_is_no_copy(file):
    """Only an unrelated shell is left by then."""
    file.run(SALE)
    with file.shell("other.db"):
        with file.shell("app.db"):
            assert not file.problems()
        assert not file.settled_problems()

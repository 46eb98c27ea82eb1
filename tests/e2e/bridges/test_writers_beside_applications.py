"""Failover and `sql sync` keep the journal mode of the application's file, and hold no connection to it."""

import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from ...waiting import wait_until
from ..harness.daemons import daemons_in, environment
from ..harness.forking import PEERNODE
from .keep import rows, saved, write
from .mounts import UNSHARE, can_mount
from .running import TIMEOUT_S

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act for another user")
needs_mounts = pytest.mark.skipif(not can_mount(), reason="cannot create a mount namespace")
both_bridges = pytest.mark.parametrize("kind", ["keep", "sync"])

SCHEMA = """
    CREATE TABLE old (a); INSERT INTO old VALUES (zeroblob(200000));
    CREATE TABLE sale (id text PRIMARY KEY); INSERT INTO sale VALUES ('first'); DROP TABLE old
"""
"""It leaves free pages, so that VACUUM moves the table."""
OPTIONS = {"keep": ("--ttl", "2s"), "sync": ("--table", "sale")}
STARTED = {"keep": "n1 writes", "sync": "syncing sale"}
APPLICATION = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=30)
for line in sys.stdin:
    database.executescript(line)
    print(flush=True)
database.close()
"""
WAL = "PRAGMA journal_mode=WAL"
CONTAINER = (
    'mount -t tmpfs none "$2" && touch "$2/app.db" && mount --bind "$1" "$2/app.db" && shift 2 && exec "$@"'
)


class Shop:
    """A database on n1 with its bridge, and a second database on n2."""

    def __init__(self, bridges, kind):
        self.bridges, self.kind = bridges, kind
        self.path, self.replica = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
        self.inside = bridges.directory / "n3/app.db"
        write(self.path, SCHEMA)

    def launch(self, **how):
        self.bridge = self.bridges.start("n1", "sql", self.kind, self.path, *OPTIONS[self.kind], **how)
        return self.bridge

    def start(self):
        self.launch().wait_for_output(STARTED[self.kind])
        if self.kind == "sync":
            write(self.replica, "CREATE TABLE sale (id text PRIMARY KEY)")
        options = OPTIONS["sync"] if self.kind == "sync" else ("--receive-only",)
        self.bridges.start("n2", "sql", self.kind, self.replica, *options)
        self.await_replica("first")

    def refusal(self, **how):
        """Start the bridge, which must exit and leave everything as it was. Return its output."""
        before = self.path.read_bytes(), set(self.path.parent.iterdir())
        bridge = self.launch(**how)
        wait_until(
            lambda: bridge.process.poll() is not None or STARTED[self.kind] in bridge.output, TIMEOUT_S
        )
        assert bridge.process.poll() == 2, bridge.output
        assert (self.path.read_bytes(), set(self.path.parent.iterdir())) == before
        return bridge.output

    def await_replica(self, *expected):
        wait_until(lambda: sales(self.replica) == set(expected), TIMEOUT_S, f"{expected} in the replica")

    def problems(self):
        with self.bridges.cluster.connect("n1") as node:
            return " ".join(it for it in node.health()["reasons"] if str(self.path) in it)

    def await_problem(self, words):
        wait_until(lambda: words in self.problems(), TIMEOUT_S, f"{words!r} in health")

    def in_container(self, script):
        """Return a command that runs `script` with a mount of only the file, in a directory that ends with it."""
        mounting = (*UNSHARE, "sh", "-c", CONTAINER, "sh", self.path, self.inside.parent)
        return (*mounting, sys.executable, "-c", script, self.inside)

    @contextmanager
    def suspended(self):
        """Suspend the bridge at a moment when it has no connection and no lock."""

        def try_to_suspend():
            self.bridge.process.send_signal(signal.SIGSTOP)
            os.waitpid(self.bridge.process.pid, os.WUNTRACED)
            is_free = f":{self.path.stat().st_ino} " not in Path("/proc/locks").read_text()
            return is_free or self.bridge.process.send_signal(signal.SIGCONT)

        wait_until(try_to_suspend, TIMEOUT_S, "a bridge without a lock")
        yield
        self.bridge.process.send_signal(signal.SIGCONT)

    def is_copy_whole(self, *expected):
        """Return whether `cp` of the file alone gives these sales."""
        copy = self.bridges.directory / "copy.db"
        subprocess.run(["cp", self.path, copy], check=True)
        try:
            return sales(copy) == set(expected)
        except sqlite3.DatabaseError:  # it was taken during the checkpoint
            return False


@pytest.fixture
def shop(bridges, kind):
    return Shop(bridges, kind)


def sales(path):
    return {name for (name,) in rows(path, "SELECT id FROM sale") or ()}


def sale(name):
    return f"INSERT INTO sale VALUES ('{name}');"


@contextmanager
def application(*command):
    """Run APPLICATION. Yield its process, and a function that executes a line of SQL in it."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def execute(sql):
            print(sql, file=process.stdin, flush=True)
            assert process.stdout.readline()

        execute("SELECT * FROM sale")
        yield process, execute


def journal_mode(path):
    return rows(path, "PRAGMA journal_mode")[0][0]


# The application's file


@both_bridges
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_closed_file_is_whole_by_itself(shop, mode):
    """A job commits, closes its file and copies it. The bridge takes no part in that, even if it is suspended."""
    write(shop.path, f"PRAGMA journal_mode={mode}")
    shop.start()
    expected = ["first"]
    for name in "abc":
        expected.append(name)
        with shop.suspended():
            write(shop.path, sale(name))
            assert shop.is_copy_whole(*expected)
        shop.await_replica(*expected)
    assert journal_mode(shop.path) == mode


@needs_mounts
@both_bridges
def test_a_container_may_mount_a_file_with_a_rollback_journal_alone(shop):
    """Each of its commits has a connection and a container of its own."""
    shop.start()
    script = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=30).executescript({!r})"
    for name in "abc":
        subprocess.run(shop.in_container(script.format(sale(name))), check=True)
    shop.await_replica("first", *"abc")


@both_bridges
def test_a_commit_over_attached_files_is_atomic(shop):
    """The application is killed after SQLite has written its own file, but before the commit point."""
    write(other := shop.path.with_name("other.db"), "CREATE TABLE sale (id)")
    shop.start()
    sql = f"ATTACH '{other}' AS other; BEGIN; {sale('torn')} INSERT INTO other.sale VALUES ('torn');"
    filler = "".join(f"CREATE TABLE {it}.filler AS SELECT randomblob(500000);" for it in ("main", "other"))
    with application(sys.executable, "-c", APPLICATION, shop.path) as (process, execute):
        execute(f"PRAGMA cache_size=5; {sql} {filler}")
        assert Path(f"{shop.path}-journal").exists()  # only rollback journals can share a super-journal
        process.kill()
    write(shop.path, sale("later"))
    shop.await_replica("first", "later")
    assert sales(other) == set()


@both_bridges
@pytest.mark.parametrize("mode", ["delete", pytest.param("wal", marks=pytest.mark.long)])
def test_a_file_can_be_compacted_by_a_rename(shop, mode):
    """Commits to the new file are replicated, and nothing is saved or reported, because no row is missing."""
    write(shop.path, f"PRAGMA journal_mode={mode}")
    shop.start()
    with shop.suspended():
        write(shop.path, f"{sale('second')} VACUUM INTO '{shop.path}.new'")
        Path(f"{shop.path}.new").rename(shop.path)
        write(shop.path, sale("third"))
    shop.await_replica("first", "second", "third")
    assert rows(shop.path, "PRAGMA integrity_check") == [("ok",)]
    assert saved(shop.bridges.directory) == []


# A second WAL


@needs_mounts
@both_bridges
def test_a_file_in_wal_mode_that_a_container_has_mounted_alone_is_refused(shop):
    """The first start names the remedy."""
    write(shop.path, WAL)
    with application(*shop.in_container(APPLICATION)):
        assert "mount the file's directory" in shop.refusal()


@pytest.mark.long(except_for=["sync"])
@both_bridges
def test_replication_waits_while_a_program_has_a_second_wal(shop):
    """A hard link stands for a container whose mounts the bridge cannot see."""
    write(shop.path, WAL)
    shop.start()
    shop.inside.hardlink_to(shop.path)
    with ExitStack() as stack:
        with shop.suspended():
            _, execute = stack.enter_context(application(sys.executable, "-c", APPLICATION, shop.inside))
            execute(sale("second"))
        shop.bridge.wait_for_output(" directory")
    shop.await_replica("first", "second")


# What the start refuses or says


@needs_root
@both_bridges
def test_a_user_whose_wal_the_owner_could_not_write_is_refused(kind):
    """The bridge may write the file through its group, of which the owner is no member."""
    user = ("setpriv", "--reuid=4242", "--regid=4242", "--clear-groups")
    with tempfile.TemporaryDirectory() as name, daemons_in(home := Path(name)) as daemons:
        os.chown(home, 4242, 4242)
        daemons("a").start(prefix=user)
        write(path := home / "app.db", f"{SCHEMA}; {WAL}")
        os.chown(path, 65534, 4242)
        path.chmod(0o660)
        command = [*user, *PEERNODE, "sql", kind, path, *OPTIONS[kind]]
        done = subprocess.run(
            command, env=environment(home), capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert "as root or as that owner (uid 65534)" in done.stderr
        assert list(home.glob("app.db*")) == [path]


@both_bridges
def test_the_dotfile_vfs_is_refused(shop):
    """Its lock is visible only during a transaction."""
    with closing(sqlite3.connect(f"file:{shop.path}?vfs=unix-dotfile", uri=True)) as database:
        database.execute("BEGIN IMMEDIATE")
        assert "default VFS" in shop.refusal()


@pytest.mark.parametrize("kind", ["keep"])
def test_failover_refuses_pages_with_checksums(shop):
    """Each replica has its own header, which the checksum of the first page covers."""
    content = bytearray(shop.path.read_bytes())
    content[20], content[4088:4096] = 8, b"checksum"
    shop.path.write_bytes(content)
    assert "checksum or encryption extension" in shop.refusal()

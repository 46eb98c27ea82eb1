"""Failover and `sql sync` keep a connection to the application's file. That must lose no commit in silence."""

import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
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
COMMAND = """
import signal, sqlite3, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
database = sqlite3.connect(sys.argv[1])
database.executescript("INSERT INTO sale VALUES ('second')")
signal.sigwait([signal.SIGTERM])
database.close()
"""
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
    def paused(self):
        """Suspend the bridge when it is idle, and holds no lock that a writer would wait for."""
        if self.kind == "sync":
            wal = Path(f"{self.path}-wal")
            wait_until(
                lambda: not rows(self.path, "SELECT * FROM _pn_log") and not wal.stat().st_size, TIMEOUT_S
            )
        with closing(sqlite3.connect(self.path, timeout=TIMEOUT_S, isolation_level=None)) as database:
            database.execute("BEGIN IMMEDIATE")
            self.bridge.process.send_signal(signal.SIGSTOP)
            os.waitpid(self.bridge.process.pid, os.WUNTRACED)
        yield
        self.bridge.process.send_signal(signal.SIGCONT)

    @contextmanager
    def suspended(self):
        self.bridge.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.bridge.process.pid, os.WUNTRACED)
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


# A second WAL


@needs_mounts
@both_bridges
def test_a_file_that_a_container_has_mounted_alone_is_refused(shop):
    """The first start names the remedy, and leaves the file in its journal mode."""
    with application(*shop.in_container(APPLICATION)):
        assert "mount the file's directory" in shop.refusal()


@needs_mounts
@both_bridges
def test_commits_of_a_container_that_starts_later_reach_the_file_and_the_replica(shop):
    """The bridge reports the mount and closes the file, so that the application's last checkpoint works."""
    shop.start()
    with application(*shop.in_container(APPLICATION)) as (_, execute):
        execute(sale("second"))
        shop.bridge.wait_for_output("replication pauses")
        shop.await_problem("mount the file's directory")
        execute(sale("third"))
    shop.await_replica("first", "second", "third")
    wait_until(lambda: not shop.problems(), TIMEOUT_S)


@needs_mounts
@both_bridges
def test_the_wal_of_a_killed_container_is_saved(shop):
    """Its commits are in a saved database, which `health` names until it is moved away."""
    shop.start()
    with application(*shop.in_container(APPLICATION)) as (process, execute):
        execute(sale("second"))
        shop.bridge.wait_for_output("replication pauses")
        execute(sale("third"))
        process.kill()
    shop.await_problem("lacks the last commits")
    (copy,) = saved(shop.bridges.directory)
    assert sales(copy) == {"first", "second", "third"}
    copy.unlink()
    wait_until(lambda: not shop.problems(), TIMEOUT_S)


@needs_mounts
@pytest.mark.parametrize("kind", ["keep"])
def test_a_command_that_mounts_only_the_file_is_stopped_with_its_commits_in_the_file(shop):
    """Failover exits with the remedy."""
    bridge = shop.launch(run=shop.in_container(COMMAND))
    assert bridge.process.wait(TIMEOUT_S) == 2
    assert "mount the file's directory" in bridge.output
    assert sales(shop.path) == {"first", "second"}


@pytest.mark.long(except_for=["keep"])
@both_bridges
def test_a_second_wal_is_recognized_by_its_locks(shop):
    """A hard link stands for a container whose mounts the bridge cannot see."""
    shop.start()
    shop.inside.hardlink_to(shop.path)
    shop.await_problem("has a hard link")
    with application(sys.executable, "-c", APPLICATION, shop.inside) as (_, execute):
        execute(sale("second"))
        shop.await_problem("through a mount or a link")
        shop.bridge.wait_for_output("replication pauses")
    shop.await_replica("first", "second")


@needs_mounts
@pytest.mark.long(except_for=["keep"])
@both_bridges
def test_a_container_that_has_ended_before_the_next_search_is_reported(shop):
    """It mounts the file, commits and ends while the bridge is suspended in a wait, so no process shows it."""
    shop.start()
    script = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript('PRAGMA user_version=7')"

    def is_reported():
        with shop.suspended():
            subprocess.run(shop.in_container(script), check=True)
        return "lost with its container" in shop.problems()

    wait_until(is_reported, TIMEOUT_S)


# A file that is renamed into place


def compact(path):
    write(path, f"VACUUM INTO '{path}.new'")
    Path(f"{path}.new").rename(path)


@pytest.mark.parametrize("kind", ["keep"])
def test_failover_saves_and_reports_a_compacted_file_with_its_later_commits(shop):
    """The application's connection was open until the rename, and it commits before the bridge notices."""
    shop.start()
    with application(sys.executable, "-c", APPLICATION, shop.path) as (_, execute):
        execute(sale("second"))
        wait_until(lambda: shop.is_copy_whole("first", "second"), TIMEOUT_S, "a checkpoint")
        assert shop.bridges.command("sql", "status").returncode == 0  # the bridge has ended its step
    with shop.paused():
        compact(shop.path)
        write(shop.path, sale("third"))
    shop.await_problem("use VACUUM or `.restore`")
    named = Path(shop.problems().split("take what you need from ")[1].split(",")[0])
    assert sales(named) == {"first", "second", "third"}
    assert rows(named, "PRAGMA integrity_check") == [("ok",)]


@pytest.mark.parametrize("kind", ["sync"])
def test_sync_keeps_the_old_wal_from_a_compacted_file(shop):
    """The file is renamed into place before the bridge could empty the WAL."""
    shop.start()
    with shop.paused():
        write(shop.path, sale("second"))
        compact(shop.path)
    shop.await_replica("first", "second")
    write(shop.path, sale("third"))
    shop.await_replica("first", "second", "third")
    assert rows(shop.path, "PRAGMA integrity_check") == [("ok",)]
    assert saved(shop.bridges.directory) == []


@pytest.mark.parametrize("kind", ["sync"])
def test_sync_saves_and_reports_a_compacted_file_that_was_written_with_the_old_wal(shop):
    """The damage happens before the bridge can act, so it keeps the file as it was renamed."""
    shop.start()
    with shop.paused():
        write(shop.path, sale("second"))
        compact(shop.path)
        write(shop.path, "PRAGMA user_version = 1")
    shop.await_problem("is damaged")
    (copy,) = saved(shop.bridges.directory)
    assert sales(copy) == {"first", "second"}


# Checkpoints


@both_bridges
def test_a_closed_file_becomes_complete_and_its_wal_is_reused(shop):
    """`cp` gets every sale, and the WAL does not grow, although the application never runs a checkpoint."""
    shop.start()
    names, sizes = ["first"], []
    for number in range(8):
        names.append(str(number))
        write(shop.path, f"PRAGMA wal_autocheckpoint=0; {sale(number)}")
        wait_until(lambda: shop.is_copy_whole(*names), TIMEOUT_S, "a checkpoint")
        sizes.append(Path(f"{shop.path}-wal").stat().st_size)
    shop.await_replica(*names)
    assert (
        shop.kind == "sync" or sizes[-1] < 4 * sizes[0]
    )  # `sql sync` truncates it, between writes of its own


@pytest.mark.parametrize("kind", ["keep"])
def test_checkpoints_of_failover_fail_no_transaction_of_a_busy_application(shop):
    """Short connections without a busy timeout commit without a pause, and the WAL is still reset."""
    shop.start()
    write(shop.path, "CREATE TABLE log (a); INSERT INTO log VALUES (0)")
    salts = set()

    def commit():
        for _ in range(100):
            with closing(sqlite3.connect(shop.path, timeout=0)) as database:
                database.executescript(
                    "PRAGMA wal_autocheckpoint=0; PRAGMA synchronous=OFF; "
                    "BEGIN; SELECT * FROM sale; UPDATE log SET a = randomblob(9000); COMMIT"
                )
        with Path(f"{shop.path}-wal").open("rb") as wal:
            salts.add(wal.read(24)[16:])

    while len(salts) < 3:
        commit()
        assert Path(f"{shop.path}-wal").stat().st_size < 200 << 20
    write(shop.path, sale("second"))
    shop.await_replica("first", "second")


@both_bridges
def test_a_read_before_the_checkpoint_is_no_alarm(shop):
    """A nightly `tar` or `rsync` reads the file at any moment. The later hard link shows that reports are current."""
    shop.start()
    with shop.paused():
        write(shop.path, sale("second"))
        assert not shop.is_copy_whole("first", "second")
    shop.await_replica("first", "second")
    shop.path.with_name("link.db").hardlink_to(shop.path)
    shop.await_problem("has a hard link")
    assert shop.problems().count(str(shop.path)) == 1


@pytest.mark.long
@both_bridges
def test_a_transaction_over_an_attached_file_is_reported(shop):
    """In WAL mode, a crash can commit it in only one of the files."""
    shop.start()
    write(other := shop.bridges.directory / "n3/archive.db", "CREATE TABLE archive (id)")
    with application(sys.executable, "-c", APPLICATION, shop.path) as (_, execute):
        execute(
            f"ATTACH '{other}' AS other; BEGIN IMMEDIATE; {sale('second')} INSERT INTO archive VALUES (1)"
        )
        shop.await_problem("app.db and archive.db at once")


# What the start refuses or says


@needs_root
@both_bridges
def test_a_user_whose_wal_the_owner_could_not_write_is_refused(kind):
    """The bridge may write the file through its group, of which the owner is no member."""
    user = ("setpriv", "--reuid=4242", "--regid=4242", "--clear-groups")
    with tempfile.TemporaryDirectory() as name, daemons_in(home := Path(name)) as daemons:
        os.chown(home, 4242, 4242)
        daemons("a").start(prefix=user)
        write(path := home / "app.db", SCHEMA)
        os.chown(path, 65534, 4242)
        path.chmod(0o660)
        command = [*user, *PEERNODE, "sql", kind, path, *OPTIONS[kind]]
        done = subprocess.run(
            command, env=environment(home), capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert "as root or as that owner (uid 65534)" in done.stderr
        assert list(home.glob("app.db*")) == [path]


@both_bridges
def test_the_dotfile_vfs_is_refused_and_later_reported(shop):
    """Its lock is visible only during a transaction, so the switch to WAL mode also names it."""
    with closing(sqlite3.connect(f"file:{shop.path}?vfs=unix-dotfile", uri=True)) as database:
        database.execute("BEGIN IMMEDIATE")
        assert "default VFS" in shop.refusal()
    shop.launch().wait_for_output(STARTED[shop.kind])
    assert "attached databases is no longer atomic" in shop.bridge.output
    assert "neither set another journal_mode nor use the unix-dotfile VFS" in shop.bridge.output
    Path(f"{shop.path}.lock").mkdir()
    shop.await_problem("default VFS")


@pytest.mark.parametrize("kind", ["keep"])
def test_failover_refuses_pages_with_checksums(shop):
    """Each replica has its own header, which the checksum of the first page covers."""
    content = bytearray(shop.path.read_bytes())
    content[20], content[4088:4096] = 8, b"checksum"
    shop.path.write_bytes(content)
    assert "checksum or encryption extension" in shop.refusal()

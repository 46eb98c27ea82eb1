"""Tests of `sql keep` under administrative actions, of its effect on applications, and of its status."""

import json
import mmap
import os
import pwd
import signal
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from peernode.bridges.sql_keep.shared import checksum_query
from peernode.child_command import running_pids

from ...waiting import wait_until
from .failover_pairs import SLEEPER, TABLE, start_pair, wait_for_values
from .keep import RESTORES, back_up, check_status, dump, last_state, rows, saved, write
from .running import NODES, TIMEOUT_S, Bridges

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act for another user")

IGNORES_SIGTERM = """
import os, select, signal, sqlite3, sys
def save(*_):
    sqlite3.connect(sys.argv[1]).executescript("INSERT INTO t VALUES ('stopping')")
signal.signal(signal.SIGTERM, save)
print("ready", os.getpid(), flush=True)
while True:  # signal.pause() would miss a signal that arrives just before it blocks
    select.select([], [], [], 0.05)
"""


def test_commits_are_replicated_while_the_command_stops(bridges):
    """The standby receives a transaction that follows SIGTERM while the command is still running."""
    run = (sys.executable, "-c", IGNORES_SIGTERM, bridges.directory / "n1/app.db")
    _, two, writer, _ = start_pair(bridges, run=run)
    writer.wait_for_output("ready")
    writer.process.terminate()
    wait_for_values(two, "first", "stopping")
    command = int(writer.output.split("ready ")[1].split()[0])
    assert running_pids("no mark", command) == {command}


def test_a_command_that_outlasts_the_stop_timeout_is_killed_with_a_message(bridges):
    """A command that ignores SIGTERM is killed, with a message that suggests raising --stop-timeout."""
    path = bridges.directory / "n1/app.db"
    write(path, TABLE)
    run = (sys.executable, "-c", IGNORES_SIGTERM, path)
    writer = bridges.start("n1", "sql", "keep", path, "--ttl", "1m", "--stop-timeout", "100ms", run=run)
    writer.wait_for_output("ready")
    assert writer.stop() == 0
    assert "still running 0.1 s after SIGTERM; if it needs more time, raise --stop-timeout" in writer.output


# Restores


def contents(paths):
    return sorted(rows(it, "SELECT a FROM t") for it in paths)


def statuses(bridges):
    result = json.loads(bridges.command("sql", "status", "--json").stdout)["keep"]
    return {it["node"]: it for it in result if it["keyspace"] == bridges.keyspace}


def await_idle(bridges):
    """Wait until both bridges respond to a request, which shows that they have finished their current work."""
    (node,) = bridges.cluster.clients("n1")
    wait_until(lambda: len(node.request(checksum_query.TOPIC, want=2)) == 2, TIMEOUT_S)


def writer_of(*both):
    """Wait until one of the bridges writes, and return its file."""

    def find():
        return next((it for it in both if " writes app.db" in last_state(it)), None)

    return Path(wait_until(find, TIMEOUT_S, "a writer").words[2])


@pytest.mark.long
def test_backup_copied_over_a_standby_is_saved_and_not_used(bridges):
    """A backup put over a standby with cp, mv, tar or dd is saved unchanged and not used.

    The newest data remains, and the log explains how to restore properly. A deleted WAL is detected too.
    """
    one, two, _, bridge = start_pair(bridges)
    backup, expected = back_up(one, bridges.directory / "backup"), ["first"]
    for count, (tool, restore) in enumerate(RESTORES.items(), 1):
        expected.append(tool)
        # The row is committed last, so a file that has it has no transaction left to apply.
        write(one, f"CREATE TABLE {tool} AS SELECT randomblob(9000); INSERT INTO t VALUES ('{tool}')")
        wait_for_values(two, *expected)
        await_idle(bridges)
        before = bridge.output.count("'.restore BACKUP'")
        restore(backup, two)
        wait_until(lambda: bridge.output.count("'.restore BACKUP'") > before, TIMEOUT_S, tool)  # noqa: B023
        wait_for_values(two, *expected)
        wait_until(lambda: "BACKUP" not in bridge.output.splitlines()[-1], TIMEOUT_S, "its role")
        content = backup.read_bytes()  # dd keeps the tail of a longer file
        assert [it.read_bytes().startswith(content) for it in saved(bridges.directory)] == [True] * count
    Path(f"{two}-wal").unlink()
    bridge.wait_for_output("app.db-wal or app.db-shm was removed")
    write(one, "INSERT INTO t VALUES ('last')")
    wait_for_values(two, *expected, "last")
    assert rows(two, "PRAGMA integrity_check") == [("ok",)]


@pytest.mark.parametrize("tool", ["cp", "mv"])
def test_backup_put_over_the_writers_file_is_used_after_the_clusters_version_is_saved(bridges, tool):
    """`health` names the saved version, because the new file lacks one of its rows."""
    one, two, _, _ = start_pair(bridges)
    backup = back_up(one, bridges.directory / "backup")
    write(one, "INSERT INTO t VALUES ('second')")
    wait_for_values(two, "first", "second")
    RESTORES[tool](backup, one)
    wait_for_values(two, "first")
    (previous,) = saved(bridges.directory)
    assert contents([previous]) == [[("first",), ("second",)]]
    assert previous.name in bridges.command("health").stdout
    assert bridges.command("health", "--seen").returncode == 0


@pytest.mark.parametrize("fault", ["removed", "garbage"])
def test_the_clusters_version_replaces_a_writers_file_that_is_no_database(bridges, fault):
    """Such a file is never published."""
    one, two, *both = start_pair(bridges)
    one.unlink() if fault == "removed" else one.write_bytes(os.urandom(8192))
    both[0].wait_for_output("The cluster's version takes its place")
    write(writer_of(*both), "INSERT INTO t VALUES ('second')")
    for path in (one, two):
        wait_until(lambda: dump(path) == dump(writer_of(*both)), TIMEOUT_S)  # noqa: B023
        wait_for_values(path, "first", "second")


@pytest.mark.parametrize("has_reader", [False, True])
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_the_next_writer_restores_the_journal_mode(bridges, mode, has_reader):
    """A reader of the standby cannot prevent that. It fails afterwards, instead of showing the old state for ever."""
    one, two, writer, standby = start_pair(bridges)
    write(one, f"PRAGMA journal_mode={mode}; INSERT INTO t VALUES ('second')")
    wait_for_values(two, "first", "second")
    with closing(sqlite3.connect(two)) as reader:
        if has_reader:
            reader.execute("SELECT * FROM t").fetchall()
        assert writer.stop() == 0
        standby.wait_for_output("n2 writes")
        if has_reader and mode == "delete":
            with pytest.raises(sqlite3.DatabaseError):
                reader.execute("SELECT * FROM t")
    assert rows(two, "PRAGMA journal_mode") == [(mode,)]
    write(two, "INSERT INTO t VALUES ('third')")
    writer.start()
    wait_for_values(one, "first", "second", "third")
    assert saved(bridges.directory) == []


def test_a_version_is_synced_before_it_is_published(bridges):
    """Otherwise a power cut could leave the writer an older file, which would then replace the cluster's version."""
    one, two, _, _ = start_pair(bridges, changes=("sends_only_synced",))
    write(one, "PRAGMA synchronous=OFF; INSERT INTO t VALUES ('second')")
    wait_for_values(two, "first", "second")


def test_the_application_can_change_the_page_size(bridges):
    """That is possible only with a rollback journal."""
    one, two, _, _ = start_pair(bridges)
    write(one, "PRAGMA page_size=1024; VACUUM; INSERT INTO t VALUES ('second')")
    wait_until(lambda: dump(two) == dump(one), TIMEOUT_S)
    write(one, "INSERT INTO t VALUES ('third')")
    wait_for_values(two, "first", "second", "third")
    assert saved(bridges.directory) == []


def test_a_writer_that_has_handed_over_refuses_other_programs(bridges):
    """A cron job may write to the file after the command has ended."""
    one, _, writer, standby = start_pair(bridges, run=SLEEPER)
    wait_until(lambda: "n2" in statuses(bridges), TIMEOUT_S)
    assert writer.stop() == 0
    standby.wait_for_output("n2 writes")
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write(one, "INSERT INTO t VALUES ('unsent')")


def test_the_guide_backs_up_a_standby_and_restores_on_the_writer(bridges):
    """The backup and restore procedure in the failover guide works.

    VACUUM INTO on a standby gives a writable file. A restore through SQLite on the writer reaches the standby, even
    if the backup was made with `.backup`.
    """
    one, two, *both = start_pair(bridges)
    guide = (Path(__file__).parents[3] / "docs/guide/sqlite-failover.md").read_text()
    assert "sqlite3 app.db \"VACUUM INTO 'copy.db'\"" in guide
    copy, read_only = bridges.directory / "copy.db", back_up(two, bridges.directory / "sealed.db")
    write(two, f"VACUUM INTO '{copy}'")
    write(copy, "INSERT INTO t VALUES ('edited')")
    back_up(copy, one)
    wait_for_values(two, "first", "edited")
    back_up(read_only, one)
    both[0].wait_for_output("making app.db read-only")
    write(writer_of(*both), "INSERT INTO t VALUES ('second')")
    for path in (one, two):
        wait_for_values(path, "first", "second")
    write(read_only, f"VACUUM INTO '{bridges.directory}/writable.db'")
    write(bridges.directory / "writable.db", "DELETE FROM t")
    assert saved(bridges.directory) == []


# The application

CREATES_ITS_SCHEMA = f"""
import os, signal, sqlite3, sys
if not os.path.exists(sys.argv[1]):
    sqlite3.connect(sys.argv[1]).executescript("PRAGMA page_size=1024; BEGIN; {TABLE} COMMIT")
signal.pause()
"""
READS = """
import os, sqlite3, sys
os.setuid(int(sys.argv[2]))
database, count = sqlite3.connect(sys.argv[1], timeout=0), 0
print("ready", flush=True)
while count < 100:
    try:
        (count,), = database.execute("SELECT count(*) FROM t")
    except sqlite3.OperationalError as error:
        assert error.sqlite_errorname in ("SQLITE_READONLY_RECOVERY", "SQLITE_READONLY_CANTINIT")
        (count,), = database.execute("SELECT count(*) FROM t")
"""
"""A reader without write permission fails once if it reads the WAL-index header during a commit, or if the read marks
move past the header that it has just read. Both also happen with SQLite's own writers. If the index really needed a
recovery or had no read mark, the next query would fail too.
"""


def test_command_creates_the_file_if_no_node_has_it(bridges):
    """If no node has the database, the bridge lets the supervised command create it.

    Some applications set up their schema only in a new file. The standby is filled even though a reader has already
    created it as an empty file.
    """
    one, two = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    run = (sys.executable, "-c", CREATES_ITS_SCHEMA, one)
    bridges.start("n1", "sql", "keep", one, "--ttl", "1m", run=run, changes=("starts_soon",)).wait_for_output(
        "n1 writes"
    )
    with closing(sqlite3.connect(two)) as reader:
        assert reader.execute("SELECT * FROM sqlite_master").fetchall() == []
        bridges.start("n2", "sql", "keep", two, changes=("no_wal_commits",)).wait_for_output("copy of n1")
        assert reader.execute("SELECT a, page_size FROM t, pragma_page_size").fetchall() == [("first", 1024)]


def test_the_first_copy_bypasses_the_wal(bridges):
    """A standby receives its initial copy even when a patch forbids it to append to its WAL."""
    _, two, _, _ = start_pair(bridges, changes=("no_wal_commits",))
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write(two, "DELETE FROM t")


def test_a_failure_to_create_the_keyspace_releases_the_lock(bridges):
    """A bridge that fails to create its keyspace releases the lock, so its retry need not await the lease."""
    path = bridges.directory / "n1/app.db"
    write(path, TABLE)
    writer = bridges.start(
        "n1", "sql", "keep", path, "--ttl", "5m", changes=("fails_to_create_a_keyspace_once",)
    )
    writer.wait_for_output("too few members")
    writer.wait_for_output("n1 writes")


@pytest.fixture
def public_bridges(nodes):
    """Bridges in a directory that other users can enter."""
    with tempfile.TemporaryDirectory() as name, closing(Bridges(nodes, Path(name))) as made:
        made.directory.chmod(0o755)
        yield made


@needs_root
def test_a_standby_that_root_creates_belongs_to_the_owner_of_the_writers_file(public_bridges):
    """A bridge that runs as root gives the standby and its WAL the owner and mode of the writer's file.

    It also corrects an existing standby that root owns, as earlier versions left it.
    """
    one, two = (public_bridges.directory / node / "app.db" for node in ("n1", "n2"))
    user = pwd.getpwnam("nobody")
    write(one, TABLE)
    os.chown(one, user.pw_uid, user.pw_gid)
    one.chmod(0o660)
    for path in (one, two):
        public_bridges.start(path.parent.name, "sql", "keep", path, "--ttl", "1m")
    public_bridges.all[1].wait_for_output("copy of n1")
    files = [Path(f"{two}{suffix}") for suffix in ("", "-wal", "-shm")]

    def is_handed_over():
        result = {(it.st_uid, it.st_gid, it.st_mode & 0o777) for it in map(Path.stat, files)}
        return result == {(user.pw_uid, user.pw_gid, 0o660)}

    assert is_handed_over()
    for path in files:
        os.chown(path, 0, 0)
    wait_until(is_handed_over, TIMEOUT_S)


def test_readers_of_a_standby_get_no_errors_while_it_is_updated(public_bridges):
    """Readers without a busy timeout get no errors while the bridge updates a standby.

    If the test runs as root, one reader has no write permission on any of the files.
    """
    one, two = (public_bridges.directory / node / "app.db" for node in ("n1", "n2"))
    write(one, TABLE)
    one.chmod(0o644)
    for path in (one, two):
        public_bridges.start(path.parent.name, "sql", "keep", path, "--ttl", "1m")
    public_bridges.all[1].wait_for_output("copy of n1")
    users = {os.geteuid(), os.geteuid() or pwd.getpwnam("nobody").pw_uid}
    command = (sys.executable, "-c", READS, two)
    readers = [subprocess.Popen([*command, str(it)], stdout=subprocess.PIPE) for it in users]
    try:
        assert all(it.stdout.readline() for it in readers)
        for count in range(10, 101, 10):
            write(one, "INSERT INTO t VALUES (randomblob(9000));" * 10)
            wait_until(lambda: rows(two, "SELECT count(*) FROM t") > [(count,)], TIMEOUT_S)  # noqa: B023
        assert [it.wait(TIMEOUT_S) for it in readers] == [0] * len(users)
    finally:
        for it in readers:
            it.kill()
            it.communicate()


def test_a_lease_that_expires_repeatedly_suggests_a_longer_one(bridges):
    """After the lease expires twice, as on an overloaded machine, the log and status suggest raising --ttl."""
    path = bridges.directory / "n1/app.db"
    write(path, TABLE)
    writer = bridges.start("n1", "sql", "keep", path, "--ttl", "1s", run=SLEEPER)
    for count in (1, 2):
        # The bridge logs its role after it has armed the watchdog. The command may print before that.
        wait_until(lambda: min(map(writer.output.count, ("pid ", "n1 writes"))) >= count, TIMEOUT_S)  # noqa: B023
        command = int(writer.output.split("pid ")[-1].split()[0])
        writer.process.send_signal(signal.SIGSTOP)
        wait_until(lambda: not running_pids("no mark", command), TIMEOUT_S)  # noqa: B023
        writer.process.send_signal(signal.SIGCONT)
    writer.wait_for_output("raise --ttl")
    assert "killed" in writer.output
    wait_until(lambda: "raise --ttl" in str(statuses(bridges).get("n1")), TIMEOUT_S)


# Status and verification


def corrupt_byte(path, offset):
    """Change one byte as a failing disk would, without changing the time of the file."""
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
        before = path.stat()
        content[offset] ^= 1
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_equal_status_requires_responses_from_bridges_and_a_majority(bridges, monkeypatch):
    """The status reports equality only after the bridges and a majority of nodes have responded.

    A suspended writer may have unpublished commits, and a partitioned node may have stale state. The status check
    of the fault schedules catches a mutant that trusts the stored reports.
    """
    one, two, writer, _ = start_pair(bridges)

    def is_equal():
        return {node: it["equal"] for node, it in statuses(bridges).items()}

    wait_until(lambda: is_equal() == {"n1": True, "n2": True}, TIMEOUT_S)
    writer.process.send_signal(signal.SIGSTOP)
    write(one, "INSERT INTO t VALUES ('second')")
    assert is_equal() == {"n1": False, "n2": False}
    with monkeypatch.context() as mutant:
        mutant.setattr(checksum_query, "refresh_reports", lambda _, stored, _data: stored)
        with pytest.raises(AssertionError, match="but it differs"):
            wait_until(lambda: check_status(bridges, "n1") > len(NODES), TIMEOUT_S)
    writer.process.send_signal(signal.SIGCONT)
    wait_for_values(two, "first", "second")
    with bridges.split("n1"):
        shown = wait_until(lambda: bridges.command("--timeout", "1s", "sql", "status").stdout, TIMEOUT_S)
    assert ("unknown" in shown, "yes" in shown) == (True, False)


def test_silent_corruption_is_detected_and_repaired(bridges):
    """The bridge's slow background comparison with the published checksums finds and repairs a flipped bit."""
    _, two, _, copy = start_pair(bridges)
    copy.wait_for_output("copy of n1")
    copy.process.send_signal(signal.SIGSTOP)
    corrupt_byte(two, two.read_bytes().index(b"first"))
    copy.process.send_signal(signal.SIGCONT)
    copy.wait_for_output("overwritten or damaged")
    wait_for_values(two, "first")
    assert contents(saved(bridges.directory)) == [[("girst",)]]


@pytest.mark.long
def test_verify_reports_and_repairs_a_corrupt_page(bridges):
    """`sql verify` reports and repairs a corrupt page, and detects pages missing from the keyspace.

    The bridges' background comparison is disabled, so only `sql verify` can find the corruption.
    """
    one, two, _, copy = start_pair(bridges, changes=("never_audits_pages",))
    copy.wait_for_output("copy of n1")
    assert bridges.command("sql", "verify", one).returncode == 0
    copy.process.send_signal(signal.SIGSTOP)
    corrupt_byte(two, two.read_bytes().index(b"first"))
    copy.process.send_signal(signal.SIGCONT)
    result = bridges.command("sql", "verify", two, "--json")
    reasons = [it["why"] for it in json.loads(result.stdout)["differences"]]
    assert (result.returncode, reasons) == (8, ["1 of 2 pages differ from n1's: 2"])
    assert bridges.command("sql", "verify", two, "--repair").returncode == 0
    assert contents([two, *saved(bridges.directory)]) == [[("first",)], [("girst",)]]
    (node,) = bridges.cluster.clients("n1")
    node.delete("page/0000000002", keyspace=bridges.keyspace)
    result = bridges.command("sql", "verify", one)
    assert (result.returncode, "do not match the checksum" in result.stdout) == (8, True)

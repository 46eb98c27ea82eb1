"""Tests of `sql keep`: one node writes a SQLite file, and the others are standbys that can take over."""

import json
import os
import shutil
import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from peernode.child_command import running_pids

from ...waiting import wait_until
from .failover_pairs import SHORT_TTL, SLEEPER, TABLE, start_pair, wait_for_values
from .keep import play, rows, saved, write
from .running import TIMEOUT_S


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 1, 5])  # one for each page size
def test_files_are_equal_after_faults_and_nothing_is_lost(bridges, seed):
    """Under random faults, no read is torn, and each transfer ends up in the database or in a saved copy."""
    play(bridges, seed)


def test_no_keyspace_is_created_until_a_node_has_the_file(bridges):
    """No keyspace is created for a file that no node has, because its name may be mistyped.

    Replication starts when a bridge that has the file joins.
    """
    one, two = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    bridges.start("n2", "sql", "keep", two).wait_for_output("waiting for a node that has app.db")
    assert bridges.keyspace not in bridges.command("keyspace", "ls").stdout
    write(one, TABLE)
    bridges.start("n1", "sql", "keep", one)
    wait_for_values(two, "first")
    assert bridges.keyspace in bridges.command("keyspace", "ls").stdout


def test_standby_is_read_only_until_failover(bridges):
    """A standby is read-only until failover, which also starts the supervised command on its node.

    After its bridge stops, a file is an ordinary writable database again.
    """
    one, two, writer, standby = start_pair(bridges, ttl=SHORT_TTL, run=SLEEPER)
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        write(two, "INSERT INTO t VALUES ('refused')")
    write(one, "INSERT INTO t VALUES ('second')")
    wait_for_values(two, "first", "second")
    expected = [("n1", "writes", True), ("n2", "copy", True)]
    status = lambda: json.loads(bridges.command("sql", "status", "--json").stdout)["keep"]  # noqa: E731
    wait_until(lambda: [(it["node"], it["role"], it["equal"]) for it in status()] == expected)
    assert "pid" not in standby.output
    writer.kill()
    standby.wait_for_output("pid")
    write(two, "INSERT INTO t VALUES ('third')")
    writer.start()
    wait_for_values(one, "first", "second", "third")
    assert (writer.stop(), standby.stop()) == (0, 0)
    write(one, "INSERT INTO t VALUES ('alone')")
    assert (saved(bridges.directory), two.stat().st_mode & 0o777) == ([], 0o600)


@pytest.mark.long(except_for=[""])
@pytest.mark.parametrize("mutant", ["", "no_check_of_the_head", "no_saved_file"])
def test_stalled_writer_is_fenced_and_saves_unpublished_data(bridges, mutant):
    """A writer that stalls beyond its lease publishes nothing and saves its unpublished transactions.

    Its guard process kills the supervised command during the stall. Each mutant breaks one of the first two
    guarantees.
    """
    one, two, writer, standby = start_pair(
        bridges, ttl=SHORT_TTL, run=SLEEPER, changes=("stalls", *filter(None, [mutant]))
    )
    writer.wait_for_output("pid")
    command = int(writer.output.split("pid ")[1].split()[0])
    Path(os.environ["PEERNODE_HOME"], "stall").touch()
    write(one, "INSERT INTO t VALUES ('late')")
    standby.wait_for_output("n2 writes")
    assert set() == running_pids("no mark", command)
    write(two, "INSERT INTO t VALUES ('successor')")
    (node,) = bridges.cluster.clients("n1")
    wait_until(lambda: node.get("log/0000000000", keyspace=bridges.keyspace))
    head = node.get("head", keyspace=bridges.keyspace, level="quorum")
    writer.process.send_signal(signal.SIGCONT)
    writer.wait_for_output("is no longer the writer")
    is_untouched = head == node.get("head", keyspace=bridges.keyspace, level="quorum")
    assert (mutant != "no_check_of_the_head") == is_untouched
    if is_untouched:
        wait_for_values(one, "first", "successor")
        expected = [] if mutant else [[("first",), ("late",)]]
        assert expected == [rows(it, "SELECT a FROM t") for it in saved(bridges.directory)]


@pytest.mark.parametrize("mutant", ["", "no_total"])
def test_standby_never_applies_an_inconsistent_snapshot(bridges, mutant):
    """A standby applies nothing if a chunk of the replicated log is missing.

    The mutant, which skips the file checksum, exposes the second transaction without the first.
    """
    one, two, _, standby = start_pair(bridges, changes=("complains_soon", *filter(None, [mutant])))
    (node,) = bridges.cluster.clients("n2")
    for number, sql in enumerate(
        ["CREATE TABLE u (a)", "INSERT INTO u VALUES (1)", "INSERT INTO t VALUES ('second')"]
    ):
        write(one, sql)
        wait_until(lambda number=number: node.get(f"log/{number:010}", keyspace=bridges.keyspace))
        if number == 0:
            wait_until(lambda: rows(two, "SELECT * FROM u") == [])
            standby.stop()
    node.delete(f"log/{1:010}", keyspace=bridges.keyspace)
    standby.start()
    standby.wait_for_output("copy of n1" if mutant else "are not all on this node")
    assert [(2 if mutant else 1, 0)] == rows(two, "SELECT count(*), (SELECT count(*) FROM u) FROM t")


def test_a_file_with_other_data_is_refused_or_saved(bridges):
    """On its first start, a bridge needs --discard to replace a file with different data.

    Later, a standby that was overwritten, corrupted or removed is repaired automatically.
    """
    one, two, _, _ = start_pair(bridges)
    three = bridges.directory / "n3/app.db"
    write(three, "CREATE TABLE t (a); INSERT INTO t VALUES ('mine')")
    before = three.read_bytes()
    refused = bridges.start("n3", "sql", "keep", three)
    assert (2, before) == (refused.process.wait(TIMEOUT_S), three.read_bytes())
    assert "differs from n1's" in refused.output
    third = bridges.start("n3", "sql", "keep", three, "--discard")
    wait_for_values(three, "first")
    assert [rows(it, "SELECT a FROM t") for it in saved(bridges.directory)] == [[("mine",)]]
    third.stop()
    whole = three.read_bytes()
    for corrupt in (os.urandom(8192), whole[:28] + b"\xff" + whole[29:100] + b"\x77" * 8092, whole[:5000]):
        third.kill()
        for it in three.parent.glob("app.db-[sw]??"):
            it.unlink()
        three.write_bytes(corrupt)
        third.start()
        third.wait_for_output("copy of n1")
        wait_for_values(three, "first")
    two.unlink()
    write(one, "INSERT INTO t VALUES ('second')")
    wait_for_values(two, "first", "second")
    wait_for_values(three, "first", "second")


@pytest.mark.fast
def test_machines_that_were_set_up_with_the_same_file_need_no_discard(bridges):
    """A node that has the writer's initial file joins without --discard, even after later writes."""
    one, _, _, _ = start_pair(bridges)
    three = bridges.directory / "n3/app.db"
    write(three, TABLE)
    write(one, "INSERT INTO t VALUES ('second')")
    wait_for_values(bridges.directory / "n2/app.db", "first", "second")
    bridges.start("n3", "sql", "keep", three)
    wait_for_values(three, "first", "second")
    assert saved(bridges.directory) == []


def test_offline_restore_wins_only_on_the_last_writer(bridges):
    """A backup restored on the stopped last writer wins, and the newer database is saved.

    If another node has written since, the file that was changed offline is saved and replaced instead.
    """
    one, two, writer, standby = start_pair(bridges)
    backup = bridges.directory / "backup"
    write(one, f"VACUUM INTO '{backup}'; INSERT INTO t VALUES ('second')")
    wait_for_values(two, "first", "second")
    standby.stop(), writer.stop()
    shutil.copy(backup, one)
    writer.start()
    writer.wait_for_output("n1 writes")
    assert [rows(it, "SELECT a FROM t") for it in saved(bridges.directory)] == [[("first",), ("second",)]]
    standby.start()
    wait_for_values(two, "first")
    writer.stop()
    standby.wait_for_output("n2 writes")
    write(two, "INSERT INTO t VALUES ('third')")
    with pytest.raises(sqlite3.OperationalError, match="readonly"):  # it has handed over
        write(one, "INSERT INTO t VALUES ('offline')")
    shutil.copy(backup, one)
    write(one, "INSERT INTO t VALUES ('offline')")
    writer.start()
    wait_for_values(one, "first", "third")
    assert len(saved(bridges.directory)) == 2


@pytest.mark.long
def test_stale_standby_catches_up_and_keyspace_shrinks_with_the_file(bridges):
    """A standby older than the replicated log catches up, and the keyspace shrinks after a VACUUM.

    No file is saved, and a reader of the standby keeps its connection.
    """
    one, two, _, standby = start_pair(bridges)
    (node,) = bridges.cluster.clients("n1")
    keys = lambda prefix: len(list(node.scan(prefix, keyspace=bridges.keyspace)))  # noqa: E731
    with closing(sqlite3.connect(two)) as reader:
        assert reader.execute("SELECT a FROM t").fetchall() == [("first",)]
        standby.kill()
        write(one, "CREATE TABLE big AS SELECT randomblob(9500000) AS it")
        wait_until(lambda: keys("page/") > 100, TIMEOUT_S)
        standby.start()
        wait_until(lambda: reader.execute("SELECT 1 FROM sqlite_master WHERE name = 'big'").fetchall())
        assert rows(one, "SELECT * FROM big") == reader.execute("SELECT * FROM big").fetchall()
    write(one, "DROP TABLE big; VACUUM")
    wait_until(lambda: keys("page/") == 2 and two.stat().st_size == 8192, TIMEOUT_S)
    assert saved(bridges.directory) == []


def test_bridge_exits_with_its_command(bridges):
    """When the supervised command exits, the bridge publishes its last writes and exits with its code."""
    one, two = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    write(one, TABLE)
    sql = "INSERT INTO t VALUES ('last')"
    script = f"import sqlite3; sqlite3.connect({str(one)!r}).executescript({sql!r}); exit(9)"
    writer = bridges.start("n1", "sql", "keep", one, "--ttl", "1m", run=(sys.executable, "-c", script))
    assert writer.process.wait(TIMEOUT_S) == 9
    bridges.start("n2", "sql", "keep", two).wait_for_output("n2 writes")
    wait_for_values(two, "first", "last")
    second = bridges.start("n2", "sql", "keep", two)
    assert (second.process.wait(TIMEOUT_S), "another peernode" in second.output) == (2, True)

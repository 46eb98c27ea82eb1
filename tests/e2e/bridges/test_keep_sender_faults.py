"""What administrators, applications and the machine do to the file of a `sql keep --send-only`."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from peernode.bridges.database_lock import sender_directory
from peernode.bridges.sql_keep.shared.sent_store import SentStore

from ...waiting import wait_until
from ..harness.daemons import environment
from ..harness.full_disk import enlarge, fill_up, small_disk
from .failover_pairs import TABLE, wait_for_values
from .fixed_roles import start_roles, wait_for_equal
from .keep import RESTORES, back_up, dump, write
from .passive.application import Application
from .running import TIMEOUT_S

BULK = "CREATE TABLE bulk AS SELECT randomblob(300000)"


def saved_versions(till):
    return [dump(it) for it in sender_directory(till).glob("*.lost-*")]


def wait_for_problem(bridges, text):
    wait_until(lambda: text in bridges.command("health").stdout, TIMEOUT_S, f"{text!r} in `health`")


@pytest.mark.long(except_for=["member-cp"])
@pytest.mark.parametrize("way", ["cp", "mv"])
@pytest.mark.usefixtures("sender_node")
def test_a_backup_that_is_put_in_place_stays_as_it_is(bridges, way):
    """The sender saves the version that it replaces."""
    till, copy, sender, _ = start_roles(bridges)
    backup = back_up(till, bridges.directory / "backup.db")
    write(till, "INSERT INTO t VALUES ('second')")
    wait_for_equal(till, copy)
    newest = dump(copy)
    RESTORES[way](backup, till)
    sender.wait_for_output("is saved in")
    assert dump(till) == dump(backup) and saved_versions(till) == [newest]
    wait_for_equal(till, copy)


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_a_file_that_is_moved_away_keeps_its_transactions(bridges):
    """The copies stay as they are until it is back."""
    till, copy, sender, _ = start_roles(bridges)
    write(till, "INSERT INTO t VALUES ('second')")
    wait_for_equal(till, copy)
    moved = till.rename(till.with_name("moved.db"))
    sender.wait_for_output("missing or empty")
    wait_for_problem(bridges, "missing")
    assert dump(moved) == dump(copy)
    moved.rename(till)
    wait_until(lambda: "missing" not in bridges.command("health").stdout, TIMEOUT_S)
    write(till, "INSERT INTO t VALUES ('third')")
    wait_for_values(copy, "first", "second", "third")


@pytest.mark.usefixtures("sender_node")
def test_an_application_that_writes_to_the_former_file_is_reported(bridges):
    """An equal file has taken the place of the one that it has open, so nothing else looks wrong."""
    till, copy, _, _ = start_roles(bridges)
    with closing(Application()) as application:
        application.open(till, "PRAGMA journal_mode=WAL")
        application.run("INSERT INTO t VALUES ('second'); PRAGMA wal_checkpoint(TRUNCATE)")
        wait_for_values(copy, "first", "second")
        Path(shutil.copy(till, till.with_name("new.db"))).rename(till)
        wait_for_problem(bridges, "while a program had it open")
    wait_until(lambda: "had it open" not in bridges.command("health").stdout, TIMEOUT_S)


@pytest.mark.long(except_for=["True"])
@pytest.mark.parametrize("is_watched", [True, False])
def test_a_restarted_sender_reports_the_former_file(bridges, is_watched):
    """The directory is replaced by a copy, before or after the sender is killed. The report ends by itself."""
    till, copy, sender, _ = start_roles(bridges)
    with closing(Application()) as application:
        application.open(till, "PRAGMA journal_mode=WAL")
        application.run("INSERT INTO t VALUES ('second'); PRAGMA wal_checkpoint(TRUNCATE)")
        wait_for_values(copy, "first", "second")
        if not is_watched:
            sender.kill()
        (new := bridges.directory / "new").mkdir()
        shutil.copy(till, new)
        old = till.parent.rename(bridges.directory / "old")
        new.rename(till.parent)
        shutil.rmtree(old)
        if is_watched:
            sender.wait_for_output("while a program had it open")
            sender.kill()
        sender.start()
        sender.wait_for_output("n1 sends")
        assert "while a program had it open" in sender.output
        wait_for_problem(bridges, "while a program had it open")
    wait_until(lambda: "had it open" not in bridges.command("health").stdout, TIMEOUT_S)


@pytest.mark.long
@pytest.mark.usefixtures("sender_node")
def test_a_restart_needs_no_new_image(bridges, daemons):
    """The sender continues the log, and a backup has all parts of that log."""
    till, copy, sender, _ = start_roles(bridges)
    write(till, BULK)
    wait_for_equal(till, copy)
    with bridges.cluster.connect("n1") as node:
        store = SentStore(node, bridges.keyspace)
        before = store.editions()[0].base.ref
        for number in range(3):
            sender.kill()
            write(till, f"INSERT INTO t VALUES ('sale {number}')")
            sender.start()
            wait_for_equal(till, copy)
        assert store.editions()[0].base.ref == before and store.editions()[0].log_bytes < 2000
    assert saved_versions(till) == []
    backup, restored = bridges.directory / "all.jsonl", bridges.directory / "restored.db"
    assert bridges.command("backup", backup, node="n2").returncode == 0
    daemons.start("a")
    assert daemons.command("restore", str(backup), "--keyspace", bridges.keyspace).returncode == 0
    assert daemons.command("sql", "recover", "-k", bridges.keyspace, "--to", str(restored)).returncode == 0
    assert dump(restored) == dump(till)


@contextmanager
def two_machines(daemons, till, copy):
    """Yield a function that starts a sender on the first daemon. A copy runs on the second."""
    processes = []

    def start(node, path, role, prefix=()):
        line = [*prefix, sys.executable, "-P", "-m", "peernode", "--node", node, "sql", "keep", str(path)]
        processes.append(subprocess.Popen([*line, "-k", "till", role], env=environment(daemons.home)))
        return processes[-1]

    try:
        start("hq", copy, "--receive-only")
        yield partial(start, "shop", till, "--send-only")
    finally:
        for process in processes:
            process.kill()
            process.wait()


@pytest.mark.long
def test_health_reports_a_full_disk(daemons, tmp_path):
    """The copy falls behind while the daemon's disk is full, and then catches up."""
    disk, till, copy = daemons.home / "dev/shop", tmp_path / "till.db", tmp_path / "copy.db"

    def health():
        return daemons.command("--node", "shop", "health").stdout

    with small_disk(disk, 16), ExitStack() as stack:
        shop, _ = daemons.start(("shop", "hq"))
        stack.callback(shop.kill)
        write(till, TABLE)
        stack.enter_context(two_machines(daemons, till, copy))()
        wait_for_values(copy, "first")
        fill_up(disk / "ballast")

        def is_reported():
            write(till, "INSERT INTO t VALUES (hex(randomblob(500000)))")
            write(till, "DELETE FROM t WHERE rowid < (SELECT max(rowid) FROM t)")
            return "till.db" in health()

        wait_until(is_reported, TIMEOUT_S, "a problem in `health`")
        print(health())
        enlarge(disk)
        wait_for_equal(till, copy)
        wait_until(lambda: "till.db" not in health(), TIMEOUT_S, "good health")


@pytest.mark.long
def test_a_sender_needs_no_space_beside_its_file(daemons, tmp_path):
    """The application's disk is full from the start, and it still updates rows in place."""
    till, copy = tmp_path / "disk/till.db", tmp_path / "copy.db"
    daemons.start(("shop", "hq"))
    with small_disk(till.parent, 16), two_machines(daemons, till, copy) as start_sender:
        write(till, TABLE)
        fill_up(till.with_name("ballast"))
        start_sender()
        wait_for_values(copy, "first")
        write(till, "PRAGMA journal_mode=MEMORY; UPDATE t SET a = 'other'")
        wait_for_values(copy, "other")


@pytest.mark.long(except_for=["WAL-till.db-wal"])
@pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
@pytest.mark.parametrize(("mode", "log"), [("WAL", "till.db-wal"), ("TRUNCATE", "till.db-journal")])
def test_a_power_cut_takes_nothing_that_was_sent(daemons, tmp_path, mode, log):
    """The application never syncs, so the sender syncs its log, its file and its directory before each write."""
    till, copy, trace = tmp_path / "till/till.db", tmp_path / "copy.db", tmp_path / "trace"
    daemons.start(("shop", "hq"))
    till.parent.mkdir()
    with closing(Application()) as app, two_machines(daemons, till, copy) as start_sender:
        app.open(till, f"PRAGMA synchronous=OFF; PRAGMA journal_mode={mode}; {TABLE}")
        tracer = start_sender(
            ("strace", "-f", "-y", "-s", "99", "-e", "fsync,sendto,sendmsg", "-o", str(trace))
        )
        wait_for_values(copy, "first")
        sender = int(Path(f"/proc/{tracer.pid}/task/{tracer.pid}/children").read_text())
        try:
            earlier = len(trace.read_text())
            app.run("INSERT INTO t VALUES ('second')")
            wait_for_values(copy, "first", "second")
        finally:
            os.kill(sender, signal.SIGKILL)
            tracer.wait()
    calls = trace.read_text()[earlier:]
    calls = calls.rpartition("image/")[2]  # the sale may begin an edition that inherits the log
    synced = re.findall(r"fsync\(\d+<.*/(.*?)>", calls[: re.search(r"kv\.put.*log/", calls).start()])
    assert synced == [log, "till.db", "till", "state"]

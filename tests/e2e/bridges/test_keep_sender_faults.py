"""What administrators, applications and the machine do to the file of a `sql keep --send-only`."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from peernode.bridges.sql_keep.sent_store import SentStore

from ...waiting import wait_until
from ..harness.daemons import environment
from ..harness.full_disk import enlarge, fill_up, small_disk
from .keep import RESTORES, back_up, dump, rows, write
from .running import TIMEOUT_S
from .test_keep import TABLE, wait_for_values
from .test_keep_roles import start_roles, wait_for_equal

pytestmark = pytest.mark.rotating

BULK = "CREATE TABLE bulk AS SELECT randomblob(300000)"


def saved_versions(till):
    return [dump(it) for it in till.parent.glob("*.lost-*")]


def wait_for_problem(bridges, text):
    wait_until(lambda: text in bridges.command("health").stdout, TIMEOUT_S, f"{text!r} in `health`")


@pytest.mark.parametrize("way", ["cp", "mv"])
def test_a_backup_that_is_put_in_place_stays_as_it_is(bridges, way):
    """The sender does not checkpoint the old file's WAL into it, and saves the version that it replaces."""
    till, copy, sender, _ = start_roles(bridges)
    backup = back_up(till, bridges.directory / "backup.db")
    write(till, "INSERT INTO t VALUES ('second')")
    wait_for_equal(till, copy)
    newest = dump(copy)
    RESTORES[way](backup, till)
    sender.wait_for_output("is saved in")
    assert dump(till) == dump(backup) and saved_versions(till) == [newest]
    wait_for_equal(till, copy)


def test_a_file_that_is_moved_away_keeps_its_transactions(bridges):
    """They are in a WAL that exists only because the sender has the file open. The copies stay."""
    till, copy, sender, _ = start_roles(bridges)
    write(till, "INSERT INTO t VALUES ('second')")
    wait_for_equal(till, copy)
    moved = till.rename(till.with_name("moved.db"))
    sender.wait_for_output("missing, empty or older")
    wait_for_problem(bridges, "missing")
    assert dump(moved) == dump(copy)
    moved.rename(till)
    wait_until(lambda: "missing" not in bridges.command("health").stdout, TIMEOUT_S)
    write(till, "INSERT INTO t VALUES ('third')")
    wait_for_values(copy, "first", "second", "third")


def test_a_backup_from_an_earlier_epoch_is_noticed_at_the_start(bridges):
    """It has the schema and the size of the cluster's version. The warning outlives the sender."""
    till, copy = (bridges.directory / node / "app.db" for node in ("n1", "n2"))
    write(till, TABLE)
    backup = till.read_bytes()
    write(till, "INSERT INTO t VALUES ('second')")
    bridges.start("n2", "sql", "keep", copy, "--receive-only")
    sender = bridges.start("n1", "sql", "keep", till, "--send-only")
    wait_for_values(copy, "first", "second")
    newest = dump(copy)
    assert sender.stop() == 0
    till.write_bytes(backup)
    sender.start()
    wait_for_values(copy, "first")
    assert saved_versions(till) == [newest]
    assert sender.stop() == 0
    sender.start()
    wait_for_problem(bridges, "is saved in")


def test_a_restart_needs_no_new_image(bridges, daemons):
    """The sender continues the log, and a backup has all parts of that log."""
    till, copy, sender, _ = start_roles(bridges)
    write(till, BULK)
    wait_for_equal(till, copy)
    with bridges.cluster.connect("n1") as node:
        store = SentStore(node, bridges.keyspace)
        before = store.epochs()[0].base.ref
        for number in range(3):
            sender.kill()
            write(till, f"INSERT INTO t VALUES ('sale {number}')")
            sender.start()
            wait_for_equal(till, copy)
        assert store.epochs()[0].base.ref == before and store.epochs()[0].log_bytes < 2000
    assert saved_versions(till) == []
    backup, restored = bridges.directory / "all.jsonl", bridges.directory / "restored.db"
    assert bridges.command("backup", backup, node="n2").returncode == 0
    daemons.start("a")
    assert daemons.command("restore", str(backup), "--keyspace", bridges.keyspace).returncode == 0
    assert daemons.command("sql", "recover", "-k", bridges.keyspace, "--to", str(restored)).returncode == 0
    assert dump(restored) == dump(till)


def test_the_switch_to_wal_mode_keeps_no_reader_waiting(bridges):
    """While one connection of the application reads, the sender must not queue for the exclusive lock."""
    till = bridges.directory / "n1/app.db"
    write(till, TABLE)
    with closing(sqlite3.connect(till, isolation_level=None)) as report:
        report.executescript("BEGIN; SELECT * FROM t")
        sender = bridges.start("n1", "sql", "keep", till, "--send-only")

        def has_tried():
            assert not is_locked_for(till, 1.0)
            return "database is locked" in sender.output

        wait_until(has_tried, TIMEOUT_S)
    sender.wait_for_output("n1 sends")


def is_locked_for(path, timeout_s):
    """Try to read in another process, because the connections of one process share their locks."""
    script = f"import sqlite3; sqlite3.connect({str(path)!r}, {timeout_s}).execute('SELECT * FROM t')"
    return subprocess.run([sys.executable, "-c", script], capture_output=True, check=False).returncode != 0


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


@pytest.mark.parametrize("full", ["daemon", "file"])
def test_health_reports_a_full_disk(daemons, tmp_path, full):
    """The copy falls behind while the disk of the daemon or of the file is full, and then catches up."""
    disk = daemons.home / "dev/shop" if full == "daemon" else tmp_path / "disk"
    till, copy = (tmp_path if full == "daemon" else disk) / "till.db", tmp_path / "copy.db"

    def health():
        return daemons.command("--node", "shop", "health").stdout

    with small_disk(disk, 16), ExitStack() as stack:
        shop, _ = daemons.start(("shop", "hq"))
        stack.callback(shop.kill)
        write(till, TABLE)
        stack.enter_context(two_machines(daemons, till, copy))()
        wait_for_values(copy, "first")
        write(till, f"{BULK}; PRAGMA wal_checkpoint(RESTART)")  # the application reuses this WAL
        wait_for_equal(till, copy)
        write(till, "PRAGMA wal_checkpoint(RESTART)")
        fill_up(disk / "ballast")

        def is_reported():
            write(till, f"INSERT INTO t VALUES (hex(randomblob({500000 if full == 'daemon' else 1})))")
            write(
                till, "DELETE FROM t WHERE rowid < (SELECT max(rowid) FROM t); PRAGMA wal_checkpoint(RESTART)"
            )
            return "till.db" in health()

        wait_until(is_reported, TIMEOUT_S, "a problem in `health`")
        print(health())
        enlarge(disk)
        wait_for_equal(till, copy)
        wait_until(lambda: "till.db" not in health(), TIMEOUT_S, "good health")


@pytest.mark.skipif(not shutil.which("strace"), reason="strace is not installed")
def test_a_power_cut_takes_nothing_that_was_sent(daemons, tmp_path):
    """The application never syncs. Its WAL keeps only what the sender has synced, and the daemon is killed too."""
    till, copy, trace = tmp_path / "till.db", tmp_path / "copy.db", tmp_path / "trace"
    wal = Path(f"{till}-wal")
    shop, _ = daemons.start(("shop", "hq"))
    write(till, TABLE)

    def wal_syncs():
        return trace.read_text().count(f"{wal}>")

    with two_machines(daemons, till, copy) as start_sender:
        tracer = start_sender(("strace", "-f", "-y", "-e", "trace=fsync", "-o", str(trace)))
        wait_for_values(copy, "first")
        sender = int(Path(f"/proc/{tracer.pid}/task/{tracer.pid}/children").read_text())
        try:
            syncs, size = wal_syncs(), wal.stat().st_size
            write(till, f"PRAGMA synchronous=OFF; {BULK}")
            wait_for_equal(till, copy)
            size = wal.stat().st_size if wal_syncs() > syncs else size
        finally:
            os.kill(sender, signal.SIGKILL)
            tracer.wait()
        address = shop.address
        shop.kill()
        with closing(sqlite3.connect(till)) as database:  # closing it would checkpoint
            database.executescript("PRAGMA synchronous=OFF; INSERT INTO t VALUES ('lost')")
            files = {till: till.read_bytes(), wal: wal.read_bytes()[: size + 100]}
        for path, content in files.items():
            path.write_bytes(content)
        shop.start(listen=address)
        start_sender()
        write(till, "INSERT INTO t VALUES ('second')")
        wait_for_values(copy, "first", "second")
        assert dump(copy) == dump(till) and rows(copy, "SELECT count(*) FROM bulk") == [(1,)]
        assert saved_versions(till) == []

"""Ordinary events that resemble a restore raise no alarm, and restores that resemble ordinary work lose no row."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.passive.reader import PassiveFile
from peernode.bridges.sql_keep.sender import replaced_rows
from peernode.bridges.sql_keep.shared import sent_format
from peernode.bridges.sql_keep.shared.sender_state import write_sidecar
from peernode.bridges.sql_keep.shared.sent_store import SentStore
from peernode.limits import WRITER_TERMS_KEPT

from .nodes import KEYSPACE
from .simulation import LOG_BYTES_MIN, read, simulated
from .test_epochs import started
from .test_restarts import BOOK, SCHEMA, WORK, Till, both_modes, every_work

pytestmark = pytest.mark.fast

SALE = "INSERT INTO sale VALUES ({}, {}, '')"


@pytest.fixture
def simulation():
    """A simulation whose logs have room for all changes. It restores that limit when it ends."""
    with simulated() as simulation:
        sent_format.SENT_LOG_BYTES_MIN = 1 << 20
        yield simulation


def move(shop):
    """Give the file another inode, as a copy on a new disk has."""
    shop.path.with_name("new").write_bytes(shop.path.read_bytes())
    shop.path.with_name("new").replace(shop.path)


@both_modes
def test_a_hot_row_raises_no_alarm_and_its_values_are_kept(simulation, mode):
    """Each commit overwrites the same row, also while the sender is stopped."""
    till = Till(simulation, mode, "SELECT 1")
    for _ in range(3):
        till.shop.kill()
        till.sell(2)
        for _ in range(3):
            simulation.sync()
            assert not till.is_reported() and not till.shop.problems
    assert till.shop.replaced_rows("ledger") == [(3,), (5,), (7,)]


@every_work
@pytest.mark.parametrize("updates", [1, 2, 9])
def test_a_hot_row_hides_no_restore(simulation, work, updates):
    """The backup lacks a change from before the last updates of that row."""
    till = Till(simulation, "WAL", work)
    backup = till.shop.backup()
    till.sell(1, is_watched=True)
    till.work = BOOK
    till.sell(updates, is_watched=True)
    till.shop.kill()
    till.shop.path.write_bytes(backup)
    till.sell(20)
    assert till.is_reported()


@pytest.mark.parametrize("has_sidecar", [False, True])
@pytest.mark.parametrize("is_first_version", [False, True], ids=["identical last row", "only one version"])
def test_a_restore_that_leaves_no_evidence_loses_no_row(simulation, is_first_version, has_sidecar):
    """An update of the first sale would leave the same file. Later starts must not displace the row."""
    till = Till.__new__(Till)
    till.shop = shop = simulation.shop
    till.execute(f"PRAGMA page_size=512; PRAGMA journal_mode=WAL; {SCHEMA}")
    backup = shop.backup()
    till.execute(SALE.format(1, 500))
    shop.run()
    if not is_first_version:
        till.execute(SALE.format(2, 7))
        shop.run()
    shop.kill()
    if has_sidecar:
        write_sidecar(shop.path, shop.files.load())
        shop.files.forget()
        shop._is_recovered = True
    shop.path.write_bytes(backup)
    till.execute(f"{SALE.format(1, 9)}; {SALE.format(2, 7)}")
    for number in range(3, 6):
        till.execute(SALE.format(number, 7))
        simulation.sync()
        assert not till.is_reported()
        shop.kill()
    assert shop.replaced_rows("sale") == [(1, 500, "")]


@both_modes
@pytest.mark.parametrize("was_missing", [False, True])
def test_a_till_that_has_sold_on_a_new_disk_raises_no_alarm(simulation, mode, was_missing):
    """Its sender may have started once before the file was there."""
    till = Till(simulation, mode, WORK["one row"])
    till.shop.kill()
    if was_missing:
        away = till.shop.path.rename(simulation.home / "away.db")
        till.shop.run()
        till.shop.kill()
        away.rename(till.shop.path)
    move(till.shop)
    till.sell(2)
    assert not till.is_reported() and not till.shop.problems
    assert till.shop.replaced_rows("ledger") == [(3,)]


@every_work
def test_a_backup_on_a_new_disk_is_reported(simulation, work):
    """The state of the sender is current, and the file is not."""
    till = Till(simulation, "WAL", work)
    backup = till.shop.backup()
    till.sell(1, is_watched=True)
    till.shop.kill()
    till.shop.path.write_bytes(backup)
    move(till.shop)
    till.sell(5)
    assert till.is_reported()


@pytest.mark.rotating
@pytest.mark.parametrize("is_new_cluster", [False, True])
@pytest.mark.parametrize("starts", [1, WRITER_TERMS_KEPT + 2], ids=["recent backup", "forgotten backup"])
def test_a_sender_continues_after_its_cluster_was_restored(place, simulation, starts, is_new_cluster):
    """The file has since lost a row. A version that the sender has forgotten may be a clone's, and is saved."""
    shop, hq = simulation.shop, simulation.offices[0]
    sent_format.SENT_LOG_BYTES_MIN = LOG_BYTES_MIN
    for _ in range(2):
        shop.write(size=5)
    simulation.end()
    old, backup = read(shop.path), hq.node.disk()
    for sql in "INSERT INTO sale (item) VALUES (zeroblob(20000))", "DELETE FROM sale WHERE id > 1", "VACUUM":
        shop.write(sql)
        simulation.settle()
    for _ in range(starts):
        shop.write(size=5)
        simulation.settle()
        shop.kill()
    shop.remove_saved_versions()
    for node in simulation.cluster.nodes:
        node.boot((*backup, ()) if hasattr(node, "outbox") else backup)
    if is_new_cluster:
        state = shop.files.load()
        state.of = f"old {KEYSPACE}"
        shop.files.save(state)
    simulation.settle()
    assert shop.refusal is None and simulation.version_on(hq) == read(shop.path)
    assert shop.saved_versions() == [old] * (starts > 1) and len(shop.problems) == (starts > 1)


@pytest.mark.parametrize("count", [1, 3, 8])
@pytest.mark.parametrize("evidence", ["tombstones", "history"])
def test_a_recovery_admits_that_the_last_records_are_gone(place, simulation, monkeypatch, count, evidence):
    """The sender is stopped. Without tombstones, as after a purge or damage, a copy's history shows it."""
    simulation.history_s, hq = 86400 * (evidence == "history"), simulation.offices[0]
    with monkeypatch.context() as patch:
        epoch = started(simulation, patch)
        simulation.shop.kill()
        first, second = simulation.add_shop("first"), simulation.add_shop("second")
        simulation.sync()
        assert not first.recover()["degraded"]
        for key in map(epoch.key, range(epoch.records - count, epoch.records)):
            if evidence == "tombstones":
                simulation.delete_record(hq, key)
            else:
                for node in simulation.cluster.nodes:
                    node.rows.pop(key, None)
        simulation.sync()
        assert not SentStore(hq.node, KEYSPACE).gap()
        assert second.recover()["degraded"] and read(second.path) != read(first.path)


def test_the_tombstones_of_an_earlier_log_are_no_evidence():
    """The logs are short, so their keys are soon reused."""
    with simulated() as simulation:
        shop, new, reused = simulation.shop, simulation.add_shop("new"), 0
        for _ in range(45):
            shop.write(size=5)
            shop.run()
            simulation.sync()
            epoch = SentStore(shop.node, KEYSPACE).epochs()[0]
            if epoch.key(epoch.records) in shop.node.rows:
                reused += 1
                assert not new.recover()["degraded"]
                for path in new.path.parent.iterdir():
                    path.unlink()
        assert reused


def test_replaced_rows_are_found_in_every_kind_of_table(tmp_path, monkeypatch):
    """Equal rows count separately, a change of case counts, and only the oldest files give way."""
    common = """
        CREATE TABLE "a""b" (x COLLATE NOCASE); INSERT INTO "a""b" VALUES ('a'), ('a'), (NULL), ('b');
        CREATE TABLE keyed (k PRIMARY KEY COLLATE NOCASE, v) WITHOUT ROWID;
        INSERT INTO keyed VALUES ('a', 1), ('b', 2);
        CREATE TABLE gone AS SELECT 1; CREATE TABLE same (id INTEGER PRIMARY KEY AUTOINCREMENT);
    """
    changes = """
        DELETE FROM "a""b" WHERE rowid = 2; UPDATE "a""b" SET x = 'B' WHERE x = 'b';
        UPDATE keyed SET k = 'B' WHERE v = 2; DROP TABLE gone; INSERT INTO same VALUES (1)
    """
    old, new, temporary = (tmp_path / it for it in ("old", "new", "temporary"))
    for path, script in (old, common), (new, common + changes):
        with closing(sqlite3.connect(path)) as database:
            database.executescript(script)
    assert replaced_rows.keep_replaced_rows(old, old, temporary) is None
    first = replaced_rows.keep_replaced_rows(new, old, temporary)
    with closing(sqlite3.connect(first)) as database:
        assert [it for it in database.iterdump() if it.startswith("INSERT")] == [
            """INSERT INTO "a""b" VALUES('a');""",
            """INSERT INTO "a""b" VALUES('b');""",
            """INSERT INTO "gone" VALUES(1);""",
            """INSERT INTO "keyed" VALUES('b',2);""",
        ]
    monkeypatch.setattr(replaced_rows, "KEPT_BYTES_MAX", first.stat().st_size)
    first = first.rename(tmp_path / "rows-0.db")
    later = [replaced_rows.keep_replaced_rows(new, old, temporary) for _ in range(2)]
    assert sorted(tmp_path.glob("rows-*")) == later


def test_a_commit_between_a_rename_and_its_judgment_counts_as_a_swap(tmp_path):
    """The sender first sees the result of VACUUM INTO unchanged, but compares its rows only after the next update."""
    path = tmp_path / "till.db"

    def run(script):
        program = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])"
        subprocess.run([sys.executable, "-c", program, path, script], check=True)

    run(
        "CREATE TABLE ledger (cents); INSERT INTO ledger VALUES (zeroblob(9000)); UPDATE ledger SET cents = 0"
    )
    with closing(PassiveFile(path)) as file:
        assert file.await_snapshot(60)
        run(f"VACUUM INTO '{path}.new'")
        path.with_suffix(".db.new").rename(path)
        assert file.await_snapshot(60) and (file.is_suspect, file.was_swapped) == (True, False)
        run("UPDATE ledger SET cents = 1")
        assert file.await_snapshot(60) and file.was_swapped

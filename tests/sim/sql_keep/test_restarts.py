"""A file has changed while no sender ran. A restore in place is reported, and ordinary work is not."""

import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.passive import wal_reader
from peernode.bridges.sql_keep.sender import succession
from peernode.bridges.sql_keep.shared import sent_format

from ...e2e.bridges.passive.application import Application
from .conftest import on_member_and_leaf
from .simulation import simulated

pytestmark = [pytest.mark.fast, on_member_and_leaf]

SCHEMA = """
    CREATE TABLE ledger (total); INSERT INTO ledger VALUES (0);
    CREATE TABLE stock (id INTEGER PRIMARY KEY, count); CREATE TABLE sale (id INTEGER PRIMARY KEY, cents, receipt);
    CREATE INDEX by_cents ON sale (cents); CREATE TABLE ticket (id PRIMARY KEY, note) WITHOUT ROWID;
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200)
    INSERT INTO stock SELECT i, 99 FROM n
"""
BOOK = "UPDATE ledger SET total = total + 1"
WORK = {
    "updates": "UPDATE stock SET count = count - 1 WHERE id = {0}",
    "without rowid": "INSERT INTO ticket VALUES ('ticket {0}', '')",
    "one row": "INSERT INTO sale (cents, receipt) VALUES (7, 'receipt {0}')",
}
every_work = pytest.mark.parametrize("work", WORK.values(), ids=WORK)
both_modes = pytest.mark.parametrize("mode", ["DELETE", "WAL"])


class Till:
    """A file whose sender has sent its first version and three further commits."""

    def __init__(self, simulation, mode, work):
        self.shop, self.work, self.count = simulation.shop, f"{work}; {BOOK}", 0
        self.execute(f"PRAGMA page_size=512; PRAGMA journal_mode={mode}; {SCHEMA}")
        self.shop.run()
        simulation.sync()
        self.sell(3, is_watched=True)

    def execute(self, script):
        with closing(sqlite3.connect(self.shop.path)) as database:
            database.executescript(f"PRAGMA synchronous=OFF; {script}")

    def sell(self, count, *, is_watched=False):
        for _ in range(count):
            self.count += 1
            self.execute(f"BEGIN; {self.work.format(self.count)}; COMMIT")
            if is_watched:
                self.shop.run()

    def is_reported(self):
        self.shop.run()
        assert self.shop.refusal is None
        return any("is saved in" in it for it in self.shop.role.problems)


@every_work
@both_modes
@pytest.mark.parametrize("later", [1, 40], ids=["equal ledger", "many commits"])
def test_a_restore_in_place_is_reported(mode, work, later):
    """The backup lacks one commit, and the application has made at least as many since."""
    with simulated() as simulation:
        till = Till(simulation, mode, work)
        backup = till.shop.backup()
        till.sell(1, is_watched=True)
        till.shop.kill()
        till.shop.path.write_bytes(backup)
        till.sell(later)
        assert till.is_reported()


@every_work
@both_modes
def test_a_backup_from_within_the_last_change_is_reported(mode, work):
    """The sender has seen two commits at once, and the backup has the first."""
    with simulated() as simulation:
        till = Till(simulation, mode, work)
        till.sell(1)
        backup = till.shop.backup()
        till.sell(1, is_watched=True)
        till.shop.kill()
        till.shop.path.write_bytes(backup)
        till.sell(5)
        assert till.is_reported()


@every_work
@both_modes
def test_ordinary_restarts_are_not_reported(mode, work):
    """Each commit also overwrites the ledger, and pages are split."""
    with simulated() as simulation, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sent_format, "SENT_LOG_BYTES_MIN", 1 << 20)
        till = Till(simulation, mode, work)
        for count in (1, 2, 40, 1, 25):
            till.shop.kill()
            till.sell(count)
            assert not till.is_reported()
            simulation.sync()


def test_a_doubtful_file_is_sent_and_reported_without_room_for_the_old_version(monkeypatch):
    """The only row of the last change has been overwritten."""
    monkeypatch.setattr(succession, "PRECAUTION_ROOM", 1 << 60)
    with simulated() as simulation:
        till = Till(simulation, "DELETE", BOOK)
        simulation.sync()
        till.shop.kill()
        till.sell(1, is_watched=True)
        assert till.shop.role.step(simulation.now_s) == "" and not till.shop.file.changed
        assert "could not be saved" in till.shop.role.problems[0]


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_wal_that_has_outlasted_the_sender_decides(is_restored, monkeypatch):
    """Every commit overwrites the same row. A restore leaves the WAL in place, with the last of them."""
    monkeypatch.setattr(wal_reader, "OUTDATED_NS", 1 << 63)  # simulated timestamps have no order
    with simulated() as simulation:
        till = Till(simulation, "WAL", BOOK)
        path, backup = till.shop.path, till.shop.backup()
        till.execute("UPDATE stock SET count = 1 WHERE id = 1")
        till.shop.run()

        def book_and_crash():
            with closing(Application()) as app:
                app.open(path, f"PRAGMA synchronous=OFF; {BOOK}")
                app.kill()

        book_and_crash()
        assert not till.is_reported()
        till.shop.kill()
        if is_restored:
            path.write_bytes(backup)
        book_and_crash()
        assert till.is_reported() == is_restored

"""The application ends its WAL before the sender has verified the pages of a file that was written without SQLite."""

import os
import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.passive import reader

from ...e2e.bridges.passive.application import Application
from .simulation import simulated
from .test_restarts import BOOK, WORK, Till

pytestmark = pytest.mark.fast

ENDINGS = {
    "closed": lambda app: app.disconnect(),
    "truncated": lambda app: app.run("PRAGMA wal_checkpoint(TRUNCATE)"),
    "truncated and written": lambda app: app.run(f"PRAGMA wal_checkpoint(TRUNCATE); {BOOK}"),
}
every_ending = pytest.mark.parametrize("end_wal", ENDINGS.values(), ids=ENDINGS)


@pytest.fixture
def till(monkeypatch):
    """A file that an application keeps open. As with a large file, each snapshot verifies only a part of it."""
    monkeypatch.setattr(reader, "VERIFIED_BYTES", 512)
    monkeypatch.setattr(reader, "AUDIT_BYTES", 0)
    with simulated() as simulation, closing(Application()) as app:
        till = Till(simulation, "WAL", WORK["one row"])
        till.app = app
        app.open(till.shop.path, "PRAGMA synchronous=OFF")
        yield till


def send(till, *scripts):
    for script in scripts:
        till.app.run(script)
        till.shop.run()
        till.shop.simulation.sync()


def touch(till):
    """Change the modification time, however coarse the clock is, and let the sender see that."""
    status = till.shop.path.stat()
    os.utime(till.shop.path, ns=(status.st_atime_ns, status.st_mtime_ns + 1))
    till.shop.run()


def restore_without(till, change):
    """Write a backup that lacks `change` over the file. The last commits survive that in the WAL."""
    backup = till.shop.backup()
    send(till, change, "PRAGMA wal_checkpoint", WORK["one row"].format(8), WORK["one row"].format(9))
    with till.shop.path.open("r+b") as file:
        file.write(backup)
    touch(till)


@every_ending
def test_a_lost_row_is_saved_and_reported(till, end_wal):
    """The file is intact, and still has the last change that was sent."""
    restore_without(till, "INSERT INTO ticket VALUES (1, 'paid')")
    end_wal(till.app)
    assert till.is_reported()
    (saved,) = till.shop.files.directory.glob("*.lost-*")
    with closing(sqlite3.connect(saved)) as database:
        assert database.execute("SELECT * FROM ticket").fetchall() == [(1, "paid")]


@pytest.mark.parametrize(
    "before", ["PRAGMA shrink_memory", "PRAGMA wal_checkpoint(TRUNCATE); PRAGMA shrink_memory"]
)
def test_a_commit_to_the_only_restored_page_hides_nothing(till, before):
    """The application reads that page from the file, and its new version is in the WAL."""
    restore_without(till, "INSERT INTO ticket VALUES (1, 'paid'), (2, 'paid')")
    till.app.run(f"{before}; INSERT INTO ticket VALUES (3, 'paid')")
    assert till.is_reported()


@every_ending
def test_a_lost_update_is_saved(till, end_wal):
    """A transaction could have left the same file."""
    restore_without(till, "UPDATE stock SET count = 5 WHERE id = 200")
    end_wal(till.app)
    till.shop.run()
    assert till.shop.replaced_rows("stock") == [(200, 5)]


@every_ending
def test_touch_raises_no_alarm(till, end_wal):
    """The WAL ends with an insert and an update that the sender has not read."""
    send(till, WORK["one row"].format(8))
    touch(till)
    till.app.run(till.work.format(9))
    end_wal(till.app)
    assert not till.is_reported() and not till.shop.problems
    assert not till.shop.file.may_be_overwritten

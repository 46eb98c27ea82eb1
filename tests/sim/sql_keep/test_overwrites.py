"""The application ends its WAL before the sender has verified the pages of a file that was written without SQLite."""

import os
import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.passive import reader

from ...e2e.bridges.passive.application import Application
from ...e2e.bridges.passive.test_overwrites import disable_inotify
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
    monkeypatch.setattr(reader, "OVERWRITE_PAUSE_S", 0)
    with simulated() as simulation, closing(Application()) as app:
        till = Till(simulation, "WAL", WORK["one row"])
        till.app, till.patch = app, monkeypatch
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


def write_backup_without(till, change):
    """Write a backup that lacks `change` over the file. The last commits survive that in the WAL."""
    backup = till.shop.backup()
    send(till, change, "PRAGMA wal_checkpoint", WORK["one row"].format(8), WORK["one row"].format(9))
    with till.shop.path.open("r+b") as file:
        file.write(backup)


def restore_without(till, change):
    """Restore a backup that lacks `change`, on a machine where only the modification time shows that."""
    disable_inotify(till.patch)
    till.shop.kill()
    till.shop.run()
    write_backup_without(till, change)
    touch(till)


def saved_rows(till, query):
    (saved,) = till.shop.files.directory.glob("*.lost-*")
    with closing(sqlite3.connect(saved)) as database:
        return database.execute(query).fetchall()


@every_ending
def test_a_lost_row_is_saved_and_reported(till, end_wal):
    """The file is intact, and still has the last change that was sent."""
    restore_without(till, "INSERT INTO ticket VALUES (1, 'paid')")
    end_wal(till.app)
    assert till.is_reported()
    assert saved_rows(till, "SELECT * FROM ticket") == [(1, "paid")]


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


LOSSES = {
    "insert": ("INSERT INTO ticket VALUES (1, 'paid')", "SELECT id FROM ticket", [(1,)]),
    "update": ("UPDATE stock SET count = 5 WHERE id = 200", "SELECT count FROM stock WHERE id = 200", [(5,)]),
}
CHECKPOINTS = {
    **ENDINGS,
    "passive": lambda app: app.run("PRAGMA wal_checkpoint"),
    "after a commit to the restored pages": lambda app: app.run(
        "PRAGMA shrink_memory; INSERT INTO ticket VALUES (2, 'paid'); UPDATE stock SET count = 6 WHERE id = 199;"
        "PRAGMA wal_checkpoint"
    ),
    "killed": lambda app: (app.run("PRAGMA wal_checkpoint(TRUNCATE)"), app.kill()),
}


@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
@pytest.mark.parametrize("loss", LOSSES.values(), ids=LOSSES)
@pytest.mark.parametrize("checkpoint", CHECKPOINTS.values(), ids=CHECKPOINTS)
def test_a_checkpoint_before_the_next_poll_hides_no_overwrite(till, checkpoint, loss, locking):
    """The checkpoint explains the file's new modification time."""
    change, query, rows = loss
    till.app.disconnect()
    till.app.open(till.shop.path, f"PRAGMA locking_mode={locking}; PRAGMA synchronous=OFF")
    write_backup_without(till, change)
    checkpoint(till.app)
    assert till.is_reported()
    assert saved_rows(till, query) == rows


def test_a_short_connection_before_the_next_poll_hides_no_overwrite(till):
    """The sender never sees a WAL."""
    till.app.disconnect()
    change, query, rows = LOSSES["update"]
    backup = till.shop.backup()
    till.execute(change)
    till.sell(1, is_watched=True)
    with till.shop.path.open("r+b") as file:
        file.write(backup)
    till.sell(3)
    assert till.is_reported()
    assert saved_rows(till, query) == rows

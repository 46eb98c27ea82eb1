"""A program writes a backup over a file in WAL mode, while the application and the sender are running."""

import os
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.passive import reader

from ...e2e.bridges.keep import dump
from ...e2e.bridges.passive.application import Application
from .simulation import simulated

pytestmark = pytest.mark.fast

SCHEMA = """
    PRAGMA synchronous=OFF; PRAGMA page_size=512; PRAGMA journal_mode=WAL;
    CREATE TABLE ledger AS SELECT 0 total; CREATE TABLE ticket (note); PRAGMA wal_checkpoint(TRUNCATE)
"""
BOOK = "UPDATE ledger SET total = total + 1"
ENDINGS = {
    "closed": lambda app: app.disconnect(),
    "truncated": lambda app: app.run("PRAGMA wal_checkpoint(TRUNCATE)"),
    "truncated and written": lambda app: app.run(f"PRAGMA wal_checkpoint(TRUNCATE); {BOOK}"),
}


@pytest.mark.parametrize("is_restored", [False, True], ids=["touched", "restored"])
@pytest.mark.parametrize("end_wal", ENDINGS.values(), ids=ENDINGS)
def test_an_overwritten_version_is_kept_without_an_alarm(monkeypatch, end_wal, is_restored):
    """The backup lacks a ticket. The commits after that one survive in the WAL."""
    monkeypatch.setattr(reader, "AUDIT_BYTES", 0)
    with simulated() as simulation, closing(Application()) as app:
        shop, path = simulation.shop, simulation.shop.path
        app.open(path, SCHEMA)
        backup = shop.backup()
        for script in "INSERT INTO ticket VALUES ('paid')", "PRAGMA wal_checkpoint", BOOK, BOOK:
            app.run(script)
            shop.run()
            simulation.sync()
        before, status = dump(path), path.stat()
        shop.run()
        if is_restored:
            with path.open("r+b") as file:
                file.write(backup)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns + 1))
        shop.file.refresh()
        shop.file._overwrite_ends_s = 0
        shop.run()
        end_wal(app)
        shop.run()
        assert not shop.problems
        assert shop.previous_version(dump) == (before if is_restored else None)

"""The commits in the journal of an older data directory are replayed before it is migrated."""

import sqlite3
from contextlib import closing

import pytest

from ..e2e.harness.daemons import Daemons
from ..e2e.harness.journal import KEEPS_JOURNAL, journal_bytes
from ..e2e.harness.patched_daemon import patched
from . import SCHEMA_6
from .released import released, released_code

NEXT_SCHEMA = """
from peernode.migrations import database
database.MIGRATIONS += ("CREATE TABLE migrated AS SELECT key FROM entry;",)
database.SCHEMA += 1
"""
"""A patch that appends a migration to the real ones. It records which rows a migration gets to convert."""


@pytest.mark.long
@pytest.mark.parametrize("is_damaged", [False, True], ids=["intact", "rebuilt"])
def test_journal_of_a_crashed_0_3_is_replayed_before_any_migration(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory, is_damaged: bool
) -> None:
    """The migrations and their backup get the rows of the journal, even if the database must be rebuilt first."""
    with released(released_code(SCHEMA_6, tmp_path_factory)):
        a = daemons("a").start(prefix=patched(KEEPS_JOURNAL))
    with a.connect() as node:
        node.put("k", "only in the journal")
    a.kill()
    assert b"only in the journal" in journal_bytes(a)
    if is_damaged:
        with closing(sqlite3.connect(a.directory / "store.sqlite")) as database, database:
            database.execute("INSERT INTO mark (name, value, checksum) VALUES ('damaged', x'00', 0)")

    with a.start(prefix=patched(NEXT_SCHEMA)).connect() as node:
        assert node.get("k").value == b"only in the journal"
    assert a.terminate() == 0

    log = a.log.read_text()
    assert ("has been rebuilt" in log, "store.loss" in log) == (is_damaged, False)
    for file, table in (("store.sqlite", "migrated"), ("store.sqlite.v6", "entry")):
        with closing(sqlite3.connect(a.directory / file)) as database:
            assert (b"k",) in database.execute(f"SELECT key FROM {table}").fetchall(), file

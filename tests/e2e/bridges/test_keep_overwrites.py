"""A standby notices a backup that is written over its file without truncation, at any moment of a transaction."""

import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.page_collections import PageMap
from peernode.bridges.sql_keep.shared.tamper_detection import FileTampered

from ...sim.mutation import wrap
from .keep import RESTORES, back_up, write
from .passive.application import Application

pytestmark = pytest.mark.fast

LARGE = "CREATE TABLE t (a); CREATE TABLE u (a); CREATE TABLE filler AS SELECT zeroblob(4000000) AS a"


class Pair:
    """A writer's file and a standby's. `backup` lacks one row, in a page that no sample of the file includes."""

    def __init__(self, writer, standby, backup):
        self.writer, self.standby, self.backup = writer, standby, backup

    def restore(self):
        RESTORES["dd"](self.backup, self.standby.path)

    def replicate(self, script="INSERT INTO u VALUES (1)", on_read=lambda: None):
        self.standby.refresh()
        self.writer.changed.clear()
        write(self.writer.path, script)
        with self.writer.snapshot() as read:
            changed = PageMap((it, self.writer.checksums.get(it)) for it in self.writer.changed)
            self.standby.apply_pages(
                changed, lambda it: (on_read(), read(it))[1], self.writer.page_count, False
            )

    def around_checkpoints(self, monkeypatch, before=lambda: None, after=lambda: None):
        def run(executescript, *arguments):
            before(), executescript(*arguments), after()

        wrap(monkeypatch, self.standby._connection, "executescript", run)

    def expect_alarm(self):
        with pytest.raises(FileTampered, match="overwritten"):
            self.standby.refresh()


@pytest.fixture
def pair(tmp_path, monkeypatch):
    class Patchable(sqlite3.Connection):
        pass

    wrap(
        monkeypatch, sqlite3, "connect", lambda connect, *it, **more: connect(*it, **more, factory=Patchable)
    )
    write(source := tmp_path / "source.db", f"{LARGE}; PRAGMA journal_mode=WAL")
    backup = back_up(source, tmp_path / "backup")
    write(source, "INSERT INTO t VALUES (1)")
    copy = back_up(source, tmp_path / "standby.db")
    with closing(SqliteFile(source)) as writer, closing(SqliteFile(copy)) as standby:
        writer.refresh(), standby.refresh()
        yield Pair(writer, standby, backup)


def test_an_overwrite_while_the_wal_is_written(pair):
    """The transaction is not copied into the backup, which is therefore saved as it was."""
    pair.replicate(on_read=pair.restore)
    pair.expect_alarm()
    assert pair.standby.move_aside().read_bytes() == pair.backup.read_bytes()


@pytest.mark.parametrize("later", ["INSERT INTO u VALUES (1)", "UPDATE filler SET a = randomblob(4000000)"])
def test_an_overwrite_at_the_start_of_the_checkpoint(pair, monkeypatch, later):
    """The checkpoint hides the modification time and the header, but not the loss of an earlier change."""
    pair.replicate("INSERT INTO t VALUES (2)")
    for _ in range(20):
        pair.replicate()
    pair.around_checkpoints(monkeypatch, before=pair.restore)
    pair.replicate(later)
    pair.expect_alarm()


def test_an_overwrite_at_the_end_of_the_checkpoint(pair, monkeypatch):
    """The file lacks the header that the checkpoint has written."""
    pair.around_checkpoints(monkeypatch, after=pair.restore)
    pair.replicate()
    pair.expect_alarm()


def test_an_overwrite_right_after_the_checkpoint(pair):
    """A checkpoint that has ended explains no further write. The backup lacks no recent change."""
    write(pair.backup, "INSERT INTO u VALUES (1)")
    pair.replicate()
    pair.restore()
    pair.expect_alarm()


def test_an_overwrite_after_a_crash(pair):
    """Rebuilding the WAL index has left it like that of a running checkpoint."""
    pair.standby.close()
    with closing(Application()) as application:
        application.open(pair.standby.path, "INSERT INTO u VALUES (1)")
        application.kill()
    with closing(SqliteFile(pair.standby.path)) as pair.standby:
        pair.standby.refresh()
        pair.restore()
        pair.expect_alarm()


@pytest.mark.parametrize("has_reader", [False, True])
def test_ordinary_transactions_cause_no_verification(pair, monkeypatch, has_reader):
    """That also holds if the file shrinks, and if a reader keeps the checkpoints from completing."""
    verified = []
    wrap(monkeypatch, pair.standby, "verified", lambda verify, *it: verified.append(it[0]) or verify(*it))
    with closing(sqlite3.connect(pair.standby.path)) as reader:
        if has_reader:
            reader.executescript("BEGIN; SELECT * FROM t")
        for script in ("INSERT INTO t VALUES (2)", "INSERT INTO u VALUES (1)", "DELETE FROM filler; VACUUM"):
            pair.replicate(script)
        pair.standby.refresh()
    assert (verified, pair.standby.checksums.total) == ([], pair.writer.checksums.total)

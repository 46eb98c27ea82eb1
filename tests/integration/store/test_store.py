"""Tests of SQLite store behavior that the simulator's disk does not model."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from peernode.limits import NEXT_CHUNK_WAIT_S, WAL_BYTES_MAX
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import DroppedRow, Entry, MetaRow
from peernode.protocol.types import CommitNumber, NodeId
from peernode.store.committer import CommitGroup
from peernode.store.reader import StoreReader
from peernode.store.writer import StoreFilesReplaced, StoreWriter


def test_duplicate_sequence_number_keeps_both_entries(tmp_path: Path) -> None:
    """Two entries with the same origin and sequence number are both stored.

    Even an honest member can send them, if its data directory was rolled back twice.
    """
    node = NodeId(bytes(32))
    entries = [Entry(1, key, 1, node, 7, 3, b"v") for key in (b"a", b"b")]
    with closing(StoreWriter(tmp_path / "store.sqlite")) as writer:
        writer.apply([Stage(CommitNumber(1), tuple(entries))])
    with closing(StoreReader(tmp_path / "store.sqlite")) as reader:
        assert list(reader.by_origin((node, 7), 0)) == entries


def test_sorted_group_commit_equals_its_stages_in_order(tmp_path: Path) -> None:
    """A group commit that takes several statements has the same result as applying its stages in order."""
    other, node = NodeId(b"l" * 32), NodeId(bytes(32))
    many = [Entry(1, b"%d" % -seq, 1, node, 7, seq, b"v") for seq in range(1, 1200)]
    back = Entry(1, many[0].key, 2, other, 7, 2, b"back")
    stages = [many, [DroppedRow(1, it.key) for it in many[:3]], [back]]
    with closing(StoreWriter(tmp_path / "s")) as writer, closing(StoreReader(tmp_path / "s")) as reader:
        writer.apply([Stage(CommitNumber(2), tuple(rows)) for rows in stages])
        assert set(reader.scan(1, b"", None)) == {back, *many[3:]}


def test_group_commit_lingers_only_while_no_client_waits() -> None:
    """A group commit waits for announced stages. Once it has a client's write, it adds only queued ones."""
    first, *others = (Stage(CommitNumber(1), (), it) for it in (True, True, False, True))
    waits_s: list[float] = []
    CommitGroup(first, lambda wait_s: waits_s.append(wait_s) or (others.pop(0) if others else None))
    assert waits_s == [NEXT_CHUNK_WAIT_S, NEXT_CHUNK_WAIT_S, 0, 0]


def test_directory_name_may_contain_uri_characters(tmp_path: Path) -> None:
    """The database path may contain `%`, `#` and `?`, although readers open it as a URI."""
    directory = tmp_path / "100%25 #1?mode=rw"
    directory.mkdir()
    with (
        closing(StoreWriter(directory / "store.sqlite")),
        closing(StoreReader(directory / "store.sqlite")) as reader,
    ):
        assert reader.coverage() == {}


def test_outdated_sqlite_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An outdated system SQLite is rejected at startup, before an unsupported statement can stop the daemon."""
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 22, 0))
    with pytest.raises(sqlite3.NotSupportedError, match=r"and 3\.26 is needed"):
        StoreWriter(tmp_path / "store.sqlite")
    assert not list(tmp_path.iterdir())


def test_nothing_is_acknowledged_in_a_truncated_store(tmp_path: Path) -> None:
    """A commit fails if the database file was truncated, since the WAL could never be checkpointed into it."""
    path, group = tmp_path / "store.sqlite", [Stage(CommitNumber(1), ())]
    with closing(StoreWriter(path)) as writer:
        writer.apply(group)
        os.truncate(path, 0)
        with pytest.raises(StoreFilesReplaced):
            writer.apply(group)


def test_long_read_does_not_block_writes(tmp_path: Path) -> None:
    """Writes proceed while a read snapshot is open. The WAL grows meanwhile, and is truncated afterwards."""
    path, wal = tmp_path / "store.sqlite", tmp_path / "store.sqlite-wal"

    def group(number: int) -> list[Stage]:
        """Return a commit of 1 MiB that differs for each `number`, because SQLite may skip unchanged pages."""
        return [Stage(CommitNumber(number), (MetaRow("large", bytes([number]) * (1 << 20)),))]

    with closing(StoreWriter(path)) as writer, closing(StoreReader(path)) as reader:
        with reader.snapshot():
            assert reader.get_meta("large") is None
            for number in range(20):
                writer.apply(group(number))
                writer.wal.checkpoint_if_due()
            assert reader.get_meta("large") is None
            assert wal.stat().st_size > WAL_BYTES_MAX
        for number in range(20, 26):
            writer.apply(group(number))
            writer.wal.checkpoint_if_due()
        assert wal.stat().st_size <= WAL_BYTES_MAX


def test_closing_makes_no_checkpoint(tmp_path: Path) -> None:
    """Closing the writer does not checkpoint the WAL.

    After a failed fsync, SQLite's checkpoint on close would appear to succeed and would delete the WAL.
    """
    path = tmp_path / "store.sqlite"
    writer = StoreWriter(path)
    writer.apply([Stage(CommitNumber(1), (MetaRow("name", b"value"),))])
    files = [file.read_bytes() for file in (path, tmp_path / "store.sqlite-wal")]
    writer.close()
    assert [file.read_bytes() for file in (path, tmp_path / "store.sqlite-wal")] == files


OUTSIDE_READER = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], uri=True, isolation_level=None)
for line in sys.stdin:
    print(database.execute(line).fetchall(), flush=True)
"""


@pytest.mark.parametrize("mode", ["ro", "rw"])
@pytest.mark.parametrize("begin", ["SELECT 1", "BEGIN"], ids=["idle", "in a transaction"])
def test_reader_in_another_process_survives_a_restart(tmp_path: Path, mode: str, begin: str) -> None:
    """A program that keeps the database open, such as a monitor, sees the commits of the next run."""
    path, count = tmp_path / "store.sqlite", "SELECT count(*) FROM entry"

    def run_and_write(seq: int) -> None:
        with closing(StoreWriter(path)) as writer:
            entry = Entry(1, b"%d" % seq, 1, NodeId(bytes(32)), 7, seq, b"v")
            writer.apply([Stage(CommitNumber(1), (entry,))])

    run_and_write(1)
    command = [sys.executable, "-c", OUTSIDE_READER, f"{path.as_uri()}?mode={mode}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:

        def ask(statement: str) -> str:
            print(statement, file=reader.stdin, flush=True)
            return reader.stdout.readline().strip()

        ask(begin)
        assert ask(count) == "[(1,)]"
        run_and_write(2)
        if begin == "BEGIN":
            assert (ask(count), ask("COMMIT")) == ("[(1,)]", "[]")
        assert ask(count) == "[(2,)]"

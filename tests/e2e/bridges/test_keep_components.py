"""Unit tests of the `sql keep` components that need no cluster."""

import os
import sqlite3
import tracemalloc
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from peernode import child_command
from peernode.bridges.sql_keep.copies.history.reader import open_history
from peernode.bridges.sql_keep.failover.roles import SqliteFailover
from peernode.bridges.sql_keep.shared.database import SqliteFile
from peernode.bridges.sql_keep.shared.page_collections import PageMap, PageSet
from peernode.bridges.sql_keep.shared.tamper_detection import FileTampered
from peernode.bridges.sql_keep.shared.wal import checksum, running_checksums
from peernode.client import Conflict

from ...sim.mutation import noop, wrap
from .keep import rows, write

pytestmark = pytest.mark.fast


def test_a_process_name_that_is_not_utf_8_does_not_hide_the_command(tmp_path, monkeypatch):
    """The process tree is found even if a process name is not valid UTF-8.

    Linux truncates names to 15 bytes, possibly in the middle of a character.
    """
    for pid, name, parent in ((7, b"serve", 1), (8, "резервная".encode()[:15], 7), (9, b"\xff", 1)):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/stat").write_bytes(b"%d (%b) S %d 0 0" % (pid, name, parent))
        (tmp_path / f"{pid}/environ").touch()
    monkeypatch.setattr(child_command, "PROC_DIR", tmp_path)
    assert child_command.running_pids("mark", 7) == {7, 8}


@pytest.mark.long
def test_sqlite_finds_frames_in_every_block_of_the_wal_index(tmp_path):
    """SQLite reads the frames that the bridge appends, even when the WAL index spans several blocks.

    An open read transaction prevents checkpoints, which makes the index grow. That transaction keeps its snapshot.
    """
    source, standby = tmp_path / "source.db", tmp_path / "standby.db"
    for path in (source, standby):
        write(
            path,
            "PRAGMA page_size=512; CREATE TABLE t (a); INSERT INTO t VALUES (0); PRAGMA journal_mode=WAL",
        )
    with (
        closing(SqliteFile(source)) as one,
        closing(SqliteFile(standby)) as two,
        closing(sqlite3.connect(standby, timeout=0)) as reader,
    ):
        two.refresh()
        reader.execute("BEGIN")
        assert reader.execute("SELECT a FROM t").fetchall() == [(0,)]
        for size in (1_500_000, 1_000, 1_400_000, 1_600_000):
            write(source, f"UPDATE t SET a = randomblob({size})")
            with one.snapshot() as read:
                two.apply_pages(
                    PageMap((it, one.checksums.get(it)) for it in one.changed if it <= len(one.checksums)),
                    read,
                    len(one.checksums),
                    is_new_schema=False,
                )
            one.changed.clear()
            assert rows(standby, "SELECT a FROM t") == rows(source, "SELECT a FROM t")
        assert standby.with_name("standby.db-shm").stat().st_size > 2 * 32768
        reader.execute("PRAGMA shrink_memory")
        assert reader.execute("SELECT a FROM t").fetchall() == [(0,)]
        assert rows(standby, "PRAGMA integrity_check") == [("ok",)]


def test_parallel_wal_checksums_equal_the_sequential_ones():
    """Summing frames side by side gives SQLite's checksum, also where every addition overflows."""
    rng = Random(0)
    contents = [*(rng.randbytes(520) for _ in range(20)), *[b"\xff" * 520] * 3, bytes(520)]
    sums = start = (0xFFFFFFFF, 12345)
    assert running_checksums(contents, start, "<") == [sums := checksum(it, sums, "<") for it in contents]


def test_page_collections_behave_like_a_set_and_a_dict():
    """Both collections agree with the built-in ones across block boundaries, and iterate in order."""
    rng = Random(0)
    items = [(rng.randrange(1, 900), rng.choice((0, 2**64 - 1, 7))) for _ in range(900)]
    mapping, expected = PageMap(items), dict(items)
    assert (list(mapping.items()), len(mapping)) == (sorted(expected.items()), len(expected))
    assert [*map(mapping.get, range(2000))] == [*map(expected.get, range(2000))]
    numbers = PageSet(mapping)
    numbers.difference_update(range(0, 2000, 3))
    for last in (2000, 512, 511, 300, 0):
        numbers.truncate(last)
        assert list(numbers) == sorted(it for it in expected if it % 3 and it <= last)
    assert not numbers


@pytest.mark.long
def test_a_large_transaction_needs_no_python_object_per_page(tmp_path):
    """Finding the pages of a transaction takes less memory per page than one entry in a dict."""
    path = tmp_path / "app.db"
    write(path, "PRAGMA page_size=512; CREATE TABLE t (a); PRAGMA journal_mode=WAL")
    with closing(SqliteFile(path)) as file:
        file.refresh()
        write(path, "PRAGMA wal_autocheckpoint=0; INSERT INTO t VALUES (zeroblob(4000000))")
        tracemalloc.start()
        try:
            file.refresh()
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < 64 * len(file.changed)


def test_a_standby_asks_for_a_held_lock_only_after_it_has_changed():
    """Each attempt costs a round trip to the voters, so none is made while the same lease is still running."""
    node = Mock()
    node.acquire.side_effect = Conflict("held", retryable=True, details={"retry_ms": 3_600_000})
    failover = SqliteFailover(Mock(node=node), Mock(), Mock(), [], 2.0, 1.0, Mock())
    for version in "aaabbb":
        node.get.return_value.version = version
        assert failover._acquire() is None
    assert node.acquire.call_count == 2


def test_a_file_that_is_overwritten_just_before_a_checkpoint_counts_as_tampered_with(tmp_path):
    """SQLite then reports corruption, which must not end `sql keep`."""
    path = tmp_path / "a.db"
    write(path, "CREATE TABLE t (a); INSERT INTO t VALUES (zeroblob(3000000))")
    with closing(SqliteFile(path)) as file:
        file.use_wal()
        file.refresh()
        file._connection.set_trace_callback(
            lambda sql: "wal_checkpoint" in sql and os.ftruncate(file._file, 0)
        )
        with pytest.raises(FileTampered):
            file.set_read_only()


def test_a_command_is_stopped_before_its_children(monkeypatch):
    """Otherwise a shell would go on to its next line. The pids here have wrapped around."""
    tree, signalled = child_command.ProcessTree(), []
    tree.pid = 32_000
    monkeypatch.setattr(child_command, "running_pids", lambda *_: {320, 32_000, 32_007, 400} - {*signalled})
    monkeypatch.setattr(child_command.os, "kill", lambda pid, _: signalled.append(pid))
    tree.terminate(60)
    assert signalled == [32_000, 32_007, 320, 400]


@pytest.mark.parametrize("step", ["_connect", "_scan_changes"])
@pytest.mark.parametrize("is_back", [False, True])
def test_the_history_opens_while_its_copy_is_replaced(tmp_path, monkeypatch, step, is_back):
    """A copy is deleted and written again if the page size changes. `sql history` may just be opening it."""
    path, successor = tmp_path / "a.db", tmp_path / "b.db"
    write(path, "CREATE TABLE t (a); PRAGMA journal_mode=WAL")
    write(successor, "CREATE TABLE t (a); CREATE TABLE u (a); PRAGMA journal_mode=WAL")

    def replace(run, file):
        monkeypatch.undo()
        for it in list(tmp_path.glob("a.db*")):
            it.unlink()
        if is_back:
            successor.rename(path)
        return run(file)

    wrap(monkeypatch, SqliteFile, step, replace)
    with open_history(path, noop) as reader:
        assert len(reader._checksums) == (3 if is_back else 0)

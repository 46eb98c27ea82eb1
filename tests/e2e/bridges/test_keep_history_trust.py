"""The history of a copy after a theft, on a disk that fills up, and across a new page size, with real daemons."""

import sqlite3
from contextlib import ExitStack, closing, suppress

import pytest

from peernode.bridges.history_space import GAP_MS_MIN
from peernode.system.disk_usage import chunk_reserve_bytes, disk_usage

from ...waiting import wait_until
from ..harness.full_disk import small_disk
from .keep import rows, write
from .running import TIMEOUT_S, BridgeProcess, wait_for_value
from .sql_commands import sql

TILL = "CREATE TABLE t (n, pad); INSERT INTO t VALUES (0, randomblob({}))"


def rewrite(till, copy, number):
    write(till, f"UPDATE t SET n = {number}, pad = randomblob(length(pad))")
    wait_for_value(lambda: rows(copy, "SELECT n FROM t"), [(number,)])


def page_size_of(path):
    with suppress(FileNotFoundError):
        return int.from_bytes(path.read_bytes()[16:18])
    return None


def start_pair(bridges, size, *changes):
    till, copy = bridges.directory / "n1/till.db", bridges.directory / "n2/copy.db"
    write(till, TILL.format(size))
    sender = bridges.start("n1", "sql", "keep", till, "--send-only")
    receiver = bridges.start("n2", "sql", "keep", copy, "--receive-only", changes=changes)
    receiver.wait_for_output("receiving a read-only copy")
    return till, copy, sender, receiver


def test_a_thief_can_neither_backdate_nor_displace_the_history(bridges, monkeypatch):
    """A backdated state gives exit code 8, and the state before the theft outlasts versions that fill the log."""
    till, copy, sender, _ = start_pair(bridges, 500_000, "small_history")

    def recover(*words):
        (new := copy.with_name("new.db")).unlink(missing_ok=True)
        code, result = sql("recover", copy, "--before", *words, "--to", new)
        return code, rows(new, "SELECT n FROM t"), result

    wait_for_value(lambda: recover("now")[:2], (0, [(0,)]))
    honest = recover("now")[2]
    theft_ms = honest["arrived_ms"] + 2
    assert sender.stop() == 0
    with bridges.cluster.connect("n2", timeout_s=TIMEOUT_S) as node:
        wait_until(
            lambda: node.info()["time_ms"] > theft_ms + GAP_MS_MIN, TIMEOUT_S, "more than a transit time"
        )
    monkeypatch.setenv("FORGED_MS", str(theft_ms - 1))
    bridges.start("n1", "sql", "keep", till, "--send-only", changes=("forges_the_time",))
    write(till, "UPDATE t SET n = 1")
    wait_for_value(lambda: recover(theft_ms)[:2], (8, [(1,)]))
    result = recover(theft_ms)[2]
    assert result["last_arrived_at_ms"] == honest["at_ms"] and honest["time"][:-1] in result["warnings"][0]
    assert recover(theft_ms, "--arrived")[:2] == (0, [(0,)])

    for number in range(2, 6):
        rewrite(till, copy, number)
    code, found, result = recover(theft_ms, "--arrived")
    assert (code, found) == (8, [(0,)]) and "dropped for lack of space" in result["warnings"][0]


def test_the_last_state_of_a_copy_is_not_taken_for_the_requested_one(bridges):
    """A copy that has stopped receiving cannot know what the database held later, and `sql recover` says so."""
    till, copy, _, receiver = start_pair(bridges, 10)
    rewrite(till, copy, 1)
    assert receiver.stop() == 0
    write(till, "UPDATE t SET n = 2")
    _, result = sql("recover", copy, "--before", "now", "--to", new := copy.with_name("new.db"))
    assert rows(new, "SELECT n FROM t") == [(1,)] and "latest state" in " ".join(result["warnings"])
    _, result = sql("recover", copy, "--before", "now", "--arrived", "--to", copy.with_name("arrived.db"))
    assert result["warnings"] == []


@pytest.mark.long
def test_a_reader_of_the_copy_fails_after_a_new_page_size(bridges):
    """A transaction keeps its snapshot, the next query fails, and the log says why."""
    till, copy, _, receiver = start_pair(bridges, 10_000)
    with closing(sqlite3.connect(copy, isolation_level=None)) as reader:
        reader.executescript("BEGIN; SELECT 1 FROM t")
        write(till, "PRAGMA page_size=1024; VACUUM; UPDATE t SET n = 1")
        wait_for_value(lambda: page_size_of(copy), 1024)
        assert reader.execute("SELECT n, length(pad) FROM t").fetchall() == [(0, 10_000)]
        reader.execute("COMMIT")
        with pytest.raises(sqlite3.DatabaseError, match="not a database"):
            reader.execute("SELECT n FROM t").fetchall()
    wait_for_value(lambda: rows(copy, "SELECT n FROM t"), [(1,)])
    assert "the page size has changed from 4096 to 1024" in receiver.output
    rewrite(till, copy, 2)


@pytest.mark.long
def test_the_history_yields_before_the_daemon_refuses_chunks(daemons, tmp_path, monkeypatch):
    """The copy goes on where the daemon's reserve begins, and `health` reports when the oldest state is lost."""
    monkeypatch.setenv("PEERNODE_HOME", str(daemons.home))
    disk, till, copy = daemons.home / "dev/hq", tmp_path / "till.db", tmp_path / "copy.db"

    def fill_to_the_reserve():
        """Leave so little that the collection of old images does not make room for chunks."""
        free = chunk_reserve_bytes(disk_usage(disk)) - (5 << 20)
        with (disk / "ballast").open("ab") as file:
            file.write(bytes(max(0, disk_usage(disk).free - free)))

    def has_reported():
        fill_to_the_reserve()
        return "cannot go back a day" in daemons.command("--node", "hq", "health").stdout

    with small_disk(disk, 96), ExitStack() as stack:
        _, hq = daemons.start(("shop", "hq"))
        stack.callback(hq.kill)
        (disk / "sql").mkdir()
        (daemons.home / ".sql").symlink_to(disk / "sql")
        write(till, TILL.format(2_000_000))
        for node, path, role in (("shop", till, "--send-only"), ("hq", copy, "--receive-only")):
            words = ["sql", "keep", str(path), "-k", "till", role]
            stack.callback(BridgeProcess(tmp_path / f"{node}.log", node, words, ("prunes_often",)).kill)
        for number in range(8):
            rewrite(till, copy, number)
        fill_to_the_reserve()
        rewrite(till, copy, 8)
        wait_until(has_reported, TIMEOUT_S, "a report of the loss")

"""The journal stays bounded, is emptied in time, and keeps its commits while SQLite is blocked or has no space."""

import sqlite3
from contextlib import closing
from queue import SimpleQueue
from threading import Event

import pytest
from msgspec.structs import replace

from peernode.limits import (
    JOURNAL_AGE_MAX_S,
    JOURNAL_DELETE_DELAY_S,
    JOURNAL_FILL_MAX,
    JOURNAL_RETRY_S,
    JOURNAL_ROW_BYTES,
)
from peernode.memory_budget import FULL_BUDGET
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry, PurgeReplica, ReplicaRow, ShardRows
from peernode.store.committer import CommitDurable, JournalApplied, ThreadCommitter
from peernode.store.journal import pipeline
from peernode.store.journal.files import journal_paths
from peernode.store.reader import StoreReader
from peernode.store.wal import StorageFull
from peernode.store.writer import StoreWriter

from ...waiting import DEADLINE_S
from .journaled_store import JournaledStore

CAPACITY = 200_000
LARGE = b"v" * 20_000


@pytest.fixture
def store(tmp_path):
    memory = replace(FULL_BUDGET, journal_segment_bytes=CAPACITY)
    with closing(JournaledStore(tmp_path / "store.sqlite", memory)) as store:
        yield store


def entry(number, value=LARGE):
    return Entry(1, b"%05d" % number, number, b"n" * 32, 1, number + 1, value)


def numbers_in(reader):
    return [int(it.key) for it in reader.scan(1, b"", None)]


def numbers_in_database(path):
    with closing(StoreReader(path)) as reader:
        return numbers_in(reader)


@pytest.mark.parametrize(("rows", "value"), [(1, LARGE), (80, b"")], ids=["bytes", "rows"])
def test_the_journal_is_bounded_however_slow_sqlite_is(store, rows, value):
    """If SQLite works only when a commit waits for it, no segment exceeds its limit by more than one commit."""
    limit, segments = JOURNAL_FILL_MAX * CAPACITY, []
    for first in range(0, 45 * rows, rows):
        segments.append(store.commit(*(entry(first + it, value) for it in range(rows))))
        assert all(file.stat().st_size < limit + len(LARGE) + 100 for file in journal_paths(store.path))
        assert (segments.count(segments[-1]) - 1) * rows * JOURNAL_ROW_BYTES < limit
    assert segments[-1] > 3 and pipeline.NO_SEGMENT not in segments
    assert numbers_in(store.reader) == list(range(45 * rows))


def test_commits_slow_down_before_they_stop(store):
    """Commits to a full segment wait longer and longer for SQLite, and finally until it has finished."""
    timeouts, wait = [], store.worker.wait
    store.worker.wait = lambda timeout_s: timeouts.append(timeout_s) or wait(timeout_s)
    for number in range(30):
        store.now_s += 0.01
        store.commit(entry(number))
        assert number >= 2 * CAPACITY // len(LARGE) or set(timeouts) <= {0}
    delays = [it for it in timeouts[: timeouts.index(None)] if it]
    assert len(delays) > 2 and delays == sorted(set(delays))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_segment_without_space_is_kept(store, restarts):
    """Both segments stay readable and new commits fail, until a retry or a restart finds space."""
    store.writer._connection.execute("PRAGMA max_page_count=1").fetchall()
    store.commit(entry(0))
    store.now_s += JOURNAL_AGE_MAX_S
    assert [store.commit(entry(1)), store.commit(entry(2))] == [1, 2]
    for wait_s in (0, JOURNAL_RETRY_S):
        store.advance(wait_s)
        with pytest.raises(StorageFull):
            store.commit(entry(3, b""))
    assert store.stalls and (numbers_in(store.reader), numbers_in_database(store.path)) == ([0, 1, 2], [])
    if restarts:
        store.pipeline.finish()
        store.close()
        store.open()
    else:
        store.writer._connection.execute("PRAGMA max_page_count=100000").fetchall()
        store.advance(JOURNAL_RETRY_S)
    assert store.commit(entry(4)) != pipeline.NO_SEGMENT
    store.advance(JOURNAL_AGE_MAX_S)
    assert (numbers_in_database(store.path), store.journal(), store.writer.commits_lost) == (
        [0, 1, 2, 4],
        b"",
        0,
    )


def test_later_commits_do_not_keep_a_value_in_the_journal(store):
    """The delay counts from the first delete in a segment, so an expired value leaves a busy journal too."""
    store.commit(entry(0, b"short-lived"))
    for _ in range(4):
        assert b"short-lived" in store.journal()
        store.commit(entry(0, None))
        store.advance(JOURNAL_DELETE_DELAY_S / 4)
    assert store.journal() == b""


def test_rare_commits_share_a_transaction(store):
    """The age of a segment without deletes counts from its first commit."""
    for number in range(4):
        store.commit(entry(number))
        assert numbers_in_database(store.path) == []
        store.advance(JOURNAL_AGE_MAX_S / 4)
    assert (numbers_in_database(store.path), store.journal()) == ([*range(4)], b"")


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_purged_shard_leaves_the_journal_early(store, is_killed):
    """A purge does not wait for the segment to age. Afterwards the shard's values are in no file."""
    store.commit(ReplicaRow(1, 1, 0), ShardRows(1, (entry(0, b"confidential"),)))
    store.commit(ReplicaRow(1, 1, 0, is_dropped=True), PurgeReplica(1, 10))
    assert b"confidential" in store.journal()
    if is_killed:
        store.close()
        store.open()
    store.advance(JOURNAL_DELETE_DELAY_S / 10)
    assert not [file for file in store.path.parent.iterdir() if b"confidential" in file.read_bytes()]


def test_commits_continue_while_sqlite_is_blocked(tmp_path):
    """With real threads, commits become durable while SQLite waits for a lock. A clean stop empties the journal."""
    writer, outcomes, has_begun = StoreWriter(path := tmp_path / "store.sqlite"), SimpleQueue(), Event()
    writer.apply([])
    writer._connection.execute("PRAGMA busy_timeout=600000").fetchall()
    writer._connection.set_trace_callback(lambda statement: has_begun.set())
    with (
        closing(ThreadCommitter(writer, outcomes.put)) as committer,
        closing(sqlite3.connect(path)) as blocker,
    ):
        blocker.execute("BEGIN IMMEDIATE")
        for number in range(10):
            committer.submit(Stage(number + 1, (entry(number),)))
            assert isinstance(outcomes.get(timeout=DEADLINE_S), CommitDurable)
            committer.hurry_journal()
            assert has_begun.wait(DEADLINE_S)
        assert numbers_in_database(path) == []
    assert [outcomes.get_nowait() for _ in range(2)] == [JournalApplied(1), JournalApplied(2)]
    assert [file.stat().st_size for file in journal_paths(path)] == [0, 0]
    assert numbers_in_database(path) == list(range(10))

"""The format of the journal, and what a start makes of torn, corrupt, missing and misplaced journal files."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import (
    DroppedRow,
    Entry,
    HeadRow,
    MetaRow,
    PurgeReplica,
    RecordRow,
    ReplicaRow,
    ShardRows,
)
from peernode.store.changes import Changes
from peernode.store.journal.files import journal_paths
from peernode.store.journal.records import decode_into, encode_record, find_records
from peernode.store.journal.recovery import COMMITS_META_KEY, JOURNAL_ID_META_KEY, Recovery
from peernode.store.rebuild import rebuild

from .journaled_store import JournaledStore

NODE = b"n" * 32
ROWS = (
    Entry(1, b"k", 2, NODE, 3, 4, b"v", 5, 6, b"s"),
    DroppedRow(1, b"d"),
    HeadRow(NODE, 3, 4, ((6, 7),), 1),
    MetaRow("m", b"x"),
    RecordRow("r", b"a", b"y"),
    RecordRow("r", b"b", None),
    ReplicaRow(7, 8, 9),
    ShardRows(7, (Entry(8, b"t", 2, NODE, 3, 4, None),)),
    PurgeReplica(5, 100),
)
GOLDEN = bytes.fromhex(
    "6964656e746974790000000000000102000000bd"  # the header
    "92929700919a01c4016b02c4206e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e0304c4"
    "01760506c40173919201c401649195c4206e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e"
    "6e0304919206070181a16dc4017881a17282c40161c40179c40162c09194070809c29707919a08c4017402c4206e6e6e"
    "6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e0304c00000c400909080809091920564"
    "32ac546f0a"  # the trailer
)
COMMITS = 4


@pytest.fixture
def store(tmp_path):
    """Yield a store with one commit in the sealed journal file, and three in the active one."""
    with closing(with_commits(tmp_path / "store.sqlite")) as store:
        yield store


def with_commits(path):
    store = JournaledStore(path)
    for number in range(1, COMMITS + 1):
        store.commit(MetaRow("count", bytes([number])))
        store.pipeline.hurry()
        store.pipeline.maintain()
    return store


def restart(store):
    """Reopen the store, and return (its number of test commits, the number of lost ones, whether there is a gap)."""
    store.close()
    store.open()
    return (
        int.from_bytes(store.reader.get_meta("count") or b""),
        store.writer.commits_lost,
        store.writer.recovery.has_gap,
    )


def recover(store, file, content):
    """Return the `Recovery` of the store if `file` has this content, and check the changes that it replays."""
    with file.open("r+b") as opened:
        opened.write(content)
        opened.truncate()
    recovery = Recovery(store.reader.connection, store.path)
    count = recovery.replayed_count
    assert recovery.changes.stores[0].metadata == ({"count": bytes([count])} if count else {})
    return recovery


def record_ends(content):
    return [record.end for record in find_records(content, None)]


def test_the_format_is_stable():
    """A record with every kind of row has fixed bytes, because a later version may have to replay it."""
    assert encode_record(b"identity", 258, Changes([Stage(1, ROWS)])) == GOLDEN
    (record,) = find_records(GOLDEN, None)
    decode_into(decoded := Changes(), record)
    assert encode_record(record.journal_id, record.number, decoded) == GOLDEN


@pytest.mark.parametrize("padding", [b"", bytes(200)], ids=["short", "preallocated"])
def test_every_truncation_is_a_torn_tail(store, padding):
    """A file that ends at any byte yields exactly its complete records, and is not taken for corrupt."""
    active, _ = journal_paths(store.path)
    ends = record_ends(content := active.read_bytes())
    assert len(ends) == COMMITS - 1
    for size in range(ends[-1] + 1):
        recovery, complete = (
            recover(store, active, content[:size] + padding),
            [it for it in ends if it <= size],
        )
        assert (recovery.replayed_count, recovery.has_gap) == (1 + len(complete), False), size
        assert recovery.has_invalid_tail == any(content[max(complete, default=0) : size]), size


@pytest.mark.parametrize(("index", "earlier"), [(1, 0), (0, 1)], ids=["sealed", "active"])
def test_every_bit_flip_is_detected(store, index, earlier):
    """The replay ends before the corrupt record. That is a gap if a record follows in either file."""
    file = journal_paths(store.path)[index]
    ends = record_ends(content := file.read_bytes())
    for bit in range(8 * ends[-1]):
        flipped = bytearray(content)
        flipped[bit // 8] ^= 1 << bit % 8
        recovery, intact = recover(store, file, flipped), earlier + sum(end <= bit // 8 for end in ends)
        assert (recovery.replayed_count, recovery.has_gap) == (intact, intact < COMMITS - 1), bit
        assert recovery.has_gap or recovery.has_invalid_tail, bit


@pytest.mark.parametrize(
    ("record", "is_counted", "expected"),
    [(1, True, (2, 2, True)), (1, False, (2, 2, True)), (2, True, (3, 1, False)), (2, False, (3, 0, False))],
    ids=["middle", "middle after a power cut", "last", "torn"],
)
def test_only_a_torn_tail_is_no_loss(store, record, is_counted, expected):
    """A later record or the commit counter proves a loss. It is reported once, and a file with a gap is saved."""
    active, _ = journal_paths(store.path)
    content = bytearray(active.read_bytes())
    content[record_ends(bytes(content))[record] - 10] ^= 1
    active.write_bytes(content)
    if not is_counted:
        next(store.path.parent.glob("commits.*")).rename(store.path.with_name("commits.1"))
    assert restart(store) == expected
    assert not store.writer.recovery.has_gap or Path(f"{active}.damaged").read_bytes() == content
    store.commit(MetaRow("count", b"\x09"))
    assert restart(store) == (9, 0, False)


@pytest.mark.parametrize(
    ("deleted", "expected"), [([0], (1, 3, False)), ([1], (0, 4, True)), ([0, 1], (0, 4, False))]
)
def test_deleted_journal_is_a_reported_loss(store, deleted, expected):
    """The commits of a missing file, and all later ones, are counted as lost."""
    for index in deleted:
        journal_paths(store.path)[index].unlink()
    assert restart(store) == expected


def test_foreign_journal_is_not_replayed(store, tmp_path_factory):
    """The records of another store are rejected, although their commit numbers fit."""
    with closing(with_commits(tmp_path_factory.mktemp("other") / "store.sqlite")) as other:
        for theirs, ours in zip(journal_paths(other.path), journal_paths(store.path), strict=True):
            ours.write_bytes(theirs.read_bytes())
    assert restart(store) == (0, COMMITS, True)


def test_database_that_never_had_a_journal_replays_none(store):
    """A database without a journal id, such as one from a released version, accepts no records."""
    with closing(sqlite3.connect(store.path)) as database, database:
        database.execute("DELETE FROM mark WHERE name = ?", (JOURNAL_ID_META_KEY,))
    assert restart(store) == (0, COMMITS, True)


@pytest.mark.parametrize("name", [JOURNAL_ID_META_KEY, COMMITS_META_KEY])
def test_rebuild_replays_the_journal_despite_corrupt_metadata(store, name):
    """The journaled commits are not lost with a row that ties them to the database."""
    with closing(sqlite3.connect(store.path)) as database, database:
        database.execute("UPDATE mark SET value = x'00' WHERE name = ?", (name,))
    assert not rebuild(store.path)
    assert restart(store) == (COMMITS, 0, False)


def test_stale_journal_is_ignored(store):
    """Records that the database already contains neither undo later commits nor count as a loss."""
    stale = {file: file.read_bytes() for file in journal_paths(store.path)}
    store.commit(MetaRow("count", b"\x09"))
    store.pipeline.finish()
    for _ in ("of the same run", "of an earlier run"):
        for file, content in stale.items():
            file.write_bytes(content)
        assert restart(store) == (9, 0, False)
        assert store.journal() == b""

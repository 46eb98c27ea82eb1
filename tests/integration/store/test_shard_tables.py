"""Shard replicas in SQLite: reads, query plans, the stored format, purges, the integrity check and rebuilds."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from random import Random
from zlib import crc32

import msgspec
import pytest
from msgspec.structs import replace

from peernode.memory_budget import FULL_BUDGET
from peernode.protocol.antientropy.pull_session import RESUME_META_KEY
from peernode.protocol.collections.layout import GROUP_BYTES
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
    StoreRow,
)
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.recovery.write_gate import next_identity
from peernode.protocol.replica.store import CorruptRow, Store
from peernode.protocol.types import CommitNumber, NodeId
from peernode.runtime.write_trace import WriteTrace
from peernode.store import eraser
from peernode.store.changes import Changes
from peernode.store.check import check
from peernode.store.committer import CommitOutcome, ThreadCommitter
from peernode.store.reader import StoreReader
from peernode.store.rebuild import REPLICAS_DAMAGED, REPLICAS_LOST, rebuild
from peernode.store.writer import StorageFull, StoreWriter
from tests.sim.cluster.fakes import Disk

from ...waiting import wait_until

NODE, KEYSPACE, GROUP = NodeId(b"n" * 32), 77, bytes(GROUP_BYTES)
NUMBERS = (1, 2, 3)
DROP = ReplicaRow(2, KEYSPACE, 2, is_dropped=True)


class Database:
    """The writer and the reader of one file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.open()

    def open(self, memory=FULL_BUDGET) -> None:
        self.writer, self.reader = StoreWriter(self.path), StoreReader(self.path, memory)
        self.execute = self.writer._connection.execute
        self.execute("PRAGMA secure_delete=OFF")  # the default depends on how SQLite was built

    def close(self) -> None:
        self.writer.close()
        self.reader.close()

    def commit(self, *rows: StoreRow) -> None:
        self.writer.apply([stage(*rows)])
        self.reader.on_durable(Changes([stage(*rows)]))

    def repair(self) -> list[str]:
        losses: list[str] = []
        self.close()
        rebuild(self.path, losses.append)
        self.open()
        assert check(self.path) == 0
        return losses

    def traces(self, number: int) -> int:
        files = (self.path, Path(f"{self.path}-wal"), *self.path.parent.glob("*.journal-?"))
        return sum(file.read_bytes().count(b"secret%d" % number) for file in files)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    with closing(Database(tmp_path / "store.sqlite")) as database:
        database.commit(*(ReplicaRow(number, KEYSPACE, number) for number in NUMBERS))
        yield database


def stage(*rows: StoreRow) -> Stage:
    return Stage(CommitNumber(1), rows)


def entry(key: bytes, value: bytes = b"v", seq: int = 1) -> Entry:
    return Entry(KEYSPACE, key, seq << 16, NODE, 1, seq, value)


SAMPLE = (entry(b"k"), HeadRow(NODE, 1, 1), MetaRow("name", b"m"), RecordRow("kind", b"r", b"x"))


def random_rows(random: Random, seq: int) -> tuple[StoreRow, ...]:
    keys = [b"k%d" % random.randrange(12) for _ in range(3)]
    value, expires_ms = random.choice([None, random.randbytes(4)]), random.choice([0, 1000 + seq])
    return (
        Entry(KEYSPACE, keys[0], seq << 16, NODE, 1, seq, value, expires_ms),
        Entry(MEMBERS_KEYSPACE, GROUP + keys[0], seq, NODE, 1, seq + 1, seq.to_bytes(8, "big")),
        DroppedRow(KEYSPACE, keys[1]),
        HeadRow(NODE, 1, seq + 1),
        MetaRow("name", keys[2]),
        RecordRow("kind", keys[2], value),
    )


def read_all(store: Store) -> list[object]:
    return [
        [store.get(KEYSPACE, b"k%d" % number) for number in range(12)],
        list(store.scan(KEYSPACE, b"k", b"k1")),
        list(store.scan_present(KEYSPACE, b"", None, 0, [])),
        list(store.member_rows([GROUP], b"", b"\xff", 0, descending=True)),
        list(store.entries_after((KEYSPACE, b"k3"))),
        list(store.full_keys_after((0, b""))),
        list(store.by_origin((NODE, 1), 3)),
        store.seqs((NODE, 1), 3, 5),
        store.max_seq((NODE, 1)),
        list(store.expiring(0, 2000)),
        list(store.purgeable_values(0, 2000)),
        list(store.expired_entries(0, 2000)),
        store.next_expiry(0),
        store.next_tombstone_keyspace(0),
        list(store.tombstones(KEYSPACE, 0, 2000)),
        store.nth_newest_tombstone_ms(KEYSPACE, 2000, 1),
        store.count_tombstones(KEYSPACE, 0, 2000),
        store.coverage(),
        store.get_meta("name"),
        store.records("kind"),
    ]


def test_replicas_read_like_the_simulated_disk(database: Database) -> None:
    """Stores with the same keys stay separate, through the caches, a restart and a purge."""
    disk, random = Disk(), Random(1)
    disk.apply(tuple(database.reader.replicas()))

    def commit_and_compare(*rows: StoreRow) -> None:
        disk.apply(rows)
        database.commit(*rows)
        assert (database.reader.replicas(), read_all(database.reader)) == (disk.replicas(), read_all(disk))
        for number in NUMBERS:
            with database.reader.snapshot(), database.reader.shard(number).snapshot():
                assert read_all(database.reader.shard(number)) == read_all(disk.shard(number))

    for seq in range(1, 60, 2):
        commit_and_compare(
            *random_rows(random, seq), *(ShardRows(it, random_rows(random, seq)) for it in NUMBERS)
        )
        if seq == 31:
            database.close()
            database.open()
    commit_and_compare(DROP)
    while DROP in disk.replicas():
        commit_and_compare(PurgeReplica(2, 4))
        assert check(database.path) == 0


def test_replicas_have_the_query_plans_of_the_root_store(database: Database) -> None:
    """Each query of entries uses the corresponding index, with the same bounds after the replica number."""
    database.commit(*SAMPLE, ShardRows(1, SAMPLE))
    plans = []
    for store in (database.reader, database.reader.shard(1)):
        queries: list[str] = []
        database.reader._connection.set_trace_callback(queries.append)
        read_all(store)
        store.count(KEYSPACE, 0, [b"k"])
        store.key_of_row(store.row_id(KEYSPACE, b"k"))
        plans.append(
            [
                row[3]
                for it in queries
                if "entry" in it
                for row in database.execute(f"EXPLAIN QUERY PLAN {it}")
            ]
        )
    assert len(plans[0]) > 20
    assert [re.sub(r"shard_|replica=\? AND ", "", it) for it in plans[1]] == plans[0]


@pytest.mark.parametrize("count", [2, 40, 2100])
def test_deleting_rows_does_not_scan_the_replica(database: Database, count: int) -> None:
    """Any number of rows can be deleted in one commit, and each is found by its key."""
    keys, steps = [b"%d" % it for it in range(3000)], list[int]()
    database.commit(ShardRows(1, (*map(entry, keys), *(RecordRow("kind", it, b"") for it in keys))))
    database.writer._connection.set_progress_handler(lambda: steps.append(1), 100)
    rows = (row for it in keys[:count] for row in (DroppedRow(KEYSPACE, it), RecordRow("kind", it, None)))
    database.commit(ShardRows(1, tuple(rows)))
    shard = database.reader.shard(1)
    assert shard.count(KEYSPACE, 0, [])[0] == len(shard.records("kind")) == len(keys) - count
    assert len(steps) < 10 + 3 * count


def test_statements_and_memory_do_not_grow_with_replicas(database: Database) -> None:
    """A commit to 1,024 replicas takes a few statements, and their entries share one bounded cache."""
    database.close()
    database.open(replace(FULL_BUDGET, entry_cache_bytes=100_000))
    statements: list[str] = []
    database.writer._connection.set_trace_callback(statements.append)
    database.commit(*(ShardRows(it, (*SAMPLE, entry(b"k", b"%01000d" % it))) for it in range(1, 1025)))
    assert len(statements) < 50
    assert all(
        database.reader.shard(it).get(KEYSPACE, b"k") == entry(b"k", b"%01000d" % it) for it in range(1, 1025)
    )
    database.execute("DELETE FROM shard_entry")
    assert 0 < sum(database.reader.shard(it).get(KEYSPACE, b"k") is not None for it in range(1, 1025)) < 100


def test_shard_rows_are_counted_and_traced(database: Database) -> None:
    """Nested rows count towards the limits of a group commit, and appear in the write trace."""
    staged = stage(
        ShardRows(1, (entry(b"key", bytes(9)), DroppedRow(KEYSPACE, b"key"))), PurgeReplica(2, 500)
    )
    changes, trace = Changes([staged]), WriteTrace(NODE, lambda: 0, lambda: False)
    trace.on_durable([staged])
    assert (changes.size, changes.row_count) == (9, 504)
    assert [it.action for it in trace.search(b"key")] == ["stored", "dropped"]


def test_a_replica_is_writable_after_a_full_disk(database: Database) -> None:
    """An origin whose first commit was rolled back is stored by the next commit."""
    database.execute("PRAGMA max_page_count=50")
    with pytest.raises(StorageFull):
        database.commit(ShardRows(1, (entry(b"large", bytes(500_000)),)))
    database.commit(ShardRows(1, (entry(b"k"),)))
    assert list(database.reader.shard(1).scan(KEYSPACE, b"", None)) == [entry(b"k")]


def test_the_stored_format(database: Database) -> None:
    """Plain SQLite finds the expected columns and checksums. Changing them requires a migration."""

    def crc(*columns: object) -> int:
        return crc32(msgspec.msgpack.encode(columns))

    database.commit(ShardRows(2, SAMPLE), DROP)
    checksum = crc32(b"v", crc(77, b"k", NODE, 1, 1, 65536, 0, False))
    expected = {
        "pragma_user_version": (7,),
        "replica WHERE dropped": (2, 77, 2, 1, crc(2, 77, 2, 1)),
        "shard_entry": (2, 77, b"k", 1, 1, 65536, 0, checksum ^ 2, 0, b"", b"v"),
        "shard_origin": (2, 1, NODE, 1, 1, b"", crc(NODE, 1, 1, b"", 0) ^ 2, 0),
        "shard_mark": (2, "name", b"m", crc("name", b"m") ^ 2),
        "shard_record": (2, "kind", b"r", b"x", crc("kind", b"r", b"x") ^ 2),
    }
    with closing(sqlite3.connect(database.path)) as connection:
        assert {it: connection.execute(f"SELECT * FROM {it}").fetchone() for it in expected} == expected


def write_secrets(database: Database) -> None:
    """Overwrite keys of all replicas in turn, so that they share pages and SQLite moves their rows."""
    random = Random(1)
    for _ in range(30):
        for number in NUMBERS:
            keys = [b"secret%d-%d" % (number, random.randrange(1000)) for _ in range(50)]
            entries = (entry(key, key * random.choice([*range(1, 30), 500])) for key in keys)
            database.commit(ShardRows(number, (*entries, RecordRow("kind", keys[0], keys[1]))))
    assert database.traces(2)


def test_a_purged_replica_leaves_no_trace(database: Database) -> None:
    """The store thread erases a purged replica from the file and the WAL, and other replicas keep their rows."""
    write_secrets(database)
    others = "SELECT rowid, * FROM shard_entry WHERE replica != 2"
    before, outcomes = database.execute(others).fetchall(), SimpleQueue[CommitOutcome]()
    with closing(ThreadCommitter(database.writer, outcomes.put)) as committer:
        for rows in ((DROP, PurgeReplica(2, 500)), (PurgeReplica(2, 500),), ()):
            committer.submit(stage(*rows))
            outcomes.get(timeout=60)
        wait_until(lambda: database.traces(2) == 0)
    database.reader.close()
    database.open()
    assert (database.traces(2), check(database.path), database.writer.eraser.due_in_s()) == (0, 0, None)
    assert database.execute(others).fetchall() == before


@pytest.mark.long
def test_erasure_resumes_after_a_restart(database: Database) -> None:
    """An erasure that a reader has delayed completes at the next start."""
    write_secrets(database)
    with database.reader.snapshot():
        database.reader.replicas()
        database.commit(DROP, PurgeReplica(2, 1000))
        database.writer.eraser.erase()
    assert database.writer.eraser.due_in_s() is not None
    database.close()
    database.open()
    database.writer.eraser.erase()
    assert (database.traces(2), database.reader.get_meta(eraser.UNERASED_META_KEY)) == (0, None)


@pytest.mark.parametrize(
    "damage",
    ["shard_mark SET value = x'00'", "shard_record SET value = x'00'", "shard_origin SET head = 9"],
)
def test_a_replica_with_damaged_metadata_must_sync_again(database: Database, damage: str) -> None:
    """The check finds the damage, and after the rebuild only the damaged replica awaits a sync."""
    database.commit(*(ShardRows(it, SAMPLE) for it in NUMBERS))
    before = read_all(database.reader.shard(1))
    database.execute(f"UPDATE {damage} WHERE replica = 2")
    with pytest.raises(CorruptRow):
        check(database.path)
    assert database.repair() == [REPLICAS_DAMAGED]
    assert [database.reader.shard(it).get_meta("first_sync") for it in NUMBERS] == [None, b"copied", None]
    assert read_all(database.reader.shard(1)) == before
    assert list(database.reader.shard(2).full_keys_after((0, b""))) == [(KEYSPACE, b"k")]


@pytest.mark.parametrize("damage", ["DELETE FROM replica", "UPDATE replica SET shard = 9"])
def test_a_rebuild_omits_unlisted_and_dropped_replicas(database: Database, damage: str) -> None:
    """Rows that belong to no live replica are not copied, and a lost replica is reported."""
    database.commit(*(ShardRows(it, SAMPLE) for it in NUMBERS), DROP)
    database.execute(f"{damage} WHERE number = 3")
    with pytest.raises(CorruptRow):
        check(database.path)
    assert database.repair() == [REPLICAS_LOST]
    assert database.reader.replicas() == [ReplicaRow(1, KEYSPACE, 1), DROP]
    assert database.execute("SELECT replica FROM shard_entry").fetchall() == [(1,)]


def test_a_row_that_lost_its_origin_is_untraceable_until_it_is_replaced(database: Database) -> None:
    """Only the replica that holds the row reports it."""
    database.commit(*(ShardRows(it, SAMPLE) for it in NUMBERS))
    database.execute("UPDATE shard_entry SET origin = 99 WHERE replica = 1")
    database.repair()
    assert [database.reader.shard(it).has_untraceable_rows() for it in NUMBERS] == [True, False, False]
    database.commit(ShardRows(1, SAMPLE))
    assert not database.reader.shard(1).has_untraceable_rows()


def test_losing_the_whole_list_of_replicas_is_reported(database: Database) -> None:
    """The remaining entries show that the node held replicas."""
    database.commit(ShardRows(1, SAMPLE))
    database.execute("DELETE FROM replica")
    assert database.repair() == [REPLICAS_LOST]


@pytest.mark.parametrize(("table", "rest_of_header"), [("entry", b"\x0c"), ("shard_entry", b"\x0c\x0e")])
def test_a_zero_that_became_null_loses_no_entry(
    database: Database, table: str, rest_of_header: bytes
) -> None:
    """A rebuild keeps an entry whose `renews` column changed from serial type 8 (zero) to 0 (NULL)."""
    database.commit(*SAMPLE, ShardRows(1, SAMPLE))
    ((page,),) = database.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (table,))
    database.writer.wal.truncate()
    with database.path.open("r+b") as file:
        file.seek(file.read().index(b"\x08" + rest_of_header, (page - 1) * 4096, page * 4096))
        file.write(b"\0")
    with pytest.raises(sqlite3.DatabaseError, match="renews"):
        check(database.path)
    database.repair()
    assert database.reader.get(KEYSPACE, b"k") == database.reader.shard(1).get(KEYSPACE, b"k") == entry(b"k")


def test_a_row_cannot_move_to_another_replica(database: Database) -> None:
    """An entry with a wrong replica number is reported as corrupt until it is overwritten."""
    database.commit(ShardRows(1, SAMPLE), ShardRows(2, SAMPLE[1:]))
    database.execute("UPDATE shard_entry SET replica = 2")
    with pytest.raises(CorruptRow):
        database.reader.shard(2).get(KEYSPACE, b"k")
    assert database.reader.all_corrupt_keys() == {(KEYSPACE, b"k")}
    database.commit(ShardRows(2, SAMPLE))
    assert not database.reader.all_corrupt_keys()


def test_keys_on_a_lost_page_are_corrupt_and_not_absent(database: Database) -> None:
    """A rebuild gives each unreadable entry a placeholder in its own replica."""
    keys = [b"%03d" % it for it in range(200)]
    database.commit(
        *(ShardRows(it, tuple(entry(key, b"%0100d-" % it + key) for key in keys)) for it in NUMBERS)
    )
    database.writer.wal.truncate()
    with database.path.open("r+b") as file:
        file.seek(file.read().index(b"02-100") // 4096 * 4096)
        file.write(bytes(4096))
    assert database.repair() == []
    for number in NUMBERS:
        corrupt: list[bytes] = []
        intact = [it.key for it in database.reader.shard(number).scan(KEYSPACE, b"", None, corrupt)]
        assert (sorted(intact + corrupt), bool(corrupt)) == (keys, number == 2)


def test_losing_a_founded_record_changes_the_store_id_permanently(database: Database) -> None:
    """A node that may have forgotten founding a shard cannot return to its former store id."""
    identity, rows = next_identity(database.reader, 1, Random(1), b"here")
    database.commit(*rows, RecordRow("founded", b"k", b""))
    database.execute("UPDATE record SET key = x'00'")
    database.repair()
    rebuilt, _ = next_identity(database.reader, 2, Random(2), b"here")
    assert rebuilt.former is not None
    assert identity.store_id not in (rebuilt.store_id, rebuilt.former.store_id)


def test_rebuild_discards_resume_points(database: Database) -> None:
    """A rebuild may lose rows that an interrupted sync has brought, so that sync must not be resumed."""
    point = MetaRow(RESUME_META_KEY, b"position")
    database.commit(point, ShardRows(1, (point,)))
    database.repair()
    assert [it.get_meta(RESUME_META_KEY) for it in (database.reader, database.reader.shard(1))] == [
        None,
        None,
    ]

"""A database with another schema is either backed up and migrated once, or rejected with an explanation."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from peernode.migrations import database
from peernode.migrations.database import SCHEMA, WrongSchema
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import Entry, HeadRow
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.types import CommitNumber, NodeId
from peernode.store import schema
from peernode.store.check import check
from peernode.store.reader import StoreReader
from peernode.store.rebuild import rebuild
from peernode.store.writer import StoreWriter
from peernode.version import VERSION
from tests.sim.power_loss.stores import DROP_SHARD_TABLES

from ...e2e.harness.daemons import Daemons
from ...e2e.harness.full_disk import small_disk
from ...sim.power_loss.plan import Contents, Plan, read
from ...sim.power_loss.stores import GoesBack

PLAN = Plan(1, 20)


@pytest.fixture
def older(tmp_path: Path) -> Path:
    """A file of schema 1 with rows of every kind."""
    path = tmp_path / "store.sqlite"
    writer = GoesBack(path)
    writer.apply(PLAN.stages)
    writer.close()
    return path


def contents(path: Path) -> Contents:
    with closing(StoreReader(path)) as reader:
        return read(reader)


def tables(path: Path) -> list[tuple[str, str, str]]:
    """Every column of every table, with its type."""
    query = "SELECT m.name, c.name, c.type FROM sqlite_schema m, pragma_table_info(m.name) c ORDER BY 1, 2"
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(query).fetchall()


def execute(path: Path, script: str) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)


def test_an_older_file_is_migrated_once(older: Path) -> None:
    """Migration preserves the contents, yields the current schema, and saves and logs a copy of the old file."""
    before, messages = tables(older), list[str]()
    for _ in range(2):
        StoreWriter(older, messages.append).close()

    copy = older.with_name("store.sqlite.v1")
    assert messages == [
        f"migrating the database from schema 1 to {SCHEMA}; the original is saved as {copy}: "
        "delete it once the upgrade has succeeded"
    ]
    assert contents(older).differences(PLAN.contents[-1]) == []
    StoreWriter(older.with_name("new")).close()
    assert tables(older) == tables(older.with_name("new")) != before
    assert tables(copy) == before
    StoreWriter(copy).close()
    assert contents(copy).differences(PLAN.contents[-1]) == []


def test_schema_6_is_renumbered_without_a_backup(tmp_path: Path) -> None:
    """It has the current tables, so the upgrade needs neither space nor time."""
    path, messages = tmp_path / "store.sqlite", list[str]()
    with closing(StoreWriter(path)) as writer:
        writer.apply(PLAN.stages)
    execute(path, "PRAGMA user_version=6")
    StoreWriter(path, messages.append).close()
    with closing(schema.open_reader(path)) as connection:
        assert (schema.schema_of(connection), messages, [*tmp_path.glob("*.v6")]) == (7, [], [])
    assert contents(path).differences(PLAN.contents[-1]) == []


def test_migration_without_space_for_a_backup_changes_nothing(
    older: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without space for the backup, migration reports the space needed and leaves the database unchanged."""
    before = older.read_bytes()
    monkeypatch.setattr(database, "MIGRATION_SPARE_BYTES", 1 << 60)
    with pytest.raises(WrongSchema, match=r"not enough disk space: the migration needs .* MiB are free"):
        StoreWriter(older)
    assert older.read_bytes() == before
    assert [path.name for path in older.parent.iterdir() if ".v1" in path.name] == []


LONG_KEYS = [b"%0200d" % number for number in range(1900)]


@pytest.fixture
def schema_5(tmp_path: Path) -> Path:
    """A file of schema 5 that takes a little less than 1 MiB, nearly all of it for keys."""
    path, node = tmp_path / "store.sqlite", NodeId(bytes(32))
    rows = tuple(Entry(7, key, seq, node, 1, seq, b"v") for seq, key in enumerate(LONG_KEYS, 1))
    with closing(StoreWriter(path)) as writer:
        writer.apply([Stage(CommitNumber(1), (*rows, HeadRow(node, 1, len(rows), (), 0)))])
    execute(
        path,
        "DROP INDEX entry_blob;"
        "DROP INDEX entry_member; DROP INDEX entry_present; ALTER TABLE entry DROP COLUMN source;"
        f"{DROP_SHARD_TABLES}PRAGMA user_version=5; VACUUM",
    )
    return path


def test_corruption_during_migration_loses_only_corrupt_rows(schema_5: Path) -> None:
    """If corruption stops a migration, rebuilding the database loses only the corrupt rows.

    Creating an index reads every page, so it can find corruption that the previous version never read.
    """
    assert check(schema_5) == 0
    content, size = bytearray(schema_5.read_bytes()), schema.PAGE_BYTES
    pages = range(0, len(content), size)
    content[next(at for at in pages if content[at] == 13 and LONG_KEYS[900] in content[at : at + size])] ^= 1
    schema_5.write_bytes(content)
    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        StoreWriter(schema_5)

    assert rebuild(schema_5)

    StoreWriter(schema_5).close()
    with closing(StoreReader(schema_5)) as reader:
        corrupt: list[bytes] = []
        intact = [entry.key for entry in reader.scan(7, b"", None, corrupt)]
    assert (sorted(intact + corrupt), 0 < len(corrupt) < 20) == (LONG_KEYS, True)


@pytest.fixture
def on_small_disk(schema_5: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield a schema 5 database on a disk with space for its backup, but not for another index."""
    monkeypatch.setattr(database, "MIGRATION_SPARE_BYTES", 0)
    with small_disk(directory := schema_5.with_name("small")):
        yield Path(shutil.copy(schema_5, directory))


@pytest.mark.slow
@pytest.mark.parametrize("leftover", [None, "store.sqlite.v5", "store.sqlite.v5.new"])
def test_a_disk_that_fills_during_the_migration_is_left_as_it_was(on_small_disk: Path, leftover) -> None:
    """A migration that runs out of disk space leaves the database unchanged, and its error names the remedy.

    A backup left by an interrupted attempt does not count against the free space.
    """
    before = on_small_disk.read_bytes()
    if leftover:
        on_small_disk.with_name(leftover).write_bytes(before)
    with pytest.raises(WrongSchema, match=r"not enough disk space to migrate .* still has schema 5") as error:
        StoreWriter(on_small_disk)
    assert "MiB on its disk" in error.value.hint
    assert (list(on_small_disk.parent.iterdir()), on_small_disk.read_bytes()) == ([on_small_disk], before)


def test_newer_schema_is_rejected_with_its_version(daemons: Daemons) -> None:
    """The error for a newer schema names the peernode version that wrote it, so the operator can run that."""
    a = daemons("a").start()
    a.terminate()
    file = a.directory / "store.sqlite"
    execute(
        file, "UPDATE mark SET value = CAST('7.1' AS BLOB) WHERE name = 'software'; PRAGMA user_version=99"
    )

    a.launch()
    assert a.wait() == 1
    reads = f"this version is {VERSION} and reads up to schema {SCHEMA}"
    assert a.log.read_text().splitlines()[-2:] == [
        f"peernode: error: {file} was written by peernode 7.1 in schema 99; {reads}",
        "peernode: hint: start the node with that version, or a later one",
    ]


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE origin SET head = head + 1 WHERE id = 1",
        "UPDATE mark SET value = x'00' WHERE name = 'hlc'",
        "UPDATE record SET value = x'00'",
    ],
)
def test_corruption_is_detected_in_every_table(older: Path, damage: str) -> None:
    """Checksums also protect the version vector, the metadata and the records.

    A version vector that is too high would hide entries forever, and an altered Paxos promise could break a commit.
    """
    StoreWriter(older).close()
    execute(older, damage)
    with pytest.raises(CorruptRow, match="fails its checksum"):
        contents(older)

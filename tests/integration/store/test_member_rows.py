"""Tests of the member rows of Redis collections in SQLite: their index, and the effect of corruption."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest
from msgspec.structs import replace

from peernode.protocol.collections.layout import (
    CollectionKind,
    group_of,
    member_key,
    position_of,
    prefix_of,
    ttl_key,
)
from peernode.protocol.collections.reader import POSITION_MAX
from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import StoreRow
from peernode.protocol.keyspaces.definitions import MEMBERS_KEYSPACE
from peernode.protocol.replica.store import CorruptRow
from peernode.protocol.types import CommitNumber
from peernode.store.changes import Changes
from peernode.store.check import check
from peernode.store.reader import StoreReader
from peernode.store.rebuild import rebuild
from peernode.store.writer import StoreWriter

from ...sim.cluster.fakes import Disk
from ...unit.collections.rig import FULL_KEY, Site, add, expire, overwrite, remove

PREFIX = prefix_of(FULL_KEY)


class Database(StoreReader):
    """The real store, with the `apply` that the test rig expects of a disk."""

    def __init__(self, path: Path) -> None:
        self.writer = StoreWriter(path)
        super().__init__(path)

    def apply(self, rows: tuple[StoreRow, ...]) -> None:
        stages = [Stage(CommitNumber(1), rows)]
        self.writer.apply(stages)
        self.on_durable(Changes(stages))

    def close(self) -> None:
        super().close()
        self.writer.close()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A database with a hash of the fields a, b, c and e. The field c and the key have a TTL."""
    with closing(Database(tmp_path / "store.sqlite")) as database:
        site = Site(disk=database)
        site.run(add(b"a", b"b"), add(b"c", expires_ms=site.time_ms + 5000), add(b"d", b"e"), remove(b"d"))
        site.run(expire(site.time_ms + 9000), replace(add(b"other"), key=b"other"))
    return tmp_path / "store.sqlite"


@pytest.fixture
def damaged(path: Path, request: pytest.FixtureRequest) -> Iterator[Site]:
    """Yield a node on the sample database, in which the row with the key `request.param` fails its checksum."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("UPDATE entry SET checksum = checksum + 1 WHERE key = ?", (request.param,))
    with closing(Database(path)) as database:
        yield Site(disk=database, run=2)


def test_sqlite_and_the_simulated_disk_return_the_same_rows(path: Path) -> None:
    """SQLite and the simulated disk return the same member rows for every range, before and after an expiry."""
    groups, disk = [ttl_key(PREFIX), *(group_of(PREFIX, kind) for kind in CollectionKind)], Disk()
    with closing(Database(path)) as database:
        rows = tuple(database.scan(MEMBERS_KEYSPACE, b"", None))
        disk.apply(rows)
        assert len(list(database.member_rows(groups, b"", POSITION_MAX, 0))) == 5
        positions = [POSITION_MAX, *map(position_of, rows)]
        for arguments in product([groups, groups[1:2]], positions, positions, (0, 1 << 50)):
            assert list(database.member_rows(*arguments)) == list(disk.member_rows(*arguments))
            backwards = [list(it.member_rows(*arguments, descending=True)) for it in (database, disk)]
            assert backwards[0] == backwards[1]


def test_the_partial_index_does_not_make_sqlite_recompile_lookups(path: Path) -> None:
    """Key lookups reuse their prepared statement. A recompilation would show as a call of the authorizer."""
    calls = []
    with closing(StoreReader(path)) as reader:
        reader._connection.set_authorizer(lambda *call: calls.append(call) or sqlite3.SQLITE_OK)
        reader.get(1, b"x")
        reader.shard(1).get(1, b"x")
        assert calls
        calls.clear()
        reader.get(MEMBERS_KEYSPACE, b"x")
        reader.shard(2).get(MEMBERS_KEYSPACE, b"x")
    assert not calls


@pytest.mark.parametrize("damaged", [member_key(PREFIX, CollectionKind.HASH, b"a")], indirect=True, ids=["a"])
@pytest.mark.parametrize(
    ("cure", "names"),
    [(add(b"a"), [b"b", b"c", b"e", b"a"]), (remove(b"a"), [b"b", b"c", b"e"]), (overwrite(None), [])],
    ids=["add", "remove", "delete"],
)
def test_corrupt_member_is_an_error_until_overwritten(damaged: Site, cure, names: list[bytes]) -> None:
    """Reads that need a corrupt collection member fail until it is overwritten. Other members stay readable."""
    read, time_ms = damaged.collections, damaged.time_ms
    answers = (
        read.member(FULL_KEY, b"a", time_ms),
        read.index(FULL_KEY, time_ms),
        read.page(FULL_KEY, None, 9, time_ms),
    )
    assert [it.code for it in answers] == ["internal"] * 3
    assert read.member(FULL_KEY, b"b", time_ms).value == b"1"
    damaged.handle(cure)
    assert damaged.names() == names


@pytest.mark.parametrize("damaged", [member_key(PREFIX, CollectionKind.HASH, b"a")], indirect=True, ids=["a"])
def test_corrupt_last_member_keeps_the_key_alive(damaged: Site) -> None:
    """A collection whose only remaining member is corrupt is not treated as empty, and keeps its header."""
    damaged.run(remove(b"b", b"c", b"e"))
    assert damaged.collections.state(FULL_KEY, damaged.time_ms).code == "internal"
    assert damaged.disk.get(*FULL_KEY).value is not None


@pytest.mark.parametrize(
    "damaged",
    [ttl_key(PREFIX), member_key(PREFIX, CollectionKind.HASH, b"a")],
    indirect=True,
    ids=["ttl", "a"],
)
def test_replacing_the_key_clears_corruption(damaged: Site) -> None:
    """Replacing a collection makes its older rows obsolete, so corruption in them no longer fails reads."""
    assert damaged.collections.index(FULL_KEY, damaged.time_ms).code == "internal"
    damaged.run(replace(add(b"x"), replace=True))
    assert list(damaged.collections.index(FULL_KEY, damaged.time_ms).members) == [b"x"]


HIDING_EDITS = [
    "value = x''",
    "value = NULL",
    "value = zeroblob(length(value))",
    "value = CAST(value AS TEXT)",
    "expires = 1",
]


@pytest.mark.parametrize("edit", HIDING_EDITS)
@pytest.mark.parametrize(
    "key", [ttl_key(PREFIX), member_key(PREFIX, CollectionKind.HASH, b"a")], ids=["ttl", "a"]
)
@pytest.mark.parametrize("has_clock", [True, False], ids=["clock", "no clock"])
def test_row_hidden_by_corruption_is_an_error_after_rebuild(path: Path, edit, key, has_clock) -> None:
    """The store check detects corruption that hides a member row from the index.

    After the rebuild, reads of the collection fail instead of omitting that row.
    """
    assert check(path) == 0
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(f"UPDATE entry SET {edit} WHERE key = ?", (key,))
        connection.execute("DELETE FROM mark WHERE name = 'hlc' AND ?", (not has_clock,))
    with pytest.raises(CorruptRow):
        check(path)
    rebuild(path)
    with closing(Database(path)) as database:
        site = Site(disk=database, run=2)
        assert check(path) == 0
        assert site.collections.index(FULL_KEY, site.time_ms).code == "internal"
        with pytest.raises(CorruptRow):
            site.node.components.renderer.render(database.get(*FULL_KEY), site.time_ms)


@pytest.mark.parametrize("damaged", [member_key(PREFIX, CollectionKind.HASH, b"a")], indirect=True, ids=["a"])
def test_corrupt_row_of_a_deleted_collection_is_swept(damaged: Site) -> None:
    """A deleted collection's corrupt row is removed, or its error would return after tombstone GC."""
    damaged.run(overwrite(None))
    damaged.wait(5)
    assert not any(row.value for row in damaged.disk.scan(MEMBERS_KEYSPACE, PREFIX, None))


def test_a_corrupt_index_does_not_make_the_sweeper_delete_members(path: Path) -> None:
    """The sweeper keeps a current member even if the index lists its row as obsolete.

    A flipped bit in an indexed timestamp would have that effect.
    """
    with closing(Database(path)) as database:
        site, member_rows = Site(disk=database, run=2), database.member_rows
        database.member_rows = lambda groups, after, _, *rest: member_rows(groups, after, POSITION_MAX, *rest)
        site.run(replace(add(b"x"), replace=True))
        site.wait(5)
        assert site.names() == [b"x"]
        assert len([row for row in database.scan(MEMBERS_KEYSPACE, PREFIX, None) if row.value]) == 1


def test_the_first_row_of_a_large_collection_is_found_without_reading_the_others(tmp_path: Path) -> None:
    """Fetching the first member row of a range does not scan the rest.

    A collection is loaded in slices with one such query each, so a scan would make loading quadratic.
    """
    with closing(Database(tmp_path / "store.sqlite")) as database:
        Site(disk=database).run(add(*(b"%d" % number for number in range(2000))))
        steps = []
        database._connection.set_progress_handler(lambda: steps.append(1), 1)
        assert next(database.member_rows([group_of(PREFIX, CollectionKind.HASH)], b"", POSITION_MAX, 0))
        assert len(steps) < 200

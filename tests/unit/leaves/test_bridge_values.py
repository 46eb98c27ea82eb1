"""Members recognize each value with which a leaf could make a bridge act beyond its grants."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import msgpack
import pytest

from peernode.bridges.files.ignore.rules import IGNORE_FILE
from peernode.bridges.files.large.large_format import pack_without_owner, unpack_file_version
from peernode.bridges.files.path_versions import DIRECTORY, FILE, PathState, body_of, resolve_siblings
from peernode.bridges.sql_sync.backend import IncompatibleRow
from peernode.bridges.sql_sync.primary_key_changes import MOVED_TO
from peernode.bridges.sql_sync.row_versions import RowBody
from peernode.bridges.sql_sync.sqlite import SqliteBackend
from peernode.bridges.versions import ItemVersion, StoredVersions
from peernode.client import PeernodeError
from peernode.protocol.features.leaves.bridge_values import bridge_objection

OWNED = ItemVersion(b"8 bytes.", (), 1, "shop", PathState(FILE, b"x", 0o644, "root", "root"))
DEEP_PAST = b"\x81\xc4\x01a" + b"\x91" * 1010 + b"\x00"
"""A map, of which a bridge takes the keys. Its value is nested beyond the limit of Python's recursion."""


def is_refused(value: bytes, key: bytes = b"own") -> bool:
    return bool(bridge_objection(key, value, lambda other: other.startswith(b"own")))


@pytest.mark.parametrize(
    "value",
    [
        OWNED.packed,
        OWNED._replace(body=PathState(DIRECTORY, group="0")).packed,
        OWNED._replace(past="", at_ms=True, body=OWNED.body._replace(mode=True)).packed,
        OWNED.packed.replace(b"\x90", DEEP_PAST, 1),
    ],
    ids=["file", "group", "odd types", "deep"],
)
def test_every_owner_that_a_bridge_reads_is_refused(value: bytes) -> None:
    """No encoding that the bridge's decoder accepts gets past the member's."""
    version = unpack_file_version(value)
    assert version and body_of(version).group and is_refused(value)
    assert not is_refused(pack_without_owner(version))


def test_hub_and_leaf_resolve_to_the_same_value() -> None:
    """Otherwise each would answer the other's resolution with its own, for ever."""
    bare = unpack_file_version(pack_without_owner(OWNED))
    for versions in ((OWNED, bare), (bare, OWNED)):
        winner, copies = resolve_siblings(StoredVersions(versions))
        assert winner.packed == pack_without_owner(winner) and not copies


def test_ignore_files_and_moves() -> None:
    """An ignore file is refused at any depth and in any case, and a move only if it ends outside the grants."""
    assert all(is_refused(b"", it) for it in (IGNORE_FILE, b"a/" + IGNORE_FILE.upper(), IGNORE_FILE + b"/a"))
    moves = [OWNED._replace(body=RowBody(None, "last", (b"id", MOVED_TO + it))) for it in (b"own2", b"other")]
    assert [is_refused(it.packed) for it in moves] == [False, True]


@pytest.mark.parametrize("value", [b"", b"text", b"\x95\x01", msgpack.packb([1, 2, 3, 4, list("abcdef")])])
def test_other_data_passes(value: bytes) -> None:
    """A value that is no version of a bridge is not judged."""
    assert not is_refused(value, IGNORE_FILE + b".conflict-shop")


def test_a_row_displaces_no_other(tmp_path: Path) -> None:
    """A table has no second unique index, and a key that SQLite converts to that of another row is held."""
    with closing(sqlite3.connect(path := tmp_path / "office.db")) as database:
        database.executescript(
            """CREATE TABLE card (shop text, id text, code UNIQUE ON CONFLICT REPLACE, PRIMARY KEY (shop, id));
            CREATE TABLE sale (shop real NOT NULL ON CONFLICT REPLACE DEFAULT 17, id text, note,
            PRIMARY KEY (shop, id) ON CONFLICT REPLACE);
            INSERT INTO sale VALUES (17, '1', 'kept'), (9007199254740992, '1', 'kept')"""
        )
    with closing(SqliteBackend(path)) as backend, backend.transaction(writes=True):
        backend.create_internal_tables()
        with pytest.raises(PeernodeError, match="unique constraint"):
            backend.describe("card", ["card"])
        for shop in ("17", "017", 17, None, 9007199254740993):
            with suppress(IncompatibleRow):
                backend.write(backend.describe("sale", ["sale"]), (shop, "1"), {"note": "forged"})
            assert backend.run("SELECT note FROM sale") == [("kept",), ("kept",)]

"""`sql sync`: a row that a database rejects, or that cannot be sent, is held and stops no other row."""

from contextlib import closing

from peernode.bridges.sql_sync.merge import RowMerger
from peernode.bridges.sql_sync.old_deletes import OldRowDeletes
from peernode.bridges.sql_sync.row_versions import is_valid_body
from peernode.bridges.sql_sync.sqlite import SqliteBackend
from peernode.bridges.version_store import VersionStore

from .pairs import SqliteFile, start_pair, status_labels, statuses
from .running import wait_for_value
from .sync import SCHEMA

STRICT = """CREATE TABLE item (id text PRIMARY KEY, mark text NOT NULL, amount int NOT NULL ON CONFLICT ROLLBACK);
CREATE TABLE strict AS SELECT 1;
CREATE TRIGGER guard BEFORE UPDATE ON item WHEN EXISTS (SELECT 1 FROM strict) BEGIN SELECT CASE new.mark
    WHEN 'rollback' THEN RAISE(ROLLBACK, 'not here') WHEN 'ignore' THEN RAISE(IGNORE)
    WHEN 'silent' THEN RAISE(ABORT, '') WHEN 'json' THEN json(new.mark) END; END"""


def test_rejected_rows_are_held_and_retried_while_the_others_arrive(bridges):
    """Rejected rows are held while the rest of their batch is applied.

    A retry succeeds once the trigger accepts them, without any schema change.
    """
    one, two = start_pair(bridges, second=STRICT)
    keys = ("a", "rollback", "b", "ignore", "silent", "json", "null", "z")
    one("INSERT INTO item VALUES " + ", ".join(f"('{it}', 'old', 0)" for it in keys))
    two.has(**dict.fromkeys(keys, "old"))
    one("UPDATE item SET mark = id, amount = CASE WHEN id != 'null' THEN 1 END")
    two.has(**dict.fromkeys(keys, "old") | {"a": "a", "b": "b", "z": "z"})
    held = {
        "rollback": ("held", "not here"),
        "ignore": ("held", "a trigger or a rule prevents the row from being written"),
        "silent": ("held", "the row cannot be written because the database rejects it"),
        "json": ("held", "malformed JSON"),
        "null": ("held", "NOT NULL constraint failed: item.amount"),
    }
    wait_for_value(lambda: statuses(bridges, two), held)
    two("DELETE FROM strict")
    one("UPDATE item SET amount = 1 WHERE id = 'null'")
    for file in (two, one):
        file.has(**{it: it for it in keys})
    assert two("SELECT count(held) FROM _pn_rows") == [(0,)]


def test_a_row_that_fails_the_commit_is_held(bridges):
    """A row that makes the commit fail is held, and the other rows are applied.

    The test enables foreign keys, because a deferred one is the only constraint that SQLite checks at commit.
    """
    one, two = SqliteFile(bridges.directory / "n1/a.db"), SqliteFile(bridges.directory / "n1/b.db")
    one.script(SCHEMA)
    one.put(a="known", b="unknown", c="known")
    bridges.start("n1", "sql", "sync", one.path, "--table", "item").wait_for_output("syncing item")
    one.has(a="known", b="unknown", c="known")
    two.script(
        "CREATE TABLE marks (name text PRIMARY KEY); INSERT INTO marks VALUES ('known');"
        + SCHEMA.replace("NOT NULL", "REFERENCES marks DEFERRABLE INITIALLY DEFERRED")
    )
    (node,) = bridges.cluster.clients("n1")
    with closing(SqliteBackend(two.path)) as backend:
        backend.create_internal_tables()
        backend.run("PRAGMA foreign_keys=ON")
        store = VersionStore(node, bridges.keyspace, is_valid_body)
        merger = RowMerger(
            backend,
            store,
            OldRowDeletes(backend, node, bridges.keyspace, "last"),
            "n1",
            "bridge",
            "last",
            lambda writes: backend.transaction(writes=writes),
        )
        merger.tables = {"item": backend.describe("item", ())}
        merger.receive([it.key for it in node.scan(keyspace=bridges.keyspace)], "the token")
        assert backend.state() == {"token": "the token"}
    assert two("SELECT id FROM item") == [("a",), ("c",)]
    assert two("SELECT key, held FROM _pn_rows WHERE held IS NOT NULL") == [
        (b'["item","b"]', "FOREIGN KEY constraint failed")
    ]


def test_a_cascaded_delete_that_loses_a_conflict_is_logged(bridges):
    """The bridge logs a cascaded delete that later loses a conflict.

    The deleted row is restored, but its child rows in the unsynchronized table are not.
    """
    one, two = start_pair(
        bridges, second=f"{SCHEMA}; CREATE TABLE note (item text REFERENCES item ON DELETE CASCADE)"
    )
    one.put(a="first")
    two.has(a="first")
    two("INSERT INTO note VALUES ('a')")
    late = SqliteFile(one.backup("late.db"))
    one("DELETE FROM item")
    two.wait_for_rows("SELECT * FROM note", [])
    late.put(a="later")
    bridges.start("n3", "sql", "sync", late.path, "--table", "item")
    two.has(a="later")
    bridges.all[1].wait_for_output('the delete of ["item","a"] has lost a conflict')


def test_a_key_that_is_not_utf8_is_held_until_it_is_corrected(bridges):
    """A row whose key is not valid UTF-8 is held until corrected, because sqlite3 cannot bind such text."""
    one, two = start_pair(bridges)
    one("INSERT INTO item VALUES (CAST(x'61ff' AS text), 'latin', 0), ('b', 'plain', 0)")
    two.has(b="plain")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(1,)])
    assert "not valid UTF-8" in bridges.command("sql", "status", one.path).stdout
    wait_for_value(lambda: list(status_labels(bridges, one).values()), ["held"])
    one("UPDATE item SET id = 'a' WHERE mark = 'latin'")
    two.has(a="latin", b="plain")
    one.wait_for_rows("SELECT count(held) FROM _pn_rows", [(0,)])

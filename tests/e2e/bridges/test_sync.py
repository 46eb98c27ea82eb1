"""Tests of `sql sync`: multi-writer table replication for SQLite and PostgreSQL."""

import json
from contextlib import ExitStack, closing

import pytest

from peernode.bridges.sql_sync.operator_commands import backend_for, location_of
from peernode.bridges.versions import unpack_version
from peernode.client import PeernodeError

from ...waiting import wait_until
from .running import TIMEOUT_S, BridgeProcess, wait_for_value
from .sync import REBUILT, SCHEMA, Database, play


@pytest.fixture
def sides(bridges, request):
    """Return a function that creates a SQLite file on n1 and a database on n2, and starts their bridges."""

    def make(schema=SCHEMA, *options, other=None, changes=()):
        databases = (
            Database(bridges.directory / "n1/a.db"),
            Database(
                request.getfixturevalue("server").database() if other else bridges.directory / "n2/b.db"
            ),
        )
        for node, it, script in zip(("n1", "n2"), databases, (schema, other or schema), strict=True):
            opened.callback(it.close)
            it.script(script)
            bridges.start(node, "sql", "sync", it.address, "--table", "item", *options, changes=changes)
        for it in bridges.all:
            it.wait_for_output("syncing item")
        return databases

    with ExitStack() as opened:
        yield make


def wait_for_rows(database, sql, expected, timeout_s=TIMEOUT_S):
    wait_until(lambda: database(sql) == expected, timeout_s, f"{expected} in {database.address}")


def sql_json(bridges, *words):
    return json.loads(bridges.command("sql", *words, "--json").stdout)


def create_conflict(bridges, one, two):
    """Update one row in both databases during a partition, with the later update on n2."""
    one("INSERT INTO item VALUES ('a', 'old', 0)")
    wait_for_rows(two, "SELECT mark FROM item", [("old",)])
    with bridges.split("n1"):
        for it, mark in ((one, "earlier"), (two, "later")):
            it("UPDATE item SET mark = ?", mark)
            wait_for_rows(it, "SELECT * FROM _pn_log", [])
    for it in (one, two):
        wait_for_rows(it, "SELECT count(*) FROM _pn_conflicts", [(1,)])


@pytest.mark.long
def test_second_database_with_the_same_table_is_rejected(bridges):
    """A node rejects a second database with a table name that it already synchronizes.

    Unrelated applications often share names such as `users`. A database that was only moved is accepted.
    """
    one, two = (bridges.directory / "n1" / name for name in ("a.db", "b.db"))
    for it in (one, two):
        with closing(Database(it)) as database:
            database.script(SCHEMA)
    words = ["sql", "sync", "--table", "item"]
    first = BridgeProcess(bridges.directory / "log", "n1", [*words, str(one)])
    first.wait_for_output("syncing item")
    assert first.stop() == 0
    refused = bridges.command(*words, two)
    assert (refused.returncode, f"'item' is already synchronized with {one}" in refused.stderr) == (2, True)
    moved = BridgeProcess(bridges.directory / "moved", "n1", [*words, str(one.rename(one.with_name("c.db")))])
    moved.wait_for_output("syncing item")
    assert moved.stop() == 0


@pytest.mark.long(except_for=["0"])
@pytest.mark.parametrize("seed", [0, 1, 79])
def test_tables_are_equal_after_faults_and_nothing_is_lost(server, bridges, seed):
    """After random faults, the tables converge and no change is echoed back.

    Each write is in the table, was overwritten by a write that had seen it, or is listed as a conflict.
    """
    play(server, bridges, seed)


@pytest.mark.parametrize(
    ("policy", "marks"), [("last", "later later"), ("first", "earlier earlier"), ("manual", "earlier later")]
)
def test_concurrent_changes_are_listed_and_can_be_resolved(bridges, sides, policy, marks):
    """A conflict is listed with both rows, and resolving it on one node resolves it on all nodes."""
    one, two = sides(SCHEMA, "--policy", policy, other=SCHEMA if policy == "manual" else None)
    create_conflict(bridges, one, two)
    assert marks.split() == [it("SELECT mark FROM item")[0][0] for it in (one, two)]
    (conflict,) = sql_json(bridges, "conflicts", two.address)
    assert {"earlier", "later"} == {conflict["kept"]["mark"], conflict["other"]["mark"]}
    wait_for_value(
        lambda: sql_json(bridges, "status", two.address),
        [{"table": "item", "key": ["a"], "status": "conflict", "why": ""}],
    )
    assert sql_json(bridges, "resolve", two.address, conflict["id"], "--take", "other") == {"settled": True}
    for it in (one, two):
        wait_for_rows(
            it,
            "SELECT mark, (SELECT count(*) FROM _pn_conflicts) FROM item",
            [(conflict["other"]["mark"], 0)],
        )


def test_values_convert_between_backends_and_incompatible_rows_are_held(bridges, sides):
    """Values convert between SQLite and PostgreSQL, and oversized rows are held instead of replicated.

    SQLite's representation of a number does not overwrite PostgreSQL's. TRUNCATE deletes the rows everywhere.
    """
    columns = '(id text, "N?" int, price numeric, sold boolean, picture {}, name varchar(5), PRIMARY KEY (id, "N?"))'
    lite, pg = sides(
        f"CREATE TABLE Item {columns.format('blob')}", other=f"CREATE TABLE item {columns.format('bytea')}"
    )
    pg("INSERT INTO item VALUES ('it''s, é', 1, 12.50, true, '\\x00ff', NULL)")
    wait_for_rows(lite, "SELECT * FROM item", [("it's, é", 1, 12.5, 1, b"\0\xff", None)])
    lite("UPDATE item SET sold = 0")
    wait_for_rows(pg, "SELECT price::text, sold FROM item", [("12.50", False)])
    lite(
        "INSERT INTO item (id, \"N?\", name, picture) VALUES ('long', 2, 'too long', NULL),"
        " ('large', 3, '', zeroblob(300000))"
    )
    for it, key, reason in ((pg, ["long", 2], "too long"), (lite, ["large", 3], "the limit is")):
        wait_for_rows(it, "SELECT count(held) FROM _pn_rows", [(1,)])
        (held,) = wait_until(lambda it=it: len(rows := sql_json(bridges, "status", it.address)) == 1 and rows)
        assert (key, "held", True) == (held["key"], held["status"], reason in held["why"])
    lite("UPDATE item SET name = 'short', picture = NULL WHERE id LIKE 'l%'")
    wait_for_rows(pg, "SELECT count(*), (SELECT count(held) FROM _pn_rows) FROM item", [(3, 0)])
    pg("TRUNCATE item")
    wait_for_rows(lite, "SELECT * FROM item", [])
    bridges.close()
    for it in (lite, pg):
        assert wait_until(
            lambda it=it: json.loads(bridges.command("sql", "unsync", it.address, "--json").stdout or "0")
        ) == {"unsynced": True}
        it("INSERT INTO item (id, \"N?\") VALUES ('free', 1)")
    assert lite("SELECT name FROM sqlite_master WHERE name LIKE '%pn%'") == []


@pytest.mark.fast
def test_rolling_migration_adds_a_column(bridges, sides):
    """A column can be added to one database at a time.

    Until the second database is migrated, its bridge stores the new column's values separately, and the first
    bridge holds incoming rows that lack the column.
    """
    one, two = sides()
    one("INSERT INTO item VALUES ('a', 'a', 0), ('b', 'b', 0)")
    wait_for_rows(two, "SELECT count(*) FROM item", [(2,)])
    one.script(f"{REBUILT}; UPDATE item SET colour = 'blue', amount = 1 WHERE id = 'a'")
    wait_for_rows(two, "SELECT sum(amount) FROM item", [(1,)])
    two.script("UPDATE item SET amount = 2 WHERE id = 'a'; INSERT INTO item VALUES ('c', 'c', 0)")
    wait_for_rows(one, "SELECT count(held), (SELECT sum(amount) FROM item) FROM _pn_rows", [(1, 2)])
    two.script(REBUILT)
    for it in (one, two):
        wait_for_rows(
            it,
            "SELECT id, amount, colour FROM item ORDER BY id",
            [("a", 2, "blue"), ("b", 0, "red"), ("c", 0, "red")],
        )
        assert it("SELECT * FROM _pn_conflicts") == []


def test_recreated_table_deletes_nothing(sides):
    """Dropping and recreating a table deletes no rows elsewhere.

    A single row that a migration deletes is still deleted everywhere.
    """
    one, two = sides(other=SCHEMA)
    one("INSERT INTO item VALUES ('a', 'a', 0), ('b', 'b', 0), ('c', 'c', 0)")
    wait_for_rows(two, "SELECT count(*) FROM item", [(3,)])
    for it, new in ((two, "d"), (one, "e")):
        it.script(f"DROP TABLE item; {SCHEMA}; INSERT INTO item VALUES ('{new}', 'new', 0)")
        for each in (one, two):
            wait_for_rows(each, "SELECT count(*), max(id) FROM item", [(" abcde".index(new), new)])
    one.script(f"{REBUILT}; DELETE FROM item WHERE id = 'a'")
    wait_for_rows(two, "SELECT min(id), count(*) FROM item", [("b", 4)])


@pytest.mark.long
@pytest.mark.parametrize(
    "mutant", ["echoes", "lines_removed_unseen", "pending_rows_overwritten", "triggers_stay_lost"]
)
def test_each_mutant_is_caught(bridges, sides, mutant):
    """The scenario in `run_races` fails for each mutant of the bridge."""
    with pytest.raises(AssertionError, match=MUTANT_FAILURES[mutant]):
        run_races(bridges, sides, (mutant,))


@pytest.mark.fast
def test_writes_racing_with_the_bridge_are_not_lost(bridges, sides):
    """No write is lost if a row changes while it is being sent or received, or if its table is rebuilt."""
    run_races(bridges, sides, ())


MUTANT_FAILURES = {
    "echoes": "echo",
    "lines_removed_unseen": "second",
    "pending_rows_overwritten": "unlisted",
    "triggers_stay_lost": "rebuilt",
}


def run_races(bridges, sides, mutants):
    def timeout_s(step):
        """Return a short timeout for the step that the mutant should break, and the normal one otherwise."""
        return 3 if step in map(MUTANT_FAILURES.get, mutants) else TIMEOUT_S

    # The periodic comparison would repair what a mutant breaks.
    one, two = sides(changes=("interferes", "never_audits", *mutants))
    (node,) = bridges.cluster.clients("n2")
    one("INSERT INTO item VALUES ('a', 'plain', 0)")
    wait_until(lambda: two("SELECT * FROM item"), TIMEOUT_S)
    two("INSERT INTO item VALUES ('z', 'behind', 0)")
    wait_until(lambda: one("SELECT * FROM item WHERE id = 'z'"), TIMEOUT_S)
    assert unpack_version(node.get('["item","a"]', keyspace=bridges.keyspace).value).node == "n1", "an echo"
    one("UPDATE item SET mark = 'goes' WHERE id = 'a'")
    wait_for_rows(two, "SELECT mark FROM item WHERE id = 'a'", [("second",)], timeout_s("second"))
    one("UPDATE item SET mark = 'comes' WHERE id = 'a'")
    found = "SELECT mark FROM item UNION ALL SELECT lost FROM _pn_conflicts"
    wait_until(
        lambda: "meanwhile" in str(one(found)), timeout_s("unlisted"), "a write that was lost unlisted"
    )
    one.script(f"{REBUILT}; UPDATE item SET mark = 'rebuilt'")
    wait_for_rows(two, "SELECT DISTINCT mark FROM item", [("rebuilt",)], timeout_s("rebuilt"))


REFUSED = {
    "CREATE TABLE t (id integer PRIMARY KEY, a text)": "t: id is auto-incremented",
    "CREATE TABLE t (id text PRIMARY KEY, email text UNIQUE)": "t: email has a unique constraint",
    "CREATE TABLE t (a text)": "t: it has no primary key",
    "CREATE VIEW t AS SELECT 1": "t: it is a view",
    "CREATE TABLE other (a text)": "t: there is no such table",
}
REFUSED_IN_SQLITE = {
    "CREATE TABLE t (id text COLLATE NOCASE PRIMARY KEY)": "t: the key column id uses the collation NOCASE",
    "CREATE VIRTUAL TABLE t USING fts5 (a)": "a virtual table",
    "CREATE TABLE t (id text PRIMARY KEY, a);\n"
    "CREATE TRIGGER x AFTER UPDATE ON t BEGIN UPDATE t SET a = 1; END": "its trigger x writes to t",
}
REFUSED_IN_POSTGRES = {
    "CREATE TABLE t (id timestamptz PRIMARY KEY)": (
        "t: the table cannot be synchronized, because the key column id has the type timestamptz"
    )
}


@pytest.mark.parametrize("is_file", [True, False])
def test_tables_that_cannot_be_merged_are_refused_with_the_column(server, tmp_path, is_file):
    """An unsupported table is rejected with exit code 2 and a message that names the cause."""
    for number, (schema, text) in enumerate(
        (REFUSED | (REFUSED_IN_SQLITE if is_file else REFUSED_IN_POSTGRES)).items()
    ):
        with closing(Database(tmp_path / f"{number}.db" if is_file else server.database())) as database:
            database.script(schema if is_file else schema.replace("integer", "serial"))
            with (
                closing(backend_for(database.address)[1]()) as backend,
                pytest.raises(PeernodeError, match=text) as refused,
            ):
                backend.describe("t", ["t"])
            assert refused.value.exit_code == 2


def test_no_password_is_shown():
    """Passwords are removed from database URLs, because all members can read a bridge's reports."""
    assert (
        location_of("postgresql://shop:p@ss@db/stock?password=x&a=b")
        == "postgresql://shop@db/stock?password=&a=b"
    )

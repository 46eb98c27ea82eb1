"""`sql sync` between two PostgreSQL databases, which are migrated and reloaded one at a time."""

import subprocess
from contextlib import ExitStack, closing

import pytest

from peernode.bridges.sql_sync.hold_reasons import explain
from peernode.bridges.sql_sync.operator_commands import backend_for

from ...waiting import wait_until
from .postgres import driver, program
from .postgres_tables import FILLED, ITEM, NUMBERS, held, numbers, start, wait_for_rows
from .running import TIMEOUT_S
from .sync import Database

GRANTS = "CREATE TABLE item (account text, team text, PRIMARY KEY ({}))"


@pytest.fixture
def synced(server, bridges):
    """Return a function that creates a database from each script and starts its bridge."""

    def create(*scripts):
        databases = [stack.enter_context(closing(Database(server.database()))) for _ in scripts]
        for database, script in zip(databases, scripts, strict=True):
            database.script(script)
            start(bridges, database.address).wait_for_output("syncing item")
        return databases

    with ExitStack() as stack:
        yield create


def dump(database, *options):
    return subprocess.check_output([program("pg_dump"), *options, database.address], text=True)


def load(database, script):
    command = [program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", database.address]
    subprocess.run(command, input=script, text=True, check=True)


def test_widening_a_column_restores_the_values_that_it_had_rounded(synced):
    """Widening a column restores the precise values that the narrow type had rounded.

    A value that the migration converts on purpose is still replicated.
    """
    table = "CREATE TABLE item (id text PRIMARY KEY, price numeric{0}, weight numeric{0}, due {1})"
    wide, narrow = synced(table.format("(12,4)", "timestamp"), table.format("(10,2)", "date"))
    values = "SELECT price::text, weight::text, due::text FROM item"
    wide("INSERT INTO item VALUES ('a', 1.2345, 2.5, '2026-02-02 13:45')")
    wait_for_rows(narrow, values, [("1.23", "2.50", "2026-02-02")])
    narrow(
        "ALTER TABLE item ALTER price TYPE numeric(12,4), ALTER due TYPE timestamp,"
        " ALTER weight TYPE numeric(12,4) USING weight * 10"
    )
    for database in (narrow, wide):
        wait_for_rows(database, values, [("1.2345", "25.0000", "2026-02-02 13:45:00")])


@pytest.mark.parametrize("has_new_column", [False, True])
def test_truncating_a_table_and_loading_an_old_dump_reverts_nothing_elsewhere(synced, has_new_column):
    """Truncating a table and loading an old dump does not revert rows in the other database.

    The TRUNCATE fires its trigger, and the dump then disables the triggers.
    """
    one, two = synced(FILLED, ITEM)
    wait_for_rows(two, NUMBERS, numbers(a=0, b=0, c=0))
    backup = dump(two, "--data-only", "--table=item", "--disable-triggers")
    one.script("UPDATE item SET n = 1 WHERE id = 'a'; INSERT INTO item VALUES ('d', 1)")
    wait_for_rows(two, NUMBERS, later := numbers(a=1, b=0, c=0, d=1))
    if has_new_column:
        two("ALTER TABLE item ADD colour text")
    one("UPDATE item SET note = 'seen' WHERE id = 'd'")
    wait_for_rows(two, "SELECT note, (SELECT count(*) FROM _pn_log) FROM item WHERE id = 'd'", [("seen", 0)])
    load(two, f"BEGIN; TRUNCATE item;\n{backup}\nCOMMIT;")
    assert "earlier content" in explain(wait_until(lambda: held(two).get("a"), TIMEOUT_S))
    wait_for_rows(two, NUMBERS, numbers(a=0, b=0, c=0, d=1))
    assert one(NUMBERS) == later


def test_a_database_that_is_restored_as_a_whole_catches_up(bridges, synced):
    """A database restored from a full dump catches up. Its bridge is stopped meanwhile, as the guide requires."""
    one, two = synced(FILLED, ITEM)
    wait_for_rows(two, NUMBERS, numbers(a=0, b=0, c=0))
    backup = dump(two, "--clean", "--if-exists")
    one.script("UPDATE item SET n = 1; DELETE FROM item WHERE id = 'b'; INSERT INTO item VALUES ('d', 1)")
    wait_for_rows(two, NUMBERS, later := numbers(a=1, c=1, d=1))
    assert bridges.all[1].stop() == 0
    load(two, backup)
    bridges.all[1].start()
    for database in (two, one):
        wait_for_rows(database, NUMBERS, later)


def test_a_table_is_paused_while_its_key_columns_are_in_another_order(bridges, synced):
    """Synchronization of a table pauses while its primary key columns are reordered.

    The cluster identifies a row by its key values in order, so they would be swapped.
    """
    one, two = synced(*[GRANTS.format("account, team")] * 2)
    one("INSERT INTO item VALUES ('a', 'admins')")
    wait_for_rows(two, "TABLE item", [("a", "admins")])
    reorder = "ALTER TABLE item DROP CONSTRAINT item_pkey, ADD PRIMARY KEY ({})"
    two(reorder.format("team, account"))
    bridges.all[1].wait_for_output("order of its key columns")
    two("INSERT INTO item VALUES ('b', 'staff')")
    two(reorder.format("account, team"))
    for database in (one, two):
        wait_for_rows(database, "TABLE item ORDER BY 1", [("a", "admins"), ("b", "staff")])


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_table_that_is_rebuilt_while_it_is_described_causes_a_retry(server, in_transaction):
    """A table rebuilt just after the lookup of its name causes a retryable error, not a missing table."""
    with closing(Database(server.database())) as admin, closing(backend_for(admin.address)[1]()) as backend:
        admin(ITEM)
        find = backend._find
        backend._find = lambda name: (find(name), admin.script(f"DROP TABLE item; {ITEM}"))[0]
        with pytest.raises(driver().errors.SerializationFailure), ExitStack() as stack:
            if in_transaction:
                stack.enter_context(backend.transaction())
            backend.describe("item", ["item"])


def test_a_row_from_a_table_with_another_key_is_held(synced):
    """An incoming row is held, not applied, if the two databases have always had different primary keys."""
    one, two = synced(GRANTS.format("account, team"), GRANTS.format("team, account"))
    one("INSERT INTO item VALUES ('a', 'admins')")
    assert "same primary key" in wait_until(lambda: held(two).get("a"), TIMEOUT_S)
    assert two("TABLE item") == []

"""A migration that converts the values of a column runs in each database of `sql sync`, one after the other."""

from contextlib import ExitStack, closing

import pytest

from ...waiting import wait_until
from .postgres_tables import ITEM, NUMBERS, numbers, start, wait_for_rows
from .running import TIMEOUT_S
from .sql_commands import sql
from .sync import Database

POSTGRES, SQLITE = "postgres", "sqlite"


@pytest.fixture
def synced(server, bridges):
    """Return a function that starts a bridge for a new database of each kind, and waits until it has the rows."""

    def create(*kinds, schema=ITEM, rows=numbers(a=1, b=2)):  # noqa: B008
        databases = []
        for kind in kinds:
            address = server.database() if kind == POSTGRES else bridges.directory / f"{len(bridges.all)}.db"
            databases.append(database := stack.enter_context(closing(Database(address))))
            database(schema)
            if not bridges.all:
                database("INSERT INTO item VALUES ('a', 1, ''), ('b', 2, '')")
            start(bridges, database.address).wait_for_output("syncing ")
            if rows:
                await_equal(database, rows)
        return databases

    with ExitStack() as stack:
        yield create


def migrate(database, new_type, value="n"):
    """Change the type of `n`. SQLite needs a new table for that."""
    database.script(
        f"CREATE TABLE new (id text PRIMARY KEY, n {new_type}, note text);"
        f"INSERT INTO new SELECT id, {value}, note FROM item; DROP TABLE item; ALTER TABLE new RENAME TO item"
        if database.is_file
        else f"ALTER TABLE item ALTER n TYPE {new_type} USING {value}"
    )


def await_equal(database, rows):
    wait_for_rows(database, NUMBERS, rows)
    wait_until(lambda: sql("verify", database.address, node="n1")[0] == 0, TIMEOUT_S)


def await_pause(database, rows):
    """Return why the table is paused. It must keep its `rows` until then."""

    def reason():
        assert database(NUMBERS) == rows
        findings = sql("status", database.address, node="n1")[1]
        return next((finding["why"] for finding in findings if "has converted" in finding["why"]), None)

    return wait_until(reason, TIMEOUT_S)


@pytest.mark.parametrize(
    "kinds", [(POSTGRES, POSTGRES), (POSTGRES, SQLITE), (SQLITE, POSTGRES), (SQLITE, SQLITE)], ids="-".join
)
def test_a_conversion_in_both_databases_is_applied_once(bridges, synced, kinds):
    """The second database is paused until it is migrated, and the writes of both applications meanwhile are kept."""
    first, second = synced(*kinds)
    migrate(first, "bigint", "n * 100")
    first("INSERT INTO item VALUES ('c', 300, '')")
    assert "to bigint; run the same conversion" in await_pause(second, numbers(a=1, b=2))
    assert bridges.all[1].stop() == 0
    second.script("UPDATE item SET n = 7 WHERE id = 'b'; INSERT INTO item VALUES ('d', 4, '')")
    bridges.all[1].start()
    wait_until(lambda: "has converted" in bridges.command("health", node="n1").stdout, TIMEOUT_S)
    migrate(second, "bigint", "n * 100")
    for database in (second, first):
        await_equal(database, numbers(a=100, b=700, c=300, d=400))


@pytest.mark.parametrize(
    "migration",
    [
        "ALTER TABLE item ALTER n TYPE bigint USING n * 100; UPDATE item SET note = 'cents'",
        "UPDATE item SET note = 'cents'; ALTER TABLE item ALTER n TYPE bigint USING n * 100",
        "ALTER TABLE item ALTER n TYPE bigint USING n * 100, ADD unit text; UPDATE item SET unit = 'cents'",
    ],
    ids=["update-after", "update-before", "backfill"],
)
def test_a_conversion_is_noticed_in_rows_that_were_updated_too(synced, migration):
    """The migration leaves no row without a line in the change log."""
    first, second = synced(POSTGRES, POSTGRES)
    first.script(migration)
    await_pause(second, numbers(a=1, b=2))
    assert len(sql("status", second.address, node="n1")[1]) == 1
    second.script(migration)
    for database in (second, first):
        await_equal(database, numbers(a=100, b=200))


@pytest.mark.parametrize(("value", "factor"), [("n", 1), ("n * 100", 100)], ids=["kept", "converted"])
def test_unsent_updates_of_every_row_hide_no_conversion(bridges, synced, value, factor):
    """The bridge cannot tell the two migrations apart, so it pauses the other database after either."""
    first, second = synced(POSTGRES, POSTGRES)
    assert bridges.all[0].stop() == 0
    first("UPDATE item SET n = n + 2")
    migrate(first, "bigint", value)
    bridges.all[0].start()
    await_pause(second, numbers(a=1, b=2))
    migrate(second, "bigint", value)
    await_equal(second, numbers(a=3 * factor, b=4 * factor))


def test_a_conversion_during_the_first_copy_is_noticed(server, bridges, synced):
    """The first database has sent its rows, but its copy has not ended: a row from the second waits for a lock."""
    (second,) = synced(POSTGRES)
    second("INSERT INTO item VALUES ('c', 3, '')")
    await_equal(second, numbers(a=1, b=2, c=3))
    slow_insert = (
        "; INSERT INTO item VALUES ('d', 4, ''); CREATE FUNCTION await_lock() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN new; END';"
        " CREATE TRIGGER slow BEFORE INSERT ON item FOR EACH ROW EXECUTE FUNCTION await_lock()"
    )
    with closing(Database(server.database())) as first:
        first.script(ITEM + slow_insert)
        first("SELECT pg_advisory_lock(1)")
        start(bridges, first.address)
        wait_for_rows(second, NUMBERS, numbers(a=1, b=2, c=3, d=4))
        bridges.all[1].kill()
        first("SELECT pg_advisory_unlock(1)")
        migrate(first, "bigint", "n * 100")
        bridges.all[1].start()
        await_pause(second, numbers(a=1, b=2, c=3, d=4))
        migrate(second, "bigint", "n * 100")
        for database in (first, second):
            await_equal(database, numbers(a=100, b=200, c=300, d=400))


def test_each_of_several_migrations_is_applied_once(synced):
    """A database stays paused through a migration that converts nothing. A later conversion pauses it again."""
    first, second = synced(POSTGRES, POSTGRES)
    migrate(first, "smallint")
    migrate(first, "bigint", "n * 100")
    await_pause(second, numbers(a=1, b=2))
    migrate(second, "smallint")
    await_pause(second, numbers(a=1, b=2))
    migrate(second, "bigint", "n * 100")
    await_equal(second, numbers(a=100, b=200))
    migrate(second, "int", "n / 10")
    await_pause(first, numbers(a=100, b=200))
    migrate(first, "int", "n / 10")
    for database in (first, second):
        await_equal(database, numbers(a=10, b=20))
        assert database("SELECT * FROM _pn_conflicts") == []


def test_a_type_change_that_converts_nothing_pauses_nothing(synced):
    """That holds also if the values read differently in the new type."""
    first, *others = synced(POSTGRES, POSTGRES, SQLITE)
    migrate(first, "bigint")
    migrate(others[1], "text")
    first("INSERT INTO item VALUES ('c', 3, '')")
    await_equal(others[1], numbers(a="1", b="2", c="3"))
    for database in (first, others[0]):
        await_equal(database, numbers(a=1, b=2, c=3))


def test_a_database_can_take_the_converted_values_instead(synced):
    """It needs the new type for that, or a repair. A repair does not release a column that has the former type."""
    first, second = synced(POSTGRES, POSTGRES)
    (lite,) = synced(SQLITE, schema=ITEM.replace("n int", "n numeric"))
    migrate(first, "bigint", "n * 100")
    assert "change only its type" in await_pause(second, numbers(a=1, b=2))
    assert "verify --repair" in await_pause(lite, numbers(a=1, b=2))
    for database in (second, lite):
        sql("verify", database.address, "--repair", node="n1")
    await_equal(lite, numbers(a=100, b=200))
    await_pause(second, numbers(a=1, b=2))
    migrate(second, "bigint")
    await_equal(second, numbers(a=100, b=200))


def test_a_database_that_joins_is_paused_only_with_the_former_type(bridges, synced):
    """The conversion ran while the bridge was stopped, and a repair has not sent it as an ordinary change."""
    (first,) = synced(POSTGRES)
    assert bridges.all[0].stop() == 0
    migrate(first, "bigint", "n * 100")
    sql("verify", first.address, "--repair", node="n1")
    bridges.all[0].start()
    await_equal(first, numbers(a=100, b=200))
    synced(SQLITE, schema=ITEM.replace("n int", "n numeric"), rows=numbers(a=100, b=200))
    (old,) = synced(POSTGRES, rows=None)
    await_pause(old, [])
    migrate(old, "bigint", "n * 100")
    await_equal(old, numbers(a=100, b=200))

"""`sql sync` under what administrators do to PostgreSQL: migrations, privileges, disabled triggers and poolers.

Each test syncs a PostgreSQL database with a SQLite file, through two bridges on one node.
"""

import os
import subprocess
from contextlib import ExitStack, closing

import pytest

from peernode.bridges.sql_sync.backend import IncompatibleRow
from peernode.bridges.sql_sync.operator_commands import backend_for
from peernode.client import PeernodeError

from ...waiting import wait_until
from ..redis.servers import require_program
from .postgres import PGBOUNCER, driver, pgbouncer, program
from .postgres_tables import FILLED, ITEM, NUMBERS, held, numbers, start, wait_for_rows, watching
from .sync import Database


@pytest.fixture
def connect():
    """Return a function that opens a database and runs a script in it. The test's teardown closes it."""

    def opened(address, script=""):
        database = stack.enter_context(closing(Database(address)))
        if script:
            database.script(script)
        return database

    with ExitStack() as stack:
        yield opened


@pytest.fixture
def lite(bridges, connect):
    """A synced SQLite file."""
    database = connect(bridges.directory / "n1/peer.db", ITEM)
    start(bridges, database.address)
    return database


@pytest.fixture
def watched(server, connect):
    """Yield an application connection, a backend and a table, for a database with triggers but no bridge."""
    app = connect(server.database(), FILLED)
    with watching(app.address, "item") as (backend, table):
        yield app, backend, table


# Rows that the bridge cannot see are not deleted

REWRITES = (
    "ALTER TABLE item ALTER note TYPE varchar(20)",
    "CREATE TEMP TABLE saved AS TABLE item; TRUNCATE item; INSERT INTO item TABLE saved",
    "CREATE TABLE new (LIKE item INCLUDING ALL); INSERT INTO new TABLE item;"
    " ALTER TABLE item RENAME TO old; ALTER TABLE new RENAME TO item",
)


def test_a_rewritten_table_loses_no_rows(server, bridges, connect, lite):
    """A table rewrite deletes no rows elsewhere.

    Each rewrite commits while the bridge is waiting for a lock in order to read changed rows.
    """
    app = connect(server.database(), FILLED)
    admin = connect(app.address)
    start(bridges, app.address)
    wait_for_rows(lite, NUMBERS, numbers(a=0, b=0, c=0))
    lite("CREATE TABLE deleted (id)")
    lite("CREATE TRIGGER note AFTER DELETE ON item BEGIN INSERT INTO deleted VALUES (old.id); END")
    for n, rewrite in enumerate(REWRITES, 1):
        admin(f"BEGIN; UPDATE item SET n = {n}; COMMIT; BEGIN; {rewrite}")
        wait_until(lambda: app("SELECT 1 FROM pg_locks WHERE NOT granted"))
        admin("COMMIT")
        wait_for_rows(lite, NUMBERS, numbers(a=n, b=n, c=n))
        assert lite("SELECT * FROM deleted") == [], rewrite


def test_a_table_that_was_rewritten_after_the_snapshot_is_not_described(server, connect):
    """Describing a table that was rewritten after the transaction's snapshot raises a retryable error.

    A command that looks up its tables inside its transaction cannot have locked them first.
    """
    app = connect(server.database(), FILLED)
    with closing(backend_for(app.address)[1]()) as backend:
        backend.begin(writes=False)
        backend.has_table("item")
        app(REWRITES[0])
        with pytest.raises(backend.race_errors, match="rewritten"):
            backend.describe("item", ["item"])


def test_a_transaction_that_cannot_lock_its_tables_is_rolled_back(watched):
    """A transaction that cannot lock its tables is rolled back, so the bridge can retry on the connection."""
    app, backend, _ = watched
    app("ALTER TABLE item RENAME TO away")
    with pytest.raises(backend.race_errors):
        backend.begin(writes=True)
    app("ALTER TABLE away RENAME TO item")
    with backend.transaction(writes=True):
        assert backend.pending(["item"], 1) == []


def test_a_table_that_was_swapped_out_is_not_compared(watched):
    """Describing a table fails if it was renamed and replaced while no bridge was running.

    `sql verify` finds a table by its triggers, which stay with the old table.
    """
    app, backend, _ = watched
    app(REWRITES[2])
    with pytest.raises(PeernodeError, match=r"renamed to public\.old"):
        backend.describe("item", ())


def test_trigger_replacement_does_not_wait_for_a_long_reader(watched):
    """Replacing triggers fails with a transient error while a long transaction reads the table.

    A DROP that waited for its lock would block the application's queries.
    """
    app, backend, table = watched
    app("ALTER TABLE item DISABLE TRIGGER ALL")
    with app.transaction():
        app("SELECT * FROM item")
        with (
            pytest.raises(backend.transient_errors, match="triggers of item"),
            backend.transaction(writes=True),
        ):
            backend.install_triggers([table])
    with backend.transaction(writes=True):
        assert backend.install_triggers([table]) == {"item"}


def test_a_table_with_hidden_rows_is_paused(server, bridges, connect, lite):
    """The bridge pauses a table that is affected by row security, missing privileges or inheritance.

    It logs the cause, deletes nothing, and catches up once the cause is removed.
    """
    user = f"shop{os.urandom(4).hex()}"
    admin = connect(
        server.database(),
        f"{FILLED}; CREATE ROLE {user} LOGIN; GRANT SET ON PARAMETER session_replication_role TO {user};"
        f"GRANT ALL ON SCHEMA public TO {user}; ALTER TABLE item OWNER TO {user};"
        "ALTER TABLE item ENABLE ROW LEVEL SECURITY; CREATE POLICY visible ON item USING (id != 'a')",
    )
    bridge = start(bridges, admin.address.replace("postgres@", f"{user}@"))
    wait_for_rows(lite, NUMBERS, numbers(a=0, b=0, c=0))
    obstacles = {
        "BYPASSRLS": ("ALTER TABLE item FORCE ROW LEVEL SECURITY", f"ALTER ROLE {user} BYPASSRLS"),
        "GRANT ALL ON item": (f"REVOKE SELECT ON item FROM {user}", f"GRANT ALL ON item TO {user}"),
        "child tables": (
            "CREATE TABLE child () INHERITS (item); INSERT INTO child VALUES ('z', 0, '')",
            "ALTER TABLE child NO INHERIT item",
        ),
    }
    for n, (remedy, (hide, reveal)) in enumerate(obstacles.items(), 1):
        admin.script(f"{hide}; UPDATE item SET n = {n}")
        bridge.wait_for_output(remedy)
        assert lite(NUMBERS) == numbers(a=n - 1, b=n - 1, c=n - 1)
        admin(reveal)
        wait_for_rows(lite, NUMBERS, numbers(a=n, b=n, c=n))


def test_a_partition_stays_synced_when_it_is_detached(server, bridges, connect, lite):
    """A table partition stays synchronized after it is detached. Until then, rows outside its range are held."""
    app = connect(
        server.database(),
        f"{FILLED}; CREATE TABLE whole (LIKE item INCLUDING ALL) PARTITION BY RANGE (id);"
        "ALTER TABLE whole ATTACH PARTITION item FOR VALUES FROM ('a') TO ('m')",
    )
    start(bridges, app.address).wait_for_output("syncing item")
    lite("INSERT INTO item VALUES ('z', 0, '')")
    assert "partition constraint" in wait_until(lambda: held(app))["z"]
    app.script("UPDATE whole SET n = 1; ALTER TABLE whole DETACH PARTITION item; DROP TABLE whole")
    wait_for_rows(lite, NUMBERS, numbers(a=1, b=1, c=1, z=0))


# Every change is sent


def test_an_update_that_commits_after_a_later_log_line_is_sent(watched):
    """An update that commits after a comparison has logged the same row is still sent.

    The update counts as a new change, even after a crash.
    """
    app, backend, table = watched
    with app.transaction():
        app("UPDATE item SET n = 1 WHERE id = 'a'")
        with backend.transaction(writes=True):
            backend.log_row(table, ("a",))
        with backend.transaction():
            (before,) = backend.pending(["item"], 10)
    with backend.transaction(writes=True):
        backend.clear_pending(before)
    with backend.transaction(writes=True):
        (after,) = backend.pending(["item"], 10)
        assert after.id != before.id
        assert backend.logged_ids(after, [before.id, after.id, bytes(8)]) in (
            [before.id, after.id],
            [after.id, before.id],
        )
        backend.clear_pending(after)
        assert backend.pending(["item"], 10) == []


def test_changes_that_bypass_ordinary_triggers_are_sent(server, bridges, connect, lite):
    """Changes made with triggers disabled, in replica mode or by ALTER TYPE are sent.

    The catalog reveals them, so the bridge does not wait for its periodic comparison.
    """
    app = connect(server.database(), FILLED)
    bridge = start(bridges, app.address)
    wait_for_rows(lite, NUMBERS, numbers(a=0, b=0, c=0))
    disabled = (
        "ALTER TABLE item DISABLE TRIGGER ALL; UPDATE item SET n = {}; ALTER TABLE item ENABLE TRIGGER ALL"
    )
    scripts = (
        disabled.format(1),
        "SET LOCAL session_replication_role = replica; UPDATE item SET n = 2",
        "ALTER TABLE item ALTER n TYPE int USING 3",
    )
    for n, script in enumerate(scripts, 1):
        app(script)
        wait_for_rows(lite, NUMBERS, numbers(a=n, b=n, c=n))
        wait_for_rows(
            app, "SELECT name FROM _pn_state WHERE name LIKE 'due/%' UNION SELECT key FROM _pn_log", []
        )
    assert bridge.stop() == 0
    app(
        f"{disabled.format(4)}; SET LOCAL session_replication_role = replica; DELETE FROM item WHERE id = 'c'"
    )
    assert app("SELECT key FROM _pn_log") == []
    bridge.start()
    wait_for_rows(lite, NUMBERS, numbers(a=4, b=4))


def test_a_crash_that_empties_an_unlogged_table_is_noticed(watched):
    """After a server crash, an unlogged table is treated as if its triggers had been missing.

    The bridge detects crash recovery from the reset of the server's statistics.
    """
    app, backend, table = watched
    for script, lacking in (
        ("SELECT pg_stat_reset_shared('bgwriter')", set()),
        ("ALTER TABLE item SET UNLOGGED", {"item"}),
        ("SELECT 1", set()),
        ("SELECT pg_stat_reset_shared('bgwriter')", {"item"}),
    ):
        app(script)
        with backend.transaction(writes=True):
            assert backend.install_triggers([table]) == lacking, script


def in_two_schemas():
    return ";".join(f"CREATE SCHEMA {it}; {ITEM.replace('item', f'{it}.item')}" for it in ("north", "south"))


def test_tables_of_one_name_in_two_schemas_are_both_synced(server, bridges, connect):
    """Tables with the same name in two schemas are synchronized separately, in whichever order they are listed."""
    one, two = (connect(server.database(), in_two_schemas()) for _ in range(2))
    one("INSERT INTO north.item VALUES ('a', 1); INSERT INTO south.item VALUES ('a', 2)")
    start(bridges, one.address, "north.item,south.item")
    start(bridges, two.address, "south.item,north.item")
    wait_for_rows(two, "SELECT (SELECT n FROM north.item), (SELECT n FROM south.item)", [(1, 2)])


def test_a_synced_table_keeps_its_name_in_the_cluster(server, connect):
    """Adding a same-named table from another schema must not change a synchronized table's cluster-wide name.

    That would disconnect the table from the other databases. `sql status` also finds it by that name.
    """
    app = connect(server.database(), in_two_schemas())
    with closing(backend_for(app.address)[1]()) as backend, backend.transaction(writes=True):
        backend.create_internal_tables()
        backend.install_triggers([backend.describe("south.item", ["south.item"])])
        assert backend.describe("item", ()).sql == "south.item"
        with pytest.raises(PeernodeError, match="has been synced as item"):
            backend.describe("south.item", ["north.item", "south.item"])


REJECTING = """CREATE INDEX ON item (note);
CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
IF new.id = tg_argv[0] THEN RAISE 'not %', new.id USING errcode = tg_argv[1]; END IF; RETURN new; END $$;
CREATE TRIGGER raised BEFORE INSERT ON item FOR EACH ROW EXECUTE FUNCTION reject('raised', 'P0001');
CREATE TRIGGER internal BEFORE INSERT ON item FOR EACH ROW EXECUTE FUNCTION reject('internal', 'XX000');
CREATE TRIGGER denied BEFORE INSERT ON item FOR EACH ROW EXECUTE FUNCTION reject('denied', '42501');
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON item INITIALLY DEFERRED FOR EACH ROW
EXECUTE FUNCTION reject('late', '23514');
ALTER TABLE item ENABLE ALWAYS TRIGGER raised, ENABLE ALWAYS TRIGGER internal, ENABLE ALWAYS TRIGGER denied,
ENABLE ALWAYS TRIGGER late"""


def test_rejected_rows_are_held_and_stop_no_other(server, bridges, connect, lite):
    """A row that PostgreSQL rejects is held for retry and does not block other rows.

    This applies to any error class, to deferred constraints, and to locked rows.
    """
    app = connect(server.database(), ITEM)
    app(REJECTING)
    start(bridges, app.address).wait_for_output("syncing item")
    notes = dict.fromkeys(("raised", "internal", "denied", "late"), "")
    for key, note in (notes | {"wide": os.urandom(3000).hex(), "nul": "\0", "z": ""}).items():
        lite("INSERT INTO item VALUES (?, 0, ?)", key, note)
    wait_for_rows(app, "SELECT id, (SELECT count(held) FROM _pn_rows) FROM item", [("z", 6)])
    reasons = {key: f"not {key}" for key in notes} | {"wide": "index row", "nul": "NUL"}
    assert {key: reasons[key] in reason for key, reason in held(app).items()} == dict.fromkeys(reasons, True)
    with app.transaction():
        app("SELECT * FROM item FOR UPDATE")
        lite.script("UPDATE item SET n = 1 WHERE id = 'z'; INSERT INTO item VALUES ('zz', 1, '')")
        wait_for_rows(reader := connect(app.address), NUMBERS, numbers(z=0, zz=1))
        assert "locked" in wait_until(lambda: held(reader).get("z"))
    wait_for_rows(app, NUMBERS, numbers(z=1, zz=1))


# The bridge does not harm the application

SESSION_STATE = """SELECT pg_backend_pid(), ARRAY(SELECT name FROM pg_settings WHERE source = 'session'
AND name NOT IN ('application_name', 'client_encoding') UNION ALL SELECT name FROM pg_prepared_statements
UNION ALL SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
UNION ALL SELECT 'applying' WHERE current_setting('peernode.applying', true) = 'on')"""


@pytest.fixture
def pooled(server, connect):
    """A database with rows: a direct connection to it, and its address in a pool of two sessions."""
    require_program(PGBOUNCER or "pgbouncer", "pgbouncer")
    direct = connect(server.database(), FILLED)
    with pgbouncer(server, sessions=2) as pool:
        yield direct, pool.url(direct("SELECT current_database()")[0][0])


def state_of_sessions(address):
    """Occupy both sessions of the pool, and return the state that earlier clients have left in them."""
    with driver().connect(address) as one, driver().connect(address) as two:
        found = dict(it.execute(SESSION_STATE).fetchone() for it in (one, two))
    return list(found.values())


def test_nothing_leaks_through_a_transaction_pool(bridges, lite, pooled):
    """Rows go both ways, and the pool's sessions have no setting, lock or prepared statement of the bridge."""
    direct, address = pooled
    assert state_of_sessions(address) == [[], []]
    bridge = start(bridges, address)
    wait_for_rows(lite, NUMBERS, numbers(a=0, b=0, c=0))
    lite("UPDATE item SET n = 1")
    wait_for_rows(direct, NUMBERS, numbers(a=1, b=1, c=1))
    assert state_of_sessions(address) == [[], []]
    for other in (address, direct.address):
        with (
            closing(backend_for(other)[1]()) as backend,
            pytest.raises(backend.transient_errors, match="another"),
            backend.claim(),
        ):
            pass
    assert bridge.stop() == 0
    assert bridges.command("sql", "unsync", address).returncode == 0
    assert state_of_sessions(address) == [[], []]
    assert direct("SELECT relname FROM pg_class WHERE relname ~ '^_pn_'") == []


def test_a_pooled_bridge_waits_for_a_direct_one_and_for_a_lease(pooled):
    """A bridge that uses PgBouncer cannot claim a database while a direct bridge or a lease holds it.

    The lease of a killed bridge expires.
    """
    direct, address = pooled

    def claim(url):
        with closing(backend_for(url)[1]()) as backend, backend.claim():
            pass

    claim(address)
    direct("INSERT INTO _pn_lease VALUES ('killed', now() + interval '1 hour')")
    with pytest.raises(driver().OperationalError, match="was killed"):
        claim(address)
    direct("UPDATE _pn_lease SET expires = now()")
    claim(address)
    with (
        closing(backend_for(direct.address)[1]()) as backend,
        backend.claim(),
        pytest.raises(backend.transient_errors, match="another"),
    ):
        claim(address)


LOCAL_TABLES = """INSERT INTO item VALUES ('d', 0, ''), ('e', 0, '');
CREATE TABLE part (id text PRIMARY KEY, item text REFERENCES item ON DELETE CASCADE ON UPDATE CASCADE,
    whole text REFERENCES part ON DELETE CASCADE);
INSERT INTO part VALUES ('a1', 'a', NULL), ('a2', NULL, 'a1'), ('a3', NULL, 'a2'),
    ('b1', 'b', NULL), ('c1', 'c', NULL);
CREATE TABLE label (item text PRIMARY KEY REFERENCES item (id) ON DELETE CASCADE ON UPDATE CASCADE);
CREATE TABLE print (label text REFERENCES label ON DELETE SET NULL ON UPDATE CASCADE);
INSERT INTO label VALUES ('a'), ('b'); INSERT INTO print VALUES ('a'), ('b');
CREATE TABLE visit (nulled text REFERENCES item ON DELETE SET NULL, reset text DEFAULT 'e' REFERENCES item
    ON DELETE SET DEFAULT);
INSERT INTO visit VALUES ('a', 'a');
CREATE TABLE invoice (item text REFERENCES item); INSERT INTO invoice VALUES ('c');
CREATE TABLE shelf (item text PRIMARY KEY REFERENCES item ON DELETE CASCADE); INSERT INTO shelf VALUES ('d');
CREATE TABLE loan (shelf text REFERENCES shelf DEFERRABLE INITIALLY DEFERRED); INSERT INTO loan VALUES ('d')"""


def column(database, name, table):
    return sorted((it for (it,) in database(f"SELECT {name} FROM {table}")), key=str)


def test_deletes_and_key_changes_cascade_to_local_tables(server, bridges, connect):
    """Replicated deletes and key changes cascade to unsynchronized tables, in SQLite and in PostgreSQL.

    The key change may come from either kind of database. A delete that cannot cascade is held.
    """
    databases = [
        connect(it, f"{FILLED}; {LOCAL_TABLES}")
        for it in (server.database(), bridges.directory / "n1/local.db")
    ]
    pg, lite = databases
    origin = connect(bridges.directory / "n1/origin.db", ITEM)
    for it, bridge in [(it, start(bridges, it.address)) for it in (*databases, origin)]:
        bridge.wait_for_output("syncing item")
        wait_for_rows(it, "SELECT count(*), (SELECT count(*) FROM _pn_log) FROM item", [(5, 0)])

    origin.script(
        "DELETE FROM item WHERE id IN ('a', 'c', 'd'); UPDATE item SET id = 'x' WHERE id = 'b';"
        "UPDATE item SET id = 'y', n = 1 WHERE id = 'x'"
    )
    for it in databases:
        wait_for_rows(it, NUMBERS, numbers(c=0, d=0, e=0, y=1))
        wait_for_rows(it, "SELECT count(held) FROM _pn_rows", [(2,)])
        assert it("SELECT id, item FROM part ORDER BY id") == [("b1", "y"), ("c1", "c")]
        assert (column(it, "item", "label"), column(it, "label", "print")) == (["y"], [None, "y"])
        assert (it("SELECT * FROM visit"), it("SELECT * FROM shelf")) == ([(None, "e")], [("d",)])
        reasons = held(it)
        assert ("invoice" in reasons["c"], "loan" in reasons["d"]) == (True, True), reasons

    pg("UPDATE item SET id = 'z' WHERE id = 'y'")
    origin("DELETE FROM item WHERE id = 'e'")
    for it in databases:
        it.script("DELETE FROM invoice; DELETE FROM loan")
    for it in databases:
        wait_for_rows(it, NUMBERS, numbers(e=0, z=1))
        wait_for_rows(it, "SELECT count(held), (SELECT count(*) FROM _pn_moves) FROM _pn_rows", [(1, 0)])
        assert "visit" in held(it)["e"], "its default is the deleted row"
        assert (it("SELECT id, item FROM part"), it("SELECT * FROM shelf")) == ([("b1", "z")], [])
    assert lite("PRAGMA foreign_key_check") == []
    dump = subprocess.check_output([program("pg_dump"), pg.address])
    restore = [program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", server.database()]
    subprocess.run(restore, input=dump, check=True, stdout=subprocess.DEVNULL)


@pytest.mark.parametrize("kind", ["SQLite", "PostgreSQL"])
def test_a_cascade_changes_no_synchronized_table(server, tmp_path, connect, kind):
    """A replicated delete does not cascade into another synchronized table.

    That table receives its changes from the originating database, which may have kept the rows.
    """
    app = connect(
        server.database() if kind == "PostgreSQL" else tmp_path / "app.db",
        f"{FILLED}; CREATE TABLE shelf (id text PRIMARY KEY REFERENCES item ON DELETE CASCADE);"
        "CREATE TABLE part (id text PRIMARY KEY, item text REFERENCES item ON DELETE CASCADE,"
        " shelf text REFERENCES shelf ON DELETE CASCADE);"
        "INSERT INTO shelf VALUES ('b'); INSERT INTO part VALUES ('1', 'a', NULL), ('2', NULL, 'b')",
    )
    with watching(app.address, "item", "part") as (backend, table), backend.transaction(writes=True):
        backend.write(table, ("a",), None)
        with pytest.raises(IncompatibleRow, match="would change a synchronized table"):
            backend.write(table, ("b",), None)
    assert (column(app, "id", "item"), column(app, "id", "part")) == (["b", "c"], ["1", "2"])


def test_a_cascade_sees_what_the_application_has_just_committed(server, connect):
    """A new child is deleted with its parent, but a row that has changed since it was read is not overwritten."""
    app = connect(
        server.database(), f"{FILLED}; CREATE TABLE part (item text REFERENCES item ON DELETE CASCADE)"
    )
    with watching(app.address, "item") as (backend, table):
        with backend.transaction(writes=True):
            backend.read(table, ("a",))
            app("INSERT INTO part VALUES ('a')")
            backend.write(table, ("a",), None)
        assert app("SELECT * FROM part") == []
        for key, change in (("b", "UPDATE item SET n = 1"), ("new", "INSERT INTO item VALUES ('new', 1)")):
            with backend.transaction(writes=True):
                backend.read(table, (key,))
                app(change)
                with pytest.raises(backend.race_errors):
                    backend.write(table, (key,), {"n": 2})
    assert app(NUMBERS) == numbers(b=1, c=1, new=1)


def test_a_row_without_its_local_parent_is_rejected(server, connect):
    """An incoming row is rejected if its parent is missing from an unsynchronized table.

    With such a row, a dump of the database could not be restored.
    """
    app = connect(
        server.database(),
        f"{ITEM}; CREATE TABLE size (n int PRIMARY KEY); INSERT INTO size VALUES (1);"
        "ALTER TABLE item ADD FOREIGN KEY (n) REFERENCES size",
    )
    with watching(app.address, "item") as (backend, table), backend.transaction(writes=True):
        backend.write(table, ("a",), {"n": 1})
        backend.write(table, ("b",), {"n": None})
        with pytest.raises(IncompatibleRow, match="local table size"):
            backend.write(table, ("c",), {"n": 2})
    assert app(NUMBERS) == numbers(a=1, b=None)

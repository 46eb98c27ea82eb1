"""Runs every example of the SQL guides and their reference on two machines."""

import re
from contextlib import closing

import pytest

from peernode.limits import BASE_IMAGE_FILE_BYTES_MIN

from ..bridges.postgres import INITDB, postgres
from ..bridges.running import wait_for_value
from ..bridges.sync import Database
from ..redis.servers import require_program
from .machines import check_sections, examples_in, parse_examples, two_machines, write_program

KEEP_PAGE, SYNC_PAGE = "docs/guide/sqlite-failover.md", "docs/guide/sql-sync.md"
COPIES_PAGE = "docs/guide/sqlite-copies.md"
COPIES = (
    "Send a file and receive a copy",
    "Replace the sender's machine",
    "Collect many files",
    "When the file is restored or replaced",
)
REFERENCE = "docs/reference/sql.md"
KEEP = (
    "Replicate a SQLite file with failover",
    "Check the replicas",
    "Go back to an earlier state",
    "Back up and restore",
)
LARGE = ("Large files",)
SYNC = (
    "Synchronize tables between several writers",
    "Resolve conflicts",
    "Find rows that are not synchronized",
    "Restore a database",
)
VARYING = {r"\d{4}-\d\d-\d\dT\S+Z|(?<=token )\d+|\b(241|262144)\b|[\d.]+ (s|[MG]iB|%)": "..."}
"""Times, fencing tokens, and sizes."""
LONG_LEASE = {" -- ./serve": " --ttl 60s -- ./serve"}
"""Keeps a busy machine from losing its lease."""
BUSY_TIMEOUT = {"^sqlite3": "sqlite3 -cmd '.timeout 30000'"}
"""Lets `.restore` wait for a transaction of the bridge. By default it gives up after 0.3 s."""
STOCK = "CREATE TABLE item (id text PRIMARY KEY, amount int); CREATE TABLE place (id text PRIMARY KEY)"


@pytest.fixture
def machines(tmp_path):
    require_program("sqlite3", "sqlite3")
    with two_machines(tmp_path) as pair:
        yield pair


@pytest.mark.fast
def test_every_example_has_a_test():
    """The pages have no example outside the sections that the tests below run completely."""
    check_sections(KEEP_PAGE, KEEP)
    check_sections(SYNC_PAGE, SYNC)
    check_sections(COPIES_PAGE, COPIES)
    check_sections(REFERENCE, LARGE)


@pytest.mark.fast
def test_examples_are_found_and_must_be_run():
    """Indented, fenced and inline examples are found, and a test that leaves one out fails."""
    page = "# A\n\n    $ one\n    1\n\n`files` or `peernode\nx`\n## B\n```sh\n# two\n```\n- item\n\n      three\n"
    found = {
        heading: [(it.command, it.shown) for it in steps] for heading, steps in parse_examples(page).items()
    }
    assert found == {"A": [("one", ["1"]), ("peernode x", [])], "B": [("# two", []), ("three", [])]}
    with pytest.raises(AssertionError, match="no test runs"), examples_in(KEEP_PAGE, KEEP):
        pass


def test_sql_copies(machines):
    """The examples of the fixed roles copy a file, move its sender, and recover the version before a change."""
    a, b = machines
    a.run("sqlite3 till.db 'CREATE TABLE sale (item)'")
    with examples_in(COPIES_PAGE, COPIES) as examples:
        sender = a.start(examples.take("peernode sql keep till.db", VARYING))
        b.start(examples.take("peernode sql keep shop17.db", VARYING))
        b.run_until(examples.take("peernode sql status", VARYING))
        (b.directory / "tills").mkdir()
        collector = b.start(examples.take("peernode sql keep /srv/tills", {"/srv/": ""}))
        b.run_until("sqlite3 -readonly tills/shop17.db .tables", says="sale")
        collector.terminate()
        sender.terminate()
        b.run(examples.take("peernode sql recover"))
        successor = b.start(examples.take("peernode sql keep till.db"), says="b sends till.db")
        b.run("sqlite3 -cmd '.timeout 30000' till.db \"INSERT INTO sale VALUES ('watched')\"")
        b.run_until("sqlite3 -readonly shop17.db 'SELECT item FROM sale'", says="watched")
        successor.terminate()
        successor.wait()
        b.run("sqlite3 till.db 'DELETE FROM sale'")
        b.start("peernode sql keep till.db -k till/shop17 --send-only", says="no sender has watched")
        b.run(examples.take("peernode health --seen"))
        b.run(examples.take("peernode sql recover till.db --previous"))
        assert b.run("sqlite3 NEW 'SELECT item FROM sale'") == "watched\n"


def test_sql_keep(machines):
    """The examples of `sql keep` replicate, back up and restore a database, and show the transfer of a large one."""
    a, b = machines
    for machine in machines:
        write_program(machine.directory / "serve", "#!/bin/sh\ntouch serving\nexec sleep 600\n")

    def wait_for_notes(expected):
        wait_for_value(
            lambda: b.run("sqlite3 -cmd '.timeout 30000' app.db 'SELECT text FROM note'"), expected
        )

    a.run(
        "sqlite3 app.db \"CREATE TABLE note AS SELECT 'first' AS text;"
        f' CREATE TABLE bulk AS SELECT randomblob({BASE_IMAGE_FILE_BYTES_MIN})"'
    )
    assert a.run("peernode sql status") == "no `sql keep` or `sql sync` command is running in this cluster\n"
    with examples_in(KEEP_PAGE, KEEP) as examples, examples_in(REFERENCE, LARGE) as large:
        writer, standby = (examples.take("peernode sql keep", VARYING | LONG_LEASE) for _ in machines)
        current, transferring = (it.take("peernode sql status", VARYING) for it in (examples, large))
        a.start(writer)
        (hold := b.daemon.home / "hold-receiving").touch()
        waiting = b.start(standby.command, PATCHES="holds_transfers")
        a.run_until(transferring)
        hold.unlink()
        waiting.terminate()
        waiting.wait()
        b.start(standby)
        a.run_until(current)
        assert [(it.directory / "serving").exists() for it in machines] == [True, False]
        b.run_until(examples.take("peernode sql verify"))
        health = examples.take("peernode health")
        for machine in machines:
            machine.run_until(health)

        b.run(examples.take('sqlite3 app.db "VACUUM'))
        a.run("sqlite3 -cmd '.timeout 30000' app.db \"UPDATE note SET text = 'second'\"")
        wait_for_notes("second\n")
        b.run_until(examples.take("peernode sql history", VARYING | {"1377": "..."}))
        recovery = examples.take("peernode sql recover app.db", VARYING | {"14:05 ": "now ", "6m": "..."})
        recovery.shown.append("that is this copy's latest state, ...")
        b.run(recovery)
        b.run(examples.take("peernode sql recover -k"))
        assert b.run("sqlite3 current.db 'SELECT text FROM note'") == "second\n"
        (b.directory / "copy.db").rename(a.directory / "copy.db")
        a.run(examples.take("sqlite3 app.db '.restore", BUSY_TIMEOUT))
        wait_for_notes("first\n")


def test_sql_sync(machines):
    """The examples of `sql sync` merge SQLite with PostgreSQL, resolve a conflict, and restore a backup."""
    a, b = machines
    require_program(INITDB or "initdb", "postgresql")
    with (
        postgres() as server,
        closing(Database(a.directory / "stock.db")) as lite,
        closing(Database(server.database())) as pg,
        examples_in(SYNC_PAGE, SYNC) as examples,
    ):

        def wait_for_amount(amount):
            for database in (lite, pg):
                wait_for_value(lambda it=database: it("SELECT id, amount FROM item"), [("nails", amount)])

        lite.script(f"{STOCK}; INSERT INTO item VALUES ('nails', 9)")
        pg.script(STOCK)
        sync_lite = examples.take("peernode sql sync stock.db")
        sync_pg = examples.take("peernode sql sync postgresql:", {r"postgresql://\S+": f"'{pg.address}'"})
        first = a.start(sync_lite, says="syncing")
        b.start(sync_pg, says="syncing")
        wait_for_amount(9)
        a.run("sqlite3 -cmd '.timeout 30000' stock.db '.backup backup.db'")

        first.terminate()
        first.wait()
        pg("UPDATE item SET amount = 5")
        wait_for_value(lambda: pg("SELECT count(*) FROM _pn_log"), [(0,)])
        lite("UPDATE item SET amount = 7")
        first = a.start(sync_lite, says="syncing")
        wait_for_amount(7)
        listed = a.run_until(examples.take("peernode sql conflicts", VARYING | {"^[0-9a-f]{16}": "..."}))
        a.run(examples.take("peernode sql resolve", {"[0-9a-f]{16}": re.findall("[0-9a-f]{16}", listed)[0]}))
        wait_for_amount(5)

        a.run(examples.take("sqlite3 stock.db '.restore", BUSY_TIMEOUT))
        wait_for_amount(5)
        b.run_until(examples.take("peernode sql status"), says="stock.db")
        a.run_until(examples.take("peernode sql status stock.db"), says="all rows are synced")
        a.run_until(examples.take("peernode sql verify"))
        first.terminate()
        first.wait()
        a.run(examples.take("peernode sql unsync"))
        assert lite("SELECT name FROM sqlite_master WHERE name GLOB '_pn_*'") == []

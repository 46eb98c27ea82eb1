"""Today's `files`, `sql keep` and `sql sync` continue from the state that the released bridges left behind.

Each test runs released bridges on two released daemons, and then upgrades the machines: one by one from 1.0,
and all at once from an earlier release. Changes made while a bridge is down show whether its state was understood:
a bridge without state would restore deleted items, report edits as conflicts, or send everything again. The tests
observe only files, rows, keys and JSON output, never message texts.
"""

import json
import shutil
import sqlite3
import subprocess
from contextlib import closing, suppress
from ctypes.util import find_library
from pathlib import Path

import pytest

from ..e2e.redis.servers import require_program
from ..waiting import wait_until
from . import OLDEST_PEER, SCHEMA_5
from .bridged_machines import DEADLINE_S, Machine, await_contents, files_in, released_machines, upgrade
from .released import release_cases, released_code

pytestmark = pytest.mark.slow


@pytest.fixture(params=release_cases(since=SCHEMA_5))
def commit(request):
    return request.param


@pytest.fixture
def machines(daemons, commit, tmp_path_factory):
    yield from released_machines(daemons, released_code(commit, tmp_path_factory))


@pytest.fixture
def steps(machines, commit):
    """The groups of machines that are upgraded together, in order."""
    return [[machine] for machine in machines] if commit == OLDEST_PEER else [machines]


def cross_versions(a: Machine, b: Machine) -> None:
    """Give `a` today's bridge on its released daemon, and `b` the released bridge on today's daemon."""
    code = b.code
    upgrade(b)
    a.code, b.code = "", code


# files


def test_files_continues_through_an_upgrade(machines, steps):
    """Offline edits and deletes arrive, no conflict file appears, and unchanged files are not sent again."""
    a, b = machines
    directories = a.directory, b.directory
    expected = dict.fromkeys(("sub/untouched", "edit-a", "delete-a", "edit-b", "delete-b", "live"), "first")
    (a.directory / "sub").mkdir()
    for name, text in expected.items():
        (a.directory / name).write_text(text)
    (a.directory / "sub/untouched").chmod(0o600)
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    await_contents(files_in, directories, expected)

    def untouched():
        found = [(it / "sub/untouched").stat() for it in directories]
        return a.versions("files", b"untouched"), [(it.st_ino, it.st_mtime_ns, it.st_mode) for it in found]

    def write(machine, name, text):
        (machine.directory / name).write_text(text)
        expected[name] = text

    before = untouched()
    for group in steps:
        for machine in group:
            machine.stop_bridge()
        for machine in group:
            name = machine.daemon.name
            write(machine, f"edit-{name}", "edited while down")
            write(machine, f"new-{name}", "created while down")
            (machine.directory / f"delete-{name}").unlink()
            del expected[f"delete-{name}"]
        write(a if b in group else b, "live", f"edited while {name} was down")
        upgrade(*group)
        for machine in group:
            machine.start_bridge()
        await_contents(files_in, directories, expected)
        write(machine, "live", f"edited by today's bridge on {name}")
        await_contents(files_in, directories, expected)
    assert before == untouched()


@pytest.mark.parametrize("commit", [OLDEST_PEER])
def test_files_runs_on_a_daemon_of_the_other_version(machines):
    """Small and large files, and deletes, travel in both directions. The release then continues today's state."""
    a, b = machines
    cross_versions(a, b)
    directories = [machine.directory for machine in machines]
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    for directory in directories:
        expected = {"small": directory.name, "large": directory.name * 100_000}
        for name, text in expected.items():
            (directory / name).write_text(text)
        await_contents(files_in, directories, expected)
        (directory / "small").unlink()
        await_contents(files_in, directories, {"large": expected["large"]})
    a.stop_bridge()
    (a.directory / "large").unlink()
    (a.directory / "new").write_text("offline")
    a.code = b.code
    a.start_bridge()
    await_contents(files_in, directories, {"new": "offline"})


@pytest.mark.long
@pytest.mark.parametrize("commit", [SCHEMA_5])
def test_files_recognizes_a_backup_that_was_restored_during_the_upgrade(machines):
    """The upgraded file bridge recognizes a restored backup.

    The released state database has neither the birth times nor the earlier contents of files.
    """
    a, b = machines
    directories = a.directory, b.directory
    first = dict.fromkeys(("same", "edited", "revoked"), "first")
    for name, text in first.items():
        (a.directory / name).write_text(text)
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    await_contents(files_in, directories, first)
    subprocess.run(["tar", "cf", "backup.tar", b.directory.name], cwd=b.directory.parent, check=True)
    later = {"same": "first", "edited": "later", "added": "later"}
    for name in ("edited", "added"):
        (a.directory / name).write_text(later[name])
    (a.directory / "revoked").unlink()
    await_contents(files_in, directories, later)

    a.stop_bridge()
    b.stop_bridge()
    upgrade(a, b)
    a.start_bridge()
    shutil.rmtree(b.directory)
    subprocess.run(["tar", "xf", "backup.tar"], cwd=b.directory.parent, check=True)
    b.start_bridge()
    await_contents(files_in, directories, later | {"edited.conflict-b": "first"})


@pytest.mark.parametrize("commit", [SCHEMA_5])
def test_files_deletes_nothing_if_a_volume_is_missing_after_the_upgrade(machines):
    """An empty directory left by a missing volume deletes no files, although the released state lists no mounts."""
    a, b = machines
    directories, expected = (a.directory, b.directory), {"site": "site", "certs/key": "key"}
    (a.directory / "certs").mkdir()
    for name, text in expected.items():
        (a.directory / name).write_text(text)
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    await_contents(files_in, directories, expected)
    a.stop_bridge()
    b.stop_bridge()
    upgrade(a, b)
    a.start_bridge()
    (b.directory / "certs").rename(b.directory.with_name("volume"))
    (b.directory / "certs").mkdir()
    b.start_bridge()
    await_contents(files_in, directories, expected)


@pytest.mark.parametrize("commit", [SCHEMA_5])
def test_files_restores_what_other_ignore_rules_may_have_hidden(machines):
    """With an ignore file, a missing file returns once. An offline edit and a later delete are sent as usual."""
    a, b = machines
    directories = a.directory, b.directory
    expected = {".peernodeignore": "*.log\n", "missing": "first", "edited": "first", "kept": "first"}
    for name, text in expected.items():
        (a.directory / name).write_text(text)
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    await_contents(files_in, directories, expected)
    for machine in machines:
        machine.stop_bridge()
    (b.directory / "missing").unlink()
    (b.directory / "edited").write_text("second")
    upgrade(a, b)
    for machine in machines:
        machine.start_bridge()
    await_contents(files_in, directories, expected | {"edited": "second"})
    for name in ("missing", "edited"):
        (b.directory / name).unlink()
        del expected[name]
    await_contents(files_in, directories, expected)


# sql keep

ITEMS = "CREATE TABLE item (id text PRIMARY KEY, mark text NOT NULL)"
BULK = "CREATE TABLE bulk AS SELECT randomblob(100000)"
"""A statement that fills database pages which no later transaction changes."""


def execute(address: Path | str, *statements: str) -> list[tuple]:
    """Run statements in a SQLite file or, given a URL, in PostgreSQL. Return the rows of the last one."""
    if isinstance(address, Path):
        connection = sqlite3.connect(address, timeout=DEADLINE_S, isolation_level=None)
    else:
        import psycopg

        connection = psycopg.connect(address, autocommit=True)
    with closing(connection):
        for statement in statements:
            cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


def items_in(address: Path | str) -> dict[str, str] | None:
    """Return the table `item`, or None if a standby does not have it yet."""
    if isinstance(address, Path) and not (
        address.exists() and execute(address, "SELECT 1 FROM sqlite_master WHERE name = 'item'")
    ):
        return None
    return dict(execute(address, "SELECT id, mark FROM item"))


def change(address: Path | str, expected: dict[str, str], **marks: str | None) -> None:
    """Insert, update or (for None) delete rows, both in the database and in `expected`."""
    for key, mark in marks.items():
        if mark is None:
            execute(address, f"DELETE FROM item WHERE id = '{key}'")
            del expected[key]
        else:
            upsert = "ON CONFLICT (id) DO UPDATE SET mark = excluded.mark"
            execute(address, f"INSERT INTO item VALUES ('{key}', '{mark}') {upsert}")
            expected[key] = mark


def start_keep(a: Machine, b: Machine) -> tuple[Path, Path, dict[str, str]]:
    """Make `a` the writer and `b` the standby. Return both files and their rows."""
    one, two, expected = a.directory / "app.db", b.directory / "app.db", {}
    execute(one, ITEMS, BULK)
    change(one, expected, edited="first", deleted="first", offline="first")
    for machine, path in ((a, one), (b, two)):
        application = ("sh", "-c", 'touch "$0" && exec tail -f /dev/null', machine.directory / "writing")
        machine.start_bridge("sql", "keep", path, "--keyspace", "app", "--ttl", "20s", "--", *application)
        if machine is a:
            await_writer(a)
    await_contents(items_in, [two], expected)
    return one, two, expected


def is_writable(path) -> bool:
    with suppress(sqlite3.OperationalError):
        execute(path, "DELETE FROM item WHERE 0")
        return True
    return False


def await_writer(machine: Machine) -> None:
    """Wait until the bridge has started the application, which it does only on the writer."""
    flag_file = machine.directory / "writing"
    wait_until(flag_file.exists, DEADLINE_S, f"{machine.daemon.name} to become the writer")
    flag_file.unlink()


def saved_files(machine: Machine) -> list[Path]:
    return [it for it in machine.directory.glob("*.lost-*") if not it.name.endswith(("-wal", "-shm"))]


def test_sql_keep_continues_after_both_machines_are_upgraded(machines):
    """A standby that was killed catches up, and an offline edit of the writer's file is replicated."""
    a, b = machines
    one, two, expected = start_keep(a, b)
    b.kill_bridge()
    change(one, expected, edited="missed by the standby", deleted=None)
    a.stop_bridge()
    published, pages = dict(expected), a.versions("app", b"page/")
    change(one, expected, offline="edited while down")
    standby = two.with_name("same-file")
    standby.hardlink_to(two)  # a new first copy would be another file

    upgrade(a, b)
    a.start_bridge()
    await_writer(a)
    b.start_bridge()
    await_contents(items_in, [one, two], expected)

    assert execute(one, "SELECT * FROM bulk") == execute(two, "SELECT * FROM bulk")
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        execute(two, "DELETE FROM item")
    assert pages == a.versions("app", b"page/")
    assert standby.samefile(two)
    # The writer cannot tell an offline edit from a restore, so it saves what the cluster had. The release does too.
    assert ([published], []) == ([items_in(it) for it in saved_files(a)], saved_files(b))


@pytest.mark.parametrize("commit", [OLDEST_PEER])
@pytest.mark.parametrize("is_crossed", [False, True], ids=["own daemons", "crossed daemons"])
def test_sql_keep_fails_over_between_a_released_bridge_and_todays(machines, is_crossed):
    """The released and the current `sql keep` each take over from the other, and neither saves a `.lost` file."""
    a, b = machines
    if is_crossed:
        cross_versions(b, a)
    one, two, expected = start_keep(a, b)
    pages = a.versions("app", b"page/")
    if not is_crossed:
        b.stop_bridge()
        upgrade(b)
        # If b had become a voter, the writer has stopped with it, and takes the lock again.
        wait_until(lambda: is_writable(one), DEADLINE_S, "a to be the writer")
        b.start_bridge()
    change(one, expected, edited="by the released writer", deleted=None)
    await_contents(items_in, [two], expected)

    for old_writer, new_writer, path in ((a, b, two), (b, a, one)):
        old_writer.stop_bridge()
        (old_writer.directory / "writing").unlink(missing_ok=True)
        await_writer(new_writer)
        old_writer.start_bridge()
        change(path, expected, edited=f"by {new_writer.daemon.name} after a failover")
        await_contents(items_in, [one, two], expected)
    assert pages == a.versions("app", b"page/")
    assert saved_files(a) + saved_files(b) == []


# sql sync


@pytest.fixture(params=["SQLite", pytest.param("PostgreSQL", marks=pytest.mark.long)])
def first_database(request, tmp_path):
    if request.param == "SQLite":
        yield tmp_path / "first.db"
        return
    if not find_library("pq"):
        require_program("psql", "postgresql")  # psycopg cannot be imported without libpq
    from ..e2e.bridges.postgres import INITDB, postgres

    require_program(INITDB or "initdb", "postgresql")
    with postgres() as server:
        yield server.database()


@pytest.mark.parametrize("commit", [OLDEST_PEER])
def test_sql_sync_runs_on_a_daemon_of_the_other_version(machines):
    """Inserts, updates and deletes travel in both directions."""
    cross_versions(*machines)
    addresses, expected = [machine.directory / "app.db" for machine in machines], {}
    for machine, address in zip(machines, addresses, strict=True):
        execute(address, ITEMS)
        machine.start_bridge("sql", "sync", address, "--table", "item")
    for address in addresses:
        for mark in (address.parent.name, None):
            change(address, expected, edited=address.parent.name, passing=mark)
            await_contents(items_in, addresses, expected)


def test_sql_sync_continues_through_an_upgrade(first_database, machines, steps, daemons):
    """Changes logged by the released triggers arrive, conflicts stay listed, and other rows are not sent again."""
    a, b = machines
    addresses = {a: first_database, b: b.directory / "second.db"}
    expected = {}
    for address in addresses.values():
        execute(address, ITEMS)
    keys = ("untouched", "edit_a", "delete_a", "edit_b", "delete_b", "live", "contested")
    change(addresses[a], expected, **dict.fromkeys(keys, "first"))
    # Most rows are deleted just before the upgrade. They would come back if the new triggers counted as a gap.
    bulk = {
        machine: [f"bulk_{machine.daemon.name}{it}" for it in range(size)]
        for machine, size in ((a, 40), (b, 15))
    }
    change(addresses[a], expected, **dict.fromkeys(bulk[a] + bulk[b], "first"))
    for machine, address in addresses.items():
        machine.start_bridge("sql", "sync", address, "--table", "item")
    await_contents(items_in, addresses.values(), expected)

    def conflicts():
        outputs = (daemons.command("sql", "conflicts", str(it), "--json").stdout for it in addresses.values())
        return [[(it["id"], it["kept"], it["other"]) for it in json.loads(output)] for output in outputs]

    b.stop_bridge()
    for machine, address in addresses.items():
        change(address, expected, contested=machine.daemon.name)
    b.start_bridge()
    wait_until(lambda: all(conflicts()), DEADLINE_S, "a conflict in both databases")
    expected["contested"] = items_in(addresses[a])["contested"]  # either may have won
    before = a.versions("sql", b"untouched"), conflicts()

    def differing(machine):
        done = daemons.command(
            "--node", machine.daemon.name, "sql", "verify", str(addresses[machine]), "--json"
        )
        return {it["key"][0] for it in json.loads(done.stdout)["differences"] if it["key"]}

    for group in steps:
        waiting = {"live"}
        for machine in group:
            machine.stop_bridge()
        for upgraded in group:
            name = upgraded.daemon.name
            offline = {
                f"edit_{name}": "edited while down",
                f"new_{name}": "inserted while down",
                f"delete_{name}": None,
                **dict.fromkeys(bulk[upgraded]),
            }
            change(addresses[upgraded], expected, **offline)
        waiting |= offline.keys()
        writer = next((machine for machine in machines if machine not in group), upgraded)
        change(addresses[writer], expected, live=f"edited while {name} was down")
        upgrade(*group)
        wait_until(
            lambda it=upgraded, keys=waiting: differing(it) == keys, DEADLINE_S, "verify to read old state"
        )
        for machine in group:
            machine.start_bridge()
        await_contents(items_in, addresses.values(), expected)
        change(addresses[upgraded], expected, live=f"edited by the new bridge on {name}")
        execute(addresses[upgraded], f"UPDATE item SET id = 'moved_{name}' WHERE id = 'new_{name}'")
        expected[f"moved_{name}"] = expected.pop(f"new_{name}")
        await_contents(items_in, addresses.values(), expected)
    assert before == (a.versions("sql", b"untouched"), conflicts())
    await_contents(differing, machines, set())

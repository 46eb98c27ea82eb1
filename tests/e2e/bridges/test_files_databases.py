"""`peernode files` on a directory that also holds SQLite databases."""

import json
import sqlite3
from contextlib import closing

import pytest

from peernode.bridges.files.ignore.rules import IgnoreRules

from ...waiting import wait_until
from .directories import DirectoryPair, suspended
from .file_arrivals import await_text, round_trip
from .keep import rows, write
from .running import TIMEOUT_S, BridgeProcess, wait_for_value

SCHEMA = "CREATE TABLE item (id text PRIMARY KEY); INSERT INTO item VALUES ('first')"
ITEMS = "SELECT id FROM item ORDER BY id"


def start_sql(bridges, node, *words):
    """Start `sql keep` or `sql sync` in a keyspace of its own."""
    line = ["sql", *map(str, words), "--keyspace", f"{bridges.keyspace}-sql"]
    bridges.all.append(BridgeProcess(bridges.directory / f"{node}-{len(bridges.all)}.log", node, line))
    return bridges.all[-1]


def stored_paths(pair):
    return {it.key.decode() for it in pair.node.scan(keyspace=pair.bridges.keyspace)}


def wait_for_equal(pair, databases):
    """Wait until all bridges confirm that they are equal, and list these databases."""
    wait_for_value(
        lambda: [(it["equal"], it["problems"], it.get("databases")) for it in pair.status()],
        [(True, [], it) for it in databases],
    )


def test_a_kept_database_is_left_to_sql_keep(bridges):
    """A database of `sql keep` is skipped before it exists, while it runs and after it stops, until it is released.

    The second machine reaches its file through a symbolic link.
    """
    pair = DirectoryPair(bridges, {"upload": "1"})
    one, two = pair.one / "app.db", pair.two / "app.db"
    writer = start_sql(bridges, "n1", "keep", one, "--ttl", "30s")
    writer.wait_for_output("waiting for a node that has app.db")
    write(one, SCHEMA)
    writer.wait_for_output("n1 writes")
    round_trip(pair.one, pair.two, "without a standby")
    assert not two.exists()
    wait_for_equal(pair, [["app.db"], []])

    (link := bridges.directory / "link.db").symlink_to(two)
    standby = start_sql(bridges, "n2", "keep", link)
    write(one, "INSERT INTO item VALUES ('second')")
    wait_for_value(lambda: rows(two, ITEMS), [("first",), ("second",)])
    wait_for_equal(pair, [["app.db"]] * 2)
    assert pair.verify(pair.one) == (0, {})
    assert "left to `sql keep` or `sql sync` on n2: app.db" in bridges.command("files", "status").stdout
    wait_for_value(lambda: bridges.command("health").stdout, "healthy\n")

    (lock := pair.two / "app.db-peernode.lock").unlink()
    wait_until(lock.exists, TIMEOUT_S, "a new lock file")
    assert (standby.stop(), writer.stop()) == (0, 0)
    round_trip(pair.one, pair.two, "stopped")
    assert stored_paths(pair) == {"upload", "sites.conf"}

    for path in (*pair.two.glob("app.db*"), *pair.one.glob("app.db-peernode*")):
        path.unlink()
    wait_until(lambda: two.exists() and two.read_bytes() == one.read_bytes(), TIMEOUT_S, "a plain copy")
    wait_for_equal(pair, [[], []])


def test_a_database_that_was_replicated_as_a_file_is_left_to_sql_sync(bridges):
    """The cluster's old copy neither replaces nor deletes a managed database, and is no difference."""
    pair = DirectoryPair(bridges, {"upload": "1"})
    one, two = pair.one / "db/app.db", pair.two / "db/app.db"
    one.parent.mkdir()
    write(one, SCHEMA)
    wait_until(lambda: two.exists() and two.read_bytes() == one.read_bytes(), TIMEOUT_S, "a plain copy")
    start_sql(bridges, "n1", "sync", one, "--table", "item").wait_for_output("syncing item")
    (lock := pair.one / "db/app.db-peernode.lock").unlink()
    wait_until(lock.exists, TIMEOUT_S, "a new lock file")

    two.write_text("overwritten")
    round_trip(pair.one, pair.two, "overwritten")
    wait_for_equal(pair, [["db/app.db"], []])
    assert stored_paths(pair) == {"upload", "sites.conf", "db", "db/app.db"}
    assert (two.read_bytes(), rows(one, ITEMS)) == (b"overwritten", [("first",)])
    assert pair.verify(pair.one) == (0, {})

    pair.shell("rm -r sites/db")
    round_trip(pair.one, pair.two, "deleted")
    wait_for_equal(pair, [["db/app.db"], []])
    assert rows(one, ITEMS) == [("first",)]


def test_recover_does_not_replace_a_managed_database(bridges):
    """The history may have a version from before the database was managed."""
    pair = DirectoryPair(bridges, {"app.db": "old", "upload": "1"})
    (pair.two / "app.db").write_text("new")
    await_text(pair.one / "app.db", "new")
    (pair.one / "app.db-peernode.lock").touch()
    result = bridges.command("files", "recover", pair.one)
    assert (result.returncode, (pair.one / "app.db").read_text()) == (8, "new")
    assert "`sql keep` or `sql sync` manages" in result.stdout + result.stderr


def test_a_managed_database_does_not_hide_an_empty_directory(bridges):
    """`sql keep` also creates its files in the mount point of a missing volume, so they do not end the pause."""
    pair = DirectoryPair(bridges, {"a": "1", "b": "2"})
    with suspended(pair.bridge):
        pair.shell("cd sites; rm a b; touch app.db-peernode.lock app.db app.db-wal")
    pair.bridge.wait_for_output("suddenly empty")
    (pair.two / "c").write_text("3")
    await_text(pair.two / "a", "1")
    await_text(pair.one / "c", "3")
    assert stored_paths(pair) == {"a", "b", "c"}


def test_other_databases_in_use_cause_a_warning(bridges):
    """The log and the status name a database with a WAL or a journal, but no file that only has such a name."""
    pair = DirectoryPair(bridges, {"notes": "1", "notes-journal": "2"})
    write(pair.two / "rollback.db", SCHEMA)
    write(outside := bridges.directory / "wal.db", "PRAGMA journal_mode=WAL")  # this needs a journal
    with closing(sqlite3.connect(outside.rename(pair.two / "wal.db"))) as database:
        database.executescript(SCHEMA)
        write(pair.two / "rollback.db", "DELETE FROM item")
        for name in ("wal.db", "rollback.db"):
            pair.bridge.wait_for_output(f"{name} is a SQLite database in use")
        wait_for_value(lambda: pair.status()[1]["databases_in_use"], ["rollback.db", "wal.db"])
        assert "n2: wal.db is a SQLite database in use" in bridges.command("files", "status").stdout
        listed = json.loads(bridges.command("files", "status", "--json", "-k", bridges.keyspace).stdout)
        assert listed[1]["databases_in_use"] == ["rollback.db", "wal.db"]
    (pair.two / ".peernodeignore").write_text("rollback.db*\n")
    wait_for_value(lambda: pair.status()[1]["databases_in_use"], [])


@pytest.mark.fast
def test_side_files(tmp_path):
    """Exactly the files of a managed database are ignored, whatever the ignore file says, and however it is named."""
    for name in ("app.db", "my-journal"):
        (tmp_path / f"{name}-peernode.lock").touch()
    (tmp_path / ".peernodeignore").write_text("!app.db*\n")
    rules, saved = IgnoreRules(tmp_path), ".lost-20261226-104000"
    suffixes = (
        "",
        "-wal",
        "-shm",
        "-journal",
        "-mj0A1B2C9D3",
        "-incoming",
        "-saving",
        saved,
        f"{saved}-2-wal",
    )
    suffixes += ("-peernode", "-peernode.new", "-peernode.lock")
    skipped = [name + it for name in ("app.db", "my-journal") for it in suffixes] + ["x-peernode.lock"]
    others = [
        "app.db.bak",
        "app.db-walrus",
        "app.db.lost-found",
        "sub/app.db",
        "my",
        "x",
        "x-wal",
        "x-peernode",
    ]
    assert [it for it in skipped + others if rules.is_ignored(it.encode(), False)] == skipped

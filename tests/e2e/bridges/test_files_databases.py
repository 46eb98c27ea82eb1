"""`peernode files` on a directory that also holds SQLite databases."""

import sqlite3
from contextlib import closing, suppress

import pytest

from peernode.bridges.files.disk.directory_io import SyncedDirectory
from peernode.bridges.files.ignore.rules import IgnoreRules
from peernode.bridges.files.path_versions import FILE, PathState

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


def wait_for_use(pair, *names):
    """Wait until the bridges list these databases as in use."""
    wait_for_value(lambda: [it["databases_in_use"] for it in pair.status()], list(names))


def arrived(path, *items):
    """Wait until a database has these rows, without creating a WAL beside it."""

    def read():
        with (
            suppress(sqlite3.Error),
            closing(sqlite3.connect(f"file:{path}?mode=ro&immutable=1", uri=True)) as copy,
        ):
            return [item for (item,) in copy.execute(ITEMS)]
        return None

    wait_for_value(read, list(items))


def test_a_database_in_use_is_not_sent_until_it_is_closed(bridges):
    """Its WAL never travels, so a reader of the copy changes nothing. Files that only have such names do travel."""
    pair = DirectoryPair(bridges, {"notes": "1", "notes-journal": "2"})
    one, two = pair.one / "app.db", pair.two / "app.db"
    write(one, f"PRAGMA journal_mode=WAL; {SCHEMA}")
    arrived(two, "first")
    with closing(sqlite3.connect(one, isolation_level=None)) as application:
        application.execute("INSERT INTO item VALUES ('second')")
        wait_for_use(pair, ["app.db"], [])
        assert "`peernode sql keep`" in bridges.command("files", "status").stdout
        assert [it["path"] for it in pair.status()[0]["left_out"]] == ["app.db"]
        assert rows(two, ITEMS) == [("first",)]
        round_trip(pair.one, pair.two, "read")
        application.execute("INSERT INTO item VALUES ('third')")
        assert stored_paths(pair) == {"notes", "notes-journal", "app.db", "sites.conf"}
    arrived(two, "first", "second", "third")
    wait_for_equal(pair, [[], []])


@pytest.mark.parametrize(
    ("mode", "use", "change"),
    [
        ("WAL", ITEMS, "INSERT INTO item VALUES ('second')"),
        ("DELETE", ITEMS, "INSERT INTO item VALUES ('second')"),
        ("DELETE", "BEGIN IMMEDIATE", None),
    ],
    ids=["reader with a WAL", "idle connection", "delete during a transaction"],
)
def test_an_open_database_is_not_replaced(bridges, mode, use, change):
    """The other machine's change is applied once the application has closed the file."""
    pair = DirectoryPair(bridges, {"a": "1", "b": "2"})
    one, two = pair.one / "app.db", pair.two / "app.db"
    write(one, f"PRAGMA journal_mode={mode}; {SCHEMA}")
    arrived(two, "first")
    inode = two.stat().st_ino
    with closing(sqlite3.connect(two, isolation_level=None)) as application:
        application.execute(use).fetchall()
        write(one, change) if change else one.unlink()
        wait_for_use(pair, [], ["app.db"])
        assert two.stat().st_ino == inode
    arrived(two, "first", "second") if change else wait_until(lambda: not two.exists())
    wait_for_equal(pair, [[], []])
    assert not list(pair.two.glob("*conflict*"))


@pytest.mark.fast
def test_no_log_is_written_and_no_file_is_put_beside_one(tmp_path):
    """SQLite would apply the log to a file that it does not belong to. Version 1.0 has stored such logs."""
    with closing(sqlite3.connect(tmp_path / "source.db")) as source:
        source.executescript(f"PRAGMA journal_mode=WAL; {SCHEMA}")
        (tmp_path / "crashed.db-wal").write_bytes(log := (tmp_path / "source.db-wal").read_bytes())
    directory = SyncedDirectory(tmp_path, "n1")
    for name, content in ("new.db-wal", log), ("crashed.db", (tmp_path / "source.db").read_bytes()):
        with pytest.raises(OSError, match="SQLite database"):
            directory.write(name.encode(), PathState(FILE, content, 0o600), PathState())
        assert not (tmp_path / name).exists()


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

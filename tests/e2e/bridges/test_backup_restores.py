"""What `peernode restore` counts as restored takes effect on every machine, and lasts."""

import json
import os
import shutil

import pytest

from peernode.client import Conflict

from ...release import NEWEST
from ...release.released import released_code
from ...waiting import wait_until
from ..harness.daemons import cut
from .directories import texts, write
from .forgetful_sites import await_files, daemons, site
from .pairs import SqliteFile
from .postgres import driver
from .running import TIMEOUT_S, wait_for_value
from .sync import SCHEMA

__all__ = ["daemons", "site"]


def back_up(site):
    file = str(site.daemons.home / f"{site.keyspace}.jsonl")
    assert site.daemons.command("--node", "n1", "backup", file).returncode == 0
    return file


def restore(site, file, *options, exit_code=0):
    result = site.daemons.command("--node", "n1", "restore", file, "--json", *options)
    assert result.returncode == exit_code, result.stderr + result.stdout
    return json.loads(result.stdout or result.stderr)


def isolate_n3(site):
    n1, n2, n3 = site.daemons.all
    for daemon, *others in ((n3, n1, n2), (n1, n3), (n2, n3)):
        cut(daemon, *others)


@pytest.mark.long
def test_files_return_only_if_their_keyspace_is_named(site, tmp_path, tmp_path_factory):
    """Changed, large and forgotten files return, also on a released bridge that was away and has an edit."""
    one, two = tmp_path / "one", tmp_path / "two"
    first = {
        "a/b/gone": "1",
        "a/b/large": os.urandom(200_000).hex(),
        "a/bb": "2",
        "edited": "3",
        "plain": "4",
    }
    write(one, first)
    site.start("n1", "files", one)
    site.start("n3", "files", two, PYTHONPATH=released_code(NEWEST, tmp_path_factory))
    await_files(two, first)
    file, named = back_up(site), ("--keyspace", site.keyspace)
    write(one, {"a/b/gone": "later"})
    await_files(two, first | {"a/b/gone": "later"})
    isolate_n3(site)
    write(two, {"edited": "offline"})
    write(one, {"edited": "oops", "plain": "oops", "new": "5"})
    shutil.rmtree(one / "a")
    site.await_keys(b"edited", b"plain", b"new")

    unnamed = restore(site, file, "--overwrite")
    assert unnamed["not_restored"][site.keyspace] == 7
    assert any(f"--keyspace {site.keyspace} --overwrite" in it for it in unnamed["notes"])
    assert restore(site, file, *named, "--prefix", f"{one}/a/./b/")["restored"] == 4
    damaged = {"edited": "oops", "plain": "oops", "new": "5"}
    await_files(one, damaged | {it: first[it] for it in ("a/b/gone", "a/b/large")})
    assert restore(site, file, *named, "--overwrite")["restored"] == 3
    await_files(one, first | {"new": "5"})
    site.heal()
    for root in (two, one):
        await_files(root, first | {"new": "5", "edited.conflict-n3": "offline"})
    assert restore(site, file, *named, "--overwrite")["restored"] == 0

    (one / "plain").unlink()
    write(one, {"plain/inside": "6"})
    wait_until(lambda: texts(two).get("plain/inside"), TIMEOUT_S)
    assert restore(site, file, *named, "--overwrite", exit_code=1)["restored"] == 0


@pytest.mark.long
def test_rows_of_one_table_return(site, tmp_path, tmp_path_factory):
    """Rows return as the winners of their conflicts. Another table stays, and a concurrent edit is recorded."""
    one, two = SqliteFile(tmp_path / "one.db"), SqliteFile(tmp_path / "two.db")
    options = ("--table", "item", "--table", "item2", "--policy", "first")
    for database in (one, two):
        database.script(f"{SCHEMA};{SCHEMA.replace('item', 'item2')}")
    site.start("n1", "sql", "sync", one.path, *options)
    site.start("n3", "sql", "sync", two.path, *options, PYTHONPATH=released_code(NEWEST, tmp_path_factory))
    site.await_log("syncing item", 2)
    isolate_n3(site)
    one("INSERT INTO item2 VALUES ('x', 'old', 0)")
    one.put(a="old", b="old", c="old")
    one.has(a="old", b="old", c="old")
    two.put(a="loser")
    two.has(a="loser")
    site.heal()
    two.has(a="old", b="old", c="old")
    one.wait_for_rows("SELECT count(*) FROM _pn_conflicts", [(1,)])
    file = back_up(site)
    isolate_n3(site)
    one.script(
        "UPDATE item SET mark = 'oops'; DELETE FROM item WHERE id = 'b'; UPDATE item2 SET mark = 'new'"
    )
    site.await_keys(b'["item","a"]', b'["item","c"]', b'["item2","x"]')
    assert restore(site, file, "--overwrite")["not_restored"][site.keyspace] == 4
    assert (
        restore(site, file, "--keyspace", site.keyspace, "--prefix", "Item", "--overwrite")["restored"] == 3
    )
    one.has(a="old", b="old", c="old")
    two.put(c="offline")
    two.has(a="old", b="old", c="offline")
    site.heal()
    for database in (one, two):
        database.wait_for_rows("SELECT mark FROM item2", [("new",)])
        database.wait_for_rows("SELECT count(*) FROM _pn_conflicts", [(2,)])
        database.has(a="old", b="old", c="old")


def test_database_in_use_is_not_counted_as_restored(site, tmp_path):
    """A small database of `sql keep` is replaced only as a whole, and while that command is stopped."""
    database, named = SqliteFile(tmp_path / "app.db"), ("--keyspace", site.keyspace)
    database.script(SCHEMA)
    database.put(a="old")
    site.start("n1", "sql", "keep", database.path)
    wait_until(
        lambda: site.daemons.command("--node", "n1", "sql", "verify", str(database.path)).returncode == 0,
        TIMEOUT_S,
    )
    file, head = back_up(site), site.node.get("head", keyspace=site.keyspace)
    database.put(a="oops")
    wait_until(lambda: site.node.get("head", keyspace=site.keyspace).value != head.value, TIMEOUT_S)
    assert restore(site, file, *named, "--overwrite", exit_code=1)["restored"] == 0
    restore(site, file, *named, "--prefix", "page/", exit_code=2)
    site.stop_bridges()
    assert restore(site, file, *named)["restored"] == 0
    assert restore(site, file, *named, "--overwrite")["restored"]
    site.start("n1", "sql", "keep", database.path)
    database.wait_for_rows("SELECT mark FROM item", [("old",)])


@pytest.mark.long
def test_selection_of_plain_keys(site, tmp_path):
    """A prefix limits the restore, a conflict is overwritten, and neither a typo nor expired members count."""
    node, keyspace, named = site.node, site.keyspace, ("--keyspace", site.keyspace)
    node.create_keyspace(keyspace, "manual")
    node.put_many({"config/a": "old", "other": "old"}, keyspace=keyspace)
    file = back_up(site)
    for key in ("config/a", "other"):
        node.call("kv.put", key=key, value="oops", keyspace=keyspace, context="")
    restore(site, file, "--keyspace", f"{keyspace}x", exit_code=3)
    restore(site, file, *named, "--prefix", "confg", exit_code=3)
    assert restore(site, file, *named, "--prefix", "conf", "--overwrite")["restored"] == 1
    assert node.get("config/a", keyspace=keyspace).value == b"old"
    with pytest.raises(Conflict):
        node.get("other", keyspace=keyspace)

    members = [{"name": "field", "value": "v", "expires_ms": 1}]
    (tmp_path / "hash").write_text(json.dumps({"key": "h", "type": "hash", "part": 1, "members": members}))
    summary = restore(site, str(tmp_path / "hash"), "--overwrite")
    assert (summary["restored"], summary["expired"]) == (0, 1)


@pytest.mark.long
def test_rows_return_to_postgresql(bridges, server):
    """Changed and deleted rows return. A table with generated keys is refused with the way to copy a file."""
    one, file = SqliteFile(bridges.directory / "n1/a.db"), bridges.directory / "all.jsonl"
    one.script(f"{SCHEMA}; CREATE TABLE sale (id integer PRIMARY KEY)")
    refused = bridges.command("sql", "sync", one.path, "--table", "sale")
    assert "`peernode sql keep FILE --send-only`" in refused.stderr
    with driver().connect(url := server.database(), autocommit=True) as two:
        two.execute(SCHEMA)
        for node, place in (("n1", one.path), ("n2", url)):
            bridges.start(node, "sql", "sync", place, "--table", "item").wait_for_output("syncing item")
        two.execute("INSERT INTO item (id, mark) VALUES ('a', 'old'), ('b', 'old')")
        one.has(a="old", b="old")
        assert bridges.command("backup", file).returncode == 0
        two.execute("UPDATE item SET mark = 'oops'; DELETE FROM item WHERE id = 'b'")
        one.has(a="oops")
        options = ("--keyspace", bridges.keyspace, "--prefix", "item", "--overwrite", "--json")
        assert json.loads(bridges.command("restore", file, *options, node="n3").stdout)["restored"] == 2
        one.has(a="old", b="old")
        wait_until(lambda: two.execute("SELECT mark FROM item").fetchall() == [("old",)] * 2, TIMEOUT_S)


@pytest.mark.long(except_for=["options0"])
@pytest.mark.parametrize(
    "options", [{"policy": "fww"}, {"policy": "coordinated"}, {}, {"shards": 2, "replicas": 2}]
)
def test_overwritten_keys_and_counters_last(bridges, options):
    """What is counted as restored reaches every node, and a value that an fww keyspace keeps is not counted."""
    nodes, file, name = (
        bridges.cluster.clients("n1", "n2", "n3"),
        bridges.directory / "all.jsonl",
        bridges.keyspace,
    )
    one, is_fww, keys = nodes[0], options.get("policy") == "fww", (b"changed", b"deleted")

    def wait_for_values(*values):
        wait_for_value(
            lambda: [[it and it.value for it in node.get_many(keys, keyspace=name)] for node in nodes],
            [list(values)] * 3,
        )

    one.create_keyspace(name, **options)
    for key in keys:
        one.put(key, b"1", keyspace=name)
    assert bridges.command("backup", file).returncode == 0
    wait_for_values(b"1", b"1")
    one.delete(b"deleted", keyspace=name)
    if "policy" in options:
        one.delete(b"changed", keyspace=name)
        one.put(b"changed", b"2", keyspace=name)
    else:
        assert bridges.command("kv", "incr", "changed", "--keyspace", name, node="n2").returncode == 0
    wait_for_values(b"2", None)
    result = bridges.command("restore", file, "--keyspace", name, "--overwrite", "--json", node="n3")
    assert [json.loads(result.stdout)[it] for it in ("restored", "existing")] == [2 - is_fww, is_fww]
    wait_for_values(b"2" if is_fww else b"1", b"1")

"""A daemon's data directory is restored from a backup, while its bridges have sent later changes."""

import shutil
from contextlib import closing
from functools import partial
from pathlib import Path

from peernode.bridges.versions import unpack_version
from peernode.client import Conflict
from peernode.limits import ANCESTORS_KEPT

from ...waiting import wait_until
from .directories import restore_data_directory
from .running import TIMEOUT_S, Bridges
from .sync import SCHEMA, Database

EDITS = ANCESTORS_KEPT + 2
NAMES = ("alone", "contested")


def is_stored(node, keyspace, key, text):
    try:
        item = node.get(key, keyspace=keyspace)
    except Conflict:
        return False
    return item is not None and text in str(unpack_version(item.value).body)


def test_edits_that_no_peer_has_survive_a_restore_of_the_daemon(nodes, bridges):
    """Bridges resend the file and row edits that their daemon lost in a restore.

    If a peer has edited the same file or row meanwhile, both versions are kept.
    """
    with closing(Bridges(nodes, bridges.directory / "sql")) as tables:
        directories = {node: bridges.directory / node / "etc" for node in ("n1", "n2")}
        databases = {node: Database(tables.directory / node / "app.db") for node in directories}
        for node, database in databases.items():
            directories[node].mkdir()
            database.script(SCHEMA)
            bridges.start(node, "files", directories[node])
            tables.start(node, "sql", "sync", database.address, "--table", "item")

        def edit(node, text, names):
            for name in names:
                (directories[node] / name).write_text(text)
                databases[node]("INSERT OR REPLACE INTO item VALUES (?, ?, 0)", name, text)
            keys = [(bridges.keyspace, it) for it in names]
            keys += [(tables.keyspace, f'["item","{it}"]') for it in names]
            with nodes.connect(node) as client:
                wait_until(lambda: all(is_stored(client, *it, text) for it in keys), TIMEOUT_S, text)

        def shown(node):
            files = {it.name: it.read_text() for it in directories[node].glob("[!.]*")}
            return files, dict(databases[node]("SELECT id, mark FROM item"))

        edit("n1", "original", NAMES)
        wait_until(lambda: shown("n2") == (dict.fromkeys(NAMES, "original"),) * 2, TIMEOUT_S, "the originals")
        (data,) = (Path(it["data_dir"]) for it in nodes.nodes() if it["name"] == "n1")
        nodes.kill(["n1"])
        backup = shutil.copytree(data, bridges.directory / "backup", ignore=shutil.ignore_patterns("sock"))
        nodes.restart(["n1"])
        with bridges.split("n1"):
            edit("n2", "by n2", ["contested"])
            for number in range(1, EDITS + 1):
                edit("n1", f"edit {number}", NAMES)
            with nodes.connect("n1") as client:  # an open link would deliver the edits after the partition
                wait_until(lambda: client.status()["links"] == 0, TIMEOUT_S, "the links to close")
            nodes.kill(["n1"])
            restore_data_directory(backup, data)
        nodes.restart(["n1"])

        latest = dict.fromkeys(NAMES, f"edit {EDITS}")
        expected = latest | {"contested.conflict-n2": "by n2"}, latest
        wait_until(lambda: shown("n1") == shown("n2") == expected, TIMEOUT_S, "the last edits")
        for database in databases.values():
            ((lost,),) = wait_until(partial(database, "SELECT lost FROM _pn_conflicts"), TIMEOUT_S)
            assert "by n2" in lost
            database.close()

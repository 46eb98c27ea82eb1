"""What version 0.4 added to its stored data survives an upgrade: purged keyspaces, and the history of files."""

import json
import sqlite3
from contextlib import closing

import pytest

from ..e2e.harness.daemons import Daemons
from ..e2e.harness.patched_daemon import patched
from ..waiting import wait_until
from . import SCHEMA_7
from .bridged_machines import Machine, await_contents, files_in, released_machines, upgrade
from .released import released, released_code
from .scanning import scan_all

pytestmark = pytest.mark.slow

PURGES_AT_ONCE = """
from functools import partial
from peernode.daemon import serve
from peernode.protocol.gc import expired_values
serve.Config = partial(serve.Config, tombstones_kept=0, tombstone_age_s=0.2)
expired_values.JUMP_HOLD_S = 0
"""
"""A patch for the code of 0.4, with which a node that is alone purges right after its start."""

VOTERS = {"coordinated": ["a"], "manual": None}
"""The voters of two keyspaces, each of which is named after its policy."""


@pytest.mark.long
def test_database_is_opened_without_loss_after_a_purge(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The keys survive. A node that missed the purged deletes drops those keys after its own upgrade."""
    a, stale, code = daemons("a"), daemons("stale"), released_code(SCHEMA_7, tmp_path_factory)

    def contents(node):
        return [scan_all(node, name) for name in VOTERS]

    with released(code):
        with a.start().connect() as node:
            for name, voters in VOTERS.items():
                node.create_keyspace(name, name, voters=voters)
                node.put("kept", "v", keyspace=name)
                node.put("deleted", "v", keyspace=name)
            with stale.start("--seed", a.address).connect() as other:
                wait_until(lambda: contents(other) == contents(node))
            assert stale.terminate() == 0
            for name in VOTERS:
                assert node.delete("deleted", keyspace=name)
            wait_until(lambda: node.status()["markers"], what="the tombstones")
        assert a.terminate() == 0
        with a.start(prefix=patched(PURGES_AT_ONCE)).connect() as node:
            wait_until(lambda: node.status()["markers"] == 0, what="the purge")
            before = contents(node)
        a.kill()
    assert [list(keys) for keys in before] == [[b"kept"], [b"kept"]]
    with closing(sqlite3.connect(a.directory / "store.sqlite")) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (7,)

    with a.start().connect() as node:
        assert contents(node) == before
        with stale.start("--seed", a.address).connect() as other:
            wait_until(lambda: contents(other) == before, what="the deletes")
            other.put("deleted", "again", keyspace="coordinated")
        assert node.get("deleted", keyspace="coordinated", level="quorum").value == b"again"
        wait_until(lambda: node.health()["healthy"])
    assert "store.loss" not in a.log.read_text()


@pytest.fixture
def machines(daemons, tmp_path_factory):
    yield from released_machines(daemons, released_code(SCHEMA_7, tmp_path_factory))


@pytest.mark.long
def test_history_of_files_is_recovered_after_an_upgrade(
    daemons: Daemons, machines: list[Machine], tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The same versions are listed. A small and a large one come back, on both machines."""
    a, b = machines
    directories = a.directory, b.directory
    first = {"small": "first", "large": "first\n" * 100_000, "untouched": "first"}

    def on_b(command, *arguments):
        done = daemons.command("--node", "b", "files", command, str(b.directory), *arguments, "--json")
        assert done.returncode == 0, done
        return json.loads(done.stdout)

    for name, text in first.items():
        (a.directory / name).write_text(text)
    for machine in machines:
        machine.start_bridge("files", machine.directory)
    await_contents(files_in, directories, first)
    (a.directory / "small").unlink()
    (a.directory / "large").write_text("a mistake")
    await_contents(files_in, directories, {"large": "a mistake", "untouched": "first"})
    b.stop_bridge()
    with released(released_code(SCHEMA_7, tmp_path_factory)):
        history = on_b("history")
    assert {("small", "deleted"), ("large", "replaced")} <= {(it["path"], it["change"]) for it in history}

    a.stop_bridge()
    upgrade(a, b)
    for machine in machines:
        machine.start_bridge()
    assert all(old.items() <= new.items() for old, new in zip(history, on_b("history"), strict=True))
    on_b("recover", "--before", history[0]["time"])
    await_contents(files_in, directories, first)

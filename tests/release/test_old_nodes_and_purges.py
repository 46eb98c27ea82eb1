"""Version 0.3 is kept away from the purges of keyspaces with voters or siblings, which it would undo."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from peernode.client import Client
from peernode.version import VERSION

from ..e2e.harness.daemons import Daemon, Daemons
from ..e2e.harness.journal import APPLIES_AT_ONCE, KEEPS_JOURNAL
from ..soak.store_growth import tombstone_gc_prefix
from ..waiting import wait_until
from . import SCHEMA_6
from .released import released, released_code

pytestmark = pytest.mark.slow

TRUSTS_CLOCK = "from peernode.protocol.gc import expired_values; expired_values.JUMP_HOLD_S = 0\n"
"""A patch with which a node that is alone purges right after its start."""


def delete_and_purge(daemon: Daemon, journal_patch: str = APPLIES_AT_ONCE) -> None:
    """Delete a key, and restart the daemon to purge its tombstone."""
    with daemon.connect() as node:
        assert node.delete("deleted", keyspace="space")
        wait_until(lambda: node.status()["markers"], what="the tombstone")
    assert daemon.terminate() == 0
    with daemon.start(prefix=tombstone_gc_prefix(0, 0.2, journal_patch + TRUSTS_CLOCK)).connect() as node:
        wait_until(lambda: node.status()["markers"] == 0, what="the purge")


def create_keys(node: Client, policy: str, voters: list[str] | None = None) -> None:
    node.create_keyspace("space", policy, voters=voters)
    node.put("kept", "v", keyspace="space")
    node.put("deleted", "v", keyspace="space")


def keys(node: Client) -> list[bytes]:
    return [it.key for it in node.scan(keyspace="space")]


@pytest.mark.long
@pytest.mark.parametrize(
    ("policy", "journal_patch", "is_rebuilt"),
    [("coordinated", KEEPS_JOURNAL, True), ("manual", APPLIES_AT_ONCE, False)],
    ids=["voters", "siblings"],
)
def test_0_3_refuses_a_database_after_a_purge(
    daemons: Daemons,
    tmp_path_factory: pytest.TempPathFactory,
    policy: str,
    journal_patch: str,
    is_rebuilt: bool,
) -> None:
    """That holds after a crash with the purge in the journal, and after a rebuild. The current version continues."""
    a, code = daemons("a"), released_code(SCHEMA_6, tmp_path_factory)
    with a.start().connect() as node:
        create_keys(node, policy)
    delete_and_purge(a, journal_patch)
    a.kill()
    with released(code):
        a.launch()
    wait_until(lambda: a.process.poll() is not None or a.out.read_text(), what="0.3 to start or exit")
    assert f"written by peernode {VERSION} in schema 7" in a.log.read_text()
    assert a.wait() == 1

    file = a.directory / "store.sqlite"
    if is_rebuilt:
        with closing(sqlite3.connect(file)) as database, database:
            database.execute("INSERT INTO mark (name, value, checksum) VALUES ('damaged', x'00', 0)")
    with a.start().connect() as node:
        assert keys(node) == [b"kept"]
    assert a.terminate() == 0
    assert ("has been rebuilt" in a.log.read_text()) == is_rebuilt
    with closing(sqlite3.connect(file)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (7,)


def test_0_3_opens_a_database_after_a_purge_under_lww(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """A purge that 0.3 understands leaves the way back open."""
    a = daemons("a")
    with a.start().connect() as node:
        create_keys(node, "lww")
    delete_and_purge(a)
    a.kill()
    with released(released_code(SCHEMA_6, tmp_path_factory)), a.start().connect() as node:
        assert keys(node) == [b"kept"]


@pytest.mark.long
def test_0_3_gets_no_data_once_it_has_missed_a_purged_delete(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """It would pass on its version vector without the floor or the deletes. An upgrade lets it sync.

    Until then `health` names it, and its handshakes fail, so that it backs off.
    """
    a, old = daemons("a").start(), daemons("old")
    code = released_code(SCHEMA_6, tmp_path_factory)
    with a.connect() as node:
        create_keys(node, "coordinated", ["a"])
        with released(code), old.start("--seed", a.address).connect() as other:
            wait_until(lambda: keys(other) == [b"deleted", b"kept"])
        assert old.terminate() == 0
    delete_and_purge(a)

    with released(code):
        old.launch()
    with old.await_ready().connect() as other:
        wait_until(lambda: "upgrade to protocol 7" in old.log.read_text() or keys(other) == [b"kept"])
    assert "upgrade to protocol 7" in old.log.read_text()
    with a.connect() as node:
        wait_until(lambda: "upgrade old to peernode 0.4" in str(node.health()), what="the report")
        wait_until(lambda: 'detail="unsupported_version' in a.log.read_text(), what="a failed handshake")
        assert old.terminate() == 0
        with old.start().connect() as other:
            wait_until(lambda: keys(other) == [b"kept"])
        wait_until(lambda: "upgrade old" not in str(node.health()), what="the end of the report")


@pytest.mark.long
@pytest.mark.parametrize("policy", ["manual", "fww"])
def test_0_3_passes_on_a_purge_of_siblings(
    daemons: Daemons, tmp_path_factory: pytest.TempPathFactory, policy: str
) -> None:
    """It returns after the purge, and is the only source of a stale node. The deleted key goes from both."""
    a, old, stale = daemons("a").start(), daemons("old"), daemons("stale")
    code = released_code(SCHEMA_6, tmp_path_factory)
    with a.connect() as node:
        create_keys(node, policy)
    with released(code):
        old.start("--seed", a.address)
    stale.start("--seed", a.address)
    for daemon in (old, stale):
        with daemon.connect() as node:
            wait_until(lambda node=node: keys(node) == [b"deleted", b"kept"])
        assert daemon.terminate() == 0
    delete_and_purge(a)

    with released(code), old.start("--seed", a.address).connect() as node:
        wait_until(lambda: keys(node) == [b"kept"] and "sync.roll" in old.log.read_text())
    assert a.terminate() == 0
    with stale.start("--seed", old.address).connect() as node:
        wait_until(lambda: "sync.roll" in stale.log.read_text(), what="the manifest")
        assert (keys(node), node.get("deleted", keyspace="space")) == ([b"kept"], None)
        a.start("--seed", old.address)
        wait_until(lambda: node.sync_status()["in_sync"])
        assert keys(node) == [b"kept"]

"""Repairs, backups and exports after the disk of a running member has lost or altered rows."""

import re
import sqlite3
from contextlib import closing

import pytest

from peernode.client import PeernodeError

from ...waiting import wait_until
from ..harness.journal import APPLIES_AT_ONCE, await_applied
from ..harness.ordering import await_first_syncs
from ..harness.patched_daemon import patched
from ..harness.shard_deadlines import LONGER_DEADLINES, TOLERATES_STALLS
from .zoned_cluster import is_placed

REPORTS_SCRUBS = """
import sys
from peernode.protocol.gc.digest_scrub import Scrubber
step = Scrubber.scrub_step
def step_and_report(self, turn):
    was_at_rest = self.is_at_rest
    step(self, turn)
    if self.is_at_rest and not was_at_rest:
        print("scrubbed", id(self), file=sys.stderr, flush=True)
Scrubber.scrub_step = step_and_report
"""
"""A patch with which a daemon logs the end of each scrub, and names the store or shard replica by a number."""


@pytest.mark.long(except_for=["big-shard_entry-False"])
@pytest.mark.parametrize(
    ("keyspace", "table", "is_lost"),
    [("big", "shard_entry", False), ("big", "shard_entry", True), ("default", "entry", False)],
)
def test_damage_is_repaired_without_a_restart(daemons, keyspace, table, is_lost):
    """Once a read or an integrity check has noticed the damage, the row is fetched from the other member."""
    prefix = patched(APPLIES_AT_ONCE + REPORTS_SCRUBS)
    a = daemons("a").start(prefix=prefix)
    b = daemons("b").start("--seed", a.address, prefix=prefix)
    daemons.await_links()
    with a.connect() as node:
        wait_until(lambda: len(node.members()) == 2, what="both member records")
        node.create_keyspace("big", shards=2, replicas=2)
        wait_until(lambda: is_placed(node, "big"), what="the replicas")
        node.put("key", "intact", keyspace=keyspace)
        wait_until(lambda: node.call("sync.status")["in_sync"], what="the copy")
        primary = a if node.call("keyspace.locate", name="big", key=b"key")["primary"] == "a" else b
    # A first scrub that is still to come would find the damage by itself, and repair it before the read.
    wait_until(
        lambda: len(set(re.findall(r"scrubbed \d+", primary.log.read_text()))) == 3,
        what="the first scrubs of the store and of both shards",
    )
    await_applied(primary)
    file = primary.directory / "store.sqlite"
    with primary.connect() as node, closing(sqlite3.connect(file, timeout=60)) as database:
        with database:
            damage = f"DELETE FROM {table}" if is_lost else f"UPDATE {table} SET value = x'00'"
            assert database.execute(f"{damage} WHERE key = ?", (b"key",)).rowcount == 1
        with pytest.raises(PeernodeError):
            node.call("store.check", fresh=True) if is_lost else list(node.scan(keyspace=keyspace))

        query = f"SELECT 1 FROM {table} WHERE value = ?"
        wait_until(lambda: database.execute(query, (b"intact",)).fetchall(), what="the repair")


@pytest.mark.parametrize(
    "command", [["backup"], ["kv", "export", "--keyspace", "big"]], ids=["backup", "export"]
)
def test_rows_lost_on_another_member_fail_a_backup(daemons, tmp_path, command):
    """No file is written. The holder then reports the loss, and the keyspace can be purged."""
    a = daemons("a").start("--tag", "zone=eu", prefix=patched(LONGER_DEADLINES + APPLIES_AT_ONCE))
    b = daemons("b").start("--seed", a.address, prefix=TOLERATES_STALLS)
    await_first_syncs(a, b)
    file = tmp_path / "all.jsonl"
    with a.connect() as holder, b.connect() as node:
        wait_until(lambda: len(holder.members()) == 2, what="both member records")
        created = holder.create_keyspace("big", shards=1, replicas=1, on="zone=eu")
        # An empty replica is scrubbed in the turn that opens it, so no scrub notices the loss before the command.
        wait_until(lambda: is_placed(node, "big"), what="the replica")
        holder.put_many({b"k%d" % number: b"v" for number in range(10)}, keyspace="big")
    await_applied(a, applies_at_once=True)
    with closing(sqlite3.connect(a.directory / "store.sqlite", timeout=60)) as database, database:
        database.execute("DELETE FROM shard_entry WHERE key IN (?, ?)", (b"k1", b"k2"))

    result = daemons.command("--node", "b", *command, str(file))
    assert (result.returncode, file.exists()) == (1, False)
    assert "'big' on the node a may be incomplete: 2 keys are missing" in result.stderr

    with a.connect() as holder:
        wait_until(lambda: "2 keys are gone from the disk" in str(holder.health()), what="the report")
    result = daemons.command("--node", "a", "keyspace", "drop", "big", "--id", created["id"], "--purge")
    assert result.returncode == 0, result.stderr
    with closing(sqlite3.connect(a.directory / "store.sqlite", timeout=60)) as database:
        wait_until(lambda: not database.execute("SELECT 1 FROM shard_entry").fetchall(), what="the purge")


@pytest.mark.long
def test_a_shard_does_not_move_without_its_vanished_rows(daemons):
    """The new replica first reaches only one that has silently lost a row. It is not ready until it has that row."""
    prefix = patched(LONGER_DEADLINES + APPLIES_AT_ONCE)
    a, b, c = map(daemons, "abc")
    a.start("--tag", "zone=eu", prefix=prefix)
    b.start("--seed", a.address, "--tag", "zone=eu", prefix=prefix)
    await_first_syncs(a, b)
    with a.connect() as node:
        wait_until(lambda: len(node.members()) == 2, what="both member records")
        node.create_keyspace("big", shards=1, replicas=2, on="zone=eu")
        wait_until(lambda: is_placed(node, "big"), what="the replicas")
        node.put_many({"kept": "1", "vanishes": "2"}, keyspace="big", acks=1)
        b.terminate()
        await_applied(a, applies_at_once=True)
        with closing(sqlite3.connect(a.directory / "store.sqlite", timeout=60)) as database, database:
            database.execute("DELETE FROM shard_entry WHERE key = ?", (b"vanishes",))
        c.start("--seed", a.address, "--tag", "zone=eu", prefix=prefix)
        await_first_syncs(c)
        node.call("cluster.leave")

        def is_ready():
            return "c" in node.call("keyspace.locate", name="big", key=b"vanishes")["ready"]

        wait_until(lambda: is_ready() or "store.altered" in a.log.read_text(), 60, "the copy to be checked")
        assert not is_ready()
    b.start("--seed", a.address, "--tag", "zone=eu", prefix=prefix)
    wait_until(lambda: "shard.handed_off" in a.log.read_text(), 120, "the move")
    with closing(sqlite3.connect(c.directory / "store.sqlite", timeout=60)) as database:
        wait_until(
            lambda: database.execute("SELECT 1 FROM shard_entry WHERE key = ?", (b"vanishes",)).fetchall()
        )

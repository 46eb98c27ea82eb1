"""Backups and exports through a member that holds no shard, after the disk of the one that does has lost rows."""

import sqlite3
from contextlib import closing

from ...waiting import wait_until
from ..harness.journal import await_applied
from ..harness.ordering import await_first_syncs
from ..harness.shard_deadlines import TOLERATES_STALLS
from .zoned_cluster import is_placed


def test_rows_lost_on_another_member_fail_a_backup(daemons, tmp_path):
    """No file is written. The holder reports the loss after its next scrub, and the keyspace can be purged."""
    a = daemons("a").start("--tag", "zone=eu", prefix=TOLERATES_STALLS)
    b = daemons("b").start("--seed", a.address, prefix=TOLERATES_STALLS)
    await_first_syncs(a, b)
    file = tmp_path / "all.jsonl"
    with a.connect() as holder, b.connect() as node:
        wait_until(lambda: len(holder.members()) == 2, what="both member records")
        created = holder.create_keyspace("big", shards=1, replicas=1, on="zone=eu")
        # An empty replica is scrubbed in the turn that opens it, so no scrub notices the loss in this run.
        wait_until(lambda: is_placed(node, "big"), what="the replica")
        holder.put_many({b"k%d" % number: b"v" for number in range(10)}, keyspace="big")
    await_applied(a)
    with closing(sqlite3.connect(a.directory / "store.sqlite", timeout=60)) as database, database:
        database.execute("DELETE FROM shard_entry WHERE key IN (?, ?)", (b"k1", b"k2"))

    for command in (["backup"], ["kv", "export", "--keyspace", "big"]):
        result = daemons.command("--node", "b", *command, str(file))
        assert (result.returncode, file.exists()) == (1, False)
        assert "'big' on the node a may be incomplete: 2 keys are missing" in result.stderr

    a.terminate()
    with a.start("--tag", "zone=eu", "--seed", b.address).connect() as holder:
        wait_until(lambda: "2 keys are gone from the disk" in str(holder.health()), what="the report")
    result = daemons.command("--node", "a", "keyspace", "drop", "big", "--id", created["id"], "--purge")
    assert result.returncode == 0, result.stderr
    with closing(sqlite3.connect(a.directory / "store.sqlite", timeout=60)) as database:
        wait_until(lambda: not database.execute("SELECT 1 FROM shard_entry").fetchall(), what="the purge")

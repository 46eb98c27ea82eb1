"""Scripted schedules in which a whole machine is rolled back while tombstones are purged."""

from peernode.protocol.core.rows import RecordRow
from peernode.protocol.inputs import Put, WaitForHeads
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.membership.membership import MEMBER_RECORD

from ..checks import require
from ..scripted import (
    CALM_S,
    KEY,
    ScriptedCluster,
    resume_snapshot,
)
from ..tombstone_runs import GC_AGE_S, ignore
from .tombstones import ABSENT, PRESENT, expect


def rolled_back_while_the_only_holder_is_down(*, restarts: bool = False) -> None:
    """A node is rolled back to before a write that one absent peer holds, and then purges other deletes."""
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.handle(a, Put(ignore, DEFAULT_KEYSPACE, b"early", b"v"))
    cluster.advance(1)
    snapshot = a.disk.copy()
    cluster.crash(c)
    cluster.put(a)
    cluster.advance(1)
    token = tuple(a.node.components.key_reader.token_heads)
    cluster.crash(b)
    cluster.restore(a, snapshot, is_noticed=False)
    cluster.boot(c)
    cluster.heal()
    cluster.delete_and_purge(a)
    if restarts:
        cluster.crash(a)
        cluster.boot(a)
        cluster.heal()
        cluster.delete_and_purge(a)
    outcomes = []
    for host in (a, c):
        cluster.handle(host, WaitForHeads(outcomes.append, token))
    cluster.advance(1)
    require(not outcomes, "token: a node satisfies the token of a write that it lacks")
    cluster.boot(b)
    cluster.heal()
    cluster.advance(CALM_S)
    expect(cluster.visible_values(), {b"v"})
    cluster.check_outcome()


def cluster_with_reused_seq() -> ScriptedCluster:
    """Return a cluster in which a node reused the sequence number of a delete for another write.

    The running node is rolled back to before the delete, and the only reachable peer has missed the delete
    too.
    """
    cluster = ScriptedCluster()
    a, c, d = cluster.nodes
    cluster.put(c)
    cluster.advance(1)
    backup = c.disk.copy()
    cluster.isolate(d)
    cluster.delete_and_purge(c, KEY)
    cluster.isolate(c)
    cluster.crash(c)
    c.disk = backup
    cluster.checks.restored(c)
    cluster.link(c, d)
    resume_snapshot(cluster, c)
    cluster.until(lambda: c.node.components.write_gate.is_confirmed, 30, "no peer confirms c")
    cluster.isolate(d)
    cluster.put(c, b"new")
    cluster.advance(CALM_S)
    assert cluster.stats["numbers used twice"]
    cluster.link(a, c)
    cluster.until(lambda: c.node.components.sync_receiver.replica_peer_count, 30, "no link")
    cluster.advance(CALM_S)
    cluster.heal()
    cluster.advance(10 * GC_AGE_S)
    return cluster


def write_with_reused_seq() -> None:
    """After a disk rollback, a new write reuses the sequence number of a purged delete. The write must survive."""
    expect(cluster_with_reused_seq().visible_values(b"new"), PRESENT)


def delete_with_reused_seq() -> None:
    """After a disk rollback, a write reuses the sequence number of a purged delete. The key must stay deleted."""
    expect(cluster_with_reused_seq().visible_values(), ABSENT)


def both_founders_are_rolled_back() -> None:
    """Two nodes are rolled back to before the third joined, which alone holds a later write of one of them."""
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.put(a, b"early")
    cluster.advance(1)
    backups = a.disk.copy(), b.disk.copy()
    cluster.put(a, b"later")
    cluster.advance(1)
    cluster.isolate(c)
    cluster.crash(a)
    for host, backup in zip((b, a), reversed(backups), strict=True):
        backup.apply((RecordRow(MEMBER_RECORD, c.keys.node_id, None),))
        cluster.restore(host, backup, is_noticed=False)
    cluster.advance(1)
    cluster.put(a, b"new")
    cluster.advance(CALM_S)
    cluster.heal()
    cluster.advance(CALM_S)
    require(not cluster.stats["numbers used twice"], "S1: a sequence number was used twice")
    for key in (b"later", b"new"):
        expect(cluster.visible_values(key), PRESENT)

"""Scripted schedules that leave garbage: expired values, tombstones, counter rows and ephemeral keys."""

from peernode.protocol.inputs import Put, WriteKeys
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE

from ..checks import require
from ..scripted import KEY, KEYSPACE, ScriptedCluster
from ..tombstone_runs import GC_AGE_S, ignore
from .tombstones import cluster_with_key


def check_once_collected(cluster: ScriptedCluster) -> None:
    cluster.advance(10 * GC_AGE_S)
    cluster.check_outcome()
    cluster.checks.check_final_state(cluster.nodes)


def stored_after_its_expiry() -> None:
    """A node stores a value that expired before the last purge, and crashes before it can purge that value."""
    cluster = ScriptedCluster(2, tombstone_age_s=30)
    a, _ = cluster.nodes
    early_ms = cluster.wall_ms_of(a) + 100
    cluster.put(a, b"purged", ttl_ms=500)
    cluster.until(lambda: (it := a.disk.get(KEYSPACE, b"purged")) and it.value is None, 5, "no purge")
    cluster.handle(a, WriteKeys(ignore, DEFAULT_KEYSPACE, [KEY], [b"v"], [early_ms]))
    cluster.crash_after_commit(a)
    require(a.disk.get(KEYSPACE, KEY).value is not None, "the value is not stored")
    cluster.boot(a)
    cluster.heal()
    cluster.advance(GC_AGE_S)
    cluster.check_outcome()


def purged_on_one_node() -> None:
    """One node purges a tombstone that the other keeps. Their digests must stay equal."""
    cluster = cluster_with_key(2)
    a, b = cluster.nodes
    cluster.keep_tombstones(b)
    cluster.delete_and_purge(a, KEY)
    cluster.advance(5 * GC_AGE_S)


def returned_with_a_deleted_key() -> None:
    """An isolated node returns with a key that the other has deleted and purged."""
    cluster = cluster_with_key(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.delete_and_purge(a, KEY)
    cluster.heal()
    check_once_collected(cluster)


def row_arrives_after_its_counter_is_purged() -> None:
    """An isolated node increments a counter that expires, and returns after the other node has purged it."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.increment(a, 1, ttl_ms=1500)
    cluster.advance(0.5)
    cluster.isolate(c)
    cluster.keep_tombstones(c)
    cluster.increment(c, 1)
    cluster.until(lambda: a.disk.get(KEYSPACE, KEY) is None, 20, "the counter is not purged")
    cluster.heal()
    cluster.advance(10 * GC_AGE_S)
    cluster.checks.check_final_state([a])


def owner_restarts() -> None:
    """A node restarts after it has written an ephemeral key."""
    cluster = ScriptedCluster(2)
    a, _ = cluster.nodes
    cluster.handle(a, Put(ignore, DEFAULT_KEYSPACE, KEY, b"v", while_alive=True))
    cluster.advance(1)
    cluster.crash(a)
    cluster.boot(a)
    for host in cluster.nodes:
        cluster.keep_tombstones(host)
    cluster.heal()
    cluster.check_outcome()
    for host in cluster.nodes:
        cluster.keep_tombstones(host, keeps=False)
    check_once_collected(cluster)

"""Scripted schedules for counters whose tombstones are purged. Each checks the key's final values on the nodes."""

from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE

from ..checks import require
from ..scripted import CALM_S, KEY, KEYSPACE, ScriptedCluster
from ..tombstone_runs import GC_AGE_S
from ..workloads.counters import CounterClients
from .tombstones import ABSENT, expect


def recreated_after_purge() -> None:
    """One node purges an expired counter's tombstone and increments the key. The other still has the tombstone."""
    cluster = ScriptedCluster(2)
    a, b = cluster.nodes
    cluster.keep_tombstones(b)
    cluster.put(a, value=b"40", ttl_ms=None)
    cluster.increment(a, 2, ttl_ms=200)
    cluster.advance(GC_AGE_S + 2)
    assert a.disk.get(KEYSPACE, KEY) is None
    cluster.increment(a, 1)
    cluster.advance(1)
    expect(cluster.visible_values(), {b"1"})


def recreated_during_partition() -> None:
    """A counter is deleted, purged and created again, while an isolated node still has the old counter."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.put(a, value=b"40", ttl_ms=None)
    cluster.increment(a, 2)
    cluster.advance(1)
    cluster.isolate(c)
    cluster.lose_batches(c)
    cluster.delete_and_purge(a, KEY)
    cluster.increment(a, 1)
    cluster.heal()
    expect(cluster.visible_values(), {b"1"})


def incremented_in_expired_window() -> None:
    """An isolated node increments a rate-limit counter, which then expires and is purged on the other node.

    That increment must not carry over into the counter of the next time window.
    """
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.increment(a, 2, ttl_ms=1500)
    cluster.advance(0.5)
    cluster.isolate(c)
    cluster.keep_tombstones(c)
    cluster.increment(c, 40)
    cluster.advance(2 * GC_AGE_S + 1)
    cluster.keep_tombstones(a)
    cluster.heal()
    cluster.increment(a, 1)
    cluster.advance(1)
    expect(cluster.visible_values(), {b"1"})


def created_with_and_without_ttl() -> None:
    """One side of a partition creates a counter with a TTL, the other later without. The merged counter expires."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.increment(a, 1, ttl_ms=10_000)
    cluster.advance(1)
    cluster.increment(c, 1)
    cluster.heal()
    assert cluster.visible_values() == {b"2"}
    cluster.advance(10)
    expect(cluster.visible_values(), ABSENT)


def incremented_after_unseen_delete() -> None:
    """An isolated node increments a counter while another deletes it, purges the tombstone and starts it again."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.increment(c, 100)
    cluster.advance(1)
    cluster.isolate(c)
    cluster.delete_and_purge(a, KEY)
    cluster.increment(c, 1)
    cluster.increment(a, 2)
    cluster.heal()
    expect(cluster.visible_values(), {b"3"})


def overtaken_by_a_deleted_value() -> None:
    """A node with a new counter gets an old tombstone, and then a batch with the value that the tombstone deleted."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.isolate(c)
    cluster.keep_tombstones(a)
    cluster.put(a, value=b"40", ttl_ms=None)
    cluster.advance(0.1)
    value = a.disk.get(KEYSPACE, KEY)
    cluster.delete(a)
    cluster.advance(GC_AGE_S)
    cluster.increment(c, 1)
    cluster.deliver_entry(c, a.disk.get(KEYSPACE, KEY))
    cluster.gossip(c, value)
    cluster.advance(0.1)
    expect({cluster.value(c)}, {b"1"})


def incremented_just_after_delete() -> None:
    """A node that never had a key increments it just after its deletion.

    A third node gets the old tombstone first.
    """
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.isolate(a)
    cluster.keep_tombstones(a)
    cluster.increment(a, 2)
    cluster.put(a, value=b"40", ttl_ms=None)
    cluster.delete(a)
    cluster.advance(0.1)
    cluster.increment(c, 1)
    cluster.delete_and_purge(c)
    cluster.isolate(c)
    cluster.link(a, b)
    cluster.advance(4 * GC_AGE_S)
    cluster.heal()
    expect(cluster.visible_values(), {b"1"})


def adopted_after_its_delete() -> None:
    """An isolated node rewrites a counter row stranded after a sequence gap. Its author has deleted and purged it."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.increment(a, 1)
    cluster.delete(a)
    cluster.advance(3 * GC_AGE_S + 2)
    cluster.isolate(c)
    cluster.fill(a, 1)
    cluster.increment(a, 100)
    cluster.advance(0.1)
    row = next(it for it in a.disk.scan(COUNTERS_KEYSPACE, b"", None) if it.value)
    cluster.delete_and_purge(a, KEY)
    cluster.advance(2 * GC_AGE_S)
    cluster.increment(c, 2)
    cluster.deliver_entry(c, row)
    cluster.advance(0.1)
    c.node.components.membership.table.is_expected = lambda node: False
    cluster.until(lambda: c.disk.get(COUNTERS_KEYSPACE, row.key).source, 30, "no adoption")
    del c.node.components.membership.table.is_expected
    cluster.heal()
    expect(cluster.visible_values(), {b"2"})


def incremented_just_after_expiry() -> None:
    """A node that never had the key increments it just after it expired, and returns when the tombstone is old."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.keep_tombstones(a)
    cluster.put(a, value=b"40", ttl_ms=None)
    cluster.increment(a, 2, ttl_ms=300)
    cluster.advance(0.5)
    cluster.increment(c, 1)
    cluster.delete_and_purge(c)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def restarted_behind_an_unseen_delete() -> None:
    """An isolated node counts on from its own delete. Of the nodes with a later delete, only one has purged it."""
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.put(c, value=b"40", ttl_ms=None)
    cluster.delete(c)
    cluster.advance(0.5)
    cluster.isolate(c)
    cluster.keep_tombstones(b)
    cluster.put(a, value=b"40", ttl_ms=100)
    cluster.advance(0.5)
    cluster.increment(c, 1)
    cluster.until(lambda: a.disk.get(KEYSPACE, KEY) is None, 20, "the tombstone is not purged")
    cluster.link(a, c)
    cluster.until(lambda: a.disk.get(KEYSPACE, KEY), 30, "the counter does not arrive")
    cluster.advance(CALM_S)
    expect(cluster.visible_values(), ABSENT)


def arrives_before_the_gc_flag() -> None:
    """A sync brings a new counter to a node with an old tombstone, and only then the entry that enables GC."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.write_everywhere()
    cluster.isolate(c)
    cluster.keep_tombstones(c)
    cluster.lose_batches(c)
    cluster.put(c, value=b"40", ttl_ms=None)
    cluster.delete(c)
    cluster.advance(GC_AGE_S)
    cluster.increment(a, 1)
    cluster.fill(a, 40)
    cluster.delete_and_purge(a)
    cluster.lose_batches(a)
    cluster.hold_pulls(a, 2 * CALM_S)  # once `a` covers the tombstone, its manifest would remove it
    cluster.hold_pulls(c, CALM_S)
    cluster.link(a, c)
    cluster.step_until(lambda: cluster.value(c, b"other/3"))
    require(KEYSPACE not in c.node.components.replica.horizons.gc_keyspaces, "GC is enabled too early")
    expect({cluster.value(c)}, {b"1"})
    cluster.heal()
    expect(cluster.visible_values(), {b"1"})


HITS = b"hits/1"


def _partitioned_with_a_counter() -> tuple[ScriptedCluster, CounterClients]:
    cluster = ScriptedCluster(2, tombstone_age_s=30)
    clients = CounterClients(cluster)
    cluster.write_everywhere()
    clients.increment(cluster.nodes[0], HITS)
    cluster.advance(1)
    cluster.isolate(cluster.nodes[1])
    return cluster, clients


def _heal_and_check(cluster: ScriptedCluster, clients: CounterClients) -> None:
    cluster.heal()
    clients.at_quiet(is_exact=True, keeps_disks=True)


def set_after_an_unseen_increment() -> None:
    """A node increments a counter again, and the other side of a partition then sets it."""
    cluster, clients = _partitioned_with_a_counter()
    a, c = cluster.nodes
    clients.increment(a, HITS)
    cluster.advance(0.5)
    clients.reset(c, HITS, b"0")
    _heal_and_check(cluster, clients)


def _deleted_after_an_unseen_increment() -> tuple[ScriptedCluster, CounterClients]:
    cluster, clients = _partitioned_with_a_counter()
    a, c = cluster.nodes
    clients.increment(c, HITS)
    cluster.advance(0.5)
    clients.reset(a, HITS, None)
    cluster.advance(0.5)
    return cluster, clients


def deleted_after_an_unseen_increment() -> None:
    """An isolated node increments a counter, which the other node then deletes."""
    _heal_and_check(*_deleted_after_an_unseen_increment())


def set_while_a_delete_hides_an_increment() -> None:
    """A node receives an increment of a counter that it has deleted, and sets the key before it shows that."""
    cluster, clients = _deleted_after_an_unseen_increment()
    a, c = cluster.nodes
    rows = c.disk.scan(COUNTERS_KEYSPACE, b"", None)
    cluster.deliver_entry(a, next(it for it in rows if it.node == c.keys.node_id))
    clients.reset(a, HITS, b"0")
    _heal_and_check(cluster, clients)

"""Scripted schedules for counters whose tombstones are purged. Each checks the key's final values on the nodes."""

from __future__ import annotations

from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE

from ..scripted import KEY, KEYSPACE, ScriptedCluster
from ..tombstone_runs import GC_AGE_S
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

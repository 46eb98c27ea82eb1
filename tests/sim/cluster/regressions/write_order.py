"""Schedules in which isolated nodes reconnect one at a time after tombstones were purged.

Nodes rewrite entries in two cases. An entry that arrives below the GC horizon is *lifted* just above it, and an
entry stranded after a permanent sequence gap is *adopted* under a new sequence number. Neither may change the order
of the clients' writes. test_regressions.py runs the schedules.
"""

from collections.abc import Callable

from peernode.protocol.core.rows import Entry
from peernode.protocol.inputs import SkipFirstSync, WriteKeys
from peernode.protocol.keyspaces.definitions import COUNTERS_KEYSPACE, DEFAULT_KEYSPACE
from peernode.protocol.kv.counters.layout import RESET_SUFFIX

from ..checks import require
from ..fakes import Disk
from ..hosts import Host
from ..scripted import CALM_S, KEY, KEYSPACE, ScriptedCluster
from ..stand_ins import overriding
from ..tombstone_runs import GC_AGE_S, ignore
from .tombstones import ABSENT, PRESENT, cluster_with_key, expect


def write_on_two_isolated_nodes(
    first: Callable[[ScriptedCluster], None], second: Callable[[ScriptedCluster], None]
) -> ScriptedCluster:
    """Isolate two nodes, use each in turn, purge a tombstone on the third, and reconnect the first."""
    cluster = cluster_with_key()
    a, c, d = cluster.nodes
    for host in (c, d):
        cluster.isolate(host)
        cluster.keep_tombstones(host)
    for use in (first, second):
        use(cluster)
        cluster.advance(0.5)
    cluster.delete_and_purge(a, KEY)
    cluster.keep_tombstones(a)
    cluster.link(a, c)
    cluster.until(lambda: a.node.components.sync_receiver.replica_peer_count, 30, "no link")
    cluster.advance(1)
    return cluster


def earlier_write_returns_first() -> None:
    """Two isolated nodes write a key.

    The earlier write arrives first, and is refreshed before the later one arrives.
    """
    cluster = write_on_two_isolated_nodes(
        lambda it: it.put(it.nodes[1], value=b"older"), lambda it: it.put(it.nodes[2])
    )
    cluster.touch(cluster.nodes[0])
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def logged_in_again() -> None:
    """One isolated node refreshes a deleted key's TTL, and another later sets the key. The refresh arrives first."""
    cluster = write_on_two_isolated_nodes(lambda it: it.touch(it.nodes[1]), lambda it: it.put(it.nodes[2]))
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def deleted_later() -> None:
    """One isolated node writes a key, and another later deletes it and keeps the tombstone.

    The write arrives first.
    """
    cluster = write_on_two_isolated_nodes(lambda it: it.put(it.nodes[1]), lambda it: it.delete(it.nodes[2]))
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def seen_and_deleted() -> None:
    """An isolated node reconnects with an early write. That must not resurrect a later, deleted and purged write."""
    cluster = cluster_with_key()
    a, c, d = cluster.nodes
    cluster.isolate(c)
    cluster.put(c)
    cluster.advance(0.5)
    cluster.put(a, value=b"deleted")
    cluster.advance(1)
    cluster.isolate(d)
    cluster.delete_and_purge(a, KEY)
    cluster.link(a, c)
    cluster.until(lambda: cluster.value(a), 30, "it is not back")
    cluster.link(a, d)  # if `d` met `c` first, the delete would win against both writes
    cluster.advance(CALM_S)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def refreshed_by_a_joiner() -> None:
    """A node joins through a node that itself joined during the partition, and refreshes a deleted key."""
    cluster = cluster_with_key(2)
    a, d = cluster.nodes
    cluster.isolate(d)
    joiner = cluster.join(cluster.join(a))
    cluster.delete_and_purge(d, KEY)
    cluster.touch(joiner)
    cluster.crash(a)  # otherwise `a`, which knows when it lost `d`, may deliver the refresh first
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def refreshed_with_an_emptied_store() -> None:
    """A node loses its store during the partition, gets the key again, and refreshes it."""
    cluster = cluster_with_key()
    a, b, d = cluster.nodes
    cluster.isolate(d)
    cluster.restore(b, Disk())
    cluster.delete_and_purge(d, KEY)
    cluster.touch(b)
    cluster.crash(a)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def restored_from_before_write() -> None:
    """A node is rolled back to before a key was set, and purges other tombstones.

    The key, whose TTL is refreshed elsewhere, must survive.
    """
    cluster = ScriptedCluster()
    a, b, d = cluster.nodes
    backup = d.disk.copy()
    cluster.put(a)
    cluster.advance(1)
    cluster.isolate(d)
    cluster.touch(a)
    cluster.isolate(b)
    cluster.restore(b, Disk())
    cluster.link(b, d)
    cluster.restore(d, backup)
    cluster.handle(
        d, SkipFirstSync(ignore)
    )  # Otherwise it would purge nothing until it has met a complete store.
    cluster.advance(CALM_S)
    cluster.delete_and_purge(d)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def lifted_by_node_that_missed_it() -> None:
    """A node that missed a write rewrites it above its GC horizon. The node that deleted it must still reject it."""
    cluster = ScriptedCluster()
    a, c, d = cluster.nodes
    cluster.isolate(c)
    cluster.put(a)
    cluster.advance(1)
    cluster.isolate(d)
    cluster.delete_and_purge(d, KEY)
    cluster.delete_and_purge(c)
    cluster.link(a, c)
    cluster.until(lambda: cluster.value(c), 30, "it is not lifted")
    cluster.advance(CALM_S)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def refreshed_behind_a_new_counter() -> None:
    """A node purges a key's tombstone and starts a counter, which ranks below a stale refresh of the old value."""
    cluster = cluster_with_key(2)
    a, d = cluster.nodes
    cluster.isolate(a)
    cluster.touch(a)
    cluster.delete_and_purge(d, KEY)
    cluster.increment(d, 1)
    cluster.heal()
    expect(cluster.visible_values(), {b"1"})


def ended_and_lifted() -> None:
    """One node turns the TTL refresh of a deleted value into a tombstone. The key must stay deleted.

    Meanwhile, a node with a later GC horizon rewrites another copy of the same value above that horizon.
    """
    cluster = ScriptedCluster(4)
    a, b, c, d = cluster.nodes
    cluster.isolate(c)
    cluster.put(a)
    cluster.advance(1)
    for host in (a, b):
        cluster.isolate(host)
    cluster.touch(a)
    cluster.delete_and_purge(d, KEY)
    cluster.delete_and_purge(c)
    for host in cluster.nodes:
        cluster.keep_tombstones(host)
    cluster.link(a, d)
    cluster.link(b, c)
    cluster.until(lambda: cluster.value(c) and not cluster.value(a), 30, "the pairs do not meet")
    cluster.advance(CALM_S)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def _adopted_by_the_first() -> ScriptedCluster:
    """Return a cluster whose first node holds the key after a sequence gap, and will therefore rewrite it.

    The second node is isolated, and the third, the key's author, has crashed.
    """
    cluster = ScriptedCluster()
    a, b, author = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.crash(author)
    cluster.isolate(b)
    cluster.deliver_after_gap(a, author)
    return cluster


def deleted_before_its_adoption() -> None:
    """A node with all of a lost author's writes deletes a key, while a node with a sequence gap rewrites the key."""
    cluster = _adopted_by_the_first()
    _, b, author = cluster.nodes
    cluster.deliver_after_gap(b, author, closes_gap=True)
    cluster.advance(0.5)
    cluster.delete_and_purge(b, KEY)
    cluster.advance(2 * GC_AGE_S)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def deleted_after_its_adoption() -> None:
    """A node that only had the rewrite of an orphaned entry deletes the key, while its peer refreshes the TTL."""
    cluster = _adopted_by_the_first()
    a, b, _ = cluster.nodes
    cluster.advance(3 * GC_AGE_S)
    cluster.heal()
    cluster.isolate(b)
    cluster.delete_and_purge(b, KEY)
    cluster.touch(a)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def lifted_and_adopted() -> None:
    """An entry lifted above the GC horizon is rewritten again as an orphan. It must still lose to a later write."""
    cluster = ScriptedCluster()
    a, b, author = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.crash(author)
    cluster.isolate(b)
    cluster.put(b)
    cluster.advance(0.5)
    dot = author.keys.node_id, 7, 5
    cluster.deliver_entry(
        a, Entry(KEYSPACE, KEY, cluster.timestamp(-1000), *dot, b"older", refreshes=cluster.timestamp(0))
    )
    cluster.advance(3 * GC_AGE_S)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def lifted_entry_arrives_while_unwritable() -> None:
    """The node with a key's latest write receives an earlier write that was lifted above the GC horizon.

    The node cannot write for two seconds, so it has to postpone restoring the correct order.
    """
    cluster = write_on_two_isolated_nodes(
        lambda it: it.put(it.nodes[1], value=b"older"), lambda it: it.put(it.nodes[2])
    )
    a, c, d = cluster.nodes
    pre_horizon, until_s = d.node.components.sync_receiver.pre_horizon, cluster.now + 2
    pre_horizon._write_gate = overriding(
        pre_horizon._write_gate, try_open=lambda turn: cluster.now >= until_s
    )
    for host in (a, c):
        cluster.hold_pulls(host, 2)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def reset_arrives_before_counter_row() -> None:
    """An interrupted sync delivers a counter's reset row without the increment row that it cancels."""
    cluster = ScriptedCluster(2)
    a, b = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.isolate(b)
    cluster.increment(a, 100)
    cluster.handle(a, WriteKeys.single(ignore, DEFAULT_KEYSPACE, KEY, b"5"))
    cluster.advance(0.5)
    cluster.deliver_entry(
        b, next(it for it in a.disk.scan(COUNTERS_KEYSPACE, b"", None) if it.key.endswith(RESET_SUFFIX))
    )
    until_s = cluster.now + 8 * GC_AGE_S
    while cluster.now < until_s and all(
        it.value for it in b.disk.entries.values() if it.keyspace == COUNTERS_KEYSPACE
    ):
        cluster.advance(0.1)
    cluster.keep_tombstones(b)  # so that a wrong delete of the reset row reaches the other node
    cluster.heal()
    expect(cluster.visible_values(), {b"5"})


def lift_a_tombstone(cluster: ScriptedCluster) -> None:
    """Leave all nodes with a tombstone for `KEY` that is lifted (rewritten above the GC horizon).

    The tombstone arises when an isolated node's TTL refresh arrives after the key was deleted and purged.
    """
    a, _, c = cluster.nodes
    cluster.put(a)
    cluster.advance(1)
    cluster.isolate(c)
    cluster.touch(c)
    cluster.delete_and_purge(a, KEY)
    for host in cluster.nodes:
        cluster.keep_tombstones(host)
    cluster.heal()
    assert all(host.disk.get(KEYSPACE, KEY).is_lifted for host in cluster.nodes)


def next_seqs(hosts: list[Host]) -> list[int]:
    return [host.node.components.replica.versions.next_seq for host in hosts]


def counted_over_a_lifted_tombstone() -> None:
    """A new counter takes the timestamp of a lifted tombstone. No other node may lift that tombstone again."""
    cluster = ScriptedCluster()
    lift_a_tombstone(cluster)
    writer, *others = cluster.nodes
    before = next_seqs(others)
    cluster.increment(writer, 1)
    cluster.advance(CALM_S)
    require(next_seqs(others) == before, "outcome: a node rewrites the key")
    expect(cluster.visible_values(), {b"1"})


def lifted_over_an_earlier_write() -> None:
    """A node has purged a value's tombstone, and resurrected an earlier write. Then the value arrives, lifted."""
    cluster = ScriptedCluster(4)
    a, b, c, d = cluster.nodes
    cluster.write_everywhere()
    cluster.isolate(b)
    cluster.isolate(c)
    cluster.put(b, value=b"older")
    cluster.advance(0.5)
    cluster.put(a)
    cluster.advance(1)
    cluster.isolate(d)
    cluster.delete_and_purge(d, KEY)
    cluster.delete_and_purge(c)
    cluster.link(b, d)
    cluster.link(a, c)
    cluster.until(lambda: cluster.value(c) and cluster.value(d), 30, "they are not lifted")
    cluster.advance(CALM_S)
    cluster.crash(b)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def lifted_copy_from_a_current_peer() -> None:
    """A node that is not behind the GC horizon passes on the lifted copy of a deleted and purged value."""
    cluster = cluster_with_key(2)
    a, c = cluster.nodes
    deleted = a.disk.get(KEYSPACE, KEY)
    cluster.delete_and_purge(a, KEY)
    with cluster.turn(c) as turn:
        assert c.node.components.write_gate.try_open(turn)
        c.node.components.sync_receiver.pre_horizon._lift(turn, deleted, cluster.timestamp(0))
    cluster.advance(CALM_S)
    expect(cluster.visible_values(), ABSENT)


def refreshed_after_a_delete() -> None:
    """An isolated node refreshes the TTL of a key after another has deleted it. The tombstone is not purged."""
    cluster = ScriptedCluster(2, tombstone_age_s=30)
    a, c = cluster.nodes
    cluster.record(a, "set", b"v")
    cluster.advance(1)
    cluster.isolate(c)
    cluster.record(a, "delete")
    cluster.advance(0.5)
    cluster.record(c, "touch")
    cluster.heal()
    cluster.check_outcome()


def expires_after_it_is_lifted() -> None:
    """An isolated node's write arrives below the GC horizon, and must still expire."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.write_everywhere()
    cluster.isolate(c)
    cluster.record(c, "set", b"v", ttl_ms=20_000)
    cluster.advance(0.5)
    cluster.delete_and_purge(a)
    cluster.heal()
    require(a.disk.get(KEYSPACE, KEY).is_lifted, "the write is not lifted")
    cluster.advance(20)
    cluster.check_outcome()


def resurrected_beside_a_tombstone() -> None:
    """An isolated node's write reaches a node that has purged a later delete, and then one that has kept it."""
    cluster = cluster_with_key()
    a, b, c = cluster.nodes
    cluster.isolate(c)
    cluster.put(c, value=b"unseen")
    cluster.advance(0.5)
    cluster.keep_tombstones(b)
    cluster.delete_and_purge(a, KEY)
    cluster.link(a, c)
    cluster.until(lambda: cluster.value(a), 30, "it is not resurrected")
    cluster.advance(1)
    require(cluster.value(b) == cluster.value(a), "S5: the tombstone wins on the node that has kept it")

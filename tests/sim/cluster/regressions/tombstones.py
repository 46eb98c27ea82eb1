"""Scripted schedules for tombstone garbage collection. Each checks the key's final values on the nodes.

The key models a login session: it is set, its TTL is refreshed, and it is deleted. A node that missed a purged
tombstone is *behind the GC horizon*. Its next sync ends with a *manifest*, the list of all entries that the sender
holds, and it removes the entries that the manifest omits. test_regressions.py runs the schedules.
"""

from collections.abc import Callable

from peernode.protocol.core.rows import MetaRow
from peernode.protocol.inputs import Put
from peernode.protocol.recovery.clock_record import CLOCK_META_KEY

from ..checks import require
from ..scripted import (
    CALM_S,
    KEY,
    KEYSPACE,
    ScriptedCluster,
    is_receiving_manifest,
    pull_session,
)
from ..tombstone_runs import GC_AGE_S, ignore

ABSENT, PRESENT = {None}, {b"v"}


def expect(values: set[bytes | None], expected: set[bytes | None]) -> None:
    require(values == expected, f"outcome: the nodes have {values} instead of {expected}")


def cluster_with_key(nodes: int = 3) -> ScriptedCluster:
    cluster = ScriptedCluster(nodes)
    cluster.put(cluster.nodes[0])
    cluster.advance(1)
    return cluster


def restored_from_before_delete() -> None:
    """A key is deleted and its tombstone purged. Then a node is restored from a backup that still has the key."""
    cluster = cluster_with_key()
    a, _, c = cluster.nodes
    backup = c.disk.copy()
    cluster.delete_and_purge(a, KEY)
    cluster.restore(c, backup, is_noticed=False)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def refreshed_after_unseen_delete() -> None:
    """An isolated node refreshes the TTL of a key that the other nodes have deleted and purged."""
    cluster = cluster_with_key()
    a, _, c = cluster.nodes
    cluster.isolate(c)
    cluster.keep_tombstones(c)
    cluster.delete_and_purge(a, KEY)
    cluster.touch(c)
    cluster.heal()
    cluster.advance(30)  # lets the nodes compare their digests
    expect(cluster.visible_values(), ABSENT)


def purged_during_interrupted_sync() -> None:
    """A sync is interrupted after it delivers a key. The key is deleted and purged before the sync resumes."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.lose_batches(c)
    cluster.put(a)
    cluster.fill(a, 40)
    cluster.link(a, c)
    cluster.step_until(lambda: cluster.value(c))
    require(pull_session(c) is not None, "the key arrives outside a sync session")
    cluster.isolate(c)
    cluster.step_until(lambda: c.disk.get(KEYSPACE, KEY))
    entry, heads = c.disk.get(KEYSPACE, KEY), c.node.components.replica.versions.vector
    require(heads.get(entry.origin, 0) < entry.seq, "the version vector covers the key")
    cluster.delete_and_purge(a, KEY)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def written_in_isolated_pair() -> None:
    """Two nodes, isolated together, create and refresh a key while the other nodes purge unrelated tombstones."""
    cluster = cluster_with_key(4)
    a, _, c, d = cluster.nodes
    cluster.isolate(c, d)
    cluster.put(c, b"new")
    for _ in range(2):
        cluster.delete_and_purge(a)
        cluster.touch(d, b"new")
    cluster.heal()
    expect(cluster.visible_values(b"new"), PRESENT)


def isolated_pair_without_watermarks() -> None:
    """Two nodes, isolated together, create and refresh a key while the others purge unrelated tombstones.

    The two have sync watermarks only for each other, as if the other nodes had never received any of their writes.
    """
    cluster = ScriptedCluster(4)
    a, _, c, d = cluster.nodes
    for host in (c, d):
        host.node.components.peer_watermarks._watermarks.clear()
    cluster.isolate(c, d)
    cluster.put(c)
    for _ in range(2):
        cluster.delete_and_purge(a)
        cluster.touch(d)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def refreshed_on_both_sides() -> None:
    """Both sides of a partition purge tombstones, and clients refresh TTLs constantly, even while it heals."""
    cluster = cluster_with_key(4)
    a, b, c, d = cluster.nodes
    cluster.put(a, b"out")
    cluster.advance(1)
    cluster.isolate(c, d)
    cluster.put(a, b"left")
    cluster.put(c, b"right")

    def refresh_all() -> None:
        for host in cluster.nodes:
            for key in (KEY, b"out", b"left", b"right"):
                cluster.touch(host, key)
        cluster.at(0.05, refresh_all)

    refresh_all()
    cluster.delete_and_purge(b, b"out")
    cluster.delete_and_purge(d)
    accepted = []
    for reconciler in (host.node.components.sync_receiver.reconciler for host in cluster.nodes):
        reconciler.reconcile = lambda *args, run=reconciler.reconcile: (
            accepted.append(run(*args)) or accepted[-1]
        )
    cluster.heal()
    cluster.advance(CALM_S)
    require(accepted and all(accepted), f"outcome: not every manifest is accepted: {accepted}")
    expect(
        (
            cluster.visible_values() | cluster.visible_values(b"left") | cluster.visible_values(b"right")
            if cluster.visible_values(b"out") == ABSENT
            else set()
        ),
        PRESENT,
    )


def overwritten_during_resurrection() -> None:
    """A node overwrites a key while the older value is in transit to a peer that will lift it above
    its GC horizon.
    """
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.put(c, value=b"older")
    cluster.advance(0.1)
    cluster.delete_and_purge(a)
    cluster.link(a, c)
    cluster.step_until(lambda: pull_session(a))
    cluster.pause(a)
    cluster.advance(0.1)
    cluster.put(c)
    cluster.advance(0.1)
    cluster.resume(a)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def manifest_arrives_before_pull() -> None:
    """A node behind the GC horizon gets a peer's manifest before the peer pulls its refresh of a deleted key."""
    cluster = cluster_with_key(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.touch(c)
    cluster.delete_and_purge(a, KEY)
    cluster.link(a, c)
    cluster.hold_pulls(a, CALM_S)
    cluster.advance(CALM_S)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def refreshed_after_lost_row() -> None:
    """One node silently loses a key's row, and another refreshes the key's TTL. The key must survive."""
    cluster = cluster_with_key()
    a, _, c = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.checks.altered(c, (KEYSPACE, KEY))
    c.disk.lose((KEYSPACE, KEY))
    cluster.touch(a)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def run_manifest_sync(
    before: Callable[[ScriptedCluster], None], meanwhile: Callable[[ScriptedCluster], None]
) -> ScriptedCluster:
    """Partition two nodes and call `before`. Then call `meanwhile` during the sync that sends a manifest."""
    cluster = cluster_with_key(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    before(cluster)
    cluster.fill(a, 100)
    cluster.lose_batches(c)
    cluster.hold_pulls(c, CALM_S)  # until the two nodes have agreed on a single link
    cluster.link(a, c)
    cluster.step_until(lambda: is_receiving_manifest(c))
    meanwhile(cluster)
    cluster.step_until(lambda: not c.node.components.replica.observers.compared)
    return cluster


def refresh_on_receiver(cluster: ScriptedCluster) -> None:
    """Refresh the key's TTL on the sync receiver, and delay the replication of that refresh to the sender."""
    a, c = cluster.nodes
    cluster.hold_pulls(a, CALM_S / 2)
    cluster.lose_batches(a)
    cluster.touch(c)


def refreshed_during_manifest() -> None:
    """A node refreshes the TTL of a key that was deleted elsewhere, while it receives a manifest without that key."""
    cluster = run_manifest_sync(lambda it: it.delete_and_purge(it.nodes[0], KEY), refresh_on_receiver)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def refreshed_on_sender_and_receiver() -> None:
    """A live key's TTL is refreshed on the sender before a manifest sync, and on the receiver during it."""

    def before(cluster: ScriptedCluster) -> None:
        cluster.delete_and_purge(cluster.nodes[0])
        cluster.fill(cluster.nodes[0], 20)
        cluster.touch(cluster.nodes[0])

    cluster = run_manifest_sync(before, refresh_on_receiver)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def refreshed_on_sender() -> None:
    """The sender of a manifest refreshes a key's TTL during the sync, and the gossip of that refresh is lost.

    The key must not disappear on the receiver, even briefly.
    """

    def refresh_while_paused(cluster: ScriptedCluster) -> None:
        a, c = cluster.nodes
        cluster.step_until(
            lambda: not any(it.has_more_rows for it in a.node.components.sync_sender._sessions.values())
        )
        cluster.pause(c)
        cluster.touch(a)
        cluster.advance(0.1)
        cluster.resume(c)

    cluster = run_manifest_sync(lambda it: it.delete_and_purge(it.nodes[0]), refresh_while_paused)
    held = cluster.nodes[1].node.queries.root_store.newest(KEYSPACE, KEY)
    expect({held and held.value}, PRESENT)


def refreshed_by_new_origin() -> None:
    """During a manifest sync, the receiver makes its first write ever, a TTL refresh.

    On the sender, that write replaces another refresh that the sync has not delivered yet.
    """

    def before(cluster: ScriptedCluster) -> None:
        cluster.delete_and_purge(cluster.nodes[0])
        cluster.fill(cluster.nodes[0], 60)
        cluster.touch(cluster.nodes[0])

    cluster = run_manifest_sync(before, lambda it: it.touch(it.nodes[1]))
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def refresh_staged_on_sender() -> None:
    """A TTL refresh waits for the sender's slow disk from before a sync starts until the manifest is sent.

    The key must not disappear on the receiver, even briefly.
    """
    cluster = cluster_with_key(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.delete_and_purge(a)
    cluster.fill(a, 100)
    cluster.lose_batches(c)
    cluster.hold_pulls(c, CALM_S)
    cluster.link(a, c)
    cluster.advance(CALM_S - 0.5)
    a.committing = True
    cluster.touch(a)
    cluster.step_until(
        lambda: any(not it.has_more_rows for it in a.node.components.sync_sender._sessions.values())
    )
    cluster.pause(c)
    cluster.at(0, lambda: cluster._commit(a, a.boot_count))
    cluster.advance(0.2)
    cluster.resume(c)
    cluster.step_until(lambda: not c.node.components.replica.observers.compared)
    held = c.node.queries.root_store.newest(KEYSPACE, KEY)
    expect({held and held.value}, PRESENT)


def old_version_arrives_during_manifest() -> None:
    """The first version of a key reaches a node during a manifest, after two refreshes have replaced it.

    The manifest lists only the first refresh, which the receiver has replaced with its own before the sync.
    """
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.isolate(c)
    cluster.put(b)
    cluster.step_until(lambda: a.disk.get(KEYSPACE, KEY))
    first = a.disk.get(KEYSPACE, KEY)
    cluster.advance(0.2)
    cluster.touch(a)
    cluster.step_until(lambda: a.disk.get(KEYSPACE, KEY) != first)
    cluster.deliver_entry(c, a.disk.get(KEYSPACE, KEY), covers=True)
    cluster.advance(0.2)
    cluster.touch(c)
    cluster.delete_and_purge(a)
    cluster.fill(a, 100)
    for host in cluster.nodes:
        cluster.lose_batches(host)
    for host in (a, b):
        cluster.hold_pulls(host, 3 * CALM_S)
    cluster.hold_pulls(c, CALM_S)
    cluster.link(a, c)
    cluster.step_until(lambda: is_receiving_manifest(c))
    require(a.disk.get(KEYSPACE, KEY).node == a.keys.node_id, "the sender has the second refresh")
    cluster.deliver_entry(c, first)
    cluster.step_until(lambda: not c.node.components.replica.observers.compared)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def manifest_passed_on() -> None:
    """A node learns of a purged delete from a manifest, and must pass it on after the original sender crashes."""
    cluster = cluster_with_key()
    a, c, d = cluster.nodes
    cluster.isolate(c)
    cluster.isolate(d)
    cluster.delete_and_purge(a, KEY)
    cluster.link(a, c)
    cluster.step_until(lambda: cluster.value(c) is None)
    cluster.advance(1)
    cluster.crash(a)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def purge_due_during_sync() -> None:
    """A tombstone becomes eligible for purging during a sync that has yet to deliver it.

    The receiver is not behind the GC horizon, so it gets no manifest and depends on the tombstone.
    """
    cluster = cluster_with_key(2)
    a, c = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.isolate(c)
    cluster.keep_tombstones(a)
    cluster.lose_batches(c)
    cluster.fill(a, 100)
    cluster.delete(a)
    cluster.advance(2 * GC_AGE_S)
    cluster.hold_pulls(c, CALM_S)
    cluster.link(a, c)
    cluster.step_until(lambda: a.node.components.replica.scans)
    cluster.keep_tombstones(a, keeps=False)
    cluster.pause(c)
    cluster.advance(GC_AGE_S / 4)
    cluster.resume(c)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def manifest_interrupted() -> None:
    """The sender of a manifest crashes partway through and never returns.

    The partial manifest must remove nothing.
    """
    cluster = cluster_with_key()
    a, c, d = cluster.nodes
    cluster.fill(a, 60)  # more than one chunk of the manifest holds
    cluster.advance(1)
    cluster.isolate(c)
    cluster.isolate(d)
    cluster.delete_and_purge(a, KEY)
    cluster.link(a, c)
    cluster.step_until(lambda: is_receiving_manifest(c) and pull_session(c).manifest.origins)
    cluster.crash(a)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def ephemeral_key_after_partition() -> None:
    """A node is isolated for long enough to be declared dead. Its ephemeral key must be visible when it returns."""
    cluster = ScriptedCluster()
    a, _, c = cluster.nodes
    cluster.handle(c, Put(ignore, "default", KEY, b"v", while_alive=True))
    cluster.advance(1)
    cluster.isolate(c)
    for _ in range(3):
        cluster.delete_and_purge(a)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def orphan_rewritten() -> None:
    """A lost node's last write is stranded after a permanent sequence gap.

    A surviving node must rewrite that orphaned entry, so that the replicas can compare digests again.
    """
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.delete_and_purge(a)
    cluster.crash(c)
    cluster.deliver_after_gap(a, c)
    cluster.advance(5 * GC_AGE_S)
    expect(
        (
            cluster.visible_values()
            if all(it.node.components.replica.digest_history.is_exact for it in (a, b))
            else set()
        ),
        PRESENT,
    )


def orphan_rewritten_by_one_holder() -> None:
    """Two nodes hold an entry that is stranded after a permanent sequence gap, and one of them rewrites it.

    The rewrite must replace the original on the other node, although the original's author would win a timestamp
    tie.
    """
    cluster = ScriptedCluster()
    a, b, c = sorted(cluster.nodes, key=lambda it: it.keys.node_id)
    cluster.delete_and_purge(a)
    cluster.crash(c)
    cluster.keep_tombstones(b)
    for host in (a, b):
        cluster.deliver_after_gap(host, c)
    cluster.advance(5 * GC_AGE_S)
    expect(cluster.visible_values() if b.disk.get(KEYSPACE, KEY).node == a.keys.node_id else set(), PRESENT)


def orphan_sent_to_paused_node() -> None:
    """An entry stranded after a sequence gap is in transit to a paused node while the sender
    deletes and purges it.
    """
    cluster = ScriptedCluster()
    a, b, c = cluster.nodes
    cluster.crash(c)
    cluster.isolate(a)
    cluster.keep_tombstones(b)
    cluster.deliver_after_gap(b, c)
    cluster.lose_batches(a)
    cluster.hold_pulls(a, CALM_S)
    cluster.link(a, b)
    cluster.step_until(lambda: pull_session(a))
    cluster.pause(a)
    cluster.advance(0.2)
    cluster.keep_tombstones(b, keeps=False)
    cluster.delete_and_purge(b, KEY)
    cluster.resume(a)
    cluster.heal()
    expect(cluster.visible_values(), ABSENT)


def written_with_slow_clock() -> None:
    """Two nodes restart with slow clocks. One receives a manifest, and then writes a deleted key.

    The write must win against the key's tombstone, which a third node still holds.
    """
    cluster = cluster_with_key()
    a, b, c = cluster.nodes
    # The first purge writes a GC flag. Do that now, so that the flag cannot advance the slow clock later.
    cluster.delete_and_purge(a)
    cluster.crash(c)
    cluster.keep_tombstones(b)
    cluster.advance(5)  # move past the timestamps that `c` has reserved
    cluster.delete_and_purge(a, KEY)
    cluster.isolate(b)
    cluster.crash(a)
    for host in (a, c):
        host.skew_ms -= 8000
        host.disk.apply((MetaRow(CLOCK_META_KEY, b""),))  # a stored proof would keep the time from going back
        cluster.boot(host)
    cluster.step_until(lambda: c.node.components.replica.horizons.by_keyspace)
    cluster.put(c)
    cluster.advance(CALM_S)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)


def relisted_after_a_failed_commit() -> None:
    """During a manifest sync, a full disk loses a key and its refresh. The sender's own refresh arrives afterwards.

    The manifest lists that refresh, but neither of the versions that the receiver remembers.
    """
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.put(a)
    cluster.delete_and_purge(a)
    first = a.disk.get(KEYSPACE, KEY)
    cluster.fill(a, 100)
    cluster.touch(a)
    cluster.lose_batches(c)
    cluster.hold_pulls(c, CALM_S)
    cluster.link(a, c)
    cluster.step_until(lambda: is_receiving_manifest(c))
    c.full = True
    cluster.deliver_entry(c, first)
    cluster.touch(c)
    cluster.step_until(lambda: c.node.components.replica.newest((KEYSPACE, KEY)) is None)
    c.full = False
    cluster.step_until(lambda: not c.node.components.replica.observers.compared)
    cluster.heal()
    expect(cluster.visible_values(), PRESENT)

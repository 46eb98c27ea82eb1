"""Scripted schedules for replication, restarts and links, in which no tombstone is purged."""

from functools import partial
from itertools import combinations

from pytest import MonkeyPatch

from peernode.protocol.antientropy.chunk_merger import EntryMerger
from peernode.protocol.collections import packed
from peernode.protocol.collections.layout import CollectionKind
from peernode.protocol.inputs import Put, Received, Tick, WriteMembers
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE, SYSTEM_KEYSPACE
from peernode.protocol.replica.vector_checkpoints import CHECKPOINT_KEY_PREFIX

from ..checks import require
from ..fakes import Disk
from ..hosts import Host, Plan
from ..scenarios.membership import CUT_OFF_S, require_none_declared_dead, start_cluster
from ..scripted import CALM_S, KEY, KEYSPACE, ScriptedCluster, pull_session
from ..simulation import Swarm
from ..tombstone_runs import ignore
from ..workloads.watchers import RESUME_TIMEOUT_S


def written_on_both_sides() -> None:
    """Both sides of a partition write one key."""
    cluster = ScriptedCluster(2)
    cluster.write_everywhere()
    cluster.isolate(cluster.nodes[0])
    for host in cluster.nodes:
        cluster.lose_batches(host)
        cluster.put(host, value=host.name.encode())
        cluster.advance(0.5)
    cluster.heal()
    cluster.check_outcome()


def written_during_a_sync() -> None:
    """The sender of a sync announces a write that is neither in its snapshot nor gossiped to the receiver."""
    cluster = ScriptedCluster()
    a, b, c = sorted(cluster.nodes, key=lambda it: it.keys.node_id)
    cluster.isolate(c)
    cluster.fill(b, 400)
    cluster.lose_batches(c)
    cluster.hold_pulls(c, CALM_S)
    cluster.link(b, c)
    cluster.step_until(lambda: pull_session(c) and pull_session(c).rows)
    session, receiver = pull_session(c), c.node.components.sync_receiver
    cluster.put(a)
    cluster.step_until(lambda: b.disk.get(KEYSPACE, KEY))
    entry = b.disk.get(KEYSPACE, KEY)
    cluster.step_until(lambda: receiver.peer_heads.head(b.keys.node_id, entry.origin) >= entry.seq)
    require(pull_session(c) is session, "the sync ends before the write is announced")
    cluster.step_until(lambda: pull_session(c) is not session)  # before another peer can supply the write
    cluster.heal()
    cluster.check_outcome()


def restarted_with_a_slow_clock() -> None:
    """A node restarts with a clock that its time service has set back, and replaces a set.

    The set's newest row is later than its entry, and only the stored clock shows that.
    """
    cluster = ScriptedCluster(2)
    a, _ = cluster.nodes

    def add(name: bytes, *, replace: bool = False) -> None:
        changes = ((name, b"", 0),)
        cluster.handle(
            a, WriteMembers(ignore, DEFAULT_KEYSPACE, KEY, CollectionKind.SET, changes, replace=replace)
        )

    add(b"first")
    cluster.advance(1)
    add(b"second")
    cluster.advance(1)
    cluster.crash(a)
    a.skew_ms -= 4000
    a.is_synchronized = True
    cluster.boot(a)
    add(b"only", replace=True)
    cluster.heal()
    for host in cluster.nodes:
        names = set(packed.decode(cluster.value(host)))
        require(names == {b"only"}, f"S5: {host.name} keeps {names} of a set that was replaced")


def crashed_after_an_ack_from_memory() -> None:
    """A write is acknowledged from memory and lost in a crash. The next write must not get its version."""
    cluster = ScriptedCluster(2)
    a, _ = cluster.nodes

    def put_in_memory() -> None:
        acknowledged = cluster.checks.acknowledged_in_memory
        cluster.handle(
            a, Put(lambda it: acknowledged(it.entry), DEFAULT_KEYSPACE, KEY, b"lost", in_memory=True)
        )

    put_in_memory()
    cluster.advance(1)
    put_in_memory()
    a.staged.clear()
    cluster.crash(a)
    cluster.boot(a)
    cluster.put(a)
    cluster.heal()


def last_link_closes_between_heartbeats() -> None:
    """In a turn with a tick, a node closes its last link. It is then isolated, and must withdraw its reports."""
    cluster = ScriptedCluster(4)
    a, b, c, d = cluster.nodes
    cluster.block(*(path for it in (b, c) for path in ((a.name, it.name), (it.name, a.name))))
    cluster.advance(CUT_OFF_S)
    membership = a.node.components.membership
    due_s = membership.heartbeats.timer.due_s
    cluster.advance(due_s - cluster.now + cluster.plan.config_of(a.name, a.address).heartbeat_s / 2)
    link = membership.dialer.active_link(d.keys.node_id).link
    cluster.handle(a, Received(link, (b"malformed",)), Tick())
    require(membership.is_isolated, "the node is not isolated")


def held_behind_a_gap() -> None:
    """Only one node holds an entry behind a sequence gap, so equal version vectors cover different entries."""
    cluster = ScriptedCluster(tombstone_age_s=30)
    a, b, c = cluster.nodes
    cluster.crash(c)
    cluster.hold_pulls(b, 2 * CALM_S)
    cluster.deliver_after_gap(a, c)
    cluster.advance(2 * CALM_S)


def watched_across_a_restart() -> None:
    """A node stores an entry behind a sequence gap, and crashes before its watchers have read it."""
    cluster = ScriptedCluster(2, tombstone_age_s=30)
    a, c = cluster.nodes
    cluster.watchers.at_quiet()
    cluster.deliver_after_gap(a, c)
    cluster.crash_after_commit(a)
    cluster.boot(a)
    cluster.heal()
    cluster.watchers.at_quiet()


def watched_across_a_rollback() -> None:
    """Watchers read a write that no peer has. Their node is rolled back, and writes again."""
    swarm = Swarm(0, Plan(nodes=2, faults_s=0))  # the checks of `ScriptedCluster` would excuse the watchers
    start_cluster(swarm)
    a = swarm.hosts["n1"]

    def put(key: bytes) -> None:
        swarm.handle(a, Put(ignore, DEFAULT_KEYSPACE, key, b"v", in_memory=True))
        swarm.advance(0.5)

    put(b"before")
    backup = a.disk.copy()
    swarm.block(("n1", "n2"))
    put(b"lost")
    swarm.watchers.at_quiet()
    swarm.crash(a)
    a.disk = backup
    swarm.checks.restored(a)
    swarm.clear_faults()
    put(b"after")
    swarm.advance(CALM_S + RESUME_TIMEOUT_S)
    swarm.watchers.at_quiet()


def rolled_back_while_a_peer_commits() -> None:
    """A node is rolled back to before a write, which its peer has received but not stored yet."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.fill(c, 1)
    cluster.advance(1)
    backup = c.disk.copy()
    a.committing = True
    cluster.put(c)
    cluster.step_until(lambda: a.node.components.replica.newest((KEYSPACE, KEY)))
    require_new_store_id_after_restore(cluster, c, backup)


def rolled_back_behind_a_gap() -> None:
    """A node is rolled back to before two writes. Its peer holds the second one, behind a sequence gap."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.fill(c, 1)
    cluster.advance(1)
    backup = c.disk.copy()
    cluster.isolate(c)
    cluster.fill(c, 1)
    cluster.put(c)
    cluster.step_until(lambda: c.disk.get(KEYSPACE, KEY))
    cluster.deliver_entry(a, c.disk.get(KEYSPACE, KEY))
    cluster.advance(0.5)
    cluster.link(a, c)
    require_new_store_id_after_restore(cluster, c, backup)


def require_new_store_id_after_restore(cluster: ScriptedCluster, host: Host, backup: Disk) -> None:
    store_id = host.node.components.write_gate.store_id
    cluster.restore(host, backup, is_noticed=False)
    cluster.fill(host, 1)
    cluster.advance(CALM_S)
    require(host.node.components.write_gate.store_id != store_id, "rollback: the node keeps its votes")


def interrupted_after_a_deferred_entry() -> None:
    """A sync has to defer some entries, and is interrupted. It resumes when it can merge them."""
    cluster = ScriptedCluster(2)
    a, c = cluster.nodes
    cluster.isolate(c)
    cluster.advance(0.5)
    patch = MonkeyPatch()
    patch.setattr(
        EntryMerger, "merge", lambda _, turn, session, *rows: setattr(session, "has_deferred", True)
    )
    cluster.put(a)
    cluster.fill(a, 100)
    cluster.lose_batches(c)
    cluster.hold_pulls(c, CALM_S)
    cluster.link(a, c)
    try:
        cluster.step_until(lambda: pull_session(c) and pull_session(c).has_deferred)
    finally:
        patch.undo()
    cluster.isolate(c)
    cluster.advance(1)
    cluster.heal()
    cluster.check_outcome()


def checkpoint_arrives_first() -> None:
    """A lagging node receives a vector checkpoint that lists a write which it lacks."""
    cluster = ScriptedCluster(fold_min=1)
    a, b, c = cluster.nodes
    cluster.lose_batches(c)
    cluster.hold_pulls(c, 30)
    cluster.put(a)
    cluster.advance(1)
    cluster.crash(a)
    checkpoints = partial(b.disk.scan, SYSTEM_KEYSPACE, CHECKPOINT_KEY_PREFIX, None)
    cluster.until(lambda: any(checkpoints()), 20, "no checkpoint")
    cluster.deliver_entry(c, next(checkpoints()))
    cluster.advance(1)


def isolated_nodes_reconnect_in_turn() -> None:
    """All nodes lose contact. The last one becomes reachable just after the others have found each other."""
    cluster = ScriptedCluster(4)
    *early, _ = cluster.nodes
    for host in cluster.nodes:
        cluster.isolate(host)
    cluster.advance(CUT_OFF_S)
    for pair in combinations(early, 2):
        cluster.link(*pair)
    cluster.step_until(lambda: all(len(host.pipes) >= 2 for host in early))
    cluster.heal()
    require_none_declared_dead(cluster)

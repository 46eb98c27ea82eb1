"""Scripted schedules for situations that random ones rarely reach. The invariants judge them."""

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import MetaRow, ShardRows
from peernode.protocol.errors import CloseReason
from peernode.protocol.features.sharding.replicas.components import RETRACTIONS_META_KEY
from peernode.protocol.features.sharding.replicas.messages import (
    Handoff,
    HandoffDone,
    ReplicaState,
    ShardStatus,
)
from peernode.protocol.limits import RETRACTIONS_MAX
from peernode.protocol.replica.messages import Batch, Chunk, Pull

from ..cluster.checks import require
from ..cluster.old_retractions import old_members
from .checks import Fact
from .clients import RoutedClients
from .network import Machine
from .simulation import ShardCluster


def founded(names: str, replicas: int, shards: int = 1) -> tuple[ShardCluster, *tuple[Machine, ...]]:
    """Return a cluster whose founders are ready, followed by its machines."""
    cluster = ShardCluster(names, replicas, shards)
    cluster.start()
    cluster.advance(3)
    return cluster, *cluster.machines


def fill(cluster: ShardCluster, *machines: Machine) -> None:
    """Give machines a ready replica of the first shard, without any other node learning of an assignment."""
    for machine in machines:
        cluster.believe(machine, [machine])
    cluster.until(lambda: all(map(cluster.ready, machines)))
    cluster.advance(1)


def hand_off(cluster: ShardCluster, machine: Machine, *successors: Machine) -> None:
    cluster.believe(machine, list(successors))
    cluster.until(lambda: not cluster.replica(machine))


def stall_handoff(cluster: ShardCluster, machine: Machine, *successors: Machine) -> None:
    """Run a handoff until only the confirmation of the last successor is missing, and is on its way."""
    cluster.hold(successors[-1], machine, HandoffDone)
    cluster.believe(machine, list(successors))
    cluster.until(lambda: cluster.is_stalled(successors[-1], machine))


def put(cluster: ShardCluster, machine: Machine, shard: int = 0, acks: int = 0) -> Fact:
    fact = cluster.put(machine, shard, acks)
    cluster.advance()
    return fact


def delete_and_purge(cluster: ShardCluster, machine: Machine, fact: Fact) -> None:
    cluster.delete(machine, fact)
    cluster.until(lambda: fact.full_key not in cluster.checks.disks(fact.shard)[machine].entries)


# Handoff


def lagging_successor() -> None:
    """One of two successors cannot fetch the last write."""
    cluster, a, b, c = founded("abc", 2)
    fill(cluster, c)
    cluster.hold(a, c, Batch)
    cluster.hold(b, c, Chunk)
    put(cluster, a)
    cluster.believe(a, [b, c])
    cluster.advance(2)
    cluster.settle([b, c])


def mutual_handoff() -> None:
    """Two replicas hand off to each other at the same time."""
    cluster, a, b = founded("ab", 1)
    put(cluster, a)
    fill(cluster, b)
    cluster.advance(2)
    cluster.believe(a, [b])
    cluster.believe(b, [a])
    for item_type in (Handoff, HandoffDone, ShardStatus):  # keeps the two sides in step
        cluster.holds = {(a, b, item_type), (b, a, item_type)}
        cluster.drain()
    cluster.settle([b])


def write_while_draining() -> None:
    """A client writes to a draining replica after its successor has pulled."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    stall_handoff(cluster, a, b)
    cluster.hold(a, b, Batch)
    put(cluster, a)
    cluster.holds.remove((b, a, HandoffDone))
    cluster.advance()
    cluster.settle([b])


def batch_while_draining() -> None:
    """A write that needs an acknowledgement reaches only a draining replica."""
    cluster, a, b, c = founded("abc", 2)
    fill(cluster, c)
    stall_handoff(cluster, a, b, c)
    cluster.cut(b, c)
    put(cluster, b, acks=1)
    cluster.holds = {(a, c, Chunk)}
    cluster.advance()
    cluster.settle([b, c])


def late_confirmation() -> None:
    """A confirmation arrives during the next attempt, and a client has written between the attempts."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    stall_handoff(cluster, a, b)
    cluster.until(lambda: cluster.ready(a))
    cluster.hold(a, b, Batch)
    put(cluster, a)
    cluster.until(lambda: not cluster.ready(a))
    cluster.holds.remove((b, a, HandoffDone))
    cluster.advance()
    cluster.settle([b])


def early_session() -> None:
    """A session that began before the last write ends during the handoff."""
    cluster, a, b = founded("ab", 1)
    fill(cluster, b)
    cluster.hold(a, b, Chunk)
    cluster.unlink(a, b)
    cluster.until(lambda: cluster.is_stalled(a, b))
    put(cluster, a)
    cluster.believe(a, [b])
    cluster.until(lambda: not cluster.ready(a))
    cluster.holds = {(a, b, Batch)}
    cluster.advance()
    cluster.settle([b])


def confirmation_of_lost_disk() -> None:
    """One successor confirms and loses its disk before the other one confirms."""
    cluster, a, b, c = founded("abc", 2)
    put(cluster, a, acks=1)
    fill(cluster, c)
    stall_handoff(cluster, a, b, c)
    cluster.replace_disk(b)
    cluster.holds.clear()
    cluster.advance()
    cluster.settle([b, c])


def with_row_behind_gap(replicas: int) -> tuple[ShardCluster, Fact]:
    """Return a cluster in which `a` is lost, and only `b` has its second write, but not its first."""
    cluster, a, b, c = founded("abc", replicas)
    fill(cluster, b, c)
    cluster.cut(a, c)
    cluster.hold(b, a, Pull)
    cluster.hold(a, b, Batch)
    put(cluster, a)
    cluster.shed(b)
    cluster.holds.remove((a, b, Batch))
    fact = put(cluster, a)
    cluster.replace_disk(a)
    return cluster, fact


def handoff_behind_gap() -> None:
    """A replica hands off a row that its version vector does not show."""
    cluster, _ = with_row_behind_gap(1)
    _, b, c = cluster.machines
    hand_off(cluster, b, c)
    cluster.settle([c])


def lasting_gap() -> None:
    """A client reads a row behind a gap, whose writer remains a member but no replica."""
    cluster, fact = with_row_behind_gap(2)
    _, b, c = cluster.machines
    cluster.read_twice(b, c, fact)
    cluster.assign(b, [[b, c]])
    cluster.settle([b, c])
    delete_and_purge(cluster, b, put(cluster, b))  # rows are rewritten only once tombstones are collected
    cluster.advance(3 * cluster.replica(b).components.config.tombstone_age_s)
    require(
        all(cluster.replica(it).components.replica.digest_history.is_exact for it in (b, c)),
        "convergence: the row behind the gap has spread, but is never rewritten",
    )


# Tombstones


def rejected_manifest() -> None:
    """The successor has missed a purged delete, and has an older write that the draining replica lacks."""
    cluster, a, b, _ = founded("abx", 1)
    deleted = put(cluster, a)
    fill(cluster, b)
    cluster.cut(a, b)
    put(cluster, b)
    delete_and_purge(cluster, a, deleted)
    cluster.heal()
    cluster.hold(b, a, Chunk)
    cluster.believe(a, [b])
    cluster.until(lambda: not cluster.ready(a))
    cluster.advance(2)
    cluster.settle([b])


def stale_replica_returns() -> None:
    """A replica has missed a purged delete, and returns after the shard has moved."""
    cluster, a, b, c = founded("abc", 1)
    deleted = put(cluster, a)
    fill(cluster, b)
    cluster.cut(b, a, c)
    delete_and_purge(cluster, a, deleted)
    fill(cluster, c)
    hand_off(cluster, a, c)
    cluster.settle([b])


def tombstone_before_value() -> None:
    """A filling replica receives an old tombstone by push while the value is still on its way in the fill."""
    cluster, a, b, c = founded("abc", 2)
    deleted = put(cluster, a)
    cluster.cut(a, b, c)
    cluster.holds = {(c, b, Pull), (b, c, Batch), (a, c, Chunk)}
    cluster.believe(c, [c])
    cluster.advance(1)
    cluster.delete(b, deleted)
    cluster.advance(9)
    cluster.holds.remove((b, c, Batch))
    cluster.advance(4)
    cluster.cut(b, c)
    cluster.cuts.remove(frozenset((a, c)))
    cluster.holds.clear()
    cluster.advance(2)
    cluster.settle([b, c])


def fill_with_lost_write() -> None:
    """Only a filling replica has the last write of a lost one, and the GC horizon passes that write."""
    cluster, a, b, c = founded("abc", 2)
    cluster.cut(a, b)
    cluster.holds = {(c, a, Pull), (c, b, Pull)}
    cluster.believe(c, [c])
    cluster.advance(1)
    put(cluster, a)
    cluster.replace_disk(a)
    cluster.hold(b, c, Batch)
    delete_and_purge(cluster, b, put(cluster, b))
    cluster.unlink(b, c)
    cluster.assign(b, [[b, c]])
    cluster.settle([b, c])


# Filling


def stalled_fills() -> None:
    """Two filling replicas reach each other, but receive nothing from the ready one."""
    cluster, a, b, c = founded("abc", 1)
    put(cluster, a)
    for machine in (b, c):
        cluster.hold(machine, a, Pull)
        cluster.believe(machine, [b, c])
    cluster.advance(7)
    cluster.settle([b])


def acknowledgement_while_filling() -> None:
    """A write that needs an acknowledgement reaches only a filling replica."""
    cluster, a, b, c = founded("abc", 2)
    cluster.crash(b)
    cluster.hold(a, c, Chunk)
    cluster.believe(c, [a, c])
    cluster.advance(1)
    cluster.shed(c)
    put(cluster, a, acks=1)
    cluster.settle([a, c])


def founder_loses_disk() -> None:
    """A founder starts again with an empty disk."""
    cluster, a, b = founded("ab", 2)
    put(cluster, a, acks=1)
    cluster.replace_disk(a)
    cluster.settle([a, b])


def dropped_after_greeting() -> None:
    """A filling replica is dropped before the response to its greeting arrives."""
    cluster, a, b = founded("ab", 1)
    cluster.hold(a, b, ShardStatus)
    cluster.believe(b, [b])
    cluster.advance(1)
    assert cluster.replica(b).state is ReplicaState.FILLING
    hand_off(cluster, b, a)
    cluster.settle([a])


def outsider_assigned() -> None:
    """The assignment names a member whose tags do not match the rule."""
    cluster, a, x = founded("ax", 1)
    put(cluster, a)
    cluster.assign(a, [[x]])
    cluster.advance(2)
    cluster.settle([a])


def shards_move_in_turn() -> None:
    """Two shards with the same writer move to one member, and only one of them has purged a tombstone."""
    cluster, a, b = founded("ab", 1, shards=2)
    put(cluster, a, shard=1)
    delete_and_purge(cluster, a, put(cluster, a))
    cluster.settle([b], [b])


# Lineages and clocks


def shard_returns() -> None:
    """A member hands off, is filled from a replica that lacks its writes, and writes again."""
    cluster, a, b, c = founded("abc", 1)
    fill(cluster, b, c)
    put(cluster, b)
    cluster.cut(c, a, b)
    cluster.increment(a)
    cluster.advance()
    hand_off(cluster, a, b)
    cluster.heal()
    cluster.cut(b, a, c)
    fill(cluster, a)
    cluster.increment(a)
    cluster.advance(3)
    cluster.settle([a])


def restored_backup() -> None:
    """A member is restored from a backup, and writes before it reaches a peer."""
    cluster, a, b = founded("ab", 2)
    put(cluster, a)
    backup = a.disk.copy()
    put(cluster, a, acks=1)
    cluster.replace_disk(a, backup)
    cluster.cut(a, b)
    cluster.boot(a)
    put(cluster, a)
    cluster.advance(3)
    cluster.settle([a, b])


@old_members()
def wrong_clocks() -> None:
    """Two replicas store a write from the future. Its author, of 1.0, fails to store its retraction."""

    def stores_retractions(stage: Stage) -> bool:
        rows = [row for it in stage.rows if isinstance(it, ShardRows) for row in it.rows]
        return any(isinstance(row, MetaRow) and row.name == RETRACTIONS_META_KEY for row in rows)

    cluster, a, b = founded("ab", 2)
    a.fails_commit = stores_retractions
    for skew_ms in (600_000, 0):
        for machine in (a, b):
            cluster.crash(machine)
            machine.skew_ms, machine.is_synchronized = skew_ms, not skew_ms
            cluster.boot(machine)
        cluster.advance(6)
        cluster.overwrite(a)
        cluster.advance()
    cluster.settle([a, b])


@old_members()
def wrong_clocks_with_restarts() -> None:
    """A replica of 1.0 writes from the future under more lineages than a status can announce for one node."""
    cluster, a, b = founded("ab", 2)
    rounds = [(600_000, (a, b)), *RETRACTIONS_MAX * [(600_000, (a,))], (0, (a, b))]
    for number, (skew_ms, machines) in enumerate(rounds):
        for machine in machines:
            cluster.crash(machine)
            machine.skew_ms, machine.is_synchronized = skew_ms, not skew_ms
            cluster.boot(machine)
        cluster.advance(6 if len(machines) > 1 else 2)
        if number and skew_ms:
            put(cluster, a)
        else:
            cluster.overwrite(a)
        cluster.advance()
    cluster.settle([a, b])


def primary_changes() -> None:
    """The preferred primary changes while the last update of the previous one is still on its way."""
    cluster, a, b = founded("ab", 2)
    cluster.hold(a, b, Batch)
    cluster.update_at_primaries()
    cluster.assign(b, [[b, a]])
    cluster.drain()
    cluster.update_at_primaries()
    cluster.settle([b, a])
    cluster.update_at_primaries()


# Forwarding


def lagging_server() -> None:
    """A node routes a write to one replica, and then a read to another that has not received it."""
    cluster, a, b, x = founded("abx", 2)
    clients = RoutedClients(cluster)
    cluster.hold(a, b, Batch)
    fact = clients.put(x)
    cluster.believe(x, [b, a])
    cluster.advance()
    clients.read_back(fact)
    cluster.advance()
    cluster.settle([a, b])


def lost_server() -> None:
    """A link breaks while a forwarded write is executed. Later, the node reaches no replica at all."""
    cluster, a, b, x = founded("abx", 2)
    clients = RoutedClients(cluster)
    a.disk_stalled_until_s = cluster.now_s + 2
    for server in (a, b):
        clients.put(x)
        cluster.advance()
        cluster.cut(x, server)
        cluster.advance()
    clients.put(x)
    cluster.advance(3)
    cluster.settle([a, b])


def replaced_link() -> None:
    """A link closes as a duplicate during each of two forwarded writes. The first time, the replica sees it break."""
    cluster, a, x = founded("ax", 1)
    clients = RoutedClients(cluster)
    for at_replica in (None, CloseReason.DUPLICATE):
        fact = clients.put(x)
        cluster.deliver(a)
        cluster.unlink(x, a, (CloseReason.DUPLICATE, at_replica))
        cluster.advance(4)
    require(fact in clients.written, "progress: a write fails although only its link was replaced")
    cluster.settle([a])


def session_across_shards() -> None:
    """A session writes to two shards, reads the first from a lagging replica, and scans both."""
    cluster, a, b = founded("ab", 2, shards=2)
    clients = RoutedClients(cluster)
    cluster.hold(a, b, Batch)
    fact, _ = clients.put(a), clients.put(a)
    cluster.advance()
    clients.put(a, shard=1)
    cluster.advance()
    clients.read_with_token(b, fact)
    cluster.heal()
    cluster.advance(5)
    clients.check_scan()

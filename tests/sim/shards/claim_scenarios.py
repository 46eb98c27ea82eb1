"""Scripted schedules in which a node lacks data, and could claim otherwise. claims.py and questions.py judge them."""

from peernode.protocol.features.sharding.placement.planner import Rebalance
from peernode.protocol.lifecycle.removal import ForgetMember
from peernode.protocol.membership.tags import ChangeTags
from peernode.protocol.replica.messages import Batch, Chunk
from peernode.protocol.types import FullKey

from ..cluster.checks import require
from ..cluster.scripted import resume_snapshot
from .claim_cluster import ClaimCluster
from .claims import NEWS_S
from .network import STEP_S, Machine
from .questions import WaitingClient
from .simulation import NAME, ignore
from .truth import ROOT


def started(names: str, replicas: int, joiners: str = "") -> tuple[ClaimCluster, *tuple[Machine, ...]]:
    """Return a cluster with a key in each store, followed by its machines and those that may join it."""
    cluster = ClaimCluster(names, replicas, joiners=joiners)
    cluster.start()
    cluster.advance(4)
    write(cluster, cluster.machines[0], *cluster.truth.stores)
    return cluster, *cluster.machines, *cluster.joiners


def write(cluster: ClaimCluster, machine: Machine, *stores: int) -> list[FullKey]:
    keys = [cluster.write(machine, store) for store in stores]
    cluster.advance(1)
    return keys


def ask_all(cluster: ClaimCluster) -> None:
    for machine in cluster.running():
        cluster.ask(machine)
    cluster.advance(4)


def two_new_members() -> None:
    """Two members join at once, and the only complete one stops before they have its rows."""
    cluster, a, b, c = started("a", 1, joiners="bc")
    cluster.slow_down(b, a)
    cluster.slow_down(c, a)
    cluster.join()
    cluster.advance(1)
    cluster.crash(a)
    cluster.advance(6)
    ask_all(cluster)
    cluster.settle_claims()


def rolling_replacement() -> None:
    """Each member is replaced by a new one of the same name as soon as the previous replacement is ready."""
    cluster, *machines = started("abc", 2)
    for machine in machines:
        cluster.replace_member(machine)
        cluster.until(lambda it=machine: not it.node.components.claims.unready_reasons(), within_s=60)
    cluster.settle_claims()
    assert all(cluster.truth.settled.values())


def full_primary() -> None:
    """The disk of the primary is full, and the other replica has a later write."""
    cluster, a, b, _ = started("abx", 2)
    cluster.fill_disk(a)
    write(cluster, b, 0)
    ask_all(cluster)
    cluster.advance(NEWS_S)
    cluster.settle_claims()


def full_member_is_drained() -> None:
    """A member with a full disk gets the weight 0, and misses a write and the new assignment while it restarts."""
    cluster, a, b, _ = started("abc", 2)
    cluster.has_reserves = True
    cluster.fill_disk(a)
    cluster.handle(a, ChangeTags(ignore, (("weight", "0"),)))
    cluster.drain()
    cluster.crash(a)
    write(cluster, b, ROOT, 0)
    cluster.until(lambda: a.id not in cluster.assigned(b, 0), within_s=30)
    cluster.boot(a)
    cluster.advance(30)
    require(not a.node.queries.shards.replicas, "placement: the full member still has its replica")
    ask_all(cluster)
    cluster.settle_claims()


def lagging_primary() -> None:
    """The primary hears of a write at the other replica, but does not receive it."""
    cluster, a, b, _ = started("abx", 2)
    cluster.hold(b, a, Batch)
    cluster.hold(b, a, Chunk)
    write(cluster, b, 0)
    cluster.advance(NEWS_S + 1)
    cluster.settle_claims()


def separated_replicas() -> None:
    """Two replicas cannot reach each other, and a third node reaches both. The one that is not the primary writes."""
    cluster, a, b, _ = started("abx", 2)
    cluster.cut(a, b)
    write(cluster, b, 0)
    cluster.advance(NEWS_S)
    ask_all(cluster)
    cluster.settle_claims()


def slow_catch_up() -> None:
    """A node restarts, and the writes that it has missed are slow to arrive."""
    cluster, a, b, c = started("abc", 2)
    cluster.crash(c)
    write(cluster, a, ROOT)
    cluster.slow_down(c, a, b)
    cluster.boot(c)
    cluster.advance(1)
    ask_all(cluster)
    cluster.settle_claims()


def only_complete_member() -> None:
    """The first member is asked whether it may go while the second one is still fetching its rows."""
    cluster, a, b = started("a", 1, joiners="b")
    cluster.slow_down(b, a)
    cluster.join()
    cluster.advance(1)
    ask_all(cluster)
    cluster.settle_claims()


def unreplicated_write() -> None:
    """A node is asked whether it may stop right after a write that has not reached the other replica."""
    cluster, a, b = started("ab", 2)
    cluster.slow_down(b, a)
    cluster.write(a, 0)
    cluster.drain()
    ask_all(cluster)
    cluster.settle_claims()


def write_at_lost_primary() -> None:
    """A client writes at a primary that is cut from its replicas and then killed, writes again, and waits."""
    cluster, a, b, c, x = started("abcx", 3)
    client = WaitingClient(cluster, x)
    cluster.cut(a, b, c)
    client.put()
    cluster.advance()
    cluster.crash(a)
    cluster.until(lambda: cluster.primary(x))
    client.put()
    cluster.advance()
    client.wait()
    cluster.advance(2)
    assert (len(client.keys), client.count) == (2, 0)
    cluster.settle_claims()


def resumed_from_a_snapshot() -> None:
    """The same as `start_from_old_copy`, but the copy includes the running process, which keeps its lineage."""
    start_from_old_copy(resume_snapshot)
    repaired_while_a_peer_is_down()


def repaired_while_a_peer_is_down() -> None:
    """A resumed node repairs its reused numbers, and pulls from one peer only when no heartbeat repeats its head."""
    cluster, a, b, c = rolled_back(resume_snapshot)
    cluster.crash(b)
    cluster.boot(a)
    cluster.advance(2)
    cluster.boot(b)
    cluster.advance(2)  # soon afterwards, a checkpoint absorbs the old lineage, and hides a wrong head
    lag = b.node.components.sync_receiver.lag(c.id)
    require(not (lag.ahead or lag.behind), f"withheld: b is {lag.ahead} ahead of c, and {lag.behind} behind")
    cluster.settle_claims()


def start_from_old_copy(start=lambda cluster, machine: cluster.boot(machine)) -> None:
    """A node starts from a copy and writes. A peer proves the rollback once no heartbeat repeats that head."""
    cluster, *_ = rolled_back(start)
    cluster.settle_claims()


def rolled_back(start):
    """Return a cluster and its nodes. c has written on an old copy, and a, which has its lost writes, is down."""
    cluster, a, b, c = started("abc", 2)
    backup = c.disk.copy()
    cluster.crash(b)
    write(cluster, c, ROOT, ROOT, ROOT)
    cluster.crash(a)
    cluster.restore(c, backup)
    cluster.boot(b)
    start(cluster, c)
    cluster.advance(3)
    write(cluster, c, ROOT, ROOT)
    cluster.advance(NEWS_S)
    return cluster, a, b, c


def restored_cluster() -> None:
    """All members start from copies, of which one is newer than the others and arrives last."""
    cluster, a, b, c = started("abc", 3)
    backups = {it: it.disk.copy() for it in (a, b)}
    write(cluster, c, ROOT, 0)
    backups[c] = c.disk.copy()
    for machine, backup in backups.items():
        cluster.restore(machine, backup)
    cluster.boot(a)
    cluster.boot(b)
    cluster.advance(6)
    cluster.settle_claims()


def given_away(
    names: str, replicas: int, *, is_recognizable: bool, is_forgotten: bool = False
) -> tuple[ClaimCluster, list[FullKey]]:
    """Move a shard, write to it, stop its new holders, and start its first holders from copies made before."""
    cluster, *machines = started(names, replicas)
    old, new = machines[:replicas], machines[replicas:-1]
    backups = {it: it.disk.copy() for it in old}
    cluster.assign(old[0], [new])
    cluster.until(lambda: not any(map(cluster.replica, old)))
    keys = write(cluster, new[0], 0)
    for machine in new:
        cluster.crash(machine)
    if is_forgotten:
        forget(cluster, *new)
    for machine, backup in backups.items():
        cluster.restore(machine, backup, is_recognizable=is_recognizable)
    for machine in old:
        cluster.boot(machine)
    return cluster, keys


def forget(cluster: ClaimCluster, *machines: Machine) -> None:
    """Let the last machine forget stopped ones, as soon as it accepts that."""
    asker = cluster.machines[-1]
    for machine in machines:
        for _ in range(60):
            cluster.handle(asker, ForgetMember(ignore, machine.name))
            cluster.advance(1)
            if asker.node.queries.shards.map.record_of(machine.id) is None:
                break
        else:
            raise AssertionError(f"{machine} is not forgotten")


def require_unavailable(cluster: ClaimCluster, keys: list[FullKey]) -> None:
    """Check for a while that the last machine neither denies the keys of shard 0 nor makes a claim without them."""
    asker = cluster.machines[-1]
    for _ in range(round(NEWS_S / STEP_S)):
        cluster.advance()
        if (primary := cluster.primary(asker)) and (store := cluster.serving(primary, 0)):
            time_ms = cluster.instant(primary).wall_ms
            denied = [it for it in keys if store.key_reader.get(NAME, it[1], time_ms) is None]
            require(not denied, f"absence: through {asker}, {primary} does not find {denied}")
    question = cluster.ask(asker)
    cluster.advance(4)
    require("backup" in question.refusals, f"backup: {asker} saves the shard without {keys}")
    require("shard 0 is unavailable" in cluster.claims.health_problems(asker), f"healthy: says {asker}")


def old_copy_of_moved_shard(names: str = "abx", replicas: int = 1, *, is_recognizable: bool = True) -> None:
    """Only old copies of a shard run. They restart, and are assigned the shard again, before its holders return."""
    cluster, keys = given_away(names, replicas, is_recognizable=is_recognizable)
    require_unavailable(cluster, keys)
    cluster.assign(cluster.machines[-1], [old := cluster.machines[:replicas]])
    cluster.advance(1)
    cluster.crash(old[0])
    cluster.boot(old[0])
    require_unavailable(cluster, keys)
    cluster.settle_claims()
    assert all({*keys} <= it.entries.keys() for it in cluster.truth.copies(0).values())


def holder_is_forgotten(*, is_early: bool = False) -> tuple[ClaimCluster, list[FullKey]]:
    """The holder of a moved shard is forgotten while an old copy runs, or before it starts. The copy restarts."""
    cluster, keys = given_away("abx", 1, is_recognizable=True, is_forgotten=is_early)
    old, holder, _ = cluster.machines
    if not is_early:
        cluster.advance(4)
        forget(cluster, holder)
    require_unavailable(cluster, keys)
    cluster.crash(old)
    cluster.boot(old)
    require_unavailable(cluster, keys)
    return cluster, keys


def holder_was_forgotten() -> None:
    holder_is_forgotten(is_early=True)


def copy_outlives_a_holder() -> None:
    """A shard is restarted by force after its holder is lost. Its new holder later starts from a recent copy."""
    cluster, a, b, x = started("abx", 1)
    cluster.crash(a)
    forget(cluster, a)
    cluster.truth.declare_lost(0)
    cluster.handle(x, Rebalance(ignore, cluster.definition, force=True))
    cluster.until(lambda: cluster.primary(x))
    cluster.advance(4)
    holder = cluster.primary(x)
    cluster.restore(holder, holder.disk)
    cluster.boot(holder)
    cluster.advance(8)
    require(cluster.primary(b) is holder, "placement: a recent copy is withheld")


def rollback_of_moved_shard() -> None:
    """The same after a rollback of the whole machine, which only a peer can prove."""
    old_copy_of_moved_shard(is_recognizable=False)


def damaged_source() -> None:
    """A member joins, and a row of the only other one is corrupt."""
    cluster, a, _ = started("a", 1, joiners="b")
    cluster.corrupt(a, ROOT, *write(cluster, a, ROOT))
    cluster.join()
    cluster.advance(NEWS_S + 1)
    ask_all(cluster)


def continuous_writes() -> None:
    """Every store always lacks the latest write, but none for long."""
    cluster, *_ = started("abc", 2)
    cluster.write_continuously(30)

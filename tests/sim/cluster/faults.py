"""Random faults and client requests for a simulation. Each kind recurs at its own rate for `Plan.faults_s`."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from peernode.protocol.keyspaces.definitions import SYSTEM_KEYSPACE
from peernode.protocol.membership.membership import MEMBER_RECORD
from peernode.protocol.types import LinkId

from .hosts import Host, Pipe
from .workloads.keys import send_random_writes

if TYPE_CHECKING:
    from .simulation import Swarm

Fault = Callable[["Swarm"], None]


def schedule(swarm: Swarm) -> None:
    """Start the recurring client requests and faults, at the rates in the simulation's plan."""
    plan = swarm.plan
    repeat(swarm, 1 / plan.writes_per_s, send_random_writes)
    repeat(swarm, 1 / plan.events_per_s, lambda swarm: swarm.subscribers.publish_anywhere())
    repeat(swarm, plan.crash_every_s, crash_node)
    repeat(swarm, plan.cut_every_s, partition_pair)
    repeat(swarm, plan.link_loss_every_s, lose_link)
    repeat(swarm, plan.full_every_s, fill_disk)
    repeat(swarm, plan.jump_every_s, jump_clock)
    repeat(swarm, plan.restore_every_s, restore_disk)
    repeat(swarm, plan.pause_every_s, pause_node)


def repeat(swarm: Swarm, every_s: float, fault: Fault) -> None:
    """Call `fault` at random intervals with mean `every_s`, until the fault period ends."""

    def again() -> None:
        if swarm.now < swarm.plan.faults_s:
            fault(swarm)
            swarm.at(swarm.rng.expovariate(1 / every_s), again)

    swarm.at(swarm.rng.expovariate(1 / every_s), again)


def random_host(swarm: Swarm) -> Host:
    return swarm.rng.choice(list(swarm.hosts.values()))


def crash_node(swarm: Swarm) -> None:
    """Kill a random node or cut its machine's power, and restart it within three seconds."""
    host = random_host(swarm)
    if host.node is not None:
        swarm.crash(host, power=swarm.rng.random() < 0.7)
        swarm.at(swarm.rng.uniform(0.05, 3.0), lambda: swarm.boot(host))


def pause_node(swarm: Swarm) -> None:
    """Pause a random node's process for up to six seconds."""
    host = random_host(swarm)
    if host.node is not None and not host.is_paused:
        swarm.pause(host)
        swarm.at(swarm.rng.uniform(0.1, 6.0), lambda: swarm.resume(host))


def partition_pair(swarm: Swarm) -> None:
    """Block the traffic between two random nodes for up to eight seconds, in one or both directions."""
    one, other = swarm.rng.sample(sorted(swarm.hosts), 2)
    swarm.stats["cuts"] += 1
    paths = [(one, other)] if swarm.rng.random() < 0.3 else [(one, other), (other, one)]
    swarm.block(*paths)
    swarm.at(swarm.rng.uniform(0.2, 8.0), lambda: swarm.unblock(*paths))


def lose_link(swarm: Swarm) -> None:
    """Reset a random connection. The nodes at both ends keep running."""
    pipes = {id(pipe): pipe for host in swarm.hosts.values() for pipe in host.pipes.values()}
    if pipes:
        swarm.break_pipe(swarm.rng.choice(sorted(pipes.values(), key=ends_of)), "reset by the network")


def ends_of(pipe: Pipe) -> tuple[tuple[str, LinkId], tuple[str, LinkId]]:
    return pipe.ends


def fill_disk(swarm: Swarm) -> None:
    """Make a random host's disk full for up to two seconds."""
    host = random_host(swarm)
    host.full = True
    swarm.trace("full", host.name)
    swarm.at(swarm.rng.uniform(0.1, 2.0), lambda: setattr(host, "full", False))


def jump_clock(swarm: Swarm) -> None:
    """Set a random host's wall clock to a new random offset from the true time."""
    host = random_host(swarm)
    host.skew_ms = swarm.rng.randint(-swarm.plan.jump_ms, swarm.plan.jump_ms)
    swarm.trace("jump", host.name, host.skew_ms)


def restore_disk(swarm: Swarm) -> None:
    """Roll a random host's disk back to its previous backup, and take the next backup just before that."""
    host = random_host(swarm)
    old, host.backup = host.backup, host.disk.copy()
    if old is None or host.node is None or not old.records(MEMBER_RECORD):
        return  # a node that knows no member would found a cluster of its own
    swarm.crash(host)
    swarm.trace("restore", host.name)
    swarm.stats["restores"] += 1
    host.disk = old.copy()
    swarm.checks.restored(host)
    swarm.watchers.on_disk_rollback(host)
    swarm.at(swarm.rng.uniform(0.05, 2.0), lambda: swarm.boot(host))


def corrupt_row(swarm: Swarm) -> None:
    """Corrupt a random stored row: lose it, change its value, or undo its delete.

    The version vector stays unchanged, so only a comparison of digests can reveal the corruption.
    """
    host = random_host(swarm)
    entries = [entry for _, entry in sorted(host.disk.entries.items()) if entry.keyspace != SYSTEM_KEYSPACE]
    if not entries:
        return
    swarm.crash(host)
    entry = swarm.rng.choice(entries)
    full_key = (entry.keyspace, entry.key)
    swarm.trace("alter", host.name, full_key)
    swarm.checks.altered(host, full_key)
    # Digests do not cover the value of an entry with a TTL, so a changed value would go undetected.
    if swarm.rng.random() < 0.3 or entry.expires_ms:
        host.disk.lose(full_key)
    else:
        host.disk.apply((replace(entry, value=b"altered"),))
    swarm.boot(host)

"""Scenarios for large clusters, each of which tests one situation and reports metrics.

A scenario checks some guarantees (`violations` lists those that failed) and measures the rest. Run them all with
`python -m tests.sim.large_cluster`. CI runs some of them on small clusters.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from statistics import median

from msgspec.structs import replace

from peernode.protocol.core.effects import Invalidated, MemberChanged
from peernode.protocol.invalidation import Invalidate
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.limits import NEEDED_LINKS_MAX
from peernode.protocol.membership.table import MemberState
from peernode.protocol.membership.topology.rings import RINGS

from .machines import Machine, Network
from .simulation import Simulation

WARM_UP_S = 4.0
"""The time that a new cluster gets to establish its links and measure clock offsets."""


@dataclass
class Outcome:
    """The result of one scenario. `metrics` are in seconds unless their name indicates another unit."""

    name: str
    size: int
    seed: int
    metrics: dict[str, float] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)

    def require(self, holds: bool, message: str) -> None:
        if not holds:
            self.violations.append(message)

    def within(self, name: str, took_s: float | None, bound_s: float) -> None:
        """Record a duration and require it to be at most `bound_s`. None means that the event never happened."""
        self.metrics[name] = bound_s if took_s is None else took_s
        self.require(took_s is not None and took_s <= bound_s, f"{name}: more than {bound_s:g} s")

    def __str__(self) -> str:
        figures = ", ".join(f"{name} {value:.3g}" for name, value in self.metrics.items())
        return f"{self.name} n={self.size} seed={self.seed}: {figures or 'done'}" + "".join(
            f"\n  BROKEN: {what}" for what in self.violations
        )


class Cluster(Simulation):
    """A simulation that records which nodes are declared dead by which, and the hop counts of broadcasts.

    By default the full-mesh limit is set below the cluster size, so the nodes use the partial overlay.
    """

    def __init__(self, seed: int, size: int, network: Network | None = None, mesh_max: int = 0) -> None:
        super().__init__(seed, size, network, mesh_max or min(64, size // 2))
        self.died_s: dict[Machine, float] = {}
        self.detected_s: dict[Machine, dict[Machine, float]] = {}
        """For each crashed machine, how long each observer took to declare it dead."""
        self.false_positives: list[str] = []
        """Descriptions of the cases in which a running, reachable machine was declared dead."""
        self.declared_dead: dict[Machine, set[Machine]] = {}
        """For each machine, all machines that it has ever declared dead."""
        self.hops: dict[bytes, dict[Machine, int]] = {}
        self.start_converged()
        self.advance(WARM_UP_S)

    def finish_starting(self) -> None:
        """Advance by the time for which the links that the election of a decider has opened stay open."""
        self.advance(self.machines[0].config.idle_link_s)

    def has_probed_all_addresses(self) -> bool:
        """Return whether each node has reached those that it observes. Nodes that start together put that off."""
        memberships = [machine.node.components.membership for machine in self.live if machine.node]
        return all(
            it.table.members[node].is_dialable for it in memberships for node in it.dialer.overlay.observed
        )

    def on_change(self, machine: Machine, change: MemberChanged) -> None:
        subject = self.by_id[change.node]
        if change.state != MemberState.DEAD:
            return
        self.declared_dead.setdefault(machine, set()).add(subject)
        if subject.node is None:
            self.detected_s.setdefault(subject, {})[machine] = self.now - self.died_s[subject]
        elif subject.side == machine.side:
            self.false_positives.append(
                f"{self.now:.2f} s: {machine.name} calls {subject.name} dead: {change.reason}"
            )

    def on_invalidated(self, machine: Machine, stale: Invalidated) -> None:
        if (hops := self.hops.get(stale.subject)) is None:
            return  # the node clears its own cache, because it has first heard of a gossip stream in its middle
        senders = [sender for sender, messages in self.arrived if any(stale.subject in it for it in messages)]
        hops[machine] = hops[senders[0]] + 1

    def kill(self, machine: Machine, *, power: bool = True) -> None:
        self.died_s[machine] = self.now
        super().kill(machine, power=power)

    def broadcast(self, author: Machine) -> bytes:
        """Broadcast an invalidation from `author`, and return the subject that identifies it."""
        subject = b"%d" % self.rng.getrandbits(60)
        self.hops[subject] = {author: 0}
        self.handle(author, Invalidate(subject, False))
        return subject

    def all_report(self, state: MemberState, about: Iterable[Machine]) -> bool:
        """Return whether every running node sees all the machines in `about` in the given state."""
        nodes = [machine.keys.node_id for machine in about]
        return all(
            members[node].state is state
            for members, me in (
                (m.node.components.membership.table.members, m.keys.node_id) for m in self.live if m.node
            )
            for node in nodes
            if node != me
        )

    def has_converged(self) -> bool:
        """Return whether all running nodes know each other and consider each other alive."""
        live = self.live
        return all(
            m.node is not None and len(m.node.components.membership.table.members) >= len(live) - 1
            for m in live
        ) and self.all_report(MemberState.ALIVE, live)


def start(seed: int, size: int) -> Outcome:
    """Check a cluster whose members have just started together.

    All must know the same decider, even if it could not keep a link to each member that it had to ask. Although
    addresses are not probed yet, all must detect a killed process within 2 s, and a broadcast must reach them.
    """
    outcome, cluster = Outcome("start", size, seed), Cluster(seed, size)
    views = [machine.node.components.conditions.views.current for machine in cluster.machines]
    deciders = {view and view.decider.node for view in views}
    outcome.require(len(deciders) == 1 and None not in deciders, "the members do not agree on a decider")
    outcome.metrics["links"] = max(len(machine.endpoints) for machine in cluster.machines)
    outcome.require(
        outcome.metrics["links"] <= 2 * RINGS + NEEDED_LINKS_MAX + 2, "a member has too many links"
    )
    victim = cluster.rng.choice(cluster.live)
    cluster.kill(victim)
    subject = cluster.broadcast(cluster.live[0])
    outcome.within("killed", cluster.until(lambda: cluster.all_report(MemberState.DEAD, [victim]), 5.0), 2.0)
    cluster.advance(0.5)
    outcome.require(cluster.hops[subject].keys() >= set(cluster.live), "not every member was reached")
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def join(seed: int, size: int) -> Outcome:
    """Add one node. Within 2 s it must know all members, and all members must know it."""
    outcome, cluster = Outcome("join", size, seed), Cluster(seed, size)
    newcomer = cluster.add_machine()
    cluster.boot(newcomer, cluster.machines[0].address)
    outcome.within("known", cluster.until(cluster.has_converged, 5.0), 2.0)
    cluster.advance(1.0)
    outcome.metrics["links"] = len(newcomer.endpoints)
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def crash(seed: int, size: int) -> Outcome:
    """Check that all nodes detect a killed process within 0.5 s, and a powered-off machine within 2 s.

    No other node may be declared dead. A refused connection proves a crash only at an address that has answered.
    """
    outcome, cluster = Outcome("crash", size, seed), Cluster(seed, size)
    outcome.within("probed", cluster.until(cluster.has_probed_all_addresses, 60.0, 1.0), 60.0)
    for kind, has_power, bound_s in (("killed", True, 0.5), ("vanished", False, 2.0)):
        victim = cluster.rng.choice(cluster.live)
        cluster.kill(victim, power=has_power)
        cluster.advance(bound_s + 0.5)
        detections = cluster.detected_s.get(victim, {})
        outcome.require(len(detections) == len(cluster.live), f"{kind}: dead to {len(detections)} only")
        outcome.within(f"{kind} p50", median(detections.values()) if detections else None, bound_s)
        outcome.within(f"{kind} worst", max(detections.values(), default=None), bound_s)
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def split(seed: int, size: int, part: float = 0.5, for_s: float = 25.0) -> Outcome:
    """Partition the cluster in two for a while.

    Only a majority may declare the other side dead. Membership must converge within 5 s after the partition heals.
    """
    outcome, cluster = Outcome(f"split{part:.0%}", size, seed), Cluster(seed, size)
    partitioned = cluster.rng.sample(cluster.machines, round(size * part))
    for machine in partitioned:
        machine.side = 1
    majority = [machine for machine in cluster.machines if not machine.side and 2 * len(partitioned) < size]

    def is_detected() -> bool:
        return all(cluster.declared_dead.get(observer, set()) >= set(partitioned) for observer in majority)

    if majority:
        outcome.within("told", cluster.until(is_detected, 20.0, 0.25), 15.0)
    cluster.advance(max(0.0, for_s - outcome.metrics.get("told", 0.0)))
    for machine in partitioned:
        machine.side = 0
    outcome.within("healed", cluster.until(cluster.has_converged, 20.0, 0.25), 5.0)
    wrong = [
        it.name
        for it, dead in cluster.declared_dead.items()
        if it not in majority or not dead <= set(partitioned)
    ]
    outcome.require(not wrong, f"{len(wrong)} call the living dead without a majority: {wrong[:3]}")
    return outcome


def leave(seed: int, size: int) -> Outcome:
    """Let a tenth of the nodes leave within 1 s. All must be seen as left, and no node may be declared dead."""
    outcome, cluster = Outcome("leave", size, seed), Cluster(seed, size)
    leavers = cluster.rng.sample(cluster.machines, max(1, size // 10))
    for machine in leavers:
        cluster.at(cluster.rng.uniform(0, 1), cluster.handle, machine, Leave(2.0, 2.0))

    def have_left() -> bool:
        return all(m.node is None for m in leavers) and cluster.all_report(MemberState.LEFT, leavers)

    outcome.within("known", cluster.until(have_left, 10.0), 4.0)
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    outcome.require(not cluster.detected_s, f"{len(cluster.detected_s)} members that left were declared dead")
    return outcome


def traffic(seed: int, size: int) -> Outcome:
    """Measure how many bytes per second an idle node sends, and check its number of links.

    The decider, its backup and its arbiter also keep links to each other.
    """
    outcome, cluster = Outcome("traffic", size, seed), Cluster(seed, size)
    cluster.finish_starting()
    before = sum(machine.sent_bytes for machine in cluster.machines)
    cluster.advance(5.0)
    sent = sum(machine.sent_bytes for machine in cluster.machines) - before
    outcome.metrics["B/s"] = sent / size / 5
    outcome.metrics["links"] = max(len(machine.endpoints) for machine in cluster.machines)
    view = cluster.machines[0].node.components.conditions.views.current
    holders = {cluster.by_id[holder.node] for holder in (view.decider, view.backup, view.arbiter)}
    for machine in cluster.machines:
        links_max = 2 * RINGS + (len(holders) - 1 if machine in holders else 0)
        outcome.require(len(machine.endpoints) <= links_max, f"{machine.name} has too many links")
    return outcome


def broadcast(seed: int, size: int) -> Outcome:
    """Broadcast 50 messages from one node, then 50 from two nodes.

    Each message must reach every node in at most 8 hops, with few duplicates.
    """
    outcome, cluster = Outcome("broadcast", size, seed), Cluster(seed, size)
    cluster.finish_starting()

    def duplicates() -> int:
        return sum(machine.node.components.gossip.duplicates for machine in cluster.live if machine.node)

    one = [cluster.machines[0]] * 50
    several = [cluster.machines[number % 2 + 1] for number in range(50)]
    for name, authors in (("one", one), ("two", several)):
        before, subjects = duplicates(), []
        for author in authors:
            subjects.append(cluster.broadcast(author))
            cluster.advance(0.05)
        cluster.advance(0.5)
        reached = [cluster.hops[subject] for subject in subjects]
        outcome.require(all(len(hops) == size for hops in reached), f"{name}: not every member was reached")
        outcome.metrics[f"{name}: last hop"] = max(max(hops.values()) for hops in reached)
        outcome.metrics[f"{name}: RMR"] = (duplicates() - before) / len(subjects) / (size - 1)
        outcome.require(outcome.metrics[f"{name}: last hop"] <= 8, f"{name}: too many hops")
        outcome.require(outcome.metrics[f"{name}: RMR"] <= 0.3, f"{name}: too much comes twice")
    return outcome


def collapse(seed: int, size: int) -> Outcome:
    """Crash 80 % of the nodes at once. A broadcast sent 1 s later must reach all survivors within another 1 s."""
    outcome, cluster = Outcome("collapse", size, seed), Cluster(seed, size)
    authors = cluster.rng.sample(cluster.machines, size // 5)
    victims = [machine for machine in cluster.machines if machine not in authors]
    for machine in victims:
        cluster.kill(machine)
    cluster.advance(1.0)
    subjects = [cluster.broadcast(author) for author in authors[:10]]

    def have_all() -> bool:
        return all(len(cluster.hops[subject]) == len(authors) for subject in subjects)

    outcome.within("reached", cluster.until(have_all, 20.0), 1.0)
    outcome.metrics["reached at once"] = min(len(cluster.hops[subject]) for subject in subjects) / len(
        authors
    )
    took_s = cluster.until(lambda: cluster.all_report(MemberState.DEAD, victims), 30.0, 0.5)
    outcome.within("all declared dead", took_s and took_s + outcome.metrics["reached"] + 1.0, 10.0)
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def remnant(seed: int, size: int) -> Outcome:
    """Crash all but two nodes. Both survivors must declare the others dead within 10 s."""
    outcome, cluster = Outcome("remnant", size, seed), Cluster(seed, size)
    victims = cluster.rng.sample(cluster.machines, size - 2)
    for machine in victims:
        cluster.kill(machine)
    outcome.within("known", cluster.until(lambda: cluster.all_report(MemberState.DEAD, victims), 20.0), 10.0)
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def grow(seed: int, size: int) -> Outcome:
    """Grow a cluster gradually beyond the full-mesh limit and shrink it again. No node may be declared dead."""
    outcome, cluster = Outcome("grow", size, seed), Cluster(seed, size, mesh_max=size + 4)

    def are_mesh(expected: bool) -> bool:
        return all(
            m.node and m.node.components.membership.dialer.overlay.is_mesh is expected for m in cluster.live
        )

    newcomers = [cluster.add_machine() for _ in range(8)]
    for machine in newcomers:
        cluster.boot(machine, cluster.machines[0].address)
        cluster.advance(0.5)
    outcome.within("one", cluster.until(cluster.has_converged, 5.0), 2.0)
    outcome.require(are_mesh(False), "a member keeps links to all others")
    cluster.advance(20.0)
    for machine in newcomers:
        cluster.handle(machine, Leave(2.0, 2.0))
        cluster.advance(0.5)
    outcome.within("a mesh again", cluster.until(lambda: are_mesh(True), 60.0), 40.0)
    cluster.advance(5.0)
    outcome.require(cluster.has_converged(), "some members do not see all others")
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def restart(seed: int, size: int) -> Outcome:
    """Restart all nodes within 2 s, with shuffled addresses and clock errors of up to an hour.

    Membership must converge within another 5 s.
    """
    outcome, cluster = Outcome("restart", size, seed), Cluster(seed, size)
    addresses = [machine.address for machine in cluster.machines]
    seeds = addresses[:3]
    cluster.rng.shuffle(addresses)
    for machine in cluster.machines:
        cluster.kill(machine)
    cluster.by_address.clear()
    for machine, address in zip(cluster.machines, addresses, strict=True):
        machine.address, machine.config = address, replace(machine.config, address=address)
        machine.wall_offset_ms = cluster.rng.randint(-3_600_000, 3_600_000)
        cluster.by_address[address] = machine
        cluster.at(cluster.rng.uniform(0, 2), cluster.boot, machine, *seeds)
    cluster.advance(2.0)
    outcome.within("one again", cluster.until(cluster.has_converged, 20.0, 0.25), 5.0)
    return outcome


def starve(seed: int, size: int, slow: float = 0.0, loss: float = 0.0, for_s: float = 120.0) -> Outcome:
    """Crash nodes occasionally, while some nodes read messages up to 2.5 s late and packets are lost.

    Only the crashed nodes may be declared dead.
    """
    name = f"starve{slow:.0%}-{loss:.0%}"
    outcome, cluster = Outcome(name, size, seed), Cluster(seed, size, Network(loss=loss), mesh_max=64)
    for machine in cluster.rng.sample(cluster.machines, round(slow * size)):
        machine.reads_late = True
    victims = cluster.rng.sample([m for m in cluster.machines if not m.reads_late], max(1, round(for_s / 20)))
    for victim in victims:
        cluster.advance(for_s / len(victims) / 2)
        cluster.kill(victim)
        cluster.advance(for_s / len(victims) / 2)
    took_s = sorted(s for detections in cluster.detected_s.values() for s in detections.values())
    outcome.within("p50", took_s[len(took_s) // 2] if took_s else None, 1.5)
    outcome.metrics |= {"p99": took_s[len(took_s) * 99 // 100], "false deaths": len(cluster.false_positives)}
    outcome.require(len(cluster.detected_s) == len(victims), "a crash was not found")
    outcome.require(not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


def stall(seed: int, size: int, *, tells_acks: bool = True, for_s: float = 60.0) -> Outcome:
    """Repeatedly pause a tenth of the nodes, including their timers, for up to 2.5 s under packet loss.

    Two other nodes are killed meanwhile and must be detected. If kernels expose TCP acknowledgements, no running
    node may be declared dead. The `stall-blind` variant runs without them, and only counts the false positives.
    """
    network = Network(loss=0.05, exposes_acks=tells_acks)
    name = "stall" if tells_acks else "stall-blind"
    outcome, cluster = Outcome(name, size, seed), Cluster(seed, size, network, mesh_max=64)
    *stalling, first, second = cluster.rng.sample(cluster.machines, max(1, size // 10) + 2)

    def stall_repeatedly(machine: Machine) -> None:
        stall_s = cluster.rng.uniform(0.5, 2.5)
        cluster.stall(machine, stall_s)
        cluster.at(stall_s + cluster.rng.uniform(0.1, 2.0), stall_repeatedly, machine)

    for machine in stalling:
        cluster.at(cluster.rng.uniform(0, 2), stall_repeatedly, machine)
    for victim in (first, second):
        cluster.advance(for_s / 4)
        cluster.kill(victim)
        cluster.advance(for_s / 4)
    took_s = sorted(s for detections in cluster.detected_s.values() for s in detections.values())
    outcome.require(len(cluster.detected_s) == 2, "a crash was not found")
    outcome.metrics |= {"killed p50": median(took_s or [for_s]), "false deaths": len(cluster.false_positives)}
    outcome.require(not tells_acks or not cluster.false_positives, "\n".join(cluster.false_positives[:3]))
    return outcome


STARVED = {
    f"starve{slow:.0%}-{loss:.0%}": partial(starve, slow=slow, loss=loss)
    for slow in (0.0, 0.02, 0.1)
    for loss in (0.0, 0.05)
}
SCENARIOS: dict[str, Callable[[int, int], Outcome]] = {
    scenario.__name__: scenario
    for scenario in (start, join, crash, split, leave, traffic, broadcast, collapse, remnant, grow, restart)
} | {
    "split30%": partial(split, part=0.3, for_s=10.0),
    "stall": stall,
    "stall-blind": partial(stall, tells_acks=False),
    **STARVED,
}

"""Failure detector scenarios. Each injects one fault into a quiet cluster, and checks the outcome and its timing.

A scenario takes a simulated cluster of any size that is listed for it, and raises a `Violation` in these cases:

- V1: a failed node is not declared dead in time
- V2: a node is wrongly declared dead
- V3: a recovered node is not considered alive in time
- V4: a member has any other wrong state
"""

import re
from collections.abc import Callable, Collection
from dataclasses import replace

from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.membership.table import MemberState

from ..checks import require
from ..hosts import Host
from ..simulation import Swarm

KILLED_S = 1.0
"""The time allowed for declaring a killed node dead.

A refused redial, the failure reports of a majority and the refutation window take about 0.3 s. The rest is for
retries.
"""
CUT_OFF_S = 1.8
"""The time allowed for declaring an unreachable node dead: silence timeout, heartbeat and refutation window."""
NEVER_MET_S = 4.0
"""The time allowed for a new node to declare a member dead that it has never connected to.

It covers the silence timeout, the grace period for such members, a dial, a heartbeat and the refutation window.
"""
HEALED_S = 3.0
BACKED_OFF_S = 5.0
"""The time allowed for healing if a link has survived a cut, but TCP's next retransmission is still seconds away.

The link is replaced once its peer has answered two probes.
"""
BEHIND_NAT_S = 10.0 + CUT_OFF_S
"""The time allowed for declaring a node behind NAT dead, which cannot be probed and gets 10 s to connect again."""
START_S = 5.0
STABLE_LINK_S = 3.0
"""How long a link must have lasted to be sure of an immediate redial when it breaks."""
LONG_S = 20.0

Scenario = Callable[[Swarm], None]


def start_cluster(swarm: Swarm) -> list[str]:
    """Start all nodes, wait until they have reached each other and are alive, and return their names."""
    swarm.start()
    until_alive(swarm, START_S)
    swarm.until(lambda: all_reached(swarm), START_S, "V4: some nodes did not reach all others")
    return sorted(swarm.hosts)


def all_alive(swarm: Swarm) -> bool:
    return all(
        swarm.views.state(j, x) is MemberState.ALIVE for j in swarm.hosts for x in swarm.hosts if j != x
    )


def all_reached(swarm: Swarm) -> bool:
    return all(has_reached(swarm, j, x) for j in swarm.hosts for x in swarm.hosts if j != x)


def has_reached(swarm: Swarm, observer: str, other: str) -> bool:
    member = swarm.views.member(observer, other)
    return member is not None and (member.reached is not None or other in swarm.plan.outbound_only)


def all_see_state(
    swarm: Swarm, observers: Collection[str], subjects: Collection[str], state: MemberState
) -> bool:
    return all(swarm.views.state(j, x) is state for j in observers for x in subjects if j != x)


def until_state(
    swarm: Swarm,
    observers: Collection[str],
    subjects: Collection[str],
    state: MemberState,
    within_s: float,
    check: str,
) -> None:
    """Wait until all `observers` see all `subjects` in `state`. A timeout violates the invariant `check`."""
    swarm.until(
        lambda: all_see_state(swarm, observers, subjects, state),
        within_s,
        f"{check}: {subjects} not {state} to {observers}",
    )


def until_dead(swarm: Swarm, observers: Collection[str], subjects: Collection[str], within_s: float) -> None:
    until_state(swarm, observers, subjects, MemberState.DEAD, within_s, "V1")


def until_alive(swarm: Swarm, within_s: float = HEALED_S) -> None:
    """Wait until every node considers every other node alive."""
    swarm.until(lambda: all_alive(swarm), within_s, "V3: not all members are alive")


def require_suspect(swarm: Swarm, observers: Collection[str], subjects: Collection[str]) -> None:
    require(
        all_see_state(swarm, observers, subjects, MemberState.SUSPECT),
        f"V4: not suspect\n{swarm.views.text()}",
    )


def require_none_declared_dead(swarm: Swarm, but: Collection[str] = ()) -> None:
    wrong = sorted((j, x) for j, x, state in swarm.views.said if state == MemberState.DEAD and x not in but)
    require(not wrong, f"V2: declared dead: {wrong}\n{swarm.views.text()}")


def require_stable_states(swarm: Swarm) -> None:
    """Advance time by `LONG_S`, and check that no node changes the state of any member."""
    swarm.views.said.clear()
    swarm.advance(LONG_S)
    changes = sorted(swarm.views.said)
    require(not changes, f"V4: states changed: {changes}\n{swarm.views.text()}")


def partition(swarm: Swarm, one: Collection[str], other: Collection[str]) -> None:
    swarm.block(*((a, b) for a in one for b in other), *((b, a) for a in one for b in other))


def start_cluster_with_nat(swarm: Swarm) -> list[str]:
    """Start a cluster whose last node can dial out but cannot be dialled, and return the node names."""
    swarm.plan = replace(swarm.plan, outbound_only=(sorted(swarm.hosts)[-1],))
    return start_cluster(swarm)


def isolated_nodes(swarm: Swarm) -> list[str]:
    """Return the names of the running nodes that consider themselves isolated."""
    return sorted(
        name
        for name, host in swarm.hosts.items()
        if host.node is not None and host.node.components.membership.is_isolated
    )


def drop_links(swarm: Swarm, name: str) -> None:
    for pipe in list(swarm.hosts[name].pipes.values()):
        swarm.break_pipe(pipe, "reset by the network")


def count_reports(swarm: Swarm, observer: str, subject: str) -> int:
    """Return how many nodes report `subject` as unreachable, according to the observer's reason text."""
    member = swarm.views.member(observer, subject)
    match = re.match(r"unreachable: ([^(]*)", member.reason) if member is not None else None
    return len(match[1].split(",")) if match else 0


def killed(swarm: Swarm) -> None:
    """A node is killed. All others declare it, and only it, dead. After a restart it is alive again."""
    *rest, victim = start_cluster(swarm)
    host = swarm.hosts[victim]
    swarm.crash(host)
    until_dead(swarm, rest, [victim], KILLED_S)
    swarm.advance(LONG_S)
    require_none_declared_dead(swarm, but=[victim])
    require(all_see_state(swarm, rest, [victim], MemberState.DEAD), "V1: the member did not stay dead")
    swarm.boot(host)
    until_alive(swarm)


def joined_through_one(swarm: Swarm) -> tuple[list[str], Host]:
    """Start a cluster whose last node reaches only the first. Return the other names and the last host."""
    first, *rest = swarm.hosts.values()
    last = rest.pop()
    swarm.boot(first)
    for host in rest:
        swarm.boot(host, first.address)
    others = [first.name, *(host.name for host in rest)]
    until_state(swarm, others, others, MemberState.ALIVE, START_S, "V3")
    partition(swarm, [last.name], others[1:])
    swarm.boot(last, first.address)
    return others, last


def killed_just_joined(swarm: Swarm) -> None:
    """A new node is killed when only the member that it joined through has reached it. All declare it dead."""
    others, victim = joined_through_one(swarm)
    swarm.until(lambda: has_reached(swarm, others[0], victim.name), START_S, "V4: not reached")
    swarm.crash(victim)
    until_dead(swarm, others, [victim.name], KILLED_S)
    require_none_declared_dead(swarm, but=[victim.name])


def killed_in_a_crowd(swarm: Swarm) -> None:
    """In a larger cluster, the last node to join is killed as soon as all consider it alive.

    At that point only the member that admitted it has a link to it. All must still declare it dead in time.
    """
    others, victim = joined_through_one(swarm)
    until_state(swarm, others, [victim.name], MemberState.ALIVE, START_S, "V3")
    swarm.crash(victim)
    swarm.unblock(*swarm.blocked)
    until_dead(swarm, others, [victim.name], KILLED_S)
    require_none_declared_dead(swarm, but=[victim.name])


def killed_one_by_one(swarm: Swarm) -> None:
    """Nodes are killed one at a time. The survivors detect each death, even when only one survivor is left."""
    names = start_cluster(swarm)
    while len(names) > 1:
        victim = names.pop()
        swarm.crash(swarm.hosts[victim])
        until_dead(swarm, names, [victim], KILLED_S)


def killed_together(swarm: Swarm) -> None:
    """All but two nodes (one, in a pair) are killed at once. They are declared dead, and rejoin after a restart."""
    names = start_cluster(swarm)
    rest = names[: 1 if len(names) == 2 else 2]
    victims = [name for name in names if name not in rest]
    for victim in victims:
        swarm.crash(swarm.hosts[victim])
    until_dead(swarm, rest, victims, KILLED_S)
    require_none_declared_dead(swarm, but=victims)
    for victim in victims:
        swarm.boot(swarm.hosts[victim])
    until_alive(swarm)


def restarted_together(swarm: Swarm) -> None:
    """All nodes crash and restart at the same time. None is declared dead."""
    start_cluster(swarm)
    for host in swarm.hosts.values():
        swarm.crash(host)
    swarm.advance(swarm.rng.uniform(0.1, 3.0))
    for host in swarm.hosts.values():
        swarm.boot(host)
    until_alive(swarm)
    require_none_declared_dead(swarm)


def lost_power(swarm: Swarm) -> None:
    """A machine loses power, without closing its connections.

    A majority declares it dead. In a two-node cluster there is no majority, so it stays suspect.
    """
    *rest, victim = start_cluster(swarm)
    swarm.crash(swarm.hosts[victim], power=False)
    if len(rest) == 1:
        swarm.advance(LONG_S)
        require_none_declared_dead(swarm)
        require_suspect(swarm, rest, [victim])
    else:
        until_dead(swarm, rest, [victim], CUT_OFF_S)
        swarm.advance(LONG_S)
        require_none_declared_dead(swarm, but=[victim])
    swarm.boot(swarm.hosts[victim])
    until_alive(swarm)


def lost_power_one_by_one(swarm: Swarm) -> None:
    """Machines lose power one at a time and are declared dead.

    Of the last two, the survivor only suspects the other.
    """
    names = start_cluster(swarm)
    while len(names) > 2:
        victim = names.pop()
        swarm.crash(swarm.hosts[victim], power=False)
        until_dead(swarm, names, [victim], CUT_OFF_S)
    last = names.pop()
    swarm.crash(swarm.hosts[last], power=False)
    swarm.advance(LONG_S)
    require_suspect(swarm, names, [last])


def left(swarm: Swarm) -> None:
    """A node leaves gracefully. All members mark it as left rather than dead, even one without a link to it."""
    *rest, leaver = start_cluster(swarm)
    if len(rest) > 1:
        partition(swarm, [leaver], rest[:1])
        swarm.advance(5.0)
    swarm.handle(swarm.hosts[leaver], Leave(2.0, 2.0))
    until_state(swarm, rest, [leaver], MemberState.LEFT, KILLED_S, "V4")
    swarm.advance(LONG_S)
    require(
        all_see_state(swarm, rest, [leaver], MemberState.LEFT),
        f"V4: the member did not stay left\n{swarm.views.text()}",
    )
    require_none_declared_dead(swarm)


def pair_cut(swarm: Swarm) -> None:
    """Two nodes cannot reach each other. Each suspects the other, while all other nodes consider both alive."""
    a, b, *others = start_cluster(swarm)
    partition(swarm, [a], [b])
    until_state(swarm, [a, b], [a, b], MemberState.SUSPECT, CUT_OFF_S, "V4")
    for _ in range(40):
        swarm.advance(LONG_S / 40)
        require_suspect(swarm, [a, b], [a, b])
        require(
            all_see_state(swarm, others, [a, b, *others], MemberState.ALIVE),
            f"V4: not alive\n{swarm.views.text()}",
        )
    member = swarm.views.member(a, b)
    assert member is not None
    heard_by = f"; heard by {', '.join(others)}" if others else ""
    require(
        member.reason.startswith(f"unreachable: {a} (not reached at {b}:1")
        and member.reason.endswith(f"){heard_by}"),
        f"V4: the reason is: {member.reason}",
    )
    require_none_declared_dead(swarm)
    swarm.unblock(*swarm.blocked)
    until_alive(swarm)


def one_way_cut(swarm: Swarm) -> None:
    """Traffic between two nodes is blocked in one direction. Each keeps suspecting the other, without flapping."""
    a, b, *_ = start_cluster(swarm)
    swarm.block((a, b))
    swarm.advance(LONG_S)
    require_none_declared_dead(swarm)
    require_stable_states(swarm)
    require_suspect(swarm, [a, b], [a, b])
    swarm.unblock((a, b))
    until_alive(swarm)


def links_carry_nothing(swarm: Swarm) -> None:
    """Two nodes can connect, but their links deliver nothing, as on a path that drops large packets.

    Each suspects the other, and the state does not flap.
    """
    a, b, *_ = start_cluster(swarm)
    swarm.mute = {(a, b), (b, a)}
    swarm.advance(LONG_S)
    require_suspect(swarm, [a, b], [a, b])
    require_stable_states(swarm)
    require_none_declared_dead(swarm)
    swarm.mute = set()
    until_alive(swarm)


def links_reset(swarm: Swarm) -> None:
    """All links of a node are reset and reconnect immediately. No member state changes."""
    start_cluster(swarm)
    for name in sorted(swarm.hosts):
        drop_links(swarm, name)
        require_stable_states(swarm)


def heard_by_one(swarm: Swarm) -> None:
    """A node that only one peer can reach is not declared dead, until it is killed and that peer loses it too."""
    victim, witness, *others = start_cluster(swarm)
    partition(swarm, [victim], others)
    swarm.advance(LONG_S)
    require_none_declared_dead(swarm)
    require(
        all_see_state(swarm, [witness], [victim], MemberState.ALIVE), f"V4: not alive\n{swarm.views.text()}"
    )
    swarm.crash(swarm.hosts[victim])
    until_dead(swarm, [witness, *others], [victim], KILLED_S)


def partitioned(swarm: Swarm) -> None:
    """In a partition, the majority declares the minority dead, and the minority only suspects the majority.

    All nodes are alive again soon after the partition heals.
    """
    names = start_cluster(swarm)
    for size in range(1, (len(names) + 1) // 2):
        swarm.views.said.clear()
        minority, majority = names[:size], names[size:]
        partition(swarm, minority, majority)
        until_dead(swarm, majority, minority, CUT_OFF_S)
        swarm.advance(swarm.rng.uniform(0, LONG_S))
        require_none_declared_dead(swarm, but=minority)
        require_suspect(swarm, minority, majority)
        swarm.unblock(*swarm.blocked)
        until_alive(swarm)


def isolated(swarm: Swarm) -> None:
    """A node that reaches no peer considers itself isolated, and declares no peer dead.

    In a two-node cluster neither node can know which one is isolated.
    """
    *rest, victim = start_cluster(swarm)
    partition(swarm, [victim], rest)
    swarm.advance(CUT_OFF_S)
    require(isolated_nodes(swarm) == ([victim] if len(rest) > 1 else []), "V4: the wrong nodes are isolated")
    swarm.advance(swarm.rng.uniform(0, LONG_S))
    swarm.unblock(*swarm.blocked)
    until_alive(swarm)
    require_none_declared_dead(swarm, but=[victim])
    require(isolated_nodes(swarm) == [], "V3: a node is still isolated")


def all_isolated(swarm: Swarm) -> None:
    """All nodes lose contact, as when their switch fails. None is declared dead, even while they reconnect."""
    names = start_cluster(swarm)
    for name in names:
        partition(swarm, [name], [other for other in names if other != name])
    swarm.advance(CUT_OFF_S)
    require(isolated_nodes(swarm) == names, "V4: not all nodes are isolated")
    swarm.advance(swarm.rng.uniform(0, LONG_S))
    swarm.unblock(*swarm.blocked)
    until_alive(swarm, BACKED_OFF_S)
    require_none_declared_dead(swarm)


def split_in_half(swarm: Swarm) -> None:
    """In an even partition neither half declares the other dead. All nodes are alive soon after it heals."""
    names = start_cluster(swarm)
    one, other = names[: len(names) // 2], names[len(names) // 2 :]
    partition(swarm, one, other)
    swarm.advance(LONG_S)
    require_none_declared_dead(swarm)
    require_suspect(swarm, one, other)
    require_suspect(swarm, other, one)
    swarm.unblock(*swarm.blocked)
    until_alive(swarm)


def restarted_with_a_late_clock(swarm: Swarm) -> None:
    """A node restarts with its clock an hour behind. Its peers must still accept the new process as the newer one."""
    *_, victim = start_cluster(swarm)
    host = swarm.hosts[victim]
    swarm.crash(host)
    host.skew_ms -= 3_600_000
    swarm.boot(host)
    swarm.advance(STABLE_LINK_S)  # longer than the peers need to detect the crash
    until_alive(swarm)


def refuses_where_never_reached(swarm: Swarm) -> None:
    """A node behind a NAT dials out, but its own address refuses connections.

    Losing its links must not get it declared dead. Killing it must, if the remaining nodes are a majority.
    """
    *rest, victim = start_cluster_with_nat(swarm)
    for stopped_s in (0.0, 0.4, 0.8, 0.9) * 2:
        drop_links(swarm, victim)
        swarm.pause(swarm.hosts[victim])
        swarm.advance(stopped_s)
        swarm.resume(swarm.hosts[victim])
        until_alive(swarm, KILLED_S)
        swarm.advance(STABLE_LINK_S)
    require_none_declared_dead(swarm)
    swarm.crash(swarm.hosts[victim])
    if len(rest) == 1:
        swarm.advance(LONG_S)
        require_suspect(swarm, rest, [victim])
    else:
        until_dead(swarm, rest, [victim], BEHIND_NAT_S)


def refuted(swarm: Swarm) -> None:
    """A node that a majority reports as unreachable returns within the refutation window, and is
    not declared dead.
    """
    *rest, victim = start_cluster(swarm)
    swarm.advance(STABLE_LINK_S)
    swarm.pause(swarm.hosts[victim])
    partition(swarm, [victim], rest)
    swarm.until(
        lambda: any(count_reports(swarm, j, victim) > len(rest) / 2 for j in rest),
        CUT_OFF_S,
        "V1: not reported",
    )
    swarm.unblock(*swarm.blocked)
    swarm.resume(swarm.hosts[victim])
    until_alive(swarm, KILLED_S)
    swarm.advance(KILLED_S)
    require_none_declared_dead(swarm)


def reported_before(swarm: Swarm) -> None:
    """Withdrawn failure reports do not count towards a quorum when an isolated node later suspects
    the same member.
    """
    observer, subject, *others = start_cluster(swarm)
    for other in others:
        partition(swarm, [subject], [other])
        swarm.advance(3.0)
        swarm.unblock(*swarm.blocked)
        until_alive(swarm)
    partition(swarm, [observer], [subject, *others])
    swarm.advance(LONG_S)
    require_none_declared_dead(swarm, but=[observer])


def newcomer_hears_of_the_dead(swarm: Swarm) -> None:
    """A node joins a cluster with a single survivor, and also declares the other members dead."""
    first, *rest = swarm.hosts.values()
    newcomer = rest.pop()
    swarm.boot(first)
    for host in rest:
        swarm.boot(host, first.address)
    victims = [host.name for host in rest]
    initial_nodes = [first.name, *victims]
    until_state(swarm, initial_nodes, initial_nodes, MemberState.ALIVE, START_S, "V3")
    swarm.advance(1.0)
    for host in rest:
        swarm.crash(host)
    until_dead(swarm, [first.name], victims, KILLED_S)
    swarm.boot(newcomer, first.address)
    until_dead(swarm, [first.name, newcomer.name], victims, NEVER_MET_S)
    require_none_declared_dead(swarm, but=victims)


MEMBERSHIP_SCENARIOS: dict[Scenario, tuple[int, ...]] = {
    killed: (2, 3, 4, 5),
    killed_just_joined: (2, 3, 4, 5),
    killed_in_a_crowd: (12,),
    killed_one_by_one: (2, 3, 4, 5),
    killed_together: (2, 3, 4, 5),
    restarted_together: (2, 3, 4, 5),
    lost_power: (2, 3, 4, 5),
    lost_power_one_by_one: (3, 4, 5),
    left: (2, 3, 4, 5),
    pair_cut: (2, 3, 4, 5),
    one_way_cut: (2, 3, 4, 5),
    links_carry_nothing: (2, 3, 4, 5),
    links_reset: (2, 3, 4, 5),
    heard_by_one: (3, 4, 5),
    partitioned: (3, 4, 5),
    isolated: (2, 3, 4, 5),
    all_isolated: (3, 4, 5),
    split_in_half: (2, 4, 6),
    restarted_with_a_late_clock: (2, 3, 4, 5),
    refuses_where_never_reached: (2, 3, 4, 5),
    refuted: (3, 4, 5),
    reported_before: (4, 5),
    newcomer_hears_of_the_dead: (3, 4, 5),
}
"""The membership scenarios, each with the cluster sizes that it applies to."""

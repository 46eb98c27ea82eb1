"""Failure detector scenarios in which a process is paused while its kernel keeps responding. See membership.py."""

from dataclasses import replace

from peernode.protocol.membership.table import MemberState

from ..checks import require
from ..simulation import Swarm
from .membership import (
    CUT_OFF_S,
    KILLED_S,
    LONG_S,
    Scenario,
    all_see_state,
    partition,
    require_none_declared_dead,
    start_cluster,
    start_cluster_with_nat,
    until_alive,
    until_dead,
    until_state,
)

STALLED_S = 1.3
"""The time allowed for marking a paused node as stalled, if TCP acknowledgement state is available.

Detection then takes only the silence timeout. Otherwise a probe has to time out as well.
"""
STALL_GRACE_S = 10.5
"""How long an unreachable node must not be declared dead while one peer reports it as merely stalled.

This is the silence timeout plus the time for which such a report delays a quorum, minus the refutation window.
"""
LINK_TIMEOUT_S = 10.0
"""The time after which peers close a silent link."""


def paused(swarm: Swarm) -> None:
    """A paused node is marked as stalled but never dead, however long the pause.

    On resuming it suspects no peer, unless the pause was so long that its links were closed.
    """
    *rest, victim = start_cluster(swarm)
    for pause_s in (5.0, 0.3, 0.9, CUT_OFF_S, 40.0):
        swarm.pause(swarm.hosts[victim])
        swarm.views.said.clear()
        swarm.advance(pause_s)
        require_none_declared_dead(swarm)
        if pause_s >= CUT_OFF_S:
            require(
                all_see_state(swarm, rest, [victim], MemberState.STALLED),
                f"V4: not stalled\n{swarm.views.text()}",
            )
        swarm.resume(swarm.hosts[victim])
        until_alive(swarm, KILLED_S)
        blamed = sorted(x for j, x, state in swarm.views.said if j == victim and state != MemberState.ALIVE)
        require(not blamed or pause_s > LINK_TIMEOUT_S, f"V4: the node blames {blamed}")
    require_none_declared_dead(swarm)


def paused_behind_nat(swarm: Swarm) -> None:
    """A node behind a NAT is paused. It cannot be probed, so only TCP acknowledgements show that it is not dead."""
    swarm.plan = replace(swarm.plan, tells_acks=True)
    *rest, victim = start_cluster_with_nat(swarm)
    swarm.pause(swarm.hosts[victim])
    swarm.advance(STALLED_S)
    is_known = all_see_state(swarm, rest, [victim], MemberState.STALLED)
    swarm.advance(5.0)
    require_none_declared_dead(swarm)
    require(is_known, "V4: not stalled in time")
    swarm.resume(swarm.hosts[victim])
    until_alive(swarm, KILLED_S)


def paused_and_cut_off(swarm: Swarm) -> None:
    """A node is paused, and only one peer can reach it. That peer's report delays the declaration of its death."""
    victim, witness, *others = start_cluster(swarm)
    swarm.pause(swarm.hosts[victim])
    partition(swarm, [victim], others)
    swarm.advance(STALL_GRACE_S)
    require_none_declared_dead(swarm)
    until_state(swarm, [witness, *others], [victim], MemberState.STALLED, 0, "V4")
    until_dead(swarm, [witness, *others], [victim], CUT_OFF_S)
    swarm.resume(swarm.hosts[victim])
    swarm.unblock(*swarm.blocked)
    until_alive(swarm)


def paused_and_missed_by_one(swarm: Swarm) -> None:
    """A node is paused, and one peer cannot reach it.

    One peer is not a majority, so the node is never declared dead.
    """
    victim, reporter, *others = start_cluster(swarm)
    partition(swarm, [victim], [reporter])
    swarm.pause(swarm.hosts[victim])
    swarm.advance(2 * LONG_S)
    require_none_declared_dead(swarm)
    require(
        all_see_state(swarm, [reporter, *others], [victim], MemberState.STALLED),
        f"V4: not stalled\n{swarm.views.text()}",
    )
    swarm.resume(swarm.hosts[victim])
    swarm.unblock(*swarm.blocked)
    until_alive(swarm)


def paused_and_killed(swarm: Swarm) -> None:
    """One node is killed while another is paused. After the pause, all survivors agree that the first is dead."""
    *rest, sleeper, victim = start_cluster(swarm)
    swarm.pause(swarm.hosts[sleeper])
    swarm.advance(3.0)
    swarm.crash(swarm.hosts[victim])
    swarm.advance(3.0)
    swarm.resume(swarm.hosts[sleeper])
    until_dead(swarm, [*rest, sleeper], [victim], KILLED_S)
    require_none_declared_dead(swarm, but=[victim])


STALL_SCENARIOS: dict[Scenario, tuple[int, ...]] = {
    paused: (2, 3, 4, 5),
    paused_behind_nat: (2, 3, 4, 5),
    paused_and_cut_off: (5, 6),
    paused_and_missed_by_one: (3, 4, 5),
    paused_and_killed: (3, 4, 5),
}
"""The scenarios with paused processes, each with the cluster sizes that it applies to."""

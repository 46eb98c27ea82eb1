"""A machine that is suspended, and silence timeouts on slow links. The scenarios judge what clients are told.

- W1: a node that has woken claims to be ready or healthy while it lacks a write that was made during its sleep
- W2: a node that has woken does not catch up in time
- W3: a key with a silence timeout is shown for too long, or is hidden while its node is heard
- W4: a node keeps pinging for a silence timeout that no key has any more
"""

from functools import partial
from math import inf

import pytest

from peernode.protocol.antientropy.completeness import CompletenessTracker
from peernode.protocol.core.turn import Turn
from peernode.protocol.inputs import Delete, Put, Woke
from peernode.protocol.membership.cluster_view import ClusterView
from peernode.protocol.membership.membership import Membership
from peernode.protocol.membership.node_ephemeral_keys import SILENCE_REVIEW_S, EphemeralOwners
from peernode.protocol.membership.table import MemberState

from ..cluster.checks import require
from ..cluster.hosts import Host
from ..cluster.workloads.sessions import value_on
from ..mutation import caught_by, mutants_of
from .simulation import QuietSwarm

KEY, SILENCE_S, STEP_S = b"key", 5, 0.02
LATE_S = 1.1
"""How late a key may be hidden, because an idle node's timers run once a second."""
TOLD_S = 8.5
"""By when a member that exchanges no pings with a metered site has learned of its silence."""


def ignore(_: object) -> None:
    pass


def quiet(layout: str, networks: str) -> QuietSwarm:
    swarm = QuietSwarm(0, layout, networks)
    swarm.become_quiet()
    return swarm


def suspend(swarm: QuietSwarm, host: Host, for_s: float) -> None:
    """Suspend a machine, whose kernel then responds to nothing, and wake it."""
    swarm.pause(host)
    host.has_power = False
    swarm.advance(for_s)
    host.has_power, host.is_paused = True, False
    swarm.handle(host, Woke(for_s))
    swarm.pause(host)
    swarm.resume(host)  # delivers the timers that were due


def is_healthy(host: Host) -> bool:
    queries = host.node.queries
    are_alive = all(member.state is MemberState.ALIVE for member in queries.members.values())
    return are_alive and not queries.claims.own_problems()


def sleeper_misses_a_write(layout: str = "H a", networks: str = "lan metered", for_s: float = 40) -> None:
    swarm = quiet(layout, networks)
    writer, *_, sleeper = swarm.hosts.values()
    swarm.at(0.5, lambda: swarm.handle(writer, Put(ignore, "default", KEY, b"new")))
    suspend(swarm, sleeper, for_s)
    woke_s = swarm.now
    while value_on(swarm, sleeper, KEY) is None:
        require(swarm.now < woke_s + 1, "W2: the node has not caught up")
        require(not is_healthy(sleeper), "W1: the node is healthy")
        require(bool(sleeper.node.queries.claims.unready_reasons()), "W1: the node is ready")
        swarm.advance(STEP_S)
    swarm.until(lambda: is_healthy(sleeper), 3, "W2: the node is not healthy again")
    require(not sleeper.node.queries.claims.unready_reasons(), "W2: the node is not ready again")
    require(not any(it[0] == sleeper.name and it[2] == MemberState.DEAD for it in swarm.views.said), "V2")


def register(swarm: QuietSwarm, host: Host) -> None:
    swarm.handle(host, Put(ignore, "default", KEY, b"up", while_alive=True, silence_s=SILENCE_S))
    swarm.advance(3)


def owner_dies_while_observer_sleeps() -> None:
    swarm = quiet("H a", "lan metered")
    hub, site = swarm.hosts.values()
    register(swarm, hub)
    swarm.at(1, lambda: swarm.crash(hub, power=False))
    suspend(swarm, site, 20)
    require(value_on(swarm, site, KEY) is None, "W3: the key is shown after waking")
    swarm.advance(3)
    require(not site.node.queries.claims.unready_reasons(), "W2: a node that is cut off is not ready")


def owner_falls_silent(layout: str = "H a b", networks: str = "lan metered metered", owner: int = 1) -> None:
    swarm = quiet(layout, networks)
    others = list(swarm.hosts.values())
    host = others.pop(owner)
    register(swarm, host)
    for _ in range(2 * int(SILENCE_REVIEW_S + 10)):
        require(all(value_on(swarm, it, KEY) for it in others), "W3: the key is hidden")
        swarm.advance(0.5)
    swarm.crash(host, power=False)
    swarm.advance(SILENCE_S - 2)
    require(value_on(swarm, others[0], KEY) is not None, "W3: the key is hidden early")
    swarm.advance(2 + LATE_S)
    require(value_on(swarm, others[0], KEY) is None, "W3: a neighbor shows the key")
    swarm.advance(TOLD_S - SILENCE_S - LATE_S)
    for _ in range(30):
        require(not any(value_on(swarm, it, KEY) for it in others), "W3: a member shows the key")
        swarm.advance(0.5)


def key_is_deleted() -> None:
    swarm = quiet("H a", "lan metered")
    (site,) = swarm.sites
    register(swarm, site)
    swarm.handle(site, Delete(ignore, "default", KEY))
    swarm.advance(2 * SILENCE_REVIEW_S + 5)
    sent, received = swarm.megabytes_a_day(120)
    require(sent[site.name] + received[site.name] <= 5, "W4: the site sends too much")
    require(not swarm.views.said, "V4: a state has changed")


@pytest.mark.parametrize(
    "scenario",
    [
        *(partial(sleeper_misses_a_write, for_s=for_s) for for_s in (2, 40, 300)),
        partial(sleeper_misses_a_write, "H H H", "lan lan lan"),
        partial(sleeper_misses_a_write, "H H a", "lan wan wan"),
        owner_dies_while_observer_sleeps,
        owner_falls_silent,
        partial(owner_falls_silent, "H a", "lan metered", 0),
        partial(owner_falls_silent, "H a", "lan wan"),
        partial(owner_falls_silent, "H H", "lan lan"),
        key_is_deleted,
    ],
)
def test_scenarios(scenario):
    """The invariants hold in each network profile."""
    scenario()


@caught_by(sleeper_misses_a_write, "W1")
def store_stays_current(patch):
    """A store trusts what it knew before the suspend."""
    patch.setattr(CompletenessTracker, "on_wake", lambda *_: None)


@caught_by(sleeper_misses_a_write, "W2")
def links_are_kept(patch):
    """A node that has woken keeps its old links."""
    close_link = Turn.close_link
    patch.setattr(Turn, "close_link", lambda turn, *rest: is_waking(turn) or close_link(turn, *rest))


def is_waking(turn: Turn) -> bool:
    return any(getattr(effect, "event", "") == "node.woke" for effect in turn.effects)


@caught_by(owner_dies_while_observer_sleeps, "W3")
def sleep_is_no_silence(patch):
    """The time of a suspend does not count toward a silence timeout."""
    on_wake = Membership.on_wake
    patch.setattr(Membership, "on_wake", lambda self, turn, _: on_wake(self, turn, 0))


@caught_by(owner_falls_silent, "W3")
def pings_stay_rare(patch):
    """A silence timeout does not change the pace of a link."""
    patch.setattr(ClusterView, "request_silence_timeout", lambda *_: None)


@caught_by(owner_falls_silent, "W3")
def stored_keys_are_overlooked(patch):
    """The pings slow down again although the key exists."""
    patch.setattr(EphemeralOwners, "shortest_own_silence_s", lambda _: inf)


@caught_by(key_is_deleted, "W4")
def pings_stay_frequent(patch):
    """The pings never slow down again."""
    patch.setattr(EphemeralOwners, "shortest_own_silence_s", lambda _: SILENCE_S)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each deliberate bug violates its invariant."""
    mutant.assert_caught()

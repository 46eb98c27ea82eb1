"""All members know the same clocks, and so agree on cluster time, also those without a hub in common."""

from functools import partial

import pytest

from peernode.protocol import clock
from peernode.protocol.clock import JUMP_HOLD_S, JUMP_MS
from peernode.protocol.membership.relays.clocks import SharedClocks
from peernode.protocol.membership.relays.routes import Routes

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, wrap
from .simulation import NatSwarm, quiet_plan

STAR = "H a b", []
LINKED_HUBS = "H H a b", [("n3", "n2"), ("n4", "n1")]
SITE_BETWEEN_HUBS = "H H a b c", [("n1", "n2"), ("n2", "n1"), ("n3", "n2"), ("n5", "n1")]


def started(network, profiles=""):
    """Return a running cluster in which all clocks differ."""
    layout, undialable = network
    swarm = NatSwarm(0, layout, quiet_plan(layout, profiles), dialable=dict.fromkeys(undialable, False))
    swarm.seeds_of = lambda host: [it.address for it in swarm.hubs if swarm.can_dial(host.name, it.name)]
    for index, host in enumerate(swarm.hosts.values()):
        host.skew_ms = 700 * index
    swarm.start()
    swarm.advance(15.0)
    return swarm


def require_true_offsets(swarm):
    for host in (host for host in swarm.hosts.values() if host.node is not None):
        offsets_ms = host.node.components.time.offsets_ms()
        for other in (other for other in swarm.hosts.values() if other is not host):
            offset_ms, true_ms = offsets_ms.get(other.keys.node_id), other.skew_ms - host.skew_ms
            require(
                offset_ms is not None and abs(offset_ms - true_ms) <= 150,
                f"H2: {host.name} takes {other.name} to be {offset_ms} ms ahead, and not {true_ms}",
            )


def chain_forms(network=LINKED_HUBS):
    """Each member of a chain knows every clock."""
    require_true_offsets(started(network))


def clock_jumps(network, name, dead=None):
    """All members follow a corrected clock, and their offsets of the other clocks stay right."""
    swarm = started(network)
    if dead is not None:
        swarm.crash(swarm.hosts[dead])
    swarm.hosts[name].skew_ms += 3000
    swarm.advance(JUMP_HOLD_S + 5.0)
    require_true_offsets(swarm)


def new_site_jumps():
    """A site lists clocks until it learns that it is behind NAT. Its peers are not misled by them later."""
    swarm = started(SITE_BETWEEN_HUBS)
    swarm.crash(site := swarm.hosts["n4"])
    swarm.boot(site)
    swarm.advance(10.0)
    site.skew_ms += 3000
    swarm.advance(JUMP_HOLD_S + 5.0)
    require_true_offsets(swarm)


def site_restarts_with_another_clock(network=STAR, profiles=""):
    """A change that is too small to count as a jump reaches the other sites, which get few heartbeats."""
    swarm = started(network, profiles)
    swarm.crash(site := swarm.sites[-1])
    site.skew_ms += 400
    swarm.latency_s = 0.04  # so that no new sample is more exact than the old one
    swarm.boot(site)
    swarm.advance(10.0)
    require_true_offsets(swarm)


def far_site_is_synchronized(network=SITE_BETWEEN_HUBS):
    """All members follow the only synchronized clock, also while the stale ones between them are corrected."""
    swarm = started(network)
    *others, site = swarm.hosts.values()
    site.is_synchronized = True
    swarm.advance(5.0)
    for skew_ms in (-3_600_000, 0):
        for host in others:
            host.skew_ms = skew_ms
        for _ in range(round((JUMP_HOLD_S + 5.0) / 0.02)):
            swarm.advance(0.02)
            for host in others:
                error_ms = host.node.queries.time_ms(swarm.instant(host)) - swarm.wall_ms_of(site)
                require(abs(error_ms) <= 300, f"T1: cluster time is off by {error_ms} ms on {host.name}")


SCENARIOS = {
    "synchronized-site": partial(far_site_is_synchronized, STAR),
    "synchronized-far-site": far_site_is_synchronized,
    "linked-hubs": chain_forms,
    "site-between-hubs": partial(chain_forms, SITE_BETWEEN_HUBS),
    "far-site-jumps": partial(clock_jumps, SITE_BETWEEN_HUBS, "n5"),
    "middle-site-jumps": new_site_jumps,
    "hub-of-a-dead-site-jumps": partial(clock_jumps, STAR, "n1", dead="n3"),
    "restart": site_restarts_with_another_clock,
    "restart-in-a-chain": partial(site_restarts_with_another_clock, LINKED_HUBS),
    "metered-restart": partial(site_restarts_with_another_clock, STAR, "lan metered metered"),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    """Each scenario has the outcome that its docstring describes."""
    SCENARIOS[name]()


@caught_by(chain_forms, "H2")
def passes_on_no_clocks(patch):
    """A node learns only the clocks that its direct peers measure themselves."""
    patch.setattr(SharedClocks, "_pass_on", noop)


@caught_by(new_site_jumps, "H2")
def site_keeps_its_first_offsets(patch):
    """A site goes on listing the offsets that it measured before it knew that it is one."""
    wrap(
        patch,
        Routes,
        "share_clock",
        lambda share, routes, *args: routes.accepts_links and share(routes, *args),
    )


@caught_by(SCENARIOS["hub-of-a-dead-site-jumps"], "H2")
def ignores_its_own_jump(patch):
    """A hub corrects an offset only when it measures that clock again."""
    patch.setattr(SharedClocks, "on_jump", noop)


@caught_by(SCENARIOS["metered-restart"], "H2")
def keeps_outdated_offsets(patch):
    """Only a jump of a peer's clock discards its earlier samples."""
    patch.setattr(clock, "NOISE_MS", JUMP_MS)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

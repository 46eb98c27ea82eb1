"""A site that reaches no hub finds each of them again within 30 s, and pays little for the search."""

from functools import partial
from itertools import pairwise
from math import inf

import pytest

from peernode.protocol.config import Config
from peernode.protocol.core.effects import DialOutcome
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.lifecycle.removal import ForgetMember, MemberRemoval
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.membership.detector.observer import Observer
from peernode.protocol.membership.heartbeats.sender import HeartbeatSender
from peernode.protocol.membership.table import MemberState
from peernode.protocol.membership.topology.dialer import Dialer
from peernode.protocol.membership.topology.redial import RedialPolicy
from peernode.protocol.network_profile import HUB_REDIAL_S

from ..cluster.checks import require
from ..cluster.simulation import HANDSHAKE_S
from ..mutation import caught_by, mutants_of, noop, wrap
from .simulation import NatSwarm, quiet_plan

KNOCK_BYTES = 500
"""The cost of the most expensive dial, to an address where a proxy or another node answers."""


def formed(layout, profile):
    profiles = " ".join("lan" if it == "H" else profile for it in layout.split())
    swarm = NatSwarm(0, layout, quiet_plan(layout, profiles))
    swarm.form()
    return swarm


def require_return(swarm, hub, within_s=HUB_REDIAL_S):
    swarm.boot(hub)
    dialer = hub.node.components.membership.dialer
    swarm.until(
        lambda: all(dialer.direct_link(it.keys.node_id) for it in swarm.sites),
        within_s,
        "a site does not redial its hub",
    )


def hub_restarts(outage_s=5.0):
    """The link between the two machines of a metered site does not slow their dials to the hub."""
    swarm = formed("H a a", "metered")
    swarm.crash(swarm.hubs[0])
    swarm.advance(outage_s)
    require_return(swarm, swarm.hubs[0], within_s=5.0)


def hubs_die_in_turn():
    """The first hub was dialed rarely while the second one ran."""
    swarm = formed("H H a", "metered")
    for hub in reversed(swarm.hubs):
        swarm.crash(hub)
        swarm.advance(10.0)
    require_return(swarm, swarm.hubs[1])


def long_outage(profile, fault="refused"):
    """After the first minutes, each machine of a site dials within every 30 s, and for less than 2 MB a day."""
    swarm = formed("H a a" if fault == "departed" else "H a a b", profile)
    (hub,), site = swarm.hubs, swarm.sites[0]
    if fault == "proxied":
        swarm.proxied.add(hub.name)
    if fault == "departed":
        swarm.handle(hub, Leave(1.0, 1.0, departs=True))
        swarm.advance(3.0)
    if hub.node is not None:
        swarm.crash(hub, power=fault != "silent")
    swarm.advance(5.0)
    if fault == "forgotten":
        swarm.handle(site, ForgetMember(lambda _: None, hub.name))
    if fault == "restarted":
        for machine in swarm.sites[:2]:
            swarm.crash(machine)
        for machine in swarm.sites[:2]:
            swarm.boot(machine)
    swarm.advance(160.0)
    times, dial = [swarm.now], swarm._dial

    def record(host, boot_count, effect, waited_s=0.0):
        if host is site and effect.address == hub.address and not waited_s:
            require(effect.knock_s > 0, "a site would not admit a new hub")
            times.append(swarm.now)
        dial(host, boot_count, effect, waited_s)

    swarm._dial = record
    swarm.advance(140.0)
    gaps = [later - earlier for earlier, later in pairwise([*times, swarm.now])]
    require(max(gaps) <= HUB_REDIAL_S, f"a site does not redial its hub for {max(gaps):.0f} s")
    require(KNOCK_BYTES * 86400 / min(gaps[1:-1]) < 2e6, f"the search costs too much: {gaps}")
    require_return(swarm, hub)


def proxy_stays_silent(profile="wan", outage_s=200.0):
    """The hub's proxy keeps the old links open, and accepts new connections in silence until the hub is back."""
    swarm = formed("H a b", profile)
    (hub,), dial = swarm.hubs, swarm._dial

    def accept(host, boot_count, effect, waited_s=0.0):
        if effect.address == hub.address and hub.node is None:
            fail = partial(swarm._dial_failed, host, boot_count, effect, DialOutcome.STALLED)
            swarm.at(effect.timeout_s if effect.probe else HANDSHAKE_S, fail)
        else:
            dial(host, boot_count, effect, waited_s)

    swarm._dial = accept
    for site in swarm.sites:
        site.node.components.membership.dialer.read_tcp_acks = lambda link: TcpAckState(0.0, 0)
    swarm._unmapped += hub.pipes.values()
    swarm.crash(hub, power=False)
    swarm.advance(outage_s)
    require_return(swarm, hub)


def tables_stay_different():
    """A metered site pays little for a difference between member tables that no sync repairs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemberRemoval, "on_forgotten", noop)
        swarm = NatSwarm(0, "H a b c", quiet_plan("H a b c", "lan metered lan lan"))
        swarm.form()
        site, *_, dead = swarm.sites
        swarm.crash(dead)
        swarm.advance(15.0)
        swarm.handle(site, ForgetMember(noop, dead.name))
        swarm.advance(70.0)
        before = swarm.traffic[site.name]
        swarm.advance(120.0)
    require((paid := swarm.traffic[site.name] - before) < 15_000, f"the difference costs {paid} bytes")


@pytest.mark.parametrize("profile", ["lan", "wan", "metered"])
@pytest.mark.parametrize("outage_s", [10.0, 200.0])
def test_site_returns_through_a_silent_proxy(profile, outage_s):
    """A link that only a proxy acknowledges does not keep a site from its hub's next run."""
    proxy_stays_silent(profile, outage_s)


def test_lasting_difference_is_cheap():
    """The heartbeats that compare member tables follow the backoff of the syncs."""
    tables_stay_different()


def test_site_of_two_returns_after_a_restart_of_its_hub():
    """A metered site of two machines is back within seconds."""
    hub_restarts()


def test_site_returns_within_its_tolerated_outage(monkeypatch):
    """With `--dead-after 60s`, a site is back from an outage of 45 s before it may declare the hub dead."""
    monkeypatch.setattr(Config, "outage_s", 60.0)
    swarm = formed("H a a", "metered")
    (hub,) = swarm.hubs
    swarm.block(*(path for it in swarm.sites for path in ((hub.name, it.name), (it.name, hub.name))))
    swarm.advance(45.0)
    swarm.blocked.clear()
    swarm.until(swarm.is_settled, 10.0, "the site is not back")
    assert not any(state is MemberState.DEAD for *_, state in swarm.views.said)


def test_site_returns_to_the_hub_that_died_first():
    """Losing the last hub brings the dials to all hubs forward."""
    hubs_die_in_turn()


@pytest.mark.long(except_for=["refused-lan"])
@pytest.mark.parametrize("profile", ["lan", "wan", "metered"])
@pytest.mark.parametrize("fault", ["refused", "silent", "proxied", "forgotten", "restarted", "departed"])
def test_long_outage(profile, fault):
    """The search is prompt and cheap in every profile, whatever the site knows about its hub."""
    long_outage(profile, fault)


@caught_by(hub_restarts, "a site does not redial its hub")
def waits_to_be_dialed(patch):
    """A site treats its hub like any member, which dials when it returns."""
    patch.setattr(Dialer, "must_search", lambda *_: False)


@caught_by(hubs_die_in_turn, "a site does not redial its hub")
def keeps_the_old_schedule(patch):
    """A site that loses its last hub does not dial the others sooner."""
    patch.setattr(RedialPolicy, "start_search", lambda *_: None)


@caught_by(partial(long_outage, "wan"), "the search costs too much")
def never_slows_down(patch):
    """A site dials a lost hub at the rate of a LAN for ever."""
    patch.setattr(
        RedialPolicy, "_search", lambda self, hub, *rest: self._dialer.schedule_redial(hub.node, *rest)
    )


@caught_by(proxy_stays_silent, "a site does not redial its hub")
def keeps_an_acknowledged_link(patch):
    """A site neither closes nor probes a silent link while something acknowledges it."""
    patch.setattr(Observer, "_close_s", lambda *_: inf)
    patch.setattr(Observer, "_check_link", lambda *_: False)


@caught_by(tables_stay_different, "the difference costs")
def compares_without_backoff(patch):
    """Each heartbeat with another digest makes a node ask for the next."""
    wrap(
        patch,
        HeartbeatSender,
        "compare_at",
        lambda _, self, pace, due_s: due_s < inf and self.ask(pace.node, pace.active.heard_s),
    )


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

"""A member is declared dead in time and only then, also after a hub's outage, in a chain, and through a proxy."""

from functools import partial
from math import inf

import msgspec
import pytest

from peernode.protocol.config import Config
from peernode.protocol.core.effects import DialOutcome
from peernode.protocol.inputs import LinkUp, Probed
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.membership.detector import observer
from peernode.protocol.membership.detector.indirect import IndirectRules
from peernode.protocol.membership.detector.observer import Observer
from peernode.protocol.membership.detector.reprieves import Reprieves
from peernode.protocol.membership.membership import Membership
from peernode.protocol.membership.relays.routes import Routes
from peernode.protocol.membership.table import MemberState

from ..cluster.checks import require
from ..cluster.scenarios.membership import partition
from ..mutation import caught_by, mutants_of
from .simulation import DEATH_S, NatSwarm, quiet_plan


class ProxySwarm(NatSwarm):
    """Shows both ends of a link that a proxy has changed the dialer's port. `accepting` hosts swallow all dials."""

    accepting = ()

    def handle(self, host, *inputs):
        super().handle(host, *(self._mark(host, it) for it in inputs))

    def _mark(self, host, event):
        if isinstance(event, Probed):
            return msgspec.structs.replace(event, may_be_proxied=self.by_id[event.node].name in self.proxied)
        if not isinstance(event, LinkUp):
            return event
        listener = self.by_id[event.established.peer] if event.dialled else host
        link = msgspec.structs.replace(event.established, may_be_proxied=listener.name in self.proxied)
        return msgspec.structs.replace(event, established=link)

    def _dial(self, host, boot_count, dial, waited_s=0.0):
        if dial.address.partition(":")[0] in self.accepting:
            self._dial_failed(host, boot_count, dial, DialOutcome.STALLED)
        else:
            super()._dial(host, boot_count, dial, waited_s)


def formed(layout, profiles="", **options):
    swarm = ProxySwarm(0, layout, quiet_plan(layout, profiles), **options)
    swarm.form()
    return swarm


def require_deaths(swarm, *allowed):
    dead = {subject for _, subject, state in swarm.views.said if state is MemberState.DEAD}
    require(dead <= {it.name for it in allowed}, f"N1: {dead} were declared dead")


def until_dead(swarm, host, within_s):
    swarm.until(lambda: swarm.sees(host, MemberState.DEAD), within_s, f"N2: {host.name} is not dead")


def cut_off(swarm, *hosts):
    names = [it.name for it in hosts]
    partition(swarm, names, [it for it in swarm.hosts if it not in names])


def hub_waits_for_a_slow_dialer(fault="restart"):
    """After a hub has been away, a site may take its longest pause between dials, also in a small cluster."""
    swarm = formed("H a b c")
    hub, late = swarm.hubs[0], swarm.sites[-1]
    {"restart": swarm.crash, "pause": swarm.pause, "uplink": partial(cut_off, swarm)}[fault](hub)
    swarm.advance(20.0)
    swarm.clear_faults()
    cut_off(swarm, late)
    swarm.advance(30.0)
    require_deaths(swarm, hub)
    until_dead(swarm, late, 15.0)


def hub_of_many_sites_restarts(sites=24):
    """The sites of a hub that was stopped dial it rarely, and none is declared dead before it has."""
    swarm = formed(" ".join(["H", *(f"s{it}" for it in range(sites))]))
    hub = swarm.hubs[0]
    swarm.handle(hub, Leave(2.0, 2.0))
    swarm.advance(3.0)
    swarm.boot(hub)
    swarm.until(swarm.is_settled, 40.0, "the sites do not return")
    require_deaths(swarm)


def hub_returns_from_a_power_cut():
    """A site that hears of a hub's restart from another hub dials it, although its old link has not timed out."""
    swarm = formed("H H a b", "lan lan metered metered")
    swarm.advance(5.0)
    swarm.crash(hub := swarm.hubs[0], power=False)
    swarm.advance(7.0)
    swarm.boot(hub)
    swarm.advance(2.0)
    require(swarm.sees(hub, MemberState.ALIVE), f"N4: the sites do not return\n{swarm.views.text()}")


def site_tolerates_its_own_outage():
    """Two machines of a site are a majority, but wait for the hub as long as their own link may be down."""
    swarm = formed("H a a", "lan wan wan")
    cut_off(swarm, hub := swarm.hubs[0])
    swarm.advance(14.5)
    require_deaths(swarm)
    until_dead(swarm, hub, DEATH_S)


def another_link_keeps_stalling(layout="H a b", stall_s=4.0):
    """A site is declared dead although the hub loses its majority in every 24 s. The stalling site is not."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Config, "outage_s", property(lambda config: 30.0 * (config.network == "wan")))
        swarm = formed(layout, "lan wan")
        victim, flaky = swarm.sites[0], swarm.sites[-1]
        swarm.crash(victim, power=False)
        for _ in range(4):
            swarm.advance(12.0 - stall_s)
            cut_off(swarm, flaky)
            swarm.advance(stall_s)
            swarm.blocked.clear()
            swarm.advance(12.0)
        until_dead(swarm, victim, 0.0)
        require_deaths(swarm, victim)


def stalls_isolate_the_only_observer(layout="H H a"):
    """A member without the mark of NAT is declared dead, although its only observer is isolated in every 10 s."""
    swarm = ProxySwarm(0, layout, quiet_plan(layout))
    hub, victim, flaky = swarm.hosts.values()
    swarm.start()
    partition(swarm, [victim.name], [flaky.name])
    apart = set(swarm.blocked)
    swarm.until(lambda: swarm.sees(victim, MemberState.ALIVE), 20.0, "the cluster does not form")
    swarm.crash(victim, power=False)
    for _ in range(5):
        swarm.advance(7.0)
        cut_off(swarm, flaky)
        swarm.advance(3.0)
        swarm.unblock(*(swarm.blocked - apart))
    require(swarm.views.state(hub.name, victim.name) is MemberState.DEAD, f"N2: {victim.name} is not dead")
    require_deaths(swarm, victim)


def site_returns_in_a_chain():
    """A site that has returned is no longer dead for a site at the other end of a chain, which cannot hear it."""
    swarm = formed("H H H a a b")
    _, near, far = swarm.hubs
    *distant, site = swarm.sites
    apart = [(it.name, site.name) for it in swarm.hubs if it is not near]
    apart += [(hub.name, it.name) for hub in swarm.hubs if hub is not far for it in distant]
    for one, other in apart:
        partition(swarm, [one], [other])
    for host in swarm.hosts.values():
        swarm.put(host)
    swarm.advance(15.0)
    chain = set(swarm.blocked)
    cut_off(swarm, site)
    until_dead(swarm, site, 2 * DEATH_S)
    swarm.unblock(*(swarm.blocked - chain))
    swarm.advance(20.0)
    states = [swarm.views.state(it, site.name) for it in swarm.hosts if it != site.name]
    require(MemberState.DEAD not in states, f"N2: a site that has returned is dead\n{swarm.views.text()}")


def site_is_heard_before_it_links(reaches_hub=True):
    """A machine that its hub first hears of through its neighbor is no longer dead for a distant site of two.

    Those two would otherwise confirm the verdict to each other for ever.
    """
    layout, apart = "H H a a b b", [("n4", "n1"), ("n5", "n2"), ("n6", "n2")]
    swarm = ProxySwarm(0, layout, quiet_plan(layout), dialable=dict.fromkeys(apart, False))
    swarm.start()
    swarm.advance(10.0)
    neighbor, late = swarm.sites[:2]
    cut_off(swarm, neighbor, late)
    swarm.advance(DEATH_S + 2.0)
    require(swarm.views.state("n5", late.name) is MemberState.DEAD, "the verdict does not spread")
    swarm.blocked.clear()
    partition(swarm, [late.name], ["n2"])
    swarm.advance(15.0)
    if reaches_hub:
        swarm.blocked.clear()
        swarm.advance(15.0)
    states = [swarm.views.state(it, late.name) for it in ("n5", "n6")]
    require(MemberState.DEAD not in states, f"N2: a site that has returned is dead\n{swarm.views.text()}")


def far_end_of_a_chain_lives(fault=None):
    """In the chain site, hub, site, hub, site, a hub does not judge the site of which none of its peers hears."""
    layout = "H H a b c d e"
    apart = [("n1", "n2"), ("n2", "n1"), ("n3", "n2"), ("n4", "n2"), ("n5", "n2"), ("n7", "n1")]
    swarm = ProxySwarm(0, layout, quiet_plan(layout), dialable=dict.fromkeys(apart, False))
    swarm.seeds_of = lambda host: [it.address for it in swarm.hubs if swarm.can_dial(host.name, it.name)]
    near, far = swarm.hubs
    swarm.start()
    swarm.advance(15.0)
    if fault == "restart":
        swarm.crash(near)
        swarm.boot(near)
    swarm.advance(45.0)
    if fault == "far hub dies":
        swarm.crash(far)
    if fault == "hubs meet":
        swarm.dialable["n1", "n2"] = True
    swarm.advance(20.0)
    require_deaths(swarm, near, far)


def site_loses_power_behind_a_proxy(profiles="", within_s=DEATH_S):
    """The acknowledgements of the proxy before the hub do not keep a site alive."""
    swarm = formed("H a b c", profiles, proxied=["n1"])
    swarm.crash(victim := swarm.sites[0], power=False)
    until_dead(swarm, victim, within_s)


def hub_dies_behind_a_proxy():
    """A proxy that accepts the sites' dials does not keep its hub alive for long. A short pause is still no death."""
    swarm = formed("H H a b c", proxied=["n1"])
    swarm.pause(hub := swarm.hubs[0])
    swarm.advance(8.0)
    swarm.resume(hub)
    swarm.advance(2.0)
    require_deaths(swarm)
    swarm.crash(hub)
    until_dead(swarm, hub, 10.0 + DEATH_S)


def hub_that_dialed_dies_behind_a_proxy():
    """Only a probe has passed the proxy, because the hub has dialed its links itself, and has done so again."""
    swarm = ProxySwarm(0, "H H H", quiet_plan("H H H"), proxied=["n3"])
    hub, connect = swarm.hubs[-1], swarm._connect
    swarm._connect = lambda host, target, dial: (
        swarm._dial_failed(host, host.boot_count, dial, DialOutcome.FAULT)
        if target is hub
        else connect(host, target, dial)
    )
    swarm.form()
    for pipe in list(hub.pipes.values()):
        swarm.break_pipe(pipe, "the connection was reset")
    swarm.advance(3.0)
    swarm.crash(hub)
    until_dead(swarm, hub, 10.0 + DEATH_S)


def other_machine_accepts_at_a_sites_address():
    """A site is behind NAT although something accepts connections at its address, and that does not keep it alive."""
    swarm = ProxySwarm(0, "H a b c", quiet_plan("H a b c"))
    swarm.accepting = [it.name for it in swarm.sites]
    swarm.form()
    swarm.crash(victim := swarm.sites[0], power=False)
    until_dead(swarm, victim, DEATH_S)


SCENARIOS = {
    **{f"hub-{it}": partial(hub_waits_for_a_slow_dialer, it) for it in ("restart", "pause", "uplink")},
    "few-sites": partial(hub_of_many_sites_restarts, 6),
    "power-cut": hub_returns_from_a_power_cut,
    "own-outage": site_tolerates_its_own_outage,
    "stalls": another_link_keeps_stalling,
    "long-stalls": partial(another_link_keeps_stalling, "H a b c", 7.0),
    "isolating-stalls": stalls_isolate_the_only_observer,
    "isolating-stalls, new site": partial(stalls_isolate_the_only_observer, "H a b"),
    "chain": site_returns_in_a_chain,
    "heard-first": site_is_heard_before_it_links,
    "only-heard": partial(site_is_heard_before_it_links, reaches_hub=False),
    "long-chain": far_end_of_a_chain_lives,
    **{
        f"long-chain, {it}": partial(far_end_of_a_chain_lives, it)
        for it in ("restart", "far hub dies", "hubs meet")
    },
    "proxy-dialing-hub": hub_that_dialed_dies_behind_a_proxy,
    "proxy-site": site_loses_power_behind_a_proxy,
    "proxy-wan-site": partial(site_loses_power_behind_a_proxy, "lan wan", 27.0),
    "proxy-hub": hub_dies_behind_a_proxy,
    "other-machine": other_machine_accepts_at_a_sites_address,
}


@pytest.mark.long(except_for=["hub-restart"])
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    """Each scenario has the outcome that its docstring describes."""
    SCENARIOS[name]()


@pytest.mark.long
def test_hub_of_many_sites_restarts():
    """A clean restart of a hub with 24 sites gets none of them declared dead."""
    hub_of_many_sites_restarts()


@caught_by(hub_waits_for_a_slow_dialer, "N1")
def does_not_wait_for_redials(patch):
    """A hub that has returned gives its sites no more time than after a lost link."""
    patch.setattr(Reprieves, "_redial_s", lambda *_: 10.0)


@caught_by(SCENARIOS["hub-pause"], "N1")
def trusts_what_it_reads_after_a_pause(patch):
    """A hub that resumes takes the bytes in its buffers for a sign that its sites are back."""
    patch.setattr(Reprieves, "on_local_pause", lambda *_: None)


@caught_by(hub_returns_from_a_power_cut, "N4")
def waits_for_the_old_link(patch):
    """A site does not dial a restarted hub until its link to the earlier run has timed out."""
    patch.setattr(Membership, "_replace_outdated_link", lambda *_: None)


@caught_by(another_link_keeps_stalling, "N2")
def starts_counting_again(patch):
    """Each loss of the majority restarts the time that a member may be away."""
    extend = Reprieves._extend
    patch.setattr(
        Reprieves,
        "_extend",
        lambda self, member, _, now_s: (self._granted.clear(), extend(self, member, -inf, now_s))[1],
    )


@caught_by(site_returns_in_a_chain, "N2")
def asks_for_no_record(patch):
    """A member that returns is not told that it was declared dead."""
    patch.setattr(Membership, "_ask_for_record", lambda *_: None)


@caught_by(SCENARIOS["only-heard"], "N2")
def asks_only_on_a_new_link(patch):
    """A node that has kept its link to a member does not tell it of a peer's verdict."""
    patch.setattr(Routes, "new_verdicts", lambda *_: [])


@caught_by(far_end_of_a_chain_lives, "N1")
def expects_every_site_to_dial(patch):
    """A hub judges a site that it has never heard of, although another hub may serve it."""
    patch.setattr(IndirectRules, "_may_hide_members", lambda *_: False)


@caught_by(hub_that_dialed_dies_behind_a_proxy, "N2")
def learns_nothing_from_probes(patch):
    """Only a link reveals a proxy."""
    note = Observer.note_path
    patch.setattr(Observer, "note_path", lambda *it, **path: path["is_link"] and note(*it, **path))


@caught_by(site_loses_power_behind_a_proxy, "N2")
@caught_by(hub_dies_behind_a_proxy, "N2")
def trusts_proxies(patch):
    """Whatever acknowledges or accepts is taken for the member's machine."""
    patch.setattr(Observer, "note_path", lambda *_, **__: None)


@caught_by(other_machine_accepts_at_a_sites_address, "the cluster does not form")
def accepted_probe_never_fails(patch):
    """An address that accepts connections is taken for a busy member for ever."""
    patch.setattr(observer, "STALLED_PROBES_MIN", inf)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

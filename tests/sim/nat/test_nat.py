"""Sites behind NAT are full members, and the failure of a relay or a router kills none of them."""

from functools import partial
from math import inf

import pytest

from peernode.protocol.membership.detector.indirect import IndirectRules
from peernode.protocol.membership.detector.observer import Observer
from peernode.protocol.membership.relays.relayed_links import RelayedLinks
from peernode.protocol.membership.relays.routes import Routes
from peernode.protocol.membership.table import MemberState
from peernode.protocol.network_profile import longest_redial_s

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of
from .observations import deaths, has_key_of
from .simulation import DEATH_S, LAYOUTS, NatSwarm, quiet_plan

LATENCY_S_MAX = 0.02


def formed(layout, seed=0):
    swarm = NatSwarm(seed, layout, quiet_plan(layout))
    swarm.form()
    return swarm


def everything_works(layout, seed=0):
    """Writes with all acknowledgements, transactions and primaries work from every node, without a warm link."""
    swarm = formed(layout, seed)
    for policy in ("coordinated", "primary"):
        swarm.create(policy)
    for host in reversed(swarm.hosts.values()):
        swarm.require_success(
            swarm.put(host, acks=len(swarm.hosts) - 1), f"a write on {host.name} with all acks"
        )
        for policy in ("coordinated", "primary"):
            swarm.require_success(swarm.put(host, policy), f"a {policy} write on {host.name}")
    require(not swarm.views.said, f"a healthy cluster has doubts: {swarm.views.said}")


def writes_are_forwarded_at_once(layout, seed=0):
    """A write reaches the other sites in two hops and two commits, without a relayed link, and later only once."""
    swarm = formed(layout, seed)
    for writer in (swarm.sites[0], swarm.sites[-1]):
        swarm.put(writer)
        swarm.advance(4 * LATENCY_S_MAX + 0.01)
        require(
            all(has_key_of(it, writer) for it in swarm.hosts.values()), "a write is not forwarded at once"
        )
    counts = []
    for _ in range(4):
        swarm.put(writer)
        swarm.advance(0.5)
        counts.append(sum(it.node.components.gossip.duplicates for it in swarm.hosts.values()))
    require(counts[-1] == counts[-2] and not swarm.streams, f"broadcasts cost too much: {counts}")


def failed_site_is_dead_everywhere(layout, seed=0, *, power=True):
    """All members declare a killed or powerless site dead within 12 s, and see it again when it returns."""
    swarm = formed(layout, seed)
    swarm.crash(victim := swarm.sites[-1], power=power)
    swarm.until(lambda: swarm.sees(victim, MemberState.DEAD), DEATH_S, "N2: the site is not dead everywhere")
    swarm.boot(victim)
    swarm.until(swarm.is_settled, 6.0, "the site does not return")
    require(deaths(swarm) == {victim.name}, f"N1: {deaths(swarm)} were declared dead")


def whole_site_loses_power(seed=0):
    """Two nodes of one site do not protect each other."""
    swarm = formed("H a a b c", seed)
    for victim in (victims := swarm.sites[:2]):
        swarm.crash(victim, power=False)
    swarm.until(
        lambda: all(swarm.sees(it, MemberState.DEAD) for it in victims), DEATH_S, "N2: a site stays suspect"
    )


def hub_fails(layout, seed=0, fault="crash"):
    """No site is declared dead while the only hub is away or when it returns. A site's nodes keep replicating."""
    swarm = formed(layout, seed)
    hub, others = swarm.hubs[0], [it for it in swarm.hosts if it != swarm.hubs[0].name]
    paths = [path for it in others for path in ((hub.name, it), (it, hub.name))]
    {
        "crash": partial(swarm.crash, hub),
        "pause": partial(swarm.pause, hub),
        "uplink": partial(swarm.block, *paths),
    }[fault]()
    swarm.advance(25.0)
    one, two, *_, last = swarm.sites
    swarm.put(one)
    swarm.advance(0.5)
    require(
        has_key_of(two, one) == (swarm.site_of[one.name] == swarm.site_of[two.name]),
        "a site does not replicate",
    )
    require(swarm.views.state(one.name, last.name) is MemberState.SUSPECT, "a member without a path is alive")
    swarm.clear_faults()
    swarm.block(
        (hub.name, last.name), (last.name, hub.name)
    )  # this site is slower to redial than the majority
    swarm.advance(5.0)
    swarm.clear_faults()
    swarm.until(swarm.is_settled, 15.0, "the cluster does not recover")
    require(deaths(swarm) <= {hub.name}, f"N1: {deaths(swarm)} were declared dead")


def site_dies_while_the_hub_is_down(seed=0):
    """A hub that has restarted declares the site dead that does not dial it within the longest redial time."""
    swarm = formed("H a b c", seed)
    for host in (swarm.hubs[0], victim := swarm.sites[0]):
        swarm.crash(host)
    swarm.boot(swarm.hubs[0])
    within_s = longest_redial_s(0.0) + 4
    swarm.until(lambda: swarm.sees(victim, MemberState.DEAD), within_s, "N2: the site is not dead everywhere")


def one_of_two_hubs_fails(seed=0, *, power=False):
    """Requests that need relayed links succeed again within 3 s, whichever hub they used."""
    swarm = formed("H H a b c", seed)
    site = swarm.sites[0]
    swarm.require_success(swarm.put(site, acks=4), "a write with all acks")
    swarm.crash(hub := swarm.streams[0][1], power=power)
    swarm.require_success(swarm.put(site, acks=3), "a write after the loss of a hub")
    swarm.until(lambda: swarm.sees(hub, MemberState.DEAD), DEATH_S, "N2: the hub is not dead everywhere")
    sites = {it.name for it in swarm.sites}
    require(not any(subject in sites for _, subject, _ in swarm.views.said), "a site was in doubt")


def router_drops_its_mappings(layout, seed=0):
    """A site dials again, no node dies, and a write from the time in between gets all acknowledgements."""
    swarm = formed(layout, seed)
    site, acks = swarm.sites[0], len(swarm.hosts) - 1
    swarm.require_success(swarm.put(site, acks=acks), "a write with all acks")
    swarm.drop_mappings(site)
    swarm.require_success(swarm.put(site, acks=acks), "a write after the router's restart", 5.0)
    swarm.advance(DEATH_S)
    require(swarm.is_settled() and not deaths(swarm), f"N1: {deaths(swarm)} were declared dead")


def paused_site_is_not_dead(seed=0):
    """The link of a paused site stays open while its kernel acknowledges, and all members show it as stalled."""
    swarm = formed("H a b c", seed)
    swarm.pause(site := swarm.sites[0])
    swarm.advance(30.0)
    require(swarm.sees(site, MemberState.STALLED), "N1: a paused site is not stalled")
    swarm.resume(site)
    swarm.until(swarm.is_settled, 3.0, "the site does not return")


def idle_links_close(seed=0):
    """Relayed links close after a minute without use, and dials to the other sites become rare."""
    swarm = formed("H a b c", seed)
    swarm.require_success(swarm.put(swarm.sites[0], acks=3), "a write with all acks")
    swarm.advance(65.0)
    require(not swarm.streams and not swarm.views.said, "idle relayed links stay open")
    dials = swarm.sites[1].node.components.membership.dialer.by_node[swarm.sites[2].keys.node_id].attempts
    require(dials < 10, f"a site has dialed another {dials} times")


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    "scenario",
    [
        everything_works,
        writes_are_forwarded_at_once,
        failed_site_is_dead_everywhere,
        router_drops_its_mappings,
    ],
)
def test_every_layout(scenario, layout):
    """Each scenario has the outcome that its docstring describes."""
    scenario(layout, LAYOUTS.index(layout))


@pytest.mark.long
@pytest.mark.parametrize(
    "scenario",
    [
        *(
            partial(hub_fails, it, fault=fault)
            for it in ("H a b c", "H a a a b")
            for fault in ("crash", "pause", "uplink")
        ),
        *(partial(failed_site_is_dead_everywhere, it, power=False) for it in LAYOUTS[:2]),
        *(partial(one_of_two_hubs_fails, power=it) for it in (True, False)),
        whole_site_loses_power,
        site_dies_while_the_hub_is_down,
        paused_site_is_not_dead,
        idle_links_close,
    ],
    ids=lambda it: (
        "-".join(map(str, (it.func.__name__, *it.args, *it.keywords.values())))
        if isinstance(it, partial)
        else it.__name__
    ),
)
def test_failure(scenario):
    """Each scenario has the outcome that its docstring describes."""
    scenario()


@pytest.mark.seeds(96, sample=4, pinned=(537,))  # in 537 a tick took a peer's last relay
def test_random_faults(seed):
    """All invariants hold under crashes, pauses, cuts, dropped mappings and long outages."""
    NatSwarm(seed).run()


@pytest.mark.long
def test_one_hub_serves_thirty_sites():
    """Thirty sites form a cluster, commit, and agree on a death, with few relayed links."""
    swarm = formed(" ".join(["H", *(f"s{it}" for it in range(30))]))
    swarm.create("coordinated")
    swarm.require_success(swarm.put(swarm.sites[-1], "coordinated"), "a coordinated write")
    swarm.crash(victim := swarm.sites[7], power=False)
    swarm.until(lambda: swarm.sees(victim, MemberState.DEAD), DEATH_S, "N2: the site is not dead everywhere")
    assert len(swarm.streams) < 10


@caught_by(partial(hub_fails, "H a a a b"), "N1")
def everyone_judges(patch):
    """A node declares a member dead although it has never had a link to it."""
    patch.setattr(IndirectRules, "_can_judge", lambda *_: True)


@caught_by(partial(hub_fails, "H a b c", fault="uplink"), "N1")
def ignores_the_majority(patch):
    """A hub that reaches no site declares them all dead."""
    begin = IndirectRules.begin_evaluation
    patch.setattr(
        IndirectRules,
        "begin_evaluation",
        lambda rules, now_s: (begin(rules, now_s), setattr(rules, "_majority_since_s", -inf)),
    )


@caught_by(partial(failed_site_is_dead_everywhere, "H a b c"), "N2")
def keeps_verdicts_to_itself(patch):
    """A node does not tell its peers which members it has declared dead."""
    contacts = IndirectRules.own_contacts
    patch.setattr(
        IndirectRules,
        "own_contacts",
        lambda *it: (each for each in contacts(*it) if each[0].state is not MemberState.DEAD),
    )


@caught_by(paused_site_is_not_dead, "N1")
def closes_acknowledged_links(patch):
    """The link of a paused site is closed like any other silent link."""
    patch.setattr(Observer, "_close_s", lambda _, __, active, ___: active.last_rx_s + 10)


@caught_by(partial(everything_works, "H a b c"), "N3")
def opens_no_links(patch):
    """A relay ignores requests."""
    patch.setattr(RelayedLinks, "_on_request", lambda *_: None)


@caught_by(one_of_two_hubs_fails, "N3")
def keeps_links_through_a_failed_relay(patch):
    """A relayed link stays open when its relay is silent."""
    patch.setattr(RelayedLinks, "_check_link", lambda *_, **__: None)


@caught_by(partial(writes_are_forwarded_at_once, "H a b c"), "a write is not forwarded at once")
def forwards_nothing(patch):
    """A hub leaves it to the sites to ask for each other's writes."""
    patch.setattr(Routes, "forwarding_links", lambda *_: [])


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

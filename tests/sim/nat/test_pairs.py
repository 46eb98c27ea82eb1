"""A hub relays although some member cannot dial it, and sites catch up although their hub stores nothing."""

from functools import partial

import pytest

from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import DialOutcome
from peernode.protocol.inputs import DiskChecked
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.lifecycle.removal import ForgetMember
from peernode.protocol.membership.record import MemberRecord
from peernode.protocol.membership.relays.messages import DialRelayEnd
from peernode.protocol.membership.relays.relayed_links import RelayedLinks
from peernode.protocol.membership.relays.routes import Routes
from peernode.protocol.membership.table import MemberState

from ..cluster.checks import require
from ..mutation import caught_by, mutants_of, noop, wrap
from .observations import deaths, has_key_of
from .simulation import DEATH_S, NatSwarm, quiet_plan


class Pairs(NatSwarm):
    """A formed cluster, in which an end joins a relayed link only if it or the relay can dial the other."""

    def __init__(self, layout, seed=0, **options):
        super().__init__(seed, layout, quiet_plan(layout), **options)
        self.has_private_seed, self._called = True, set()
        self.start()
        self.until(self.is_alive, 20.0, "the cluster does not form")
        self.advance(5.0)
        self.views.said.clear()

    def is_alive(self):
        return all(self.sees(it, MemberState.ALIVE) for it in self.hosts.values() if it.node is not None)

    def marked(self):
        """Return the layout's letters of the running nodes that say that they are behind NAT."""
        running = (it for it in self.hosts.values() if it.node is not None)
        return " ".join(self.site_of[it.name] for it in running if it.node.queries.record.is_behind_nat)

    def require_all_acks(self):
        self.until(self.is_alive, 10.0, "N3: the members do not all reach each other")
        for host in self.hosts.values():
            self.require_success(self.put(host, acks=len(self.hosts) - 1), f"a write on {host.name}")

    def _dial(self, host, boot_count, dial, waited_s=0.0):
        if dial.address.endswith(":private") and not self.has_private_seed:
            self._dial_failed(host, boot_count, dial, DialOutcome.UNREACHABLE)
        else:
            super()._dial(host, boot_count, dial, waited_s)

    def _perform(self, host, effect):
        if isinstance(effect, DialRelayEnd):
            self._called.add(effect.token)
        super()._perform(host, effect)

    def _join(self, host, boot_count, effect):
        if effect.awaits_callback and effect.offer.token not in self._called:
            self.at(0.05, lambda: self._join(host, boot_count, effect))
        elif (
            effect.awaits_callback
            or effect.address.endswith(":private")
            or self.can_dial(host.name, self.by_id[effect.relay].name)
        ):
            super()._join(host, boot_count, effect)


def office_cannot_dial_its_hub(order="n1", layout="F f a b", seed=0):
    """After restarts in any order, the hub is not behind NAT, and all members reach each other through it."""
    swarm = Pairs(layout, seed)
    swarm.has_private_seed = False
    hosts = [swarm.hosts[it] for it in order.split()]
    for host in hosts:
        swarm.crash(host)
    for host in hosts:
        swarm.boot(host)
        swarm.advance(4.0)
    swarm.require_all_acks()
    require(swarm.marked() == "a b", f"mark: behind NAT are {swarm.marked()}")


def hub_dials_a_server_that_cannot_dial_back():
    """The sites can dial only the hub, which still connects them to each other and to the server."""
    blocked = dict.fromkeys([("n2", "n1"), ("n3", "n2"), ("n4", "n2")], False)
    swarm = Pairs("H H a b")
    swarm.dialable = blocked
    for host in swarm.hosts.values():
        swarm.crash(host)
    swarm.clear_faults()
    swarm.advance(5.0)
    swarm.require_all_acks()
    require(swarm.marked() == "a b", f"mark: behind NAT are {swarm.marked()}")


def sites_have_sites_of_their_own():
    """A member that only an inner network can dial stays behind NAT, so that its likes do not suspect it."""
    swarm = Pairs("H a a b b", dialable=dict.fromkeys([("n2", "n3"), ("n4", "n5")], False))
    swarm.require_all_acks()
    require(swarm.marked() == "a a b b", f"mark: behind NAT are {swarm.marked()}")


def cause_of_the_mark_goes(*, is_forgotten=False):
    """Members are no longer behind NAT once the only one that could not dial them is gone for good."""
    swarm = Pairs("H a a")
    swarm.handle(hub := swarm.hubs[0], Leave(1.0, 1.0, departs=not is_forgotten))
    swarm.advance(3.0)
    if is_forgotten:
        require(swarm.marked() == "a a", "mark: it is gone although the hub is expected back")
        swarm.handle(swarm.sites[0], ForgetMember(noop, hub.name))
    swarm.until(lambda: not swarm.marked(), 5.0, "mark: it outlives its cause")


def only_hub_is_removed():
    """Sites that needed the hub to reach each other stay behind NAT, and declare no member dead."""
    swarm = Pairs("H a a a b")
    swarm.handle(swarm.hubs[0], Leave(1.0, 1.0, departs=True))
    swarm.advance(2 * DEATH_S)
    require(not deaths(swarm), f"N1: {deaths(swarm)} were declared dead")
    require(swarm.marked() == "a a a b", f"mark: behind NAT are {swarm.marked()}")


def set_disk(swarm, host, fault):
    """Make a host's commits fail, with the disk state `fault`. Without a fault, repair the disk."""
    host.full = fault is not None
    swarm.handle(host, DiskChecked(fault or DiskState()))


FULL = DiskState(lacks_space=True)


def hub_stores_nothing(fault=FULL, layout="H a b c", full_sites=0):
    """A site that was stopped catches up from the others. The links for that close when the hub has recovered."""
    swarm = Pairs(layout)
    stopped, *others = sorted(swarm.sites, key=lambda it: it.keys.node_id)
    # In the order of ids, full sites separate the stopped one from the writer in both directions.
    writer, full = others[full_sites // 2], [*others[: full_sites // 2], *others[full_sites // 2 + 1 :]]
    broken = [*swarm.hubs, *full[:full_sites]]
    swarm.crash(stopped)
    for host in broken:
        set_disk(swarm, host, fault)
    swarm.require_success(swarm.put(writer), "a write on a site")
    swarm.advance(1.0)
    swarm.boot(stopped)
    swarm.until(lambda: has_key_of(stopped, writer), 5.0, "catch-up: the site lacks a write")
    for host in broken:
        set_disk(swarm, host, None)
    swarm.until(lambda: not swarm.streams, 5.0, "traffic: the extra links stay open")
    swarm.until(lambda: has_key_of(swarm.hubs[0], writer), 40.0, "catch-up: the hub lacks a write")


SCENARIOS = {
    **{
        f"restarts of {order}": partial(office_cannot_dial_its_hub, order, seed=seed)
        for seed, order in enumerate(("n1", "n2", "n2 n1 n3 n4", "n3 n4 n1 n2", "n1 n3 n2 n4"))
    },
    "larger office": partial(office_cannot_dial_its_hub, layout="F f f f a b"),
    "server": hub_dials_a_server_that_cannot_dial_back,
    "inner networks": sites_have_sites_of_their_own,
    "cause leaves": cause_of_the_mark_goes,
    "cause is forgotten": partial(cause_of_the_mark_goes, is_forgotten=True),
    "hub is removed": only_hub_is_removed,
    "full hub": hub_stores_nothing,
    "stuck hub": partial(hub_stores_nothing, DiskState(is_stuck=True)),
    "damaged hub": partial(hub_stores_nothing, DiskState(has_lost_commits=True)),
    "two full hubs": partial(hub_stores_nothing, layout="H H a b"),
    "full sites too": partial(hub_stores_nothing, layout="H a b c d e g", full_sites=4),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name):
    """Each scenario has the outcome that its docstring describes."""
    SCENARIOS[name]()


@caught_by(office_cannot_dial_its_hub, "N3")
def one_failed_probe_stops_the_relay(patch):
    """A hub that one peer cannot dial counts as a site."""
    patch.setattr(Routes, "_update_sites", noop)


@caught_by(office_cannot_dial_its_hub, "N3")
def relay_dials_no_end(patch):
    """A relay waits for an end that cannot dial it."""
    patch.setattr(RelayedLinks, "_on_callback", noop)


@caught_by(cause_of_the_mark_goes, "mark")
def mark_outlives_its_cause(patch):
    """The failed probe of a member counts after that has left."""
    patch.setattr(Routes, "_is_member", lambda routes, node: node in routes._table.members)


@caught_by(only_hub_is_removed, "N1")
@caught_by(sites_have_sites_of_their_own, "mark|N3|the cluster does not form")
def ignores_members_behind_the_peer(patch):
    """A node drops its mark although some members can reach it only through a relay."""

    def update(original, routes):
        for contacts in routes._cannot_dial_back.values():
            contacts.clear()
        original(routes)

    wrap(patch, Routes, "_update_is_behind_nat", update)


@caught_by(hub_stores_nothing, "catch-up")
def linked_hub_is_taken_to_store(patch):
    """Only a witness counts as a member that stores nothing."""
    patch.setattr(MemberRecord, "passes_on_writes", property(lambda record: not record.witness))


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

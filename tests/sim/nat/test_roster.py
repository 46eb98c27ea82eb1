"""The roster tells who is away, and for how long.

- A1: away is true. No node says that a member has been away for longer than it was, while that node was running and
  connected. A node that cannot tell its own outage from that of all others is judged once it hears a member again.
- A2: an absent member is listed, with the time at which it was last heard, until it is removed.
- A3: a removed member is on no roster.
"""

from collections import Counter
from functools import partial
from itertools import permutations

import pytest

from peernode.protocol.core.effects import Stage
from peernode.protocol.core.rows import RecordRow
from peernode.protocol.inputs import Woke
from peernode.protocol.lifecycle import removal
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.lifecycle.removal import ForgetMember
from peernode.protocol.lifecycle.roster import ROSTER_RECORD, Roster
from peernode.protocol.membership.detector.mesh_quorum import MeshDetector
from peernode.protocol.outcomes import MemberForgotten

from ..cluster.checks import require
from ..cluster.scenarios.membership import partition
from ..mutation import caught_by, mutants_of, noop, planted, wrap
from .simulation import NatSwarm, quiet_plan

REDIAL_S = 45.0
"""The time within which a member that has returned is heard, and one that has gone is missed."""
ERROR_S = 3.0


class RosterSwarm(NatSwarm):
    """Checks A1 every second. The hosts in `cut` have lost their uplink."""

    def __init__(self, layout, profiles="", **changes):
        super().__init__(0, layout, quiet_plan(layout, profiles, skew_ms=0, **changes))
        self.cut, self.saves = set(), Counter()
        self._away_s, self._back_s = Counter(), Counter()
        self.form()
        self.advance(8.0)
        self._check_rosters()

    def roster(self, host):
        return {
            self.by_id[node].name: it for node, it in host.node.queries.attendance(self.instant(host)).items()
        }

    def cut_off(self, *hosts):
        self.cut = {it.name for it in hosts}
        partition(self, self.cut, self.hosts.keys() - self.cut)

    def heal(self):
        self.cut = set()
        self.blocked.clear()

    def stop(self, host, *, departs=False):
        self.handle(host, Leave(1.0, 1.0, departs))
        self.until(lambda: host.node is None, 5.0, f"{host.name} does not stop")

    def require_away(self, observer, subject, for_s, seen_ms=None):
        it = self.roster(observer).get(subject.name)
        require(it and it.away_ms >= 1000 * for_s, f"A2: {observer.name} has {subject.name} as {it}")
        is_dated = seen_ms is None or abs(it.last_seen_ms - seen_ms) <= 1000 * REDIAL_S
        require(is_dated, f"A2: {subject.name} was last heard at {seen_ms}, not at {it.last_seen_ms}")

    def require_removed(self, subject):
        listing = [name for name, it in self.hosts.items() if it.node and subject.name in self.roster(it)]
        require(not listing, f"A3: {listing} still list {subject.name}")

    def _is_up(self, host):
        return host.node is not None and not host.is_paused and host.name not in self.cut

    def _check_rosters(self):
        rosters = {name: self.roster(it) for name, it in self.hosts.items() if it.node and not it.is_paused}
        for observer, subject in permutations(self.hosts.values(), 2):
            pair, is_connected = (observer.name, subject.name), self._is_up(observer)
            is_connected &= observer in self.hubs or any(map(self._is_up, self.hubs))
            if not self._is_up(subject):
                self._back_s[pair] = 0
                self._away_s[pair] += is_connected
            elif is_connected:
                self._back_s[pair] += 1
                self._away_s[pair] += bool(self._away_s[pair])
                self._away_s[pair] *= self._back_s[pair] < REDIAL_S
            roster = rosters.get(observer.name, {})
            is_lone_hub = self.hubs == [observer] and sum(it.is_present for it in roster.values()) == 1
            if subject.name in roster and not is_lone_hub:
                away_s = roster[subject.name].away_ms / 1000
                allowed_s = self._away_s[pair] + (ERROR_S if is_connected else 10.0)
                require(away_s <= allowed_s, f"A1: {pair} is away for {away_s} s, not {self._away_s[pair]} s")
        self.at(1.0, self._check_rosters)

    def _perform(self, host, effect):
        if isinstance(effect, Stage):
            self.saves[host.name] += any(
                isinstance(it, RecordRow) and it.kind == ROSTER_RECORD for it in effect.rows
            )
        super()._perform(host, effect)


def shops_go_off(layout="H a b c", count=2):
    """Shops that lose power are away, although no majority declares them dead, until they return."""
    swarm = RosterSwarm(layout)
    hub, off, seen_ms = swarm.hubs[0], swarm.sites[:count], swarm.wall_ms_of(swarm.hubs[0])
    for site in off:
        swarm.crash(site, power=False)
    swarm.advance(60.0)
    for observer in (hub, *swarm.sites[count:]):
        for site in off:
            swarm.require_away(observer, site, 50.0, seen_ms)
    swarm.boot(off[0])
    swarm.until(lambda: swarm.roster(hub)[off[0].name].is_present, REDIAL_S, "A1: the shop is not back")
    for site in off[1:]:
        swarm.require_away(hub, site, 50.0, seen_ms)


def hub_restarts_every_night():
    """An absence adds up over power cuts of the hub, without the nights, although its clock is stale."""
    swarm = RosterSwarm("H a")
    hub, site, seen_ms = swarm.hubs[0], swarm.sites[0], swarm.wall_ms_of(swarm.hubs[0])
    swarm.stop(site)
    for _ in range(3):
        swarm.advance(60.0)
        swarm.crash(hub, power=False)
        swarm.advance(200.0)
        hub.skew_ms -= 3_600_000
        swarm.boot(hub)
    swarm.require_away(hub, site, 90.0, seen_ms)
    require(swarm.roster(hub)[site.name].away_ms <= 185_000, "A1: the nights count")


def hub_has_an_outage(fault="uplink"):
    """A hub that was out itself blames neither the sites that return late, nor one that was off, for that time."""
    swarm = RosterSwarm("H a b c")
    hub, off = swarm.hubs[0], swarm.sites[0]
    swarm.crash(off, power=False)
    swarm.advance(20.0)
    {"uplink": swarm.cut_off, "restart": swarm.crash, "pause": swarm.pause, "sleep": swarm.pause}[fault](hub)
    hub.has_power = fault != "sleep"
    swarm.advance(90.0)
    hub.has_power = True
    swarm.heal()
    if fault == "sleep":
        hub.inbox.insert(0, Woke(90.0))
    swarm.resume(hub)
    swarm.boot(hub)
    swarm.advance(60.0)
    swarm.require_away(hub, off, 40.0)


def node_is_cut_off(layout="H a b", count=1):
    """A node without its uplink lists itself, and not the others, which list it."""
    swarm = RosterSwarm(layout)
    cut = list(swarm.hosts.values())[-count:]
    swarm.cut_off(*cut)
    swarm.advance(60.0)
    for host in cut:
        swarm.require_away(host, host, 45.0)
        swarm.require_away(swarm.hubs[0], host, 45.0)
    swarm.heal()
    swarm.advance(REDIAL_S)
    require(all(it.is_present for it in swarm.roster(cut[0]).values()), "A1: not all members are back")


def one_link_is_broken():
    """A member that a peer hears is not away."""
    swarm = RosterSwarm("H H H")
    partition(swarm, ["n1"], ["n2"])
    swarm.advance(150.0)


def cluster_has_no_mesh():
    """In a large cluster, a node also lists a member that it does not observe, and not one behind a broken link."""
    swarm = RosterSwarm(" ".join("H" * 12), mesh_max=4)
    off, *others = swarm.hubs
    swarm.advance(5.0)
    assert not all(it.node.components.membership.dialer.overlay.observes(off.keys.node_id) for it in others)
    partition(swarm, ["n2"], ["n3", "n4"])
    swarm.crash(off, power=False)
    swarm.advance(20.0)
    for host in others:
        swarm.require_away(host, off, 12.0, swarm.wall_ms_of(host))


def metered_sites_are_quiet():
    """Sites with rare heartbeats are never away, and an idle node writes one checkpoint in a quarter of an hour."""
    swarm = RosterSwarm("H a b", "lan metered metered")
    swarm.advance(10.0)
    swarm.saves.clear()
    for _ in range(200):
        swarm.advance(4.7)
        away = [
            it for host in swarm.hosts.values() for it in swarm.roster(host).values() if not it.is_present
        ]
        require(not away, f"A1: {away}")
    assert set(swarm.saves.values()) == {1}, swarm.saves


def member_table_drops_a_shop():
    """A shop outlives the member table, until `forget` removes it everywhere, also on a node that was off."""
    with planted(lambda patch: patch.setattr(removal, "DEPARTED_KEPT_MS", 1000)):
        swarm = RosterSwarm("H a b c")
        hub, (gone, asked, late) = swarm.hubs[0], swarm.sites
        swarm.crash(gone, power=False)
        swarm.until(lambda: gone.keys.node_id not in hub.node.queries.members, 200.0, "it is not dropped")
    swarm.advance(5.0)
    swarm.require_away(hub, gone, 50.0)
    del hub.node.components.membership.table.forgotten[gone.keys.node_id]  # as after a week
    assert hub.node.queries.prepare_revocation(gone.name, swarm.instant(hub)).node == gone.keys.node_id
    swarm.stop(late)
    outcomes = []
    swarm.handle(asked, ForgetMember(outcomes.append, gone.name))
    swarm.advance(1.0)
    assert outcomes == [MemberForgotten(gone.name, gone.keys.node_id)]
    swarm.crash(hub)
    swarm.boot(hub)
    swarm.boot(late)
    swarm.advance(REDIAL_S)
    swarm.require_removed(gone)
    swarm.boot(gone)
    swarm.until(lambda: gone.name in swarm.roster(hub), REDIAL_S, "A2: a member that returns is not listed")


def shop_leaves():
    """A member that leaves on purpose is not expected back, unlike one that is only stopped."""
    swarm = RosterSwarm("H a b")
    swarm.stop(swarm.sites[0], departs=True)
    swarm.stop(swarm.sites[1])
    swarm.advance(20.0)
    swarm.require_removed(swarm.sites[0])
    swarm.require_away(swarm.hubs[0], swarm.sites[1], 14.0)


def disk_is_full():
    """A node whose disk is full keeps counting, and saves its roster once it has space again."""
    swarm = RosterSwarm("H a b")
    hub, site = swarm.hubs[0], swarm.sites[0]
    hub.full = True
    swarm.crash(site, power=False)
    swarm.advance(40.0)
    swarm.require_away(hub, site, 30.0)
    hub.full = False
    swarm.advance(10.0)
    swarm.crash(hub)
    swarm.boot(hub)
    swarm.require_away(hub, site, 30.0)


def clock_is_corrected():
    """The date at which a member was last heard follows a correction of the clock."""
    swarm = RosterSwarm("H a")
    hub, site = swarm.hubs[0], swarm.sites[0]
    seen_ms = swarm.wall_ms_of(hub) + 7_200_000
    swarm.stop(site)
    swarm.advance(10.0)
    hub.skew_ms, hub.is_synchronized = 7_200_000, True
    swarm.advance(80.0)
    swarm.crash(hub)
    swarm.boot(hub)
    swarm.require_away(hub, site, 60.0, seen_ms)


SCHEDULES = {
    "two of three": shops_go_off,
    "all": partial(shops_go_off, count=3),
    "the only one": partial(shops_go_off, "H a", 1),
    **{it: partial(hub_has_an_outage, it) for it in ("uplink", "restart", "pause", "sleep")},
    "site": node_is_cut_off,
    "site of two": partial(node_is_cut_off, "H a b b", 2),
    "server": partial(node_is_cut_off, "H H H"),
    **{
        it.__name__: it
        for it in (
            hub_restarts_every_night,
            one_link_is_broken,
            cluster_has_no_mesh,
            metered_sites_are_quiet,
            member_table_drops_a_shop,
            shop_leaves,
            disk_is_full,
            clock_is_corrected,
        )
    },
}


@pytest.mark.long(except_for=["two of three"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_roster(name):
    """Each schedule keeps A1 to A3."""
    SCHEDULES[name]()


@caught_by(partial(hub_has_an_outage, "pause"), "A1")
def counts_its_own_pause(patch):
    """All time since the last scan counts."""
    patch.setattr(Roster, "_running_s", lambda self, now: now.mono_s - self._scanned_s)
    patch.setattr(Roster, "_take_back_time_alone", noop)


@caught_by(hub_has_an_outage, "A1")
def keeps_the_time_alone(patch):
    """A hub never takes back what it has counted during its own outage."""
    patch.setattr(Roster, "_take_back_time_alone", noop)


@caught_by(node_is_cut_off, "A1")
def is_never_cut_off(patch):
    """A site blames the others for its own outage."""
    patch.setattr(Roster, "_appears_cut_off", lambda *_: False)


@caught_by(one_link_is_broken, "A1")
def ignores_its_peers(patch):
    """Only this node's own links count."""
    patch.setattr(MeshDetector, "heard_by_peers", lambda *_: [])


@caught_by(partial(shops_go_off, "H a", 1), "A2")
def lone_hub_counts_nothing(patch):
    """Every node that hears no member takes itself for cut off."""
    patch.setattr(Roster, "_appears_cut_off", lambda _, heard: not heard)


@caught_by(hub_restarts_every_night, "A2")
def saves_nothing(patch):
    """The roster is only in memory."""
    patch.setattr(Roster, "_save", noop)


@caught_by(member_table_drops_a_shop, "A2")
def follows_the_member_table(patch):
    """The roster drops a member when the member table does."""

    def only_listed(original, self, heard):
        return {node: it for node, it in original(self, heard).items() if node in self._table.members}

    wrap(patch, Roster, "_current_entries", only_listed)


@caught_by(member_table_drops_a_shop, "A3")
def tells_no_returning_peer(patch):
    """A node that was off never learns of a removal."""
    patch.setattr(Roster, "on_link_up", noop)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

"""`RandomRun`: random faults in a random network of hubs and sites (networks.py).

A run has either a storm of short faults, or one long outage of a cluster that was idle. At its end, a site fails, and
is forgotten or revoked. Besides N1 to N3 of simulation.py, these hold:

- N4: a site that can dial a running hub is linked to a hub within 30 s and the link's set-up. After the faults, all
  members with a link or a relay between them are alive to each other. Those without a hub in common are not dead to
  each other, and get each other's writes.
- N5: events (or the notice of a lag), cache invalidations, revocations and forgets reach every member, also those
  that were made on a site without a link.
- N6: the traffic between any two members returns to its idle level.
- N7: a site catches up from any member that it has a link or a relay to, while the hubs' disks are full.
"""

from collections import Counter
from functools import partial
from itertools import combinations
from math import inf
from random import Random

from peernode.protocol.core.disk import DiskState
from peernode.protocol.core.effects import Halt, Invalidated
from peernode.protocol.errors import CloseReason
from peernode.protocol.inputs import DiskChecked, LinkDown, Put
from peernode.protocol.lifecycle.removal import ForgetMember, Revoke
from peernode.protocol.membership.admission.revocation import DOMAIN
from peernode.protocol.membership.table import MemberState
from peernode.protocol.network_profile import Network, ping_interval_s
from peernode.protocol.outcomes import Done, MemberForgotten

from ..cluster import faults
from ..cluster.checks import InvariantChecker, Violation, require
from ..cluster.simulation import FINAL_PUBLISH_S
from .broadcasts import Broadcasts
from .networks import draw_network
from .simulation import DEATH_S, PACKET_BYTES, NatSwarm, quiet_plan

STORMS = 0.3
"""The fraction of runs that have a storm, which costs twice as much as an outage."""
RETURN_S = 30.0 + 3.0
"""The longest pause between the dials of a site that reaches no hub, and the set-up of a link."""
UNMAPPED_S = 40.0
"""How long an idle metered site takes to notice that its router has forgotten a connection."""
PROXY_STALL_S = 10.0
"""How long a proxy can make a dead member look stalled."""
SPREAD_S = 10.0
"""The time within which a write or a broadcast reaches all members of a connected cluster."""
IDLE_WINDOW_S, IDLE_WITHIN_S = 12.0, 90.0
PING_BYTES, HEARTBEAT_BYTES, DIAL_BYTES = 170, 700, 120


class CheckerWithoutStates(InvariantChecker):
    """Leaves the members' states to `RandomRun.wrong_states`, which knows the paths between them."""

    def _check_members(self, host):
        pass


class RandomRun(NatSwarm):
    """The simulation of one seed."""

    def __init__(self, seed):
        rng = Random(f"network {seed}")
        outages = [self.hubs_restart, self.site_is_cut_off, self.site_returns, self.hubs_fill_up]
        self.outage = None if rng.random() < STORMS else rng.choice(outages)
        self.fault_name = self.outage.__name__ if self.outage else "storm"
        self.network = network = draw_network(rng, metered=0.5 if self.outage == self.hubs_restart else 0.1)
        storm = {"faults_s": 25.0, "quiet_s": 25.0, "writes_per_s": 5.0, "events_per_s": 2.0}
        plan = quiet_plan(
            network.layout, network.profiles, tells_acks=seed % 5 > 0, **({} if self.outage else storm)
        )
        dialable = dict.fromkeys(network.undialable, False)
        super().__init__(seed, network.layout, plan, dialable=dialable, proxied=network.proxied)
        self.checks = CheckerWithoutStates(self.hosts)
        self.broadcasts = Broadcasts(self)
        self.removed = None
        self._due_s = {}
        """For each site that can dial a hub but has no link to one, when it must have it."""
        self._unmapped_s = {}
        self._pair_bytes = Counter()

    def run(self):
        try:
            self._simulate()
        except AssertionError as error:
            replay = f"python -m tests.sim.nat --first {self.seed} --seeds 1"
            raise Violation(
                f"{error}\n{self.fault_name} in {self.network} at {self.now:.1f} s\nreplay: {replay}"
            ) from error

    def _simulate(self):
        if self.outage is None:
            self.storm()
        else:
            self.start()
            self.until_none(self.wrong_states, 20.0, "N4: the cluster does not form")
            self.advance(self.rng.uniform(5.0, 10.0))
            self.views.said.clear()
            self.outage()
            self.clear_faults()
            self.until_none(self.wrong_states, self._recovery_s(), "N4: the cluster does not recover")
        self.until_none(self.broadcasts.missing, SPREAD_S, "N5: broadcasts do not arrive")
        self._check_data()
        self._check_removal(self._check_death_is_detected())
        self._check_idle_traffic()

    def until_none(self, problems, within_s, otherwise):
        """Advance time until `problems` returns an empty list."""
        end_s = self.now + within_s
        while found := problems():
            require(self.now < end_s, f"{otherwise} within {within_s:g} s: {found[:4]}\n{self.views.text()}")
            self.advance(0.25)

    # What the network allows

    def running(self):
        return [host for host in self.hosts.values() if host.node is not None and host is not self.removed]

    def has_path(self, one, other):
        """Return whether two hosts can have a link, directly or through a hub that they have in common."""
        return self.can_link(one, other) or any(
            self.can_link(one, hub) and self.can_link(other, hub) for hub in self.hubs
        )

    def reachable_from(self, host):
        return [it for it in self.running() if it is not host and self.has_path(host, it)]

    def wrong_states(self):
        """Describe each state that differs from what the paths between the running members allow (N4)."""
        problems = []
        for observer in self.running():
            for subject in self.hosts.values():
                if subject is not observer and subject is not self.removed:
                    state = self.views.state(observer.name, subject.name)
                    may_be_suspect = not self.has_path(observer, subject)
                    if not (state is MemberState.ALIVE or (may_be_suspect and state is MemberState.SUSPECT)):
                        problems.append(f"{observer.name} calls {subject.name} {state}")
        return problems

    def _recovery_s(self):
        return RETURN_S + 2.0

    def _cut_off_s(self, site):
        return max(super()._cut_off_s(site), self.tolerated_s(site))

    def _death_s(self, victim):
        """Return when a site is dead at the latest: after up to half as long again as the profiles tolerate."""
        peers = [host for host in self.hosts.values() if self.can_link(host, victim)]
        proxy_s = PROXY_STALL_S * any(host.name in self.proxied for host in peers)
        return max(DEATH_S, 1.5 * max(map(self.tolerated_s, peers)) + 4.5) + proxy_s

    # Faults

    def storm(self):
        """Inject many short faults of all kinds, from the start of the first node on."""
        self.start()
        faults.schedule(self)
        faults.repeat(self, 1.0, lambda _: self.broadcasts.send(faults.random_host(self)))
        self._run_until(self.plan.faults_s)
        require(self.stats["acked"] >= 0.3 * self.stats["asked"], "F1: too few requests succeeded")
        self.clear_faults()
        is_metered = Network.METERED in self.plan.networks
        self.advance(self.plan.quiet_s - FINAL_PUBLISH_S + (UNMAPPED_S + 10.0 if is_metered else 0.0))
        self.until_none(self.wrong_states, 0.0, "N4: the cluster does not recover")

    def hubs_restart(self):
        """Stop some hubs in turn, and start them again. No site is declared dead for that (N1)."""
        for hub in self.rng.sample(self.hubs, self.rng.randint(1, len(self.hubs))):
            self.crash(hub, power=self.rng.random() < 0.6)
            self._work_for(self.rng.choice((0.5, 5.0, 5.0, 15.0, 45.0)))

    def site_is_cut_off(self):
        """Break the uplink of a site. If its profile tolerates that, no member is declared dead."""
        site = self._cut_off(self.rng.choice(self.sites))
        for_s = self.rng.choice((3.0, 14.0, 14.0, 45.0))
        self._work_for(for_s)
        deaths = [it for it in self.views.said if it[2] is MemberState.DEAD]
        require(not deaths or for_s > self.tolerated_s(site[0]), f"N1: a tolerated outage causes {deaths}")

    def site_returns(self):
        """Stop a site's machine for so long that, on a LAN, it is declared dead."""
        self.crash(self.rng.choice(self.sites), power=self.rng.random() < 0.5)
        self._work_for(DEATH_S + 2.0)

    def hubs_fill_up(self):
        """Fill the disks of all hubs, and let a site miss a write of each of the other members."""
        for hub in self.hubs:
            self._set_full(hub, is_full=True)
        self.crash(site := self.rng.choice(self.sites))
        writers = [host for host in self.reachable_from(site) if host not in self.hubs]
        for writer in writers:
            self.require_success(self.put(writer), f"a write on {writer.name}")
        self.advance(self.rng.choice((1.0, 5.0, 14.0)))
        self.boot(site)
        lacking = lambda: [it.name for it in writers if not self.has_write_of(site, it)]  # noqa: E731
        self.until_none(lacking, 2 * SPREAD_S, f"N7: {site.name} does not catch up")
        for hub in self.hubs:
            self._set_full(hub, is_full=False)

    def _set_full(self, host, *, is_full):
        host.full = is_full
        self.handle(host, DiskChecked(DiskState(lacks_space=is_full)))

    def _work_for(self, for_s):
        """Let each member write and broadcast within the next seconds, and a site broadcast at their end."""
        for host in self.running():
            self.at(self.rng.uniform(0, for_s), partial(self.put, host))
            self.at(self.rng.uniform(0, for_s), partial(self.broadcasts.send, host))
        self.advance(for_s)
        self.broadcasts.send(self.rng.choice(self.sites))

    def _cut_off(self, host):
        """Block the uplink of a host's site, and return its machines."""
        site = [it for it in self.hosts.values() if self.site_of[it.name] == self.site_of[host.name]]
        pairs = [(inside.name, it.name) for inside in site for it in self.hosts.values() if it not in site]
        self.block(*pairs, *(pair[::-1] for pair in pairs))
        return site

    def drop_mappings(self, host):
        super().drop_mappings(host)
        self._unmapped_s[self.site_of[host.name]] = self.now

    # Checks

    def _check_data(self):
        """Check the invariants of every cluster, and that a write gets all acknowledgements that have a path."""
        if self.outage is not None:
            self.until_none(self._differing_disks, SPREAD_S, "N4: writes do not arrive")
        for host in self.hosts.values():
            self.subscribers.publish(host)
        self.advance(FINAL_PUBLISH_S)
        self.checks.at_quiet(self.instant, self._true_ms - self.plan.max_clock_error_ms)
        self.subscribers.at_quiet()
        self.watchers.at_quiet()
        self.until_none(self.wrong_states, 0.0, "N4: the cluster does not stay whole")
        for host in self.hosts.values():
            outcomes = self.put(host, acks=len(self.reachable_from(host)))
            self.require_success(outcomes, f"a write on {host.name} with all acks")

    def _differing_disks(self):
        first, *others = self.running()
        return [host.name for host in others if host.disk.entries != first.disk.entries]

    def _check_death_is_detected(self):
        victim = self.rng.choice(self.sites)
        self.crash(victim, power=self.rng.random() < 0.5)
        self.until(
            lambda: self.sees(victim, MemberState.DEAD),
            self._death_s(victim),
            f"N2: {victim.name} is not dead everywhere",
        )
        return victim

    def _check_removal(self, victim):
        """Forget or revoke a dead member, usually on a site that has no link."""
        self.removed = victim
        operator = self.rng.choice([host for host in self.running() if host not in self.hubs])
        if self.rng.random() < 0.8:
            site = self._cut_off(operator)
            for pipe in (pipe for host in site for pipe in list(host.pipes.values())):
                if any(self.hosts[name] not in site for name, _ in pipe.ends):
                    self._reset(pipe)
        is_revoked = self.rng.random() < 0.5
        outcomes = []
        self.handle(
            operator, (self._revocation if is_revoked else self._forgetting)(operator, outcomes.append)
        )
        self.until(lambda: outcomes, 1.0, "N5: a removal does not end")
        require(isinstance(outcomes[0], Done | MemberForgotten), f"N5: a removal fails: {outcomes[0]}")
        self.advance(self.rng.uniform(0.1, 2.0))
        self.blocked.clear()
        expected = MemberState.LEFT if is_revoked else None
        self.until_none(self.wrong_states, self._recovery_s(), "N4: the cluster does not recover")
        self.until(
            lambda: self.sees(victim, expected), RETURN_S, f"N5: {victim.name} is not removed everywhere"
        )
        if is_revoked:
            self._check_writes_are_refused(victim)

    def _reset(self, pipe):
        """End a connection at both ends at once, as when both have given up on it."""
        pipe.up = False
        for name, link in pipe.ends:
            if self.hosts[name].pipes.pop(link, None) is not None:
                self.handle(self.hosts[name], LinkDown(link, "timed out"))

    def _forgetting(self, _, respond):
        return ForgetMember(respond, self.removed.name)

    def _revocation(self, operator, respond):
        prepared = operator.node.queries.prepare_revocation(self.removed.name, self.instant(operator))
        (statement,) = prepared.statements
        return Revoke(respond, statement, self.authority.sign(operator.keys.cluster_key, DOMAIN + statement))

    def _check_writes_are_refused(self, revoked):
        self.boot(revoked)
        self.handle(revoked, Put(lambda _: None, "default", b"revoked", b""))
        self.advance(3.0)
        holders = [it.name for it in self.running() if any(key == b"revoked" for _, key in it.disk.entries)]
        require(not holders, f"N5: {holders} accept the write of a revoked member")
        if revoked.node is not None:
            self.crash(revoked)

    def _check_idle_traffic(self):
        """Wait for a period in which no two members exchange more than their pings and a heartbeat."""
        end_s = self.now + IDLE_WITHIN_S
        while True:
            self._pair_bytes.clear()
            self.advance(IDLE_WINDOW_S)
            loud = {
                (one.name, other.name): used
                for one, other in combinations(self.hosts.values(), 2)
                if (used := self._pair_bytes[frozenset((one.name, other.name))])
                > self._idle_bytes(one, other)
            }
            if not loud:
                return
            require(self.now < end_s, f"N6: bytes in {IDLE_WINDOW_S:g} s: {loud}\n{self.views.text()}")

    def _idle_bytes(self, one, other):
        ping_s = ping_interval_s(max(map(self.tolerated_s, (one, other))))
        return 2 * ((IDLE_WINDOW_S // ping_s + 1) * PING_BYTES + HEARTBEAT_BYTES)

    def _poll_members(self):
        for site in self.sites:
            if self._awaits_hub(site):
                due_s = self._due_s.setdefault(site.name, self.now + RETURN_S)
                if self.network_of(site) is Network.METERED:
                    unmapped_s = self._unmapped_s.get(self.site_of[site.name], -inf)
                    due_s = max(due_s, unmapped_s + UNMAPPED_S + RETURN_S)
                require(self.now <= due_s, f"N4: {site.name} does not return to a hub")
            else:
                self._due_s.pop(site.name, None)
        super()._poll_members()

    def _awaits_hub(self, site):
        """Return whether a running site could dial a running hub, but has no working link to any."""
        if site.node is None or site.is_paused or site is self.removed:
            return False
        if any(self.views.connected_for_s(site.name, hub.name, self.now) for hub in self.hubs):
            return False
        return any(
            self.can_dial(site.name, hub.name) and self._can_connect(site.name, hub.name)
            for hub in self.hubs
            if hub.node is not None and not hub.is_paused
        )

    # Processes and network

    def boot(self, host, *seeds):
        if host.node is None:
            super().boot(host, *seeds)
            self.broadcasts.on_boot(host)

    def _perform(self, host, effect):
        match effect:
            case Invalidated():
                self.broadcasts.on_invalidated(host, effect)
            case Halt(_, CloseReason.REVOKED) if host is self.removed:
                self.at(0.0, lambda: host.node and self.crash(host))
            case _:
                super()._perform(host, effect)

    def _send(self, host, link, frame, bulk):
        if (pipe := host.pipes.get(link)) is not None and pipe.up:
            self._pair_bytes[frozenset(name for name, _ in pipe.ends)] += len(frame) + PACKET_BYTES
        super()._send(host, link, frame, bulk)

    def _dial(self, host, boot_count, dial, waited_s=0.0):
        self._pair_bytes[frozenset((host.name, dial.address.partition(":")[0]))] += DIAL_BYTES
        super()._dial(host, boot_count, dial, waited_s)

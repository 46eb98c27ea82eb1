"""`QuietSwarm`: a cluster that is left idle until it is quiet, and then gets one fault.

The layouts are those of ../nat/simulation.py. Besides the invariants of every cluster, such as I9, these hold:

- Q1: no member is declared dead for an outage that its profile tolerates, for a pause, or while a peer hears it.
- Q2: a failed member is declared dead within the time that its profile gives.
- Q3: a broken path between two members is noticed when a message needs it, and writes still reach both.
- Q4: while nothing changes, the cluster is quiet, also with a dead or suspected member.
"""

from collections import Counter
from functools import partial
from random import Random

from peernode.protocol.membership.table import MemberState
from peernode.protocol.network_profile import DEAD_AFTER_S, Network

from ..cluster.checks import require
from ..cluster.scenarios.membership import all_reached, partition, require_none_declared_dead
from ..cluster.workloads.sessions import value_on
from ..nat.simulation import NatSwarm, quiet_plan

LAYOUTS = ("H H H", "H H H H", "H H H H H", "H H H H H H", "H a b", "H H a b", "H a a b", "H H H a b")
PACKET_BYTES = 126
"""The overhead of a frame: 22 bytes of TLS, 52 of TCP/IP, and an acknowledgment of 52."""
DELAY_S = {Network.LAN: 0.0, Network.WAN: 0.04, Network.METERED: 0.15}
TOLERATED_S = DEAD_AFTER_S | {Network.LAN: 0.8}
DEAD_WITHIN_S = {Network.LAN: 2.6, Network.WAN: 27.0, Network.METERED: 164.0}
SLOW_OBSERVER_S = 2.2
"""How much later a death is declared if an observer with a slower profile has to check the member first."""
SITE_DEAD_WITHIN_S = 12.0


class QuietSwarm(NatSwarm):
    """One simulation. `networks` has the profile of each node, separated by spaces."""

    def __init__(self, seed, layout, networks="", **changes):
        networks = tuple(map(Network, networks.split()))
        super().__init__(seed, layout, quiet_plan(layout, networks=networks, **changes))
        self.frames, self.sent_bytes, self.received_bytes = Counter(), Counter(), Counter()
        self._delays_s = {name: DELAY_S[self.network_of(host)] for name, host in self.hosts.items()}

    @classmethod
    def of(cls, seed):
        """Return the simulation of a seed. In one of three, all members are on a LAN."""
        rng, layout = Random(seed), LAYOUTS[seed % len(LAYOUTS)]
        choices = ["lan"] if seed % 3 == 0 else ["lan", "lan", "wan", "metered"]
        networks = " ".join(rng.choice(choices) for _ in layout.split())
        return cls(seed, layout, networks, tells_acks=seed % 5 > 0)

    def run(self):
        """Inject a random fault, and return its name."""
        faults = [self.outage, self.power_loss, self.kill, self.stall]
        faults += [self.lost_mappings] if self.sites else [self.cut_link, self.heard_by_one]
        fault = self.rng.choice(faults)
        self.become_quiet()
        fault(self.rng.choice(self.sites or self.hubs))
        return fault.__name__

    def become_quiet(self):
        self.form()
        if not self.sites:
            self.until(lambda: all_reached(self), 20.0, "the members do not reach each other")
        self.advance(self.rng.uniform(8.0, 20.0))
        require(not self.views.said, f"Q1: states changed in an idle cluster: {self.views.said}")

    def network_of(self, host):
        return self.plan.config_of(host.name, host.address).network

    def others(self, host):
        return [it for it in self.hosts.values() if it is not host]

    # Faults

    def outage(self, host, for_s=None):
        """Cut a member off for as long as its profile tolerates."""
        partition(self, [host.name], [it.name for it in self.others(host)])
        self.advance(for_s or TOLERATED_S[self.network_of(host)] * self.rng.choice([1.0, self.rng.random()]))
        self.heal()
        require(not any(it[2] == MemberState.DEAD for it in self.views.said), f"Q1: {self.views.said}")

    def power_loss(self, host):
        within_s = DEAD_WITHIN_S[self.network_of(host)]
        if self.network_of(host) is Network.LAN and host in self.sites:
            within_s = SITE_DEAD_WITHIN_S
        self.crash(host, power=False)
        self.until_dead(host, within_s + self._slower_observers_s(host))

    def kill(self, host):
        self.crash(host)
        hidden_s = max(SITE_DEAD_WITHIN_S, DEAD_WITHIN_S[self.network_of(host)])
        closed_s = 0.3 + max(self._delays_s.values())
        self.until_dead(host, hidden_s + self._slower_observers_s(host) if host in self.sites else closed_s)

    def stall(self, host):
        self.pause(host)
        self.advance(self.rng.uniform(0.5, 8.0 if host in self.sites else 20.0))
        self.resume(host)
        self.heal()
        require_none_declared_dead(self)

    def lost_mappings(self, host):
        self.drop_mappings(host)
        self.write_reaches_all(host, within_s=60.0)
        held = lambda: [pipe for it in self.hosts.values() for pipe in it.pipes.values() if pipe.up]  # noqa: E731
        self.until(
            lambda: all(self.carries(it, it.ends[0][0]) for it in held()), 60.0, "Q3: a dead link stays"
        )
        self.heal()
        require_none_declared_dead(self)

    def cut_link(self, host, other=None):
        """Break the path between two members, whether or not they ping each other."""
        other = other or self.rng.choice(self.others(host))
        partition(self, [host.name], [other.name])
        is_lan = self.network_of(host) is self.network_of(other) is Network.LAN
        self.write_reaches_all(host, within_s=3.0 if is_lan else 10.0)
        self.until(
            lambda: self.views.state(host.name, other.name) is MemberState.SUSPECT,
            2.0 if is_lan else 8.0,
            "Q3: a broken path goes unnoticed",
        )
        self.advance(max(DEAD_WITHIN_S[self.network_of(it)] for it in (host, other)) + 10.0)
        self.require_quiet()
        self.heal()
        require_none_declared_dead(self)

    def heard_by_one(self, host, observer=None):
        """Cut a member off from all but one. That one must keep it alive for the others, also once all is quiet."""
        others = self.rng.sample(self.others(host), len(self.hosts) - 1)
        cut = [it for it in others if it.name != (observer or others[0].name)]
        partition(self, [host.name], [it.name for it in cut])
        for it in (host, *cut):
            self.put(it)
        self.advance(max(DEAD_WITHIN_S[self.network_of(it)] for it in self.hosts.values()) + 10.0)
        self.require_quiet()
        require(not any(it[2] == MemberState.DEAD for it in self.views.said), f"Q1: {self.views.said}")

    def heal(self):
        self.blocked.clear()
        self.until(self.is_settled, 45.0, "V3: not all members are alive")
        self.advance(7.0)
        self.require_quiet()

    # Checks

    def _slower_observers_s(self, host):
        """Return the delay that slow observers may add. If the member has no fast one, it is pinged rarely."""
        own, theirs = (
            self.network_of(host),
            {self.network_of(it) for it in self.others(host) if it in self.hubs},
        )
        fastest = min(theirs, key=DEAD_AFTER_S.get)
        if DEAD_AFTER_S[fastest] > DEAD_AFTER_S[own]:
            return DEAD_WITHIN_S[fastest]
        if (site := self.site_of[host.name]) != "H":
            theirs = {self.network_of(it) for it in self.others(host) if self.site_of[it.name] in ("H", site)}
            return max((DEAD_WITHIN_S[it] - DEAD_AFTER_S[it] for it in theirs - {Network.LAN}), default=0.0)
        return SLOW_OBSERVER_S * (theirs != {Network.LAN})

    def until_dead(self, host, within_s):
        self.until(
            lambda: self.sees(host, MemberState.DEAD), within_s, f"Q2: {host.name} is not dead everywhere"
        )
        self.advance(7.0)
        self.require_quiet()
        require_none_declared_dead(self, but=[host.name])

    def write_reaches_all(self, host, within_s):
        key = b"probe %b" % host.name.encode()
        self.put(host)
        self.until(
            lambda: all(value_on(self, it, key) for it in self.hosts.values()),
            within_s,
            "Q3: a write is missing",
        )

    def require_quiet(self, for_s=6.0):
        """Check that each link carries no more than a ping a second, and one heartbeat with its answer."""
        self.frames.clear()
        self.advance(for_s)
        loud = {path: count for path, count in self.frames.items() if count > for_s + 3}
        require(not loud, f"Q4: the cluster is not quiet: {loud}\n{self.views.text()}")

    def megabytes_a_day(self, for_s):
        """Return the IP traffic that each node causes by sending, and by receiving."""
        self.sent_bytes.clear()
        self.received_bytes.clear()
        self.advance(for_s)
        return [
            {name: it[name] / for_s * 0.0864 for name in self.hosts}
            for it in (self.sent_bytes, self.received_bytes)
        ]

    def _send(self, host, link, frame, bulk):
        if (pipe := host.pipes.get(link)) is not None and pipe.up:
            receiver = pipe.other(host.name)[0]
            self.frames[host.name, receiver] += self.carries(pipe, host.name)
            self.sent_bytes[host.name] += len(frame) + PACKET_BYTES
            self.received_bytes[receiver] += len(frame) + PACKET_BYTES
            delay_s = max(self._delays_s[host.name], self._delays_s[receiver])
            self.at(delay_s, partial(super()._send, host, link, frame, bulk))

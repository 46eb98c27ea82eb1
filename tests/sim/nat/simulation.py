"""`NatSwarm`: the cluster simulation with sites behind NAT, and with relayed links.

A layout such as "H H a a b" has a letter for each node. `H` is a hub, which every node can dial. `o` is a node in the
hubs' own network, which only they can dial. Nodes with another letter form a site, and can be dialed only from within
it. `F` is a hub behind a forwarded port, and `f` is a machine in its office. Their router has no hairpin, so `f` can
dial `F` only at its private address. Besides the invariants of every cluster, these hold:

- N1: no member is declared dead because a relay has failed. A node that has run for a while is declared dead only
  after it has been cut off from a hub that was running itself. This holds once a hub has told the observing site
  that it, or that node, is behind NAT. Until then, the site cannot tell the layout from a partitioned LAN.
- N2: after the faults stop, all running members agree on who is dead.
- N3: while a relay exists, an operation that succeeds in a full mesh succeeds too.
"""

from collections import Counter
from dataclasses import replace
from math import inf

from peernode.protocol.commit.request_types import TxnCommitted
from peernode.protocol.core.effects import DialOutcome, MemberChanged
from peernode.protocol.inputs import CreateKeyspace, LinkUp, Put
from peernode.protocol.membership.detector.evidence import TcpAckState
from peernode.protocol.membership.relays.messages import DialRelayEnd, JoinRelay, OpenRelay
from peernode.protocol.membership.table import MemberState
from peernode.protocol.network_profile import DEAD_AFTER_S, Network
from peernode.protocol.outcomes import KeyspaceCreated, Written
from peernode.protocol.types import LinkId
from peernode.protocol.wire.hello import EstablishedLink

from ..cluster import faults
from ..cluster.checks import Violation, require
from ..cluster.hosts import LINK_VERSIONS, Pipe, Plan
from ..cluster.simulation import HANDSHAKE_S, POLL_S, RETRANSMIT_S, Swarm

LAYOUTS = ("H a b c", "H H a b c", "H a a b", "H H a a b", "H a a a b", "H o a b")
DEATH_S = 12.0
"""The time within which all members declare a failed site dead."""
CUT_OFF_S = 8.0
"""How long a member must have been out of a running observer's reach before that may declare it dead."""


PACKET_BYTES = 126
"""The overhead of a frame: 22 bytes of TLS, 52 of TCP/IP, and an acknowledgment of 52."""


def quiet_plan(layout, profiles="", **changes):
    """Return a plan without random faults. `profiles` has the network profile of each node, such as "lan wan"."""
    plan = Plan(nodes=len(layout.split()), faults_s=0, steps_max=5_000_000)
    return replace(plan, **{"networks": tuple(map(Network, profiles.split()))} | changes)


class NatSwarm(Swarm):
    """One simulation of a cluster with this `layout`. Each node's seed is the first hub that it can dial.

    `dialable` overrides the layout for (dialer, target) pairs of names, and `proxied` names the hubs that accept
    their connections through a TCP proxy. Both can be changed during a run.
    """

    def __init__(self, seed, layout=None, plan=None, *, dialable=(), proxied=()):
        layout = layout or LAYOUTS[seed % len(LAYOUTS)]
        random_plan = quiet_plan(layout, faults_s=25.0, quiet_s=25.0, writes_per_s=5.0, events_per_s=2.0)
        super().__init__(seed, plan or replace(random_plan, tells_acks=seed % 5 > 0))
        self.site_of = dict(zip(self.hosts, layout.split(), strict=True))
        self.hubs = [host for name, host in self.hosts.items() if self.site_of[name] in ("H", "F")]
        self.sites = [host for name, host in self.hosts.items() if self.site_of[name] not in ("H", "F", "o")]
        self.dialable, self.proxied = dict(dialable), set(proxied)
        self.traffic, self.dials = Counter(), Counter()
        """For each host's name, the bytes of IP traffic that its links have sent and received, and its dials."""
        self._networks = {
            name: self.plan.config_of(name, it.address).network for name, it in self.hosts.items()
        }
        self.streams = []
        """The relayed pipes, each with its relay and that relay's pipes to the two ends."""
        self._offers, self._callbacks, self._unmapped = {}, set(), []
        self._last_reached, self._backing_off = {}, {}

    def run(self):
        try:
            self._simulate()
        except AssertionError as error:
            raise Violation(
                f"{error}\nreplay: python -m tests.sim.nat --first {self.seed} --seeds 1"
            ) from error
        return self._trace.hexdigest()

    def start(self):
        super().start()
        if self.plan.faults_s:
            faults.repeat(self, 5.0, lambda _: self.drop_mappings(self.rng.choice(self.sites)))
            faults.repeat(self, 15.0, lambda _: self._long_outage(self.rng.choice(list(self.hosts.values()))))
            faults.repeat(self, 1.0, lambda _: self.put(faults.random_host(self), acks=len(self.hosts) - 1))

    def seeds_of(self, host):
        hubs = [it for it in self.hubs if it is not host]
        office = [f"{it.name}:private" for it in hubs if self._shares_network(host.name, it.name)]
        public = [it.address for it in hubs if self.can_dial(host.name, it.name)]
        return (office if self.site_of[host.name] == "f" else public)[:1]

    def form(self):
        """Start all nodes, and wait until each reaches every other."""
        self.start()
        self.until(self.is_settled, 20.0, "the cluster does not form")
        self.advance(1.0)
        self.views.said.clear()

    def is_settled(self):
        return all(
            self.views.state(name, other) is MemberState.ALIVE
            and host.node.queries.record.is_behind_nat == (host in self.sites)
            for name, host in self.hosts.items()
            for other in self.hosts
            if other != name
        )

    def put(self, host, keyspace="default", **options):
        """Write a key on a running node, and return the list that will hold the outcome."""
        outcomes = []
        self.handle(
            host,
            Put(outcomes.append, keyspace, b"probe %b" % host.name.encode(), b"%f" % self.now, **options),
        )
        return outcomes

    def require_success(self, outcomes, what, within_s=3.0):
        took_s = self.until(lambda: outcomes, within_s, f"N3: {what} does not end")
        require(
            isinstance(outcomes[0], Written | KeyspaceCreated | TxnCommitted),
            f"N3: {what} fails: {outcomes[0]}",
        )
        return took_s

    def create(self, policy):
        outcomes = []
        self.handle(self.hubs[0], CreateKeyspace(outcomes.append, policy, policy))
        self.require_success(outcomes, f"creating a {policy} keyspace")
        self.advance(2.0)

    def has_write_of(self, host, writer):
        return any(key == b"probe %b" % writer.name.encode() for _, key in host.disk.entries)

    def network_of(self, host):
        return self._networks[host.name]

    def tolerated_s(self, host):
        return DEAD_AFTER_S[self.network_of(host)]

    def sees(self, subject, state):
        """Return whether all other running members give a member this state."""
        running = (name for name, host in self.hosts.items() if host.node is not None and host is not subject)
        return all(self.views.state(name, subject.name) is state for name in running)

    # Faults

    def drop_mappings(self, host):
        """Make a site's router forget its connections, as after a restart or with a new public address."""
        site = [it for it in self.hosts.values() if self.site_of[it.name] == self.site_of[host.name]]
        self.trace("unmap", host.name)
        for pipe in (pipe for it in site for pipe in it.pipes.values()):
            if len({self.site_of[name] for name, _ in pipe.ends}) == 2:
                self._unmapped.append(pipe)

    def _long_outage(self, host):
        if host.node is not None:
            self.crash(host, power=self.rng.random() < 0.5)
            self.at(self.rng.uniform(8.0, 16.0), lambda: self.boot(host))

    # Checks

    def _check_kill_is_detected(self):
        for host in self.hosts.values():
            self.require_success(
                self.put(host, acks=len(self.hosts) - 1), f"a write on {host.name} with all acks"
            )
        victim = self.rng.choice(self.sites)
        self.crash(victim, power=self.rng.random() < 0.5)
        self.until(
            lambda: self.sees(victim, MemberState.DEAD), DEATH_S, f"N2: {victim.name} is not dead everywhere"
        )

    def _poll_members(self):
        for site in self.sites:
            running = [it for it in self.hubs if it.node and not it.is_paused and self.can_link(site, it)]
            if site.node is not None and (
                not running or any(self._can_connect(site.name, it.name) for it in running)
            ):
                self._last_reached[site.name] = self.now
        for pipe, relay, carriers in list(self.streams):
            if not (pipe.up and all(it in relay.pipes.values() for it in carriers)):
                self.streams.remove((pipe, relay, carriers))
                if pipe.up and relay.has_power:
                    self.break_pipe(pipe, "the relay closed the connection")
        super()._poll_members()

    def _cut_off_s(self, site):
        return CUT_OFF_S

    def _check_death(self, observer, subject):
        cut_off_s = self.now - self._last_reached.get(subject.name, -inf)
        needed_s = self._cut_off_s(subject)
        member = self.views.member(observer.name, subject.name)
        is_innocent = subject.node is not None and member.run == subject.run and cut_off_s < needed_s
        knows_nat = member.record.is_behind_nat or observer.node.queries.record.is_behind_nat
        was_declared = any(
            self.views.state(it, subject.name) is MemberState.DEAD
            for it in self.hosts
            if it not in (observer.name, subject.name)
        )
        require(
            not is_innocent
            or was_declared
            or not subject.node.queries.record.is_behind_nat
            or (observer in self.sites and not knows_nat)
            or (subject.is_paused and not self.plan.tells_acks),
            f"N1: {observer.name} declares {subject.name} dead\n{self.views.text()}",
        )

    # Network

    def carries(self, pipe, sender):
        if any(pipe is it for it in self._unmapped):
            return False
        if (relay := getattr(pipe, "relay", None)) is None:
            return super().carries(pipe, sender)
        receiver = pipe.other(sender)[0]
        is_forwarded = not pipe.up or (
            self.reaches(sender, relay.name) and not relay.is_paused and relay.node is not None
        )
        return is_forwarded and self.reaches(relay.name, receiver)

    def can_dial(self, dialer, target):
        """Return whether one host can connect to the address that another advertises."""
        if (dialer, target) in self.dialable:
            return self.dialable[dialer, target]
        if self.site_of[target] == "F":
            return dialer == target or not self._shares_network(dialer, target)
        return self.site_of[target] == "H" or self._shares_network(dialer, target)

    def can_link(self, one, other):
        return self.can_dial(one.name, other.name) or self.can_dial(other.name, one.name)

    def _can_dial_address(self, host, address):
        name, _, port = address.partition(":")
        return (self._shares_network if port == "private" else self.can_dial)(host.name, name)

    def _shares_network(self, one, other):
        letters = {self.site_of[one], self.site_of[other]}
        return len(letters) == 1 or letters in ({"H", "o"}, {"F", "f"})

    def _acks(self, host, link):
        pipe = host.pipes.get(link)
        if pipe is not None and host.name in self.proxied:
            has_dialed = pipe.ends[0][0] == host.name or hasattr(pipe, "relay")
            if not has_dialed:
                return TcpAckState(0.0, 0)  # the proxy's kernel acknowledges, whatever has become of the peer
        return super()._acks(host, link)

    def _send(self, host, link, frame, bulk):
        if (pipe := host.pipes.get(link)) is not None and pipe.up:
            for name, _ in pipe.ends:
                self.traffic[name] += len(frame) + PACKET_BYTES
        super()._send(host, link, frame, bulk)

    def _deliver(self, sender, pipe, bulk, retry_s=RETRANSMIT_S):
        """Let control and bulk frames wait for the same retransmission, because they share a TCP connection."""
        if (queues := self._backing_off.get((id(pipe), sender))) is not None:
            queues.add(bulk)
        elif pipe.up and not self.carries(pipe, sender):
            self._backing_off[id(pipe), sender] = {bulk}
            self.at(retry_s, lambda: self._retransmit(sender, pipe, 2 * retry_s))
        else:
            super()._deliver(sender, pipe, bulk, retry_s)

    def _retransmit(self, sender, pipe, retry_s):
        for bulk in sorted(self._backing_off.pop((id(pipe), sender))):
            self._deliver(sender, pipe, bulk, retry_s)

    def _dial(self, host, boot_count, dial, waited_s=0.0):
        name = dial.address.partition(":")[0]
        target = self.hosts[name]
        self.dials[host.name] += not waited_s
        if self._can_dial_address(host, dial.address):
            if name in self.proxied and target.node is None and self._can_connect(host.name, name):
                self._dial_failed(
                    host, boot_count, dial, DialOutcome.STALLED
                )  # the proxy accepts, and closes
            else:
                super()._dial(host, boot_count, dial, waited_s)
        elif (
            host in self.sites and target in self.sites and self.seed % 2
        ):  # all have the same private address
            self._dial_failed(host, boot_count, dial, DialOutcome.SELF)
        else:
            self.at(
                dial.timeout_s, lambda: self._dial_failed(host, boot_count, dial, DialOutcome.UNREACHABLE)
            )

    def _perform(self, host, effect):
        match effect:
            case OpenRelay(links, tokens):
                stream = {
                    "carriers": [host.pipes.get(it) for it in links],
                    "until_s": self.now + 2 * HANDSHAKE_S,
                }
                self._offers |= dict.fromkeys(tokens, stream)
            case DialRelayEnd(_, address, token) if self._can_dial_address(host, address):
                self._callbacks.add(token)
            case JoinRelay(awaits_callback=False) if not self._can_dial_address(host, effect.address):
                pass
            case JoinRelay():
                self._join(host, host.boot_count, effect)
            case MemberChanged(node, _, MemberState.DEAD) if self.by_id[node] in self.sites:
                self._check_death(host, self.by_id[node])
        super()._perform(host, effect)

    def _join(self, host, boot_count, effect):
        """Connect one end to the relay. The end that has asked then completes the link."""
        relay, stream = self.by_id[effect.relay], self._offers[effect.offer.token]
        if host.boot_count != boot_count or self.now > stream["until_s"]:
            return
        if effect.awaits_callback and effect.offer.token not in self._callbacks:
            self.at(POLL_S, lambda: self._join(host, boot_count, effect))
            return
        if not effect.offer.has_asked:
            stream["target"] = host, boot_count
            return
        target, target_boot_count = stream.get("target", (None, 0))
        ends = (host, relay, target)
        if (
            stream.setdefault("has_waited", False)
            and all(it is not None and it.node is not None and not it.is_paused for it in ends)
            and target.boot_count == target_boot_count
            and all(self._can_connect(it.name, relay.name) for it in (host, target))
        ):
            self._connect_through(relay, host, target, stream["carriers"])
        else:
            stream["has_waited"] = True
            self.at(POLL_S, lambda: self._join(host, boot_count, effect))

    def _connect_through(self, relay, host, target, carriers):
        mine, theirs = LinkId(next(host.link_ids)), LinkId(next(target.link_ids))
        pipe = host.pipes[mine] = target.pipes[theirs] = Pipe(
            ((host.name, mine), (target.name, theirs)), self.now
        )
        pipe.relay = relay
        self.streams.append((pipe, relay, carriers))
        self.trace("relayed", host.name, target.name)
        self.stats["relayed links"] += 1
        dialled_at = self.wall_ms_of(host), mine.to_bytes(16, "big")
        for end, link, peer, dialled in ((host, mine, target, relay.address), (target, theirs, host, None)):
            established = EstablishedLink(
                peer.keys.node_id,
                *LINK_VERSIONS,
                peer.run,
                0,
                False,
                dialled_at,
                via=relay.keys.node_id,
            )
            self.handle(end, LinkUp(link, established, dialled))

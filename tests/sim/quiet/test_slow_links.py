"""What writes and commits cost on metered and distant links, and that the savings lose and delay nothing."""

from collections import Counter
from functools import partial

import pytest

from peernode.protocol.commit.messages import Steps
from peernode.protocol.inputs import FrameDropped, WaitForReplicas
from peernode.protocol.lifecycle.drain import Leave
from peernode.protocol.membership.heartbeats.link_pace import METERED_HEARTBEAT_S
from peernode.protocol.membership.heartbeats.sender import HeartbeatSender
from peernode.protocol.wire.envelope import read_header
from peernode.protocol.wire.frames import HEADER
from peernode.protocol.wiring import build_registry

from ..cluster.scenarios.membership import partition
from ..mutation import Seeded, caught_by, mutants_of
from .simulation import QuietSwarm

REGISTRY = build_registry()
RETRANSMISSION_S = 0.2


class CountingSwarm(QuietSwarm):
    """Counts the messages and commit steps by type. A lost packet holds up its connection until it is sent again."""

    loss = 0.0
    drops_bulk_to = None

    def __init__(self, layout, networks, seed=0, delay_s=None):
        super().__init__(seed, layout, networks)
        if delay_s is not None:
            self._delays_s = dict.fromkeys(self.hosts, delay_s)
        self.kinds, self._stalled_until_s = Counter(), Counter()
        self.become_quiet()

    def _send(self, host, link, frame, bulk):
        pipe = host.pipes.get(link)
        if bulk and pipe is not None and pipe.other(host.name)[0] == self.drops_bulk_to:
            self.at(0.0, lambda: self.handle(host, FrameDropped(link)))
            return
        if envelope := frame[HEADER.size :]:
            header = read_header(envelope).header
            payload = REGISTRY.decode(REGISTRY.routes[header.type], header.payload)
            self.kinds.update(
                type(it).__name__ for it in (payload.steps if type(payload) is Steps else [payload])
            )
        path = host.name, link
        if self.loss and self.rng.random() < self.loss:
            self._stalled_until_s[path] = self.now + RETRANSMISSION_S + 2 * self._delays_s[host.name]
        if self._stalled_until_s[path] >= self.now:
            self._stalled_until_s[path] += 1e-6
            self.at(self._stalled_until_s[path] - self.now, partial(super()._send, host, link, frame, bulk))
        else:
            super()._send(host, link, frame, bulk)

    def commit_steps(self, loss, count):
        """Return the steps of `count` commits, with this fraction of lost packets."""
        self.create("coordinated")
        self.kinds.clear()
        self.loss = loss
        for _ in range(count):
            self.require_success(self.put(self.hubs[0], "coordinated"), "a commit", 6.0)
            self.advance(3.0)
        return {kind: sent for kind, sent in self.kinds.items() if kind not in ("Heartbeat", "DurableAck")}


def sites(seed=0):
    return CountingSwarm("H a b", "lan metered metered", seed)


@pytest.mark.parametrize(
    ("layout", "networks"), [("H a b", "lan metered metered"), ("H a", "metered metered")]
)
def test_a_write_is_one_message_on_each_metered_link(layout, networks):
    """No heartbeat follows a write. The next regular one tells each node what its peers have."""
    swarm = CountingSwarm(layout, networks)
    swarm.advance(30)
    swarm.kinds.clear()
    for host in swarm.hosts.values():
        swarm.write_reaches_all(host, within_s=1.0)
        swarm.advance(5)
    assert swarm.kinds == {"Batch": len(swarm.hosts) * (len(swarm.hosts) - 1)}
    swarm.advance(METERED_HEARTBEAT_S)
    hub = swarm.hubs[0].node.queries.root_store
    assert not any(hub.lag(site.keys.node_id).ahead for site in swarm.sites)


def dropped_batch(seed):
    swarm = sites(seed)
    swarm.drops_bulk_to = swarm.sites[0].name
    swarm.at(0.1, lambda: setattr(swarm, "drops_bulk_to", None))
    swarm.write_reaches_all(swarm.hubs[0], within_s=3.0)


def cut_from_the_author(seed):
    swarm = CountingSwarm("H H H", "lan lan metered", seed)
    partition(swarm, [swarm.hubs[0].name], [swarm.hubs[2].name])
    for _ in range(3):
        swarm.put(swarm.hubs[0])
        swarm.advance(20)
        held = [{key: it.value for key, it in host.disk.entries.items()} for host in swarm.hubs]
        swarm.until(lambda held=held: held[0] == held[2], 0.1, "Q3: a write is missing")


@pytest.mark.parametrize("scenario", [dropped_batch, cut_from_the_author])
def test_a_lost_batch_is_repaired_within_seconds(scenario):
    """A metered member hears of a write that a full queue has dropped, or whose author has no link to it."""
    scenario(0)


def test_a_pulled_write_is_announced_at_once():
    """A write that a site has made offline reaches the other site as soon as the hub has pulled it."""
    swarm = sites()
    (hub,), (one, other) = swarm.hubs, swarm.sites
    for pipe in list(one.pipes.values()):
        swarm.break_pipe(pipe, "reset")
    partition(swarm, [one.name], [hub.name])
    swarm.advance(5)
    swarm.put(one)
    swarm.advance(5)
    swarm.blocked.clear()
    swarm.until(lambda: swarm.has_write_of(hub, one), 40.0, "the site is not back")
    swarm.until(lambda: swarm.has_write_of(other, one), 3.0, "the other site is not told")


def test_waiting_for_replicas_and_leaving_ask_for_confirmation():
    """Neither waits for the next regular heartbeat to learn that the hub has an earlier write."""
    swarm, outcomes = sites(), []
    site = swarm.sites[0]
    swarm.write_reaches_all(site, within_s=1.0)
    swarm.handle(site, WaitForReplicas(outcomes.append, 1, 60_000))
    swarm.until(lambda: outcomes, 3.0, "the hub's confirmation is missing")
    swarm.put(site)
    swarm.advance(5)
    swarm.handle(site, Leave(drain_timeout_s=60.0, ack_timeout_s=1.0))
    membership = site.node.components.membership
    swarm.until(lambda: membership.is_leaving, 3.0, "the site waits for its timeout")


def test_an_idle_relayed_link_outlasts_a_lease_and_then_closes():
    """Two sites keep a link that they have used for the outage that they tolerate, and no longer."""
    swarm = sites()
    one, other = swarm.sites

    def is_linked():
        return one.node.queries.is_linked(other.keys.node_id)

    swarm.until(lambda: not is_linked(), 200.0, "an unused link stays open")
    swarm.require_success(swarm.put(one, acks=2), "a write with two acknowledgments")
    swarm.advance(100)
    assert is_linked()
    swarm.until(lambda: not is_linked(), 60.0, "an unused link stays open")


def test_distance_does_not_multiply_commit_steps():
    """With 150 ms of delay in each direction and 1 % of loss, commits take hardly more steps than on a LAN."""
    near = CountingSwarm("H H H", "wan wan wan", delay_s=0.0).commit_steps(0.0, 20)
    far = CountingSwarm("H H H", "wan wan wan", delay_s=0.15).commit_steps(0.01, 20)
    assert sum(far.values()) <= 1.15 * sum(near.values()), (near, far)


@caught_by(Seeded(dropped_batch, range(2)), "Q3")
def dropped_frame_is_ignored(patch):
    """A metered link stays spared although its queue has dropped a batch."""
    patch.setattr(HeartbeatSender, "on_frame_dropped", lambda self, link, now_s: None)


@caught_by(Seeded(cut_from_the_author, range(4)), "Q3")
def every_author_reaches_every_peer(patch):
    """A metered link stays spared although its peer has no link to the author of a write."""
    patch.setattr(HeartbeatSender, "_reaches", lambda self, author, pace: True)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant of spared links loses a write for minutes."""
    mutant.assert_caught()

"""What a member broadcasts reaches every other, also if the two never have a link and one of them is offline.

- B1: a subscriber receives every event, or is told that it has lost it.
- B2: every cache is told of an invalidation.
- B3: every member enforces a revocation.
- B4: all members agree on who is forgotten.
- B5: traffic returns to its idle level.
"""

from collections import defaultdict
from functools import partial

import pytest

from peernode.protocol.core.effects import Halt, Invalidated
from peernode.protocol.core.turn import Turn
from peernode.protocol.features.events import reorder, replay_buffer
from peernode.protocol.features.events.bus import Publish
from peernode.protocol.features.events.reorder import EventStreamState, ReorderBuffer
from peernode.protocol.features.events.replay_buffer import EventCursor
from peernode.protocol.gossip import Gossip
from peernode.protocol.invalidation import Invalidate, Invalidations
from peernode.protocol.lifecycle.removal import ForgetMember, MemberRemoval, Revoke
from peernode.protocol.membership import table_sync
from peernode.protocol.membership.forget_messages import Forgotten
from peernode.protocol.membership.table_sync import TableSync
from peernode.protocol.outcomes import MemberForgotten

from ...unit.fixtures.node import revocation
from ..cluster.checks import require
from ..mutation import caught_by, during, mutants_of, noop, planted, wrap
from .simulation import NatSwarm, quiet_plan

SPREAD_S = 10.0
OUTAGES = ("author", "receiver", "author, hub restarts", "receiver, hub restarts")
"""The site that is offline during the broadcast, and whether the hub restarts before that site returns."""


class Sites(NatSwarm):
    """A hub, the metered sites `author`, `receiver` and `third`, and a site on a LAN, `spare`, to be removed.

    A chain has two hubs, and the author and the receiver can each dial only one of them.
    """

    def __init__(self, *, is_chain=False, seed=0):
        layout = "H H a b c d" if is_chain else "H a b c d"
        profiles = " ".join("lan" if it in "Hd" else "metered" for it in layout.split())
        super().__init__(seed, layout, quiet_plan(layout, profiles))
        self.author, self.receiver, self.third, self.spare = self.sites
        self.invalidated = defaultdict(list)
        if is_chain:
            near, far = (it.name for it in self.hubs)
            apart = ((self.author.name, far), (self.spare.name, far), (self.receiver.name, near))
            self.dialable = dict.fromkeys(apart, False)
        self.start()
        self.advance(20.0)

    def seeds_of(self, host):
        return [it.address for it in self.hubs if it is not host and self.can_dial(host.name, it.name)]

    def cut_off(self, site):
        """End a site's links, and return the paths that are blocked now."""
        for pipe in list(site.pipes.values()):
            self.break_pipe(pipe, "the connection was reset")
        self.advance(0.0015)
        others = (it for it in self.hosts if it != site.name)
        self.block(*(paths := [path for it in others for path in ((site.name, it), (it, site.name))]))
        return paths

    def broadcast(self, outage, *inputs):
        """Give the author these inputs, each in its own turn, during an outage. Then end the outage."""
        site = self.author if outage.startswith("author") else self.receiver
        paths = self.cut_off(site)
        self.advance(3.0)
        for event in inputs:
            self.handle(self.author, event)
        self.advance(1.0)
        if outage.endswith("restarts"):
            for hub in self.hubs:
                self.crash(hub)
                self.boot(hub)
            self.advance(5.0)
        self.invalidated.pop(site.name, None)
        self.unblock(*paths)
        self.until(lambda: site.node.components.links, 60.0, "the site does not return")
        self.advance(SPREAD_S)

    def forget(self, outage, member):
        outcomes = []
        self.broadcast(outage, ForgetMember(outcomes.append, member.name))
        assert isinstance(outcomes[0], MemberForgotten), outcomes

    def listing(self, member):
        """Return the names of the other running nodes that list a member."""
        running = (it for it in self.hosts.values() if it.node is not None)
        return [
            it.name for it in running if member.keys.node_id in it.node.components.membership.table.members
        ]

    def idle_bytes(self):
        self.advance(15.0)
        before = self.traffic[self.author.name]
        self.advance(120.0)
        return self.traffic[self.author.name] - before

    def _perform(self, host, effect):
        match effect:
            case Halt():
                self.at(0.0, lambda: self.crash(host))
            case Invalidated(_, subject):
                self.invalidated[host.name].append(subject)
            case _:
                super()._perform(host, effect)


def read(cursor):
    received = []
    while (event := cursor.peek()) is not None:
        received.append(event.seq)
        cursor.advance()
    return received


def subscribe(host):
    return EventCursor(host.node.components.events.replay_buffer, lambda it: it.body.topic == "news")


def events_arrive(outage, count=5, **layout):
    swarm = Sites(**layout)
    cursor, idle = subscribe(swarm.receiver), swarm.idle_bytes()
    swarm.broadcast(outage, *[Publish(noop, "news", b"", acks=0)] * count)
    received = read(cursor)
    require(received == list(range(1, count + 1)), f"B1: {received} arrive")
    require((after := swarm.idle_bytes()) < 1.5 * idle, f"B5: {after} bytes instead of {idle}")


def evicted_events_are_counted():
    """The author and the hub have replaced the event by others, so no later one reveals the gap."""
    with planted(lambda patch: patch.setattr(replay_buffer, "REPLAY_BUFFER_BYTES_MAX", 5000)):
        swarm = Sites()
        cursor = subscribe(swarm.receiver)
        swarm.at(3.5, lambda: swarm.handle(swarm.third, *[Publish(noop, "noise", bytes(1000), acks=0)] * 6))
        swarm.broadcast("receiver, hub restarts", Publish(noop, "news", b"", acks=0))
        head = swarm.receiver.node.components.events.reorder_buffer.head
        is_skipped = head((swarm.author.keys.node_id, swarm.author.run)) == 1
        require(not read(cursor) and cursor.lost and is_skipped, "B1: the loss is not reported")


def miss_restarts(count):
    """Return the cursor of a receiver that was offline while the author published and restarted, `count` times."""
    swarm = Sites()
    cursor, paths = subscribe(swarm.receiver), swarm.cut_off(swarm.receiver)
    for _ in range(count):
        swarm.handle(swarm.author, Publish(noop, "news", b"", acks=0))
        swarm.advance(SPREAD_S)
        swarm.crash(swarm.author)
        swarm.boot(swarm.author)
    swarm.unblock(*paths)
    swarm.until(lambda: swarm.receiver.node.components.links, 120.0, "the site does not return")
    swarm.advance(SPREAD_S)
    return cursor


def events_survive_their_author():
    require((received := read(miss_restarts(4))) == [1] * 4, f"B1: {received} arrive")


def forgotten_runs_are_reported():
    """The author has restarted more often than its peers keep track of."""
    with planted(lambda patch: patch.setattr(reorder, "EVENT_OLD_RUNS_MAX", 1)):
        cursor = miss_restarts(4)
        require((told := (read(cursor), cursor.lost)) == ([1] * 3, 1), f"B1: the subscriber is told {told}")


def invalidation_arrives(outage, **layout):
    swarm = Sites(**layout)
    swarm.invalidated.clear()
    swarm.broadcast(outage, Invalidate(b"price", is_glob=False))
    for host in (swarm.receiver, swarm.third):
        told = swarm.invalidated[host.name]
        require(told == [b"price"] or (told and outage != "author"), f"B2: {host.name} is told {told}")


def invalidation_survives_its_author():
    """The author loses power twice before it is online again. A later restart clears no cache."""
    swarm = Sites()

    def restart():
        swarm.crash(swarm.author, power=False)
        swarm.boot(swarm.author)

    swarm.at(3.3, restart)
    swarm.at(3.6, restart)
    swarm.invalidated.clear()
    swarm.broadcast("author", Invalidate(b"price", is_glob=False))
    require(swarm.invalidated[swarm.receiver.name], "B2: the receiver is not told")
    swarm.advance(700.0)
    swarm.invalidated.clear()
    restart()
    swarm.advance(60.0)
    require(not swarm.invalidated[swarm.receiver.name], "a restart clears the caches without need")


def revocation_arrives(outage, **layout):
    swarm = Sites(**layout)
    revoked = revocation(stolen := swarm.spare, authority=swarm.authority)
    swarm.broadcast(outage, Revoke(noop, revoked.statement, revoked.signature))
    for host in swarm.hosts.values():
        is_enforced = host is stolen or host.node.components.revocations.find(stolen.keys.node_id)
        require(is_enforced, f"B3: {host.name} accepts the revoked member")


def dead_member_is_forgotten(outage, **layout):
    swarm = Sites(**layout)
    swarm.crash(swarm.spare)
    swarm.advance(15.0)
    idle = swarm.idle_bytes()
    swarm.forget(outage, swarm.spare)
    require(not (listing := swarm.listing(swarm.spare)), f"B4: {listing} still list the member")
    require((after := swarm.idle_bytes()) < 1.5 * idle, f"B5: {after} bytes instead of {idle}")


def live_member_returns():
    """An offline site forgets a member that it only cannot reach."""
    swarm = Sites()
    idle = swarm.idle_bytes()
    swarm.forget("author, hub restarts", swarm.spare)
    require(swarm.author.name in swarm.listing(swarm.spare), "B4: a live member stays forgotten")
    require((after := swarm.idle_bytes()) < 1.5 * idle, f"B5: {after} bytes instead of {idle}")


def lasting_difference_backs_off():
    """Two tables stay different, because no node heeds that another has forgotten a member."""
    syncs = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemberRemoval, "on_forgotten", noop)
        swarm = Sites()
        swarm.crash(swarm.spare)
        swarm.advance(15.0)
        swarm.forget("author", swarm.spare)
        wrap(patch, TableSync, "start", lambda start, *it: (syncs.append(it), start(*it)))
        swarm.advance(120.0)
    require(len(syncs) <= 10, f"B5: {len(syncs)} syncs of member tables")


@pytest.mark.long(except_for=["events_arrive-author-False"])
@pytest.mark.parametrize("is_chain", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize(
    "scenario", [events_arrive, invalidation_arrives, revocation_arrives, dead_member_is_forgotten]
)
def test_broadcast_reaches_every_member(scenario, outage, is_chain):
    """Each kind of broadcast survives each outage, and leaves no traffic behind."""
    scenario(outage, is_chain=is_chain)


@pytest.mark.long
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(partial(events_arrive, "author", count=400), id="backlog"),
        evicted_events_are_counted,
        events_survive_their_author,
        forgotten_runs_are_reported,
        invalidation_survives_its_author,
        live_member_returns,
        lasting_difference_backs_off,
    ],
)
def test_incomplete_repair_ends(scenario):
    """A repair that cannot do all of its work is completed by another, reported, or repeated ever more rarely."""
    scenario()


@caught_by(partial(invalidation_arrives, "author"), "B2")
def drops_broadcasts_without_links(patch):
    """A node without links does not number its broadcasts."""
    patch.setattr(Turn, "broadcast", Turn.send)


@caught_by(partial(invalidation_arrives, "author, hub restarts"), "B2")
def skips_silently(patch):
    """A node does not tell its peers that it has skipped messages."""
    during(patch, Gossip, "end_turn", Turn, "send", noop)


@caught_by(invalidation_survives_its_author, "B2")
def forgets_unsent_invalidations(patch):
    """A node does not store that it has an invalidation to send."""
    patch.setattr(Invalidations, "end_turn", noop)


@caught_by(partial(events_arrive, "author, hub restarts"), "B1")
def keeps_replays_to_itself(patch):
    """A node does not announce the events that a replay has brought."""
    patch.setattr(ReorderBuffer, "_announce_later", noop)


@caught_by(events_survive_their_author, "B1")
def forgets_old_runs(patch):
    """A node replays only the last two runs of a publisher."""
    patch.setattr(reorder, "EVENT_OLD_RUNS_MAX", 0)


@caught_by(forgotten_runs_are_reported, "B1")
def forgets_runs_silently(patch):
    """A replay does not mention the runs that its sender no longer tracks."""
    patch.setattr(ReorderBuffer, "_note_forgotten", noop)


@caught_by(evicted_events_are_counted, "B1")
def waits_for_a_later_event(patch):
    """Only an event after a gap reveals it."""
    patch.setattr(EventStreamState, "has_gap", property(lambda it: bool(it.out_of_order)))


@caught_by(partial(revocation_arrives, "author, hub restarts"), "B3")
def keeps_revocations_to_itself(patch):
    """A node does not pass on a revocation that a new link has brought."""
    during(patch, MemberRemoval, "enforce_pending", Turn, "send", noop)


@caught_by(live_member_returns, "B4")
def keeps_forgetting_to_itself(patch):
    """A node does not pass on that a peer has forgotten a member."""
    wrap(
        patch, MemberRemoval, "on_forgotten", lambda handle, *it: handle(*it[:-1], Forgotten(it[-1].members))
    )


@caught_by(lasting_difference_backs_off, "B5")
def syncs_without_backoff(patch):
    """Member tables that differ are sent every second."""
    patch.setattr(table_sync, "RESYNC_DELAY_MAX_S", 1.0)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each mutant fails the check that is meant to catch it."""
    mutant.assert_caught()

"""Mutants that break the guarantees of the event bus. The simulator must catch each with the matching check."""

import pytest

from peernode.protocol.features.events import reorder
from peernode.protocol.features.events.bus import EventBus, Publish
from peernode.protocol.features.events.reorder import ReorderBuffer

from ..mutation import caught_by, mutants_of, noop, wrap
from .hosts import Plan
from .mutation import random_faults
from .simulation import Swarm


def busy_plan(_: int) -> Plan:
    """Return a plan in which two nodes publish many events, with frequent link resets and long partitions."""
    return Plan(
        nodes=2,
        faults_s=10,
        quiet_s=10,
        writes_per_s=5,
        events_per_s=200,
        crash_every_s=1e9,
        restore_every_s=1e9,
        link_loss_every_s=0.5,
    )


@caught_by(random_faults(busy_plan), "E1")
def delivers_out_of_order(patch):
    """Events are delivered as they arrive, without waiting for missing earlier ones."""

    def deliver(self, turn, stream, state):
        for event in state.out_of_order.values():
            self._replay_buffer.add(event)
        state.out_of_order.clear()

    patch.setattr(ReorderBuffer, "_deliver", deliver)


@caught_by(random_faults(busy_plan), "E2")
def skips_gaps_silently(patch):
    """Missing events are skipped immediately, and the loss is not reported to subscribers."""

    def deliver(original, self, turn, stream, state):
        if state.out_of_order:
            state.head = min(state.out_of_order) - 1
        original(self, turn, stream, state)

    wrap(patch, ReorderBuffer, "_deliver", deliver)


@caught_by(random_faults(), "E6")
def replays_without_ages(patch):
    """A starting node takes all replayed events for history, also those that were published since its start."""
    patch.setattr(reorder, "_age_ms", noop)


@caught_by(random_faults(), "E3")
def ignores_publisher_restarts(patch):
    """A restarted publisher's events are dropped as duplicates until their numbers exceed the old ones."""

    def receive(original, self, turn, stream, events):
        heads = [
            head for (author, run), head in self.heads.items() if author == stream[0] and run < stream[1]
        ]
        original(self, turn, stream, [it for it in events if it.seq > max(heads, default=0)])

    wrap(patch, ReorderBuffer, "receive", receive)


@caught_by(random_faults(busy_plan), "E5")
def never_requests_replay(patch):
    """The events that gossip does not deliver are never requested."""
    patch.setattr(ReorderBuffer, "on_link_up", noop)


@caught_by(random_faults(), "E4")
def acks_before_replication(patch):
    """A publish is acknowledged before any other member has the event."""

    def publish(original, self, turn, event):
        original(self, turn, Publish(event.ref, event.topic, event.data, acks=0))

    wrap(patch, EventBus, "publish", publish)


@pytest.mark.long
@pytest.mark.parametrize("mutant", mutants_of(__name__), ids=str)
def test_mutant_is_caught(mutant):
    """Each event bus mutant violates its invariant."""
    mutant.assert_caught()


@pytest.mark.long
def test_real_node_loses_no_events_when_links_break() -> None:
    """The unmodified node delivers thousands of events without loss while its link keeps breaking."""
    for seed in range(3):
        swarm = Swarm(seed, busy_plan(seed))
        swarm.run()
        assert (swarm.stats["published"] > 3000, swarm.stats["lost"]) == (True, 0)

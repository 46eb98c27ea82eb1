"""The constraints on the order in which a node calls the hooks of its components."""

import inspect
import re

from peernode.protocol.core.component import Component
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.links.links import LinkManager
from peernode.protocol.node import Node

from .fixtures.node import Rig


def test_every_component_is_called_exactly_once():
    """A component that is built but not listed would silently miss its inputs and hooks."""
    components = Rig().node.components
    order = components.in_order()
    built = [*vars(components).values(), *vars(components.sharding).values()]
    assert {it for it in built if isinstance(it, Component)} <= set(order)
    assert len(set(order)) == len(order)


def test_shared_state_is_updated_before_all_other_components():
    """The others ask during a tick which ephemeral keys are hidden, and read a commit's entries from the replica.

    `end_turn` runs in reverse, so the replica also ends its turn only after all components that may write.
    """
    components = Rig().node.components
    assert components.in_order()[:2] == (components.ephemeral_owners, components.replica)


def test_each_component_follows_those_whose_results_it_reads():
    """Each row names an earlier component, a later one, and the reason for that order."""
    it = Rig().node.components
    order = it.in_order()
    for earlier, later, reason in (
        (it.repair, it.value_purger, "repair reads the keys of expired rows from their values"),
        (
            it.sync_receiver,
            it.sync_receiver.reconciler,
            "after a failed commit, sync checks whether a reconciliation was running",
        ),
        (
            it.sync_receiver,
            it.majority,
            "the majority watermark uses the heads that sync records from a heartbeat",
        ),
        (it.clock_recorder, it.sharding.in_order()[0], "the clock is stored with the rows of shards too"),
        (it.clock_repair, it.startup_queue, "queued requests are released when a repair has ended"),
        (it.write_gate, it.startup_queue, "queued requests are released when the gate has opened"),
        (it.first_sync, it.startup_queue, "queued requests are released when the first sync has ended"),
        (it.broadcast, it.transactions, "committed values are sent before the outcome that unlocks them"),
    ):
        assert order.index(earlier) < order.index(later), reason


def test_the_node_and_each_shard_replica_call_every_hook():
    """A hook that only the node called would work on the root store, and be skipped silently on shards."""
    hooks = {name for name in vars(Component) if not name.startswith("_")}
    for owners in ((Node, LinkManager), (ShardReplica,)):
        source = "".join(map(inspect.getsource, owners))
        assert hooks <= set(re.findall(r"(?:self\._all|self\._running|dispatcher)\.(\w+)", source))

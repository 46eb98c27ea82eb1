"""A view of the `Api` for one shard replica, on which the ordinary RPC methods run unchanged."""

from __future__ import annotations

import msgspec

from peernode.protocol.errors import Outcome
from peernode.protocol.forwarding.scan import bytes_per_shard
from peernode.protocol.inputs import Barrier, Input, WaitForReplicas, WaitUntilDurable
from peernode.protocol.outcomes import CountResult
from peernode.protocol.shards.local_replicas import NOT_HERE, ShardInput
from peernode.protocol.shards.messages import ReplicaState
from peernode.protocol.shards.replica import ShardReplica
from peernode.protocol.shards.supervisor import ShardRolesChanged

from ..api import Api, FeatureState

NODE_INPUTS = frozenset((Barrier, WaitUntilDurable))
"""The inputs that concern the node's commits, which all of its replicas share."""


class ShardApi(Api):
    """An `Api` whose queries and inputs refer to `replica`. All other state is shared with `root`."""

    def __init__(self, root: Api, replica: ShardReplica) -> None:
        vars(self).update(vars(root))
        self.replica, self.store = replica, root.runtime.open_shard_store(replica)
        self.page_bytes = bytes_per_shard(replica.placement.shards)
        self.on_read = lambda keyspace, entry, view: view

    def dispatch(self, node_input: Input) -> None:
        if isinstance(node_input, WaitForReplicas):
            node_input = _without_rejection(node_input)
        is_for_node = type(node_input) in NODE_INPUTS
        self.runtime.dispatch(node_input if is_for_node else ShardInput(self.replica.shard, node_input))

    def evaluate(self, outcome: object) -> object:
        """Run a deferred read. Return `NOT_HERE` if the replica has been dropped, because its rows may be gone."""
        if not callable(outcome):
            return outcome
        return NOT_HERE if self.replica.state is ReplicaState.NONE else outcome()


def shard_api(api: Api, replica: ShardReplica) -> ShardApi:
    """Return the view of `api` for a local replica."""
    views = _VIEWS.get(api)
    if replica not in views:
        views[replica] = ShardApi(api.root, replica)
    return views[replica]


def _create_views(api: Api) -> dict[ShardReplica, ShardApi]:
    views: dict[ShardReplica, ShardApi] = {}

    def release_dropped(_: ShardRolesChanged) -> None:
        for replica in [it for it in views if it.state is ReplicaState.NONE]:
            del views[replica]

    api.runtime.subscribe(ShardRolesChanged, release_dropped)
    return views


def _without_rejection(wait: WaitForReplicas) -> WaitForReplicas:
    """Report no acknowledgements instead of `NOT_HERE`, which would have the preceding write executed again."""

    def on_outcome(outcome: Outcome) -> None:
        assert callable(wait.ref)
        wait.ref(CountResult(0) if outcome is NOT_HERE else outcome)

    return msgspec.structs.replace(wait, ref=on_outcome)


_VIEWS = FeatureState(_create_views)

"""A view of the `Api` for one shard replica, on which the ordinary RPC methods run unchanged."""

from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE
from peernode.protocol.features.sharding.replicas.messages import ReplicaState
from peernode.protocol.features.sharding.replicas.replica import ShardReplica
from peernode.protocol.features.sharding.replicas.supervisor import ShardRolesChanged

from ...api.api import Api, FeatureState
from .shard_store import ShardStore


def shard_api(api: Api, replica: ShardReplica) -> Api:
    """Return the view of `api` for a local replica."""
    views = _VIEWS.get(api)
    if replica not in views:
        views[replica] = Api(api.shared, ShardStore(api.runtime.root_store, replica))
    return views[replica]


def replica_of(view: Api) -> ShardReplica:
    """Return the shard replica behind an `Api` that `shard_api` has made."""
    assert isinstance(view.store, ShardStore), "the root store is not a shard replica"
    return view.store.replica


def evaluate(view: Api, outcome: object) -> object:
    """Run a deferred read. Return `NOT_HERE` if the replica has been dropped, because its rows may be gone."""
    if not callable(outcome):
        return outcome
    return NOT_HERE if replica_of(view).state is ReplicaState.NONE else outcome()


def _create_views(api: Api) -> dict[ShardReplica, Api]:
    views: dict[ShardReplica, Api] = {}

    def release_dropped(_: ShardRolesChanged) -> None:
        for replica in [replica for replica in views if replica.state is ReplicaState.NONE]:
            del views[replica]

    api.runtime.subscribe(ShardRolesChanged, release_dropped)
    return views


_VIEWS = FeatureState(_create_views)

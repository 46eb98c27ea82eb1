"""The methods that apply only to sharded keyspaces: `keyspace.locate` and `keyspace.rebalance`."""

from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.sharding.placement.planner import Rebalance
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import hash_slot
from peernode.protocol.outcomes import Done

from ..api.api import Api
from ..api.rpc_types import Params, Responder
from ..features.sharding.placement_view import shard_view
from ..responses import KeyLocation, Keyspace
from .keyspace import keyspace_view


class KeyspaceLocate(Params, frozen=True):
    name: str
    key: bytes


class KeyspaceRebalance(Params, frozen=True):
    """Parameters of `keyspace.rebalance`. `force` restarts the shards that have no reachable complete replica."""

    name: str
    force: bool = False


def locate(api: Api, params: KeyspaceLocate, respond: Responder[KeyLocation]) -> None:
    """Report the hash slot, the shard and the replicas of a key, whether or not the key exists."""
    definition = require_sharded(api, params.name)
    if isinstance(definition, RequestError):
        respond(definition)
        return
    placement = placement_of(definition)
    location = api.node.shards.map.locate((definition.id, placement.shard_of(params.key)), placement)
    respond({"slot": hash_slot(params.key), **shard_view(api, definition, location)})


def rebalance(api: Api, params: KeyspaceRebalance, respond: Responder[Keyspace]) -> None:
    """Plan a sharded keyspace now, and respond once the assignment is stored. The replicas move afterwards."""
    definition = require_sharded(api, params.name)
    if isinstance(definition, RequestError):
        respond(definition)
        return

    def on_outcome(outcome: Outcome) -> None:
        respond(keyspace_view(api, definition) if isinstance(outcome, Done) else outcome)

    api.dispatch(Rebalance(on_outcome, definition, params.force))


def require_sharded(api: Api, name: str) -> KeyspaceDefinition | RequestError:
    resolved = api.node.find_keyspace(name)
    if isinstance(resolved, RequestError) or resolved.placement is not None:
        return resolved
    text = f"the keyspace {name!r} is not sharded: every member stores all of its keys"
    return RequestError("invalid", text, "to list the keyspaces, run: peernode keyspace ls")

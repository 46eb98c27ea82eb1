"""Selects the sharded form of an RPC method when a request names a sharded keyspace.

A method without such a form runs on the root store, which rejects the name.
"""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition

from ...api.api import Api
from ...api.data.kv import KvGet, KvMput, KvPut
from ...api.rpc_types import KeyParams, Params, Responder
from ...api.session_tokens import MethodFunction
from ...api.subscriptions import NotificationSink
from ...method_table import AT_KEY, METHOD_TABLE
from .sessions import ShardedRequest
from .tokens import with_summaries


def with_shards(name: str, unsharded: MethodFunction) -> MethodFunction | None:
    """Return the form of an RPC method for a cluster that has sharded keyspaces, or None if it needs none.

    The function that `MethodSpec.sharded` names takes the keyspace's definition after the `Api`.
    """
    spec = METHOD_TABLE[name]
    all_keyspaces = with_summaries(name, load_function(spec.all_keyspaces)) if spec.all_keyspaces else None
    if not spec.sharded:
        return all_keyspaces
    sharded = partial(run_at_key, name) if spec.sharded == AT_KEY else load_function(spec.sharded)

    def method(api: Api, params: Params, respond: Responder[Any], sink: NotificationSink) -> None:
        keyspace: str | None = getattr(params, "keyspace", None)
        if keyspace is None:
            (all_keyspaces or unsharded)(api, params, respond, sink)
        elif (definition := api.node.shards.find(keyspace)) is None:
            unsharded(api, params, respond, sink)
        elif (error := check_options(definition, params)) is not None:
            respond(error)
        else:
            sharded(api, definition, params, respond, sink)

    return with_summaries(name, method)


def load_function(path: str) -> Callable[..., None]:
    """Import a function by its dotted path in this package."""
    module_name, _, function_name = path.rpartition(".")
    function: Callable[..., None] = getattr(import_module(f".{module_name}", __package__), function_name)
    return function


def check_options(definition: KeyspaceDefinition, params: Params) -> RequestError | None:
    """Return an error if a request has an option that sharded keyspaces do not support."""
    if isinstance(params, KvPut) and params.lives is not None:
        problem = "its keys cannot be ephemeral (--while-alive)"
        hint = "use a TTL, or a keyspace that is not sharded"
    elif getattr(params, "level", "local") != "local":
        problem = "it has no voters, so its only read level is local"
        hint = "use a session token to read your writes"
    elif isinstance(params, KvGet) and params.max_lag_ms is not None:
        problem, hint = "its reads have no staleness bound", "use a session token to read your writes"
    elif isinstance(params, KvMput) and any(item.context is not None for item in params.items):
        problem, hint = "`context` is only for manual keyspaces", "leave out `context`"
    else:
        return None
    return RequestError("invalid", f"the keyspace {definition.name!r} is sharded: {problem}", hint)


def run_at_key(
    method: str,
    api: Api,
    definition: KeyspaceDefinition,
    params: KeyParams,
    respond: Responder[Any],
    sink: NotificationSink,
) -> None:
    """Run a method that concerns one key on the shard of that key."""
    assert isinstance(params, Params)
    shard = (definition.id, placement_of(definition).shard_of(params.key))
    ShardedRequest(api, method, params, respond, sink).run_on(shard, params)

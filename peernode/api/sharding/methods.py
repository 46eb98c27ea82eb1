"""Selects the sharded form of an RPC method when a request names a sharded keyspace.

A method without such a form runs on the root store, which rejects the name.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.sharding.forwarding.tokens import join_heads
from peernode.protocol.sharding.replicas.supervisor import placement_of

from ..api import Api
from ..data.collections import KvMembers, KvPutMembers
from ..data.conflicts import KvResolve
from ..data.incr_touch import KvIncr, KvTouch
from ..data.kv import KvDelete, KvGet, KvMput, KvPut, KvToken
from ..rpc_types import Params, Responder
from ..session_tokens import MethodFunction, SessionHeads, ShardOutcome, decode_session_token, encode_token
from ..subscriptions import NotificationSink
from . import multi_key, watch
from .routing import ROUTER
from .sessions import ShardedRequest

KeyParams = KvGet | KvPut | KvDelete | KvIncr | KvTouch | KvMembers | KvPutMembers | KvResolve


def with_shards(name: str, unsharded: MethodFunction) -> MethodFunction | None:
    """Return the form of an RPC method for a cluster that has sharded keyspaces, or None if it needs none."""
    if name not in SHARDED_METHODS and name not in CLUSTER_WIDE_METHODS:
        return None

    def method(api: Api, params: Params, respond: Responder[Any], sink: NotificationSink) -> None:
        keyspace: str | None = getattr(params, "keyspace", None)
        if keyspace is None:
            CLUSTER_WIDE_METHODS.get(name, unsharded)(api, params, respond, sink)
        elif (definition := api.node.shards.find(keyspace)) is None:
            unsharded(api, params, respond, sink)
        elif (error := check_options(definition, params)) is not None:
            respond(error)
        else:
            SHARDED_METHODS[name](api, definition, params, respond, sink)

    return method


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
    shard = (definition.id, placement_of(definition).shard_of(params.key))
    ShardedRequest(api, method, params, respond, sink).run_on(shard, params)


def token(api: Api, params: KvToken, respond: Responder[Any], _: NotificationSink) -> None:
    """Respond with a session token that covers `after`, and all that this node's clients have seen of any shard."""
    session = decode_session_token(params.after) if params.after else None
    sent = session.shards if isinstance(session, SessionHeads) else []
    heads = join_heads(sent, ROUTER.get(api).seen_heads())
    respond(ShardOutcome({"token": encode_token(api, heads)}, heads))


SHARDED_METHODS: dict[str, Callable[..., None]] = {
    "kv.get": partial(run_at_key, "kv.get"),
    "kv.put": partial(run_at_key, "kv.put"),
    "kv.delete": partial(run_at_key, "kv.delete"),
    "kv.incr": partial(run_at_key, "kv.incr"),
    "kv.touch": partial(run_at_key, "kv.touch"),
    "kv.members": partial(run_at_key, "kv.members"),
    "kv.put_members": partial(run_at_key, "kv.put_members"),
    "kv.resolve": partial(run_at_key, "kv.resolve"),
    "kv.mget": multi_key.mget,
    "kv.mput": multi_key.mput,
    "kv.watch": watch.watch,
    "kv.scan": multi_key.scan,
    "kv.conflicts": multi_key.conflicts,
}
"""The sharded form of each method. It takes the keyspace's definition after the `Api`."""

CLUSTER_WIDE_METHODS: dict[str, MethodFunction] = {"kv.token": token, "kv.conflicts": multi_key.all_conflicts}
"""The methods that include all sharded keyspaces when a request names no keyspace."""

"""Gives the RPC methods that can have a condition the form that runs it on the decider."""

from __future__ import annotations

from functools import partial
from typing import Any

from peernode.protocol.config import ConditionMode
from peernode.protocol.core.blob_format import REF_MAGIC
from peernode.protocol.errors import RequestError
from peernode.protocol.features.conditions.inputs import DecideHere

from ...api.access.forwarding import caller_of
from ...api.api import Api
from ...api.data.kv import KvDelete, KvPut
from ...api.rpc_types import Responder
from ...api.session_tokens import MethodFunction
from ...api.subscriptions import NotificationSink
from ..conditional_params import ConditionalParams, is_conditional, mode_of, with_decided
from ..sharding.routing import ROUTER
from ..sharding.services import ServiceCall
from .service import decide


def with_decider(name: str, local: MethodFunction) -> MethodFunction:
    """Return the form of an RPC method that has its conditional requests decided, in keyspaces without voters."""

    def method(api: Api, params: ConditionalParams, respond: Responder[Any], sink: NotificationSink) -> None:
        keyspace = api.store.queries.resolve(params.keyspace) if is_conditional(params) else None
        if keyspace is None or isinstance(keyspace, RequestError) or keyspace.voters:
            local(api, params, respond, sink)
            return
        conditions, mode = api.node.conditions, mode_of(api, keyspace.name, params)
        if concerns_ephemeral_key(api, keyspace.id, params):
            mode = ConditionMode.LOCAL
        conditions.is_used |= mode is not ConditionMode.LOCAL
        run_here = partial(local, api, params, with_decided(respond, "local"), sink)

        def on_decided(outcome: object, _: object) -> None:
            if isinstance(outcome, DecideHere):
                ROUTER.get(api).in_batch(run_here)
            else:
                with_decided(respond, "cluster")(outcome)

        if mode is ConditionMode.LOCAL or (conditions.is_bypassed and not conditions.election.is_founder):
            run_here()
        elif conditions.is_bypassed or (conditions.decides_alone and not waits_for_blobs(params)):
            local(api, params, with_decided(respond, "cluster"), sink)
        else:
            caller = caller_of(sink.login, api.shared.needs_of(api, name, params)) if sink.login else None
            decide(api, ServiceCall(name, params, True, [], caller), mode, on_decided)

    return method


def concerns_ephemeral_key(api: Api, keyspace: int, params: ConditionalParams) -> bool:
    """Return whether a request creates or deletes a key that belongs to this node, which therefore decides it."""
    if isinstance(params, KvDelete) and (entry := api.store.queries.newest(keyspace, params.key)):
        return entry.is_ephemeral and entry.node == api.node.node_id
    return isinstance(params, KvPut) and params.lives is not None


def waits_for_blobs(params: ConditionalParams) -> bool:
    """Return whether a write may be executed only later, so that a handover must know that it is running."""
    return any(
        getattr(item, "value", b"").startswith(REF_MAGIC) for item in getattr(params, "items", [params])
    )

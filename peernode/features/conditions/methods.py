"""Gives the RPC methods that can have a condition the form that runs it on the decider."""

from functools import partial
from typing import Any

from peernode.protocol.config import ConditionMode
from peernode.protocol.errors import RequestError
from peernode.protocol.features.conditions.inputs import DecideHere

from ...api.access.forwarding import caller_of
from ...api.api import Api
from ...api.data.collections import KvPutMembers
from ...api.data.conflicts import KvResolve
from ...api.data.incr_touch import KvTouch
from ...api.data.kv import KvDelete, KvMput, KvPut
from ...api.rpc_types import Responder
from ...api.session_tokens import MethodFunction
from ...api.subscriptions import NotificationSink
from ...api.writes import blobs_in
from ..blobs.writes import BlobWrite
from ..conditional_params import ConditionalParams, is_conditional, keys_of, mode_of, with_decided
from ..key_order import must_wait
from ..sharding.routing import ROUTER
from ..sharding.services import ServiceCall
from .service import decide

KeyedWrite = ConditionalParams | KvTouch | KvPutMembers | KvResolve
"""The parameters of the RPC methods that write the keys that they name."""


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
        values = (getattr(item, "value", None) for item in getattr(params, "items", [params]))
        blobs = blobs_in((params.keyspace, value) for value in values)

        def run_here(reply: Responder[Any]) -> None:
            local(api, params, with_decided(reply, "local"), sink)

        def forward(reply: Responder[Any]) -> None:
            def on_decided(outcome: object, _: object) -> None:
                if isinstance(outcome, DecideHere):
                    ROUTER.get(api).in_batch(partial(run_here, reply))
                else:
                    with_decided(reply, "cluster")(outcome)

            caller = caller_of(sink.login, api.shared.needs_of(api, name, params)) if sink.login else None
            decide(api, ServiceCall(name, params, True, [], caller), keys_of(params), mode, on_decided)

        if mode is ConditionMode.LOCAL or (conditions.is_bypassed and not conditions.election.is_founder):
            run_here(respond)
        elif conditions.is_bypassed or (conditions.decides_alone and not blobs):
            local(api, params, with_decided(respond, "cluster"), sink)
        elif blobs and isinstance(params, KvPut | KvMput):
            BlobWrite(api, forward, respond, params.acks, params.acks_wait_ms).start(blobs)
        else:
            forward(respond)

    return method


def in_turn(write: MethodFunction) -> MethodFunction:
    """Return the form of an RPC method that takes turns with this node's conditional writes (key_order.py)."""

    def method(api: Api, params: KeyedWrite, respond: Responder[Any], sink: NotificationSink) -> None:
        retry = partial(method, api, params, respond, sink)
        has_condition = isinstance(params, ConditionalParams) and is_conditional(params)
        if not must_wait(api, keys_of(params), retry, is_conditional=has_condition):
            write(api, params, respond, sink)

    return method


def concerns_ephemeral_key(api: Api, keyspace: int, params: ConditionalParams) -> bool:
    """Return whether a request creates or deletes a key that belongs to this node, which therefore decides it."""
    if isinstance(params, KvDelete) and (entry := api.store.queries.newest(keyspace, params.key)):
        return entry.is_ephemeral and entry.node == api.node.node_id
    return isinstance(params, KvPut) and params.lives is not None

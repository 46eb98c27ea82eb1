"""Tells which RPC requests are conditional, and who must decide them."""

from typing import Any, Literal

from peernode.protocol.config import ConditionMode

from ..api.api import Api
from ..api.data.incr_touch import KvIncr
from ..api.data.kv import KvDelete, KvMput, KvPut
from ..api.rpc_types import KeyParams, Responder

ConditionalParams = KvPut | KvDelete | KvMput | KvIncr
"""The parameters of the methods that can depend on the stored data."""


def is_conditional(params: ConditionalParams) -> bool:
    """Return whether a write depends on the stored data. An increment does only on request."""
    if isinstance(params, KvPut):
        return params.if_absent or params.if_version is not None
    if isinstance(params, KvDelete):
        return params.if_version is not None
    return params.if_absent if isinstance(params, KvMput) else params.decide is not None


def keys_of(params: KeyParams | KvMput) -> list[bytes]:
    return [item.key for item in params.items] if isinstance(params, KvMput) else [params.key]


def mode_of(api: Api, keyspace: str, params: ConditionalParams | None = None) -> ConditionMode:
    """Return this node's mode for a keyspace, or that of the request if it is weaker."""
    config = api.node.config
    mode = config.keyspace_conditions.get(keyspace, config.conditions)
    if params is None or params.decide is None or params.decide == "cluster" or mode is ConditionMode.LOCAL:
        return mode
    return ConditionMode(params.decide)


def with_decided(respond: Responder[Any], decided: Literal["cluster", "local"]) -> Responder[Any]:
    """Wrap a response callback so that a result says who has checked the request's condition."""
    return lambda outcome: respond({**outcome, "decided": decided} if isinstance(outcome, dict) else outcome)

"""`kv.incr` and `kv.touch`: increment a counter, or reset a key's TTL without changing its value."""

from typing import Annotated, NotRequired, TypedDict

import msgspec

from peernode.protocol.errors import Outcome
from peernode.protocol.inputs import Increment, Touch
from peernode.protocol.keyspaces.definitions import DEFAULT_KEYSPACE
from peernode.protocol.kv.counters.increment import COUNTER_VALUE_MAX
from peernode.protocol.outcomes import CountResult, KeyAbsent, Written
from peernode.protocol.replica.entry import version_text

from ..api import Api
from ..rpc_types import Decide, Params, Responder
from ..session_tokens import with_read_repair
from ..writes import dispatch_write, value_naming_blob
from .kv import PutResponse, not_found


class KvIncr(Params, frozen=True, omit_defaults=True):
    key: bytes
    by: Annotated[int, msgspec.Meta(ge=-COUNTER_VALUE_MAX, le=COUNTER_VALUE_MAX)] = 1
    keyspace: str = DEFAULT_KEYSPACE
    after: str | None = None
    ttl_ms: int | None = None
    decide: Decide = None


class KvTouch(Params, frozen=True):
    key: bytes
    ttl_ms: int
    keyspace: str = DEFAULT_KEYSPACE
    after: str | None = None


class IncrResponse(TypedDict):
    value: int
    decided: NotRequired[str]


def touch(api: Api, params: KvTouch, respond: Responder[PutResponse]) -> None:
    """Set a key to expire `ttl_ms` from now, keeping its value."""

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, Written):
            respond({"version": version_text(outcome.entry)})
        else:
            respond(not_found(params.key) if isinstance(outcome, KeyAbsent) else outcome)

    write = Touch(with_read_repair(api, on_outcome), params.keyspace, params.key, params.ttl_ms)
    dispatch_write(api, write, [(params.keyspace, value_naming_blob(api, params))])


def incr(api: Api, params: KvIncr, respond: Responder[IncrResponse]) -> None:
    """Increment a counter and respond with its new value. `ttl_ms` applies only if it has no expiry yet."""

    def on_outcome(outcome: Outcome) -> None:
        respond({"value": outcome.number} if isinstance(outcome, CountResult) else outcome)

    floor = api.node.conditions.floor if params.decide and not api.store.is_shard else 0
    api.dispatch(Increment(on_outcome, params.keyspace, params.key, params.by, params.ttl_ms, floor=floor))

"""Sends service calls (sharding/services.py) to the decider, and executes those that the core hands to this node."""

from collections.abc import Callable
from functools import partial

import msgspec

from peernode.protocol.config import ConditionMode
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.conditions.inputs import ConditionExecuted, Decide, Decided, ExecuteCondition
from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE
from peernode.protocol.wire.fields import Head

from ...api.api import Api
from ..sharding.routing import ROUTER, UNENCODABLE, run_service
from ..sharding.services import ServiceCall, decode_call, decode_result, encode_result

OnDecided = Callable[[object, Head | None], None]
"""Receives the result of a service, its error, or `DecideHere`, and the decider's last write if it has answered."""


def start(api: Api) -> None:
    """Execute the requests that the core hands to this node as the decider."""
    in_batch = ROUTER.get(api).in_batch
    view = api.shared.root_view()
    view.checks_blobs = False
    api.runtime.subscribe(ExecuteCondition, lambda request: in_batch(partial(execute, view, request)))


def decide(api: Api, call: ServiceCall, mode: ConditionMode, on_decided: OnDecided) -> None:
    """Have the decider run a service on its root store."""

    def on_outcome(outcome: Outcome) -> None:
        if isinstance(outcome, Decided):
            on_decided(decode_result(outcome.body), outcome.written)
        else:
            on_decided(outcome, None)

    try:
        body = msgspec.msgpack.encode(call)
    except OverflowError, UnicodeError:
        on_decided(UNENCODABLE, None)
    else:
        api.dispatch(Decide(on_outcome, body, mode, call.is_write))


def execute(api: Api, request: ExecuteCondition) -> None:
    def respond(outcome: object) -> None:
        outcome = outcome() if callable(outcome) else outcome
        executed = ConditionExecuted(request.ticket, None if outcome is NOT_HERE else encode_result(outcome))
        ROUTER.get(api).in_batch(partial(api.dispatch, executed))

    if not api.node.conditions.may_decide(api.runtime.batch.now()):
        respond(NOT_HERE)
    elif isinstance(call := decode_call(request.body), RequestError):
        respond(call)
    else:
        run_service(api, call, respond)

"""The services that a member may ask a shard replica to run, and the encoding of their calls and results.

A service takes the replica's `Api`, its parameters and a callback. It calls the callback once, with a
`RequestError`, with data that MessagePack can encode, or with a function that returns one of these. The error
`NOT_HERE` means that nothing was done, and has the call routed again.
"""

from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import NamedTuple

import msgspec

from peernode.protocol.errors import DECODE_ERRORS, RequestError
from peernode.protocol.tokens.session import TokenHeads

from ...api.access.forwarding import Caller
from ...method_table import METHOD_TABLE

SERVICE_TABLE = {
    "token.checkpointed": "peernode.features.sharding.token_pruning.checkpointed_heads",
} | {
    name: f"peernode.{spec.on_replica or spec.function}"
    for name, spec in METHOD_TABLE.items()
    if spec.sharded or spec.on_replica
}
"""The function of each service of the API. It is imported on first use."""

ServiceFunction = Callable[..., None]

FRONTEND_SERVICES: dict[str, Callable[[], ServiceFunction]] = {}
"""For each service of a frontend, a function that imports and returns it.

The frontends lie above this layer, so each adds its own services when the daemon starts.
"""

UPGRADE_HINT = "upgrade all members to the same release"
UNKNOWN_CALL = RequestError(
    "unavailable",
    "nothing was done: the member that holds the shard does not understand the request",
    UPGRADE_HINT,
)
UNKNOWN_RESULT = RequestError(
    "unknown_outcome", "the response of the member that holds the shard cannot be decoded", UPGRADE_HINT
)


class Service(NamedTuple):
    """The function of a service, and the type of its parameters."""

    function: ServiceFunction
    params: type


class ServiceCall(NamedTuple):
    """A call of a service. The replica first waits for `after`, its part of the client's session token."""

    service: str
    params: object
    is_write: bool
    after: TokenHeads
    caller: Caller | None = None


_call_decoder = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw, bool, TokenHeads, Caller | None])
_result_decoder = msgspec.msgpack.Decoder(tuple[RequestError | None, object])


@cache
def load_service(name: str) -> Service:
    if name in FRONTEND_SERVICES:
        function = FRONTEND_SERVICES[name]()
        module = import_module(function.__module__)
    else:
        module_name, _, function_name = SERVICE_TABLE[name].rpartition(".")
        module = import_module(module_name)
        function = getattr(module, function_name)
    return Service(function, list(function.__annotations__.values())[1])


def decode_call(body: bytes) -> ServiceCall | RequestError:
    try:
        name, params, is_write, after, caller = _call_decoder.decode(body)
        if name not in SERVICE_TABLE and name not in FRONTEND_SERVICES:
            return UNKNOWN_CALL
        return ServiceCall(
            name, msgspec.msgpack.decode(params, type=load_service(name).params), is_write, after, caller
        )
    except DECODE_ERRORS:
        return UNKNOWN_CALL


def encode_result(outcome: object) -> bytes:
    return msgspec.msgpack.encode((outcome, None) if isinstance(outcome, RequestError) else (None, outcome))


def decode_result(body: bytes) -> object:
    try:
        error, result = _result_decoder.decode(body)
    except DECODE_ERRORS:
        return UNKNOWN_RESULT
    return error or result

"""Dispatches an RPC request to its method in `METHOD_TABLE`, after checking permissions and parameters."""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import msgspec

from peernode.protocol.errors import RequestError

from ..admin.keyspace import KeyspaceCreate, as_repeated
from ..admin.method_needs import METHOD_NEEDS, needs_of
from ..api.access.control import ACCESS
from ..api.api import Api
from ..api.call_shares import CALL_SHARES, METHODS_WITH_SHARES
from ..api.data.kv import KvMget, KvMput, KvPut
from ..api.data.put_buffer import PutBuffer
from ..api.rpc_types import Params, Responder
from ..api.session_tokens import with_session
from ..api.subscriptions import NotificationSink
from ..features.access.admin_calls import audited, is_administrative
from ..features.access.user_requests import responder_for, with_private_request_id
from ..features.conditional_params import ConditionalParams
from ..features.conditions.methods import KeyedWrite, in_turn, with_decider
from ..features.history.writes import with_history
from ..features.key_order import KEY_ORDER
from ..features.request_order import in_request_order
from ..features.sharding.methods import with_shards
from ..features.watch_names import following_name
from ..limits import ECHOED_CHARS_MAX, MESSAGE_BYTES_MAX, UNNORMALIZED_CHARS_MAX
from ..method_table import AT_KEY, METHOD_TABLE, TEST_ONLY_METHODS
from .param_sizes import check_sizes
from .params import parse_params
from .request_guard import REQUEST_GUARD


class MethodHandler(msgspec.Struct, frozen=True):
    """The function that implements an RPC method, and the class of its parameters.

    `METHOD_TABLE` names each function: for example, `kv.put` is `put` in api/data/kv.py.

    `takes_sink` is True if the function also takes the connection's `NotificationSink`, to send notifications or to
    clean up on disconnect.
    """

    params: type[Params]
    call: Callable[..., None]
    takes_sink: bool = False


def load_method(name: str) -> MethodHandler:
    """Import the function of the RPC method `name`, and build its handler from the type annotations.

    The function takes the `Api`, its parameters, a response callback and optionally a `NotificationSink`.
    """
    spec = METHOD_TABLE[name]
    module_name, _, function_name = spec.function.rpartition(".")
    module = import_module(f"peernode.{module_name}")
    function = getattr(module, function_name)
    _, params_type, _, *sink = (
        kind for parameter, kind in function.__annotations__.items() if parameter != "return"
    )
    if spec.token_param is not None and not sink:
        function = ignoring_sink(function)
    if issubclass(params_type, ConditionalParams):
        function = with_decider(name, function)
    sharded = None if spec.token_param is None else with_shards(name, function)
    if "history" in params_type.__struct_fields__:
        function, sharded = with_history(function), sharded and with_history(sharded)
    if issubclass(params_type, KeyedWrite):
        function, sharded = in_turn(function), sharded and in_turn(sharded)
    if spec.sharded == AT_KEY or params_type in (KvMget, KvMput):
        ordered = partial(in_request_order, is_write=not spec.is_read_only)
        function, sharded = ordered(function), sharded and ordered(sharded)
    handler = function if spec.token_param is None else with_session(function, spec, sharded)
    if name == "kv.watch":
        handler = following_name(handler)
    return MethodHandler(params_type, handler, bool(sink) or spec.token_param is not None)


def ignoring_sink(function: Callable[..., None]) -> Callable[..., None]:
    return lambda api, params, respond, _: function(api, params, respond)


METHODS_WITH_FAULTS = {name: load_method(name) for name in METHOD_TABLE}
"""The handlers of a daemon with fault injection enabled: all RPC methods, including test-only ones."""
METHODS = {name: method for name, method in METHODS_WITH_FAULTS.items() if name not in TEST_ONLY_METHODS}

ANONYMOUS_METHODS = frozenset(name for name, spec in METHOD_TABLE.items() if spec.is_anonymous)

DATA_METHODS = frozenset(name for name, spec in METHOD_TABLE.items() if spec.is_shared and spec.needs_keys)
"""The methods that read or write keys.

None of them needs `admin`, so their required permissions are computed only for users and on leaves.
"""

WITNESS_ERROR = RequestError(
    "unavailable",
    "this node is a witness: it only votes, and serves no keys",
    "use a member that is not a witness; to list the members, run: peernode members",
    details=(("witness", True),),
)


def call(
    api: Api,
    name: str,
    params: object,
    respond: Responder[Any],
    sink: NotificationSink,
    puts: PutBuffer,
    is_owner: bool = True,
    size: int = MESSAGE_BYTES_MAX,
) -> None:
    """Look up an RPC method, check permissions and parameters, and call it.

    The result or error goes to `respond`, and notifications go to `sink`. `is_owner` is True if the client runs as
    root or as the daemon's user. If `sink` has a login, only that user's grants count.

    `size` is that of the encoded request, if it is known.

    A `kv.put` may only be added to `puts`, which the caller must submit.
    """
    method = (METHODS if api.runtime.links.faults is None else METHODS_WITH_FAULTS).get(name)
    if method is None:
        respond(
            RequestError(
                "unknown_method",
                f"there is no method {name[:ECHOED_CHARS_MAX]!r}",
                "api.info lists the methods",
            )
        )
        return
    api.shared.requests += 1
    if sink.on_request is not None:
        sink.on_request()
    if api.shared.metrics is not None:
        respond = api.shared.metrics.timed(name, respond)
    login = sink.login
    if (login is not None or not is_owner) and (refusal := check_method(api, name, sink)) is not None:
        respond(refusal)
        return
    if api.node.config.is_witness and METHOD_TABLE[name].needs_keys:
        respond(WITNESS_ERROR)
        return
    if name == "auth.login" and sink.connection is not None:
        sink.connection.begin_login()  # a login also fails if its parameters are invalid
    try:
        checked = parse_params(method.params, params)
    except (msgspec.ValidationError, TypeError) as error:
        text = str(error)[:ECHOED_CHARS_MAX].replace("Expected `bytes`", "Expected `bytes` or text")
        respond(RequestError("invalid", f"{name}: {text}"))
        return
    if size > UNNORMALIZED_CHARS_MAX and (refusal := check_sizes(checked)) is not None:
        respond(refusal)
        return
    if login is None and not api.node.config.is_leaf:
        needs = None if name in DATA_METHODS else needs_of(api, name, checked)
    else:
        needs = needs_of(api, name, checked)
        if type(checked) is KeyspaceCreate and (repeated := as_repeated(api, login, checked)):
            checked, needs = repeated, ()
        if (refusal := REQUEST_GUARD.get(api).check(login, name, needs, checked)) is not None:
            respond(refusal)
            return
    if login is not None:
        checked = with_private_request_id(login, checked)
        respond = responder_for(login, name, checked, respond)
    if name not in DATA_METHODS and is_administrative(name, needs):
        respond = audited(api, name, checked, sink, respond, is_owner=is_owner)
    if api.node.disk.state.refuses_values:
        api.runtime.disk.report()  # space may have been freed since the last periodic check
    if type(checked) is KvPut and is_free(api, checked, sink) and puts.add(checked, respond):
        return
    puts.submit()
    invoke(api, name, method, checked, respond, sink)


def invoke(
    api: Api,
    name: str,
    method: MethodHandler,
    checked: Params,
    respond: Responder[Any],
    sink: NotificationSink,
) -> None:
    """Run the handler of a request that has passed all checks, through `CALL_SHARES` if the method has shares."""
    if name in METHODS_WITH_SHARES:
        sinks = [sink] if method.takes_sink else []
        CALL_SHARES.get(api).call(name, sink, lambda send: method.call(api, checked, send, *sinks), respond)
    elif method.takes_sink:
        method.call(api, checked, respond, sink)
    else:
        method.call(api, checked, respond)


def is_free(api: Api, put: KvPut, sink: NotificationSink) -> bool:
    """Return whether a plain put need wait neither for a conditional write nor for an earlier request."""
    return (put.keyspace, put.key) not in sink.key_queues and (
        not api.node.conditions.is_used or KEY_ORDER.get(api).undecided_key([put.key]) is None
    )


def check_method(api: Api, name: str, sink: NotificationSink) -> RequestError | None:
    """Return a refusal if a client other than the socket's owner may not call a method with any parameters."""
    if sink.login is not None:
        return None if name in METHOD_NEEDS else ACCESS.get(api).check(sink.login, name, None)
    # A frontend without `auth.login` authenticates each request before it calls a method.
    if api.node.config.requires_user and sink.connection is not None and name not in ANONYMOUS_METHODS:
        return ACCESS.get(api).refuse_login(sink.connection.origin, "no_password")
    if METHOD_TABLE[name].is_shared:
        return None
    return RequestError(
        "not_allowed",
        f"only root and the user who runs the daemon may call {name}",
        "repeat the request as one of those users",
    )

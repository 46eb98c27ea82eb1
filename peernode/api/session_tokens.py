"""Session tokens, which give a client read-your-writes and monotonic reads across nodes.

Responses about stored data, including errors, carry a `token`: a version vector that covers every write that the
client may have seen so far. A request that passes the token as `after`, to any node, runs only once that node has
all of those writes. A watch token is accepted too.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from peernode.protocol.commit.request_types import ReadSnapshot, TxnConflicted
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.inputs import ReadRepair
from peernode.protocol.limits import ORIGINS_MAX
from peernode.protocol.outcomes import Done
from peernode.protocol.tokens.session import (
    NODE_ID_BYTES,
    SCOPED_WRITER_BYTES,
    ScopedHead,
    TokenHeads,
    advance_heads,
    without_sources,
)
from peernode.protocol.tokens.watch import PACKED_PREFIX, expand_heads
from peernode.protocol.wire.fields import Head

from ..method_table import MethodSpec
from .access.control import WRONG_CREDENTIAL
from .api import Api
from .call_shares import wait_for_heads
from .data.watch import watch_token_vector
from .rpc_types import Params, Responder
from .subscriptions import NotificationSink

_heads_decoder = msgspec.msgpack.Decoder(TokenHeads)

MethodFunction = Callable[..., None]
"""An RPC method: it takes the `Api`, its parameters, a response callback and a `NotificationSink`."""


INVALID_TOKEN = RequestError(
    "invalid",
    "`after` is not a valid session token",
    "pass the `token` field of an earlier response; in Python, use node.token(), not the version that put() returns",
)


class SessionHeads(NamedTuple):
    """A decoded session token: the version vector of the root store, and the heads of shards."""

    root: tuple[Head, ...]
    shards: list[ScopedHead]


class ShardOutcome(NamedTuple):
    """The outcome of a request to a sharded keyspace, with the heads of the shards that served it."""

    outcome: object
    heads: list[ScopedHead]


def with_session(call: MethodFunction, spec: MethodSpec, sharded: MethodFunction | None) -> MethodFunction:
    """Wrap an RPC method so that it waits for the request's session token and responds with a new token.

    A successful read returns a token only if the
    request has one: tokens can be long in a large cluster, and the earliest Python clients pass every response
    field to the `Item` constructor.

    `sharded` replaces `call` once the cluster has a sharded keyspace. It is chosen after the wait, which may bring
    the keyspace's definition. Only the root store is waited for here: each shard replica waits for its own heads.
    """

    sharded_call, reads = sharded or call, spec.is_read_only

    def wrapper(api: Api, params: Params, respond: Responder[Any], sink: NotificationSink) -> None:
        token: str | None = getattr(params, spec.token_param or "")
        if not token:
            respond = partial(respond_with_token, api, respond, token is not None or not reads, ())
            (sharded_call if api.node.shards.definitions else call)(api, params, respond, sink)
        elif isinstance(session := decode_session_token(token), RequestError):
            respond(session)
        else:
            resume = partial(on_caught_up, api, params, respond, session.shards, sink)
            wait_for_heads(api, sink.user, session.root, resume, for_write=not (reads or spec.reads_store))

    def on_caught_up(
        api: Api,
        params: Params,
        respond: Responder[Any],
        shard_heads: list[ScopedHead],
        sink: NotificationSink,
        outcome: Outcome,
    ) -> None:
        if not is_refused_wait(outcome):
            respond = partial(respond_with_token, api, respond, True, shard_heads)
        if sink.login is not None and sink.login.end_reason:
            respond(WRONG_CREDENTIAL)
        elif isinstance(outcome, Done):
            (sharded_call if api.node.shards.definitions else call)(api, params, respond, sink)
        else:
            respond(outcome)

    return wrapper


def is_refused_wait(outcome: Outcome) -> bool:
    """Return whether the wait for a token has failed with an error that does not say that this node is behind.

    Such an error must have no token, because the client would take it in place of its own, which covers more.
    """
    return isinstance(outcome, RequestError) and "behind" not in dict(outcome.details)


def decode_session_token(token: str) -> SessionHeads | RequestError:
    """Decode a session or watch token, or return an error if it is malformed."""
    try:
        text = urlsafe_b64decode(token)
        try:
            heads = _heads_decoder.decode(text)
        except msgspec.ValidationError:
            heads = watch_token_vector(text)
        heads = expand_heads(heads) if PACKED_PREFIX in text else heads
    except msgspec.MsgspecError, ValueError:
        return INVALID_TOKEN
    root = [head for head in heads if len(head[0]) == NODE_ID_BYTES]
    shards = [head for head in heads if len(head[0]) in SCOPED_WRITER_BYTES] if len(root) < len(heads) else []
    is_valid = (
        len(root) + len(shards) == len(heads) and len(root) <= 2 * ORIGINS_MAX
    )  # a watch token has two vectors
    return SessionHeads(tuple(root), shards) if is_valid else INVALID_TOKEN


def encode_token(api: Api, shard_heads: Sequence[ScopedHead]) -> str:
    """Return the session token of the root store, extended by `shard_heads`."""
    heads = [*api.store.queries.token_heads, *api.shared.prune_token(shard_heads)]
    return urlsafe_b64encode(msgspec.msgpack.encode(heads)).decode()


def respond_with_token(
    api: Api,
    respond: Responder[Any],
    include_on_success: bool,
    shard_heads: Sequence[ScopedHead],
    outcome: object,
) -> None:
    respond(
        partial(build_with_token, api, outcome, include_on_success, shard_heads)
        if callable(outcome)
        else with_token(api, outcome, include_on_success, shard_heads)
    )


def build_with_token(
    api: Api, build: Callable[[], object], include_on_success: bool, shard_heads: Sequence[ScopedHead]
) -> object:
    return with_token(api, build(), include_on_success, shard_heads)


def with_token(
    api: Api, outcome: object, include_on_success: bool, shard_heads: Sequence[ScopedHead] = ()
) -> object:
    """Add the current session token to an error, or to a result if `include_on_success` is set.

    `shard_heads` are those of the request's token. A node that is behind omits them, so that a client can continue
    without the missing writes.
    """
    if isinstance(outcome, dict):
        if include_on_success:
            outcome["token"] = encode_token(api, shard_heads) if shard_heads else api.token()
    elif isinstance(outcome, RequestError):
        keeps_heads = shard_heads and "behind" not in dict(outcome.details)
        token = encode_token(api, shard_heads) if keeps_heads else api.token()
        return msgspec.structs.replace(outcome, details=(*outcome.details, ("token", token)))
    elif isinstance(outcome, ShardOutcome):
        heads = advance_heads(
            without_sources(shard_heads), outcome.heads
        )  # `with_summaries` has expanded them
        return with_token(api, outcome.outcome, include_on_success, heads)
    return outcome


def with_read_repair(
    api: Api, on_outcome: Callable[[Outcome], None], *, values: bool = True
) -> Callable[[Outcome], None]:
    """Wrap an outcome callback so that values read from other nodes are first stored locally (read repair).

    This is needed because a session token can cover only writes that this node has. If `values` is False, only
    deletions are stored, because only a `not_found` error will carry a token.
    """

    def repair(outcome: Outcome) -> None:
        if not isinstance(outcome, (ReadSnapshot, TxnConflicted)):
            on_outcome(outcome)
            return
        results = outcome.values.items() if isinstance(outcome, ReadSnapshot) else outcome.current
        repairs = tuple(
            (*full_key, result.timestamp, result.value)
            for full_key, result in results
            if result.timestamp and (values or result.value is None)
        )
        if repairs:
            api.dispatch(ReadRepair(lambda _: on_outcome(outcome), repairs))
        else:
            on_outcome(outcome)

    return repair

"""The method `kv.token` in a cluster with sharded keyspaces, and the summaries that keep its result short.

protocol/tokens/session.py says what a summary is. A node that receives one asks the members what they hold now, and
waits for that. This may be more than the token stood for, and is never less if all of its sources have answered.
"""

from base64 import urlsafe_b64decode
from functools import partial
from typing import Any

from msgspec.structs import replace

from peernode.protocol.errors import RequestError
from peernode.protocol.features.claims.survey import Survey
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.kv.reads import token_timeout_error
from peernode.protocol.limits import COOKIE_TOKEN_CHARS_MAX
from peernode.protocol.tokens.session import (
    SOURCE_SCOPE,
    ScopedHead,
    heads_by_shard,
    issuers_of,
    join_heads,
    source_item,
    without_sources,
)
from peernode.protocol.versions import TOKEN_SUMMARIES_SINCE

from ...api.access.control import WRONG_CREDENTIAL
from ...api.api import Api
from ...api.call_shares import CALL_SHARES, TOKEN_WAITS
from ...api.data.kv import KvToken
from ...api.rpc_types import Params, Responder
from ...api.session_tokens import (
    MethodFunction,
    SessionHeads,
    ShardOutcome,
    decode_session_token,
    encode_token,
)
from ...api.subscriptions import NotificationSink
from ...method_table import METHOD_TABLE
from ..surveys import survey_stores
from .routing import ROUTER, HeadsSource, empty_read, shards_of, token_heads_of


def token(api: Api, params: KvToken, respond: Responder[Any], sink: NotificationSink) -> None:
    """Wait for the shards of `after`, and respond with a token for all that this node's clients have seen."""
    sent = shard_heads_in(params.after)

    def on_reached(outcome: object) -> None:
        respond(outcome if isinstance(outcome, RequestError) else current_token(api, sent))

    CALL_SHARES.get(api).hold(TOKEN_WAITS, sink.user, lambda done: reach_heads(api, sent, done), on_reached)


def reach_heads(api: Api, heads: list[ScopedHead], respond: Responder[None]) -> None:
    """Respond once the replicas that serve this node's clients have reached `heads`, or one of them has failed to.

    An empty read of each shard does that, because the router lets no later read see less.
    """
    router, parts = ROUTER.get(api), heads_by_shard(heads)
    pending = {shard for shard in existing_shards(api) if shard in parts}

    def on_outcome(shard: ShardId, outcome: object, _: HeadsSource) -> None:
        if shard not in pending:
            return
        pending.remove(shard)
        if isinstance(outcome, RequestError):
            pending.clear()
            respond(token_timeout_error(1) if outcome.code == "unavailable" else outcome)
        elif not pending:
            respond(None)

    if not pending:
        respond(None)
    for shard in sorted(pending):
        read = empty_read(api, shard, parts[shard])
        router.call(shard, read, partial(on_outcome, shard), is_long_poll=True)


def current_token(api: Api, sent: list[ScopedHead]) -> ShardOutcome:
    """Return the response to `kv.token`, once `sent` has been reached. A long token gets a `summary`."""
    vectors = ROUTER.get(api).seen_vectors()
    heads = join_heads(sent, *(token_heads_of(api, shard, vector) for shard, vector in vectors))
    response = {"token": encode_token(api, heads)}
    if len(response["token"]) > COOKIE_TOKEN_CHARS_MAX and api.node.all_support(TOKEN_SUMMARIES_SINCE):
        sources = issuers_of(head for _, vector in vectors for head in vector)
        response["summary"] = encode_token(api, sorted(map(source_item, sources)))
    return ShardOutcome(response, heads)


def with_summaries(name: str, method: MethodFunction) -> MethodFunction:
    """Wrap the sharded form of an RPC method, so that it gets the heads of shards in place of a summary."""
    token_param = METHOD_TABLE[name].token_param or ""

    def wrapper(api: Api, params: Params, respond: Responder[Any], sink: NotificationSink) -> None:
        def on_survey(survey: Any) -> None:
            heads = (
                expand_summary(api, shard_heads_in(after), survey) if isinstance(survey, Survey) else survey
            )
            if isinstance(heads, RequestError):
                respond(heads)
            elif sink.login is not None and sink.login.end_reason:
                respond(WRONG_CREDENTIAL)
            else:
                expanded = replace(params, **{token_param: encode_token(api, heads)})
                method(api, expanded, lambda outcome: respond(with_heads(heads, outcome)), sink)

        after, keyspace = getattr(params, token_param), getattr(params, "keyspace", None)
        if (
            after
            and (keyspace is None or api.node.shards.find(keyspace))
            and SOURCE_SCOPE in urlsafe_b64decode(after)
        ):
            CALL_SHARES.get(api).call_in_turn("kv.token", sink, partial(survey_stores, api), on_survey)
        else:
            method(api, params, respond, sink)

    return wrapper


def expand_summary(api: Api, heads: list[ScopedHead], survey: Survey) -> list[ScopedHead] | RequestError:
    """Replace the sources among `heads` with the heads that the members hold now. Every source must have answered."""
    exact = without_sources(heads)
    if silent := set(heads).difference(exact, map(source_item, (api.node.node_id, *survey.paths))):
        return token_timeout_error(len(silent))
    held = (
        token_heads_of(api, shard, api.node.claims.heads_to_read(survey, shard))
        for shard in existing_shards(api)
    )
    return join_heads(exact, *held)


def with_heads(heads: list[ScopedHead], outcome: object) -> object:
    """Make the token of an outcome, which may be deferred, include `heads`."""
    return (lambda: ShardOutcome(outcome(), heads)) if callable(outcome) else ShardOutcome(outcome, heads)


def shard_heads_in(token: str | None) -> list[ScopedHead]:
    session = decode_session_token(token) if token else None
    return session.shards if isinstance(session, SessionHeads) else []


def existing_shards(api: Api) -> list[ShardId]:
    return [shard for definition in api.node.shards.definitions.values() for shard in shards_of(definition)]

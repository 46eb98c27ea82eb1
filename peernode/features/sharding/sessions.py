"""Runs the parts of an RPC request on their shards, within the client's session."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from peernode.protocol.config import ConditionMode
from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.forwarding.router import RETRY_S
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.limits import DECIDER_WAIT_S
from peernode.protocol.tokens.session import ScopedHead, heads_of_shard, join_heads

from ...api.access.forwarding import caller_of
from ...api.api import Api
from ...api.rpc_types import Params, Responder
from ...api.session_tokens import ShardOutcome, decode_session_token
from ...api.subscriptions import NotificationSink
from ...method_table import METHOD_TABLE
from ..conditional_params import ConditionalParams, is_conditional, keys_of, mode_of
from ..key_order import KEY_ORDER
from .routing import ROUTER, HeadsSource, ShardResponder, token_heads_of
from .services import ServiceCall


class ShardedRequest:
    """One call of an RPC method on a sharded keyspace. The service that it runs has the name of the method."""

    def __init__(
        self, api: Api, method: str, params: Params, respond: Responder[Any], sink: NotificationSink
    ) -> None:
        spec = METHOD_TABLE[method]
        assert spec.token_param is not None
        self._api = api
        self._method = method
        self._respond = respond
        self._login = sink.login
        self._token_param, self._is_write = spec.token_param, not spec.is_read_only
        self._token: str | None = getattr(params, spec.token_param)
        session = decode_session_token(self._token) if self._token else None
        assert not isinstance(session, RequestError)  # `with_session` has rejected a malformed token
        self._after = session.shards if session is not None else []

    def run_on(self, shard: ShardId, params: Params) -> None:
        """Respond with the outcome at one shard."""

        def on_outcome(outcome: object, heads: HeadsSource) -> None:
            finish = partial(self._evaluate, shard, outcome, heads)
            self._respond(finish if callable(outcome) else finish())

        self._run(shard, params, on_outcome)

    def run_on_all(
        self, parts: Mapping[ShardId, Params], merge: Callable[[dict[ShardId, Any]], object]
    ) -> None:
        """Run each part on its shard, and respond with what `merge` makes of the outcomes.

        A read fails if any part fails, so only the `merge` of a write sees errors.
        """
        pending: dict[ShardId, Callable[[], ShardOutcome]] = {}

        def finish() -> ShardOutcome:
            results = {shard: pending[shard]() for shard in parts}
            outcomes = {shard: result.outcome for shard, result in results.items()}
            errors = [
                outcome
                for outcome in outcomes.values()
                if isinstance(outcome, RequestError) and not self._is_write
            ]
            heads = [head for result in results.values() for head in result.heads]
            return ShardOutcome(errors[0] if errors else merge(outcomes), heads)

        def on_outcome(shard: ShardId, outcome: object, heads: HeadsSource) -> None:
            pending[shard] = partial(self._evaluate, shard, outcome, heads)
            if len(pending) == len(parts):
                self._respond(finish() if self._is_write else finish)

        for shard, params in parts.items():
            self._run(shard, params, partial(on_outcome, shard))
        if not parts:
            self._respond(finish())

    def _run(self, shard: ShardId, params: Params, respond: ShardResponder) -> None:
        """Run a call on a shard. A conditional one goes to the primary, and waits briefly for one that may decide.

        This node's plain writes of its keys wait for the outcome (key_order.py).
        """
        api, router = self._api, ROUTER.get(self._api)
        if not isinstance(params, ConditionalParams) or not (is_conditional(params) or params.decide):
            router.call(shard, self._call_for(shard, params), respond)
            return
        mode = mode_of(api, api.node.shards.definitions[shard[0]].name, params)
        decide = "cluster" if mode is ConditionMode.STRICT else mode.value
        if api.node.conditions.candidates.outdated_members() or not is_conditional(params):
            decide, mode = "", ConditionMode.LOCAL
        call = self._call_for(shard, replace(params, decide=decide or None))
        until_s = trio.current_time() + DECIDER_WAIT_S

        async def run_again() -> None:
            await trio.sleep(RETRY_S)
            router.call(shard, call, on_outcome, at_primary=True)

        def on_outcome(outcome: object, heads: HeadsSource) -> None:
            is_refused = isinstance(outcome, RequestError) and outcome.code == "unavailable"
            if is_refused and trio.current_time() < until_s:
                api.runtime.start_task(run_again)
            else:
                order.end(keys)
                respond(outcome, heads)

        order, keys = KEY_ORDER.get(api), keys_of(params)
        api.node.conditions.is_used |= mode is not ConditionMode.LOCAL
        order.begin(keys)
        router.call(shard, call, on_outcome, at_primary=mode is not ConditionMode.LOCAL)

    def _call_for(self, shard: ShardId, params: Params) -> ServiceCall:
        api, login = self._api, self._login
        caller = caller_of(login, api.shared.needs_of(api, self._method, params)) if login else None
        if not self._token:
            return ServiceCall(self._method, params, self._is_write, [], caller)
        without_token = replace(params, **{self._token_param: ""})
        return ServiceCall(
            self._method, without_token, self._is_write, heads_of_shard(shard, self._after), caller
        )

    def _evaluate(self, shard: ShardId, outcome: object, heads: HeadsSource) -> ShardOutcome:
        outcome = outcome() if callable(outcome) else outcome
        served: list[ScopedHead] = []
        if isinstance(outcome, RequestError):
            # The replica may not have caught up with the session, so its vector must not replace the client's.
            served = join_heads(heads_of_shard(shard, self._after), token_heads_of(self._api, shard, heads()))
        elif self._is_write or self._token is not None:
            served = token_heads_of(self._api, shard, heads())
        return ShardOutcome(outcome, served)

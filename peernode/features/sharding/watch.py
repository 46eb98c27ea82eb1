"""`kv.watch` on a sharded keyspace: connects the core's sharded watch to clients, request routing and a timer.

Polls are sent by a background task. A local replica responds to them immediately, so a long listing would otherwise
block the event loop.
"""

from functools import partial
from typing import Any

import msgspec
import trio

from peernode.protocol.core.rows import Entry
from peernode.protocol.errors import RequestError
from peernode.protocol.features.sharding.replicas.local_replicas import ShardChanges
from peernode.protocol.features.sharding.replicas.supervisor import ShardRolesChanged, placement_of
from peernode.protocol.features.sharding.watch.server import CLOSED, TOO_MANY_WATCHERS, WatchServer
from peernode.protocol.features.sharding.watch.sharded_watch import ShardedWatch, WatchUpdate
from peernode.protocol.inputs import Input
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.limits import SHARD_WATCHERS_MAX
from peernode.protocol.tokens.polls import KeyChange, PollResult, WatchPoll
from peernode.protocol.tokens.session import ScopedHead, heads_of_shard
from peernode.protocol.tokens.watch import RESYNC_TOKEN, TokenEncoder, decode_token

from ...api.access.forwarding import caller_of
from ...api.api import Api, FeatureState
from ...api.call_shares import CALL_SHARES, SHARD_WATCHERS
from ...api.data.watch import FOREIGN_TOKEN, MALFORMED_TOKEN, KvWatch, WatchResponse, with_resume_token
from ...api.display_names import version_of
from ...api.rpc_types import Responder
from ...api.subscriptions import NotificationSink, Subscription
from ..watch_names import WATCH_NAMES
from .routing import ROUTER
from .services import UNKNOWN_RESULT, ServiceCall
from .shard_api import replica_of
from .tokens import shard_heads_in

TICK_S = 1.0
"""How often failed polls are repeated and expired watchers are closed."""


def watch(
    api: Api,
    definition: KeyspaceDefinition,
    params: KvWatch,
    respond: Responder[WatchResponse],
    sink: NotificationSink,
) -> None:
    """Subscribe the client to the changes in all shards that can hold keys with the prefix.

    A new watch responds once every shard has reported its position, and fails if one is unavailable. A resumed watch
    responds immediately and waits for unavailable shards.
    """
    state, hub = _initial_state(definition, params), HUB.get(api)
    if isinstance(state, RequestError):
        respond(state)
    elif (
        sum(len(subscription.state.shards) for subscription in hub.watches) + len(state.shards)
        > SHARD_WATCHERS_MAX
    ):
        respond(TOO_MANY_WATCHERS)
    elif refusal := CALL_SHARES.get(api).take(SHARD_WATCHERS, state, sink.user, len(state.shards)):
        respond(refusal)
    elif isinstance(subscription := sink.subscribe(params.state_bytes), RequestError):
        CALL_SHARES.get(api).release(SHARD_WATCHERS, state)
        respond(subscription)
    else:
        ShardedSubscription(api, subscription, definition.id, state, params, respond, sink).start()


def serve_poll(api: Api, params: WatchPoll, respond: Responder[Any]) -> None:
    """Run one poll of a watch on this node's replica of a shard."""
    HUB.get(api).server.serve(replica_of(api), params, respond)


def _initial_state(definition: KeyspaceDefinition, params: KvWatch) -> ShardedWatch | RequestError:
    placement = placement_of(definition)
    if params.token in (None, RESYNC_TOKEN):
        state = ShardedWatch(placement, params.prefix, {}, list_existing=not params.changes_only)
        if params.token is not None:
            state.resync()
        return state
    if (resumed := decode_token(params.token or "")) is None:
        return MALFORMED_TOKEN
    if (resumed.keyspace, resumed.prefix) != (definition.id, params.prefix):
        return FOREIGN_TOKEN
    return ShardedWatch(placement, params.prefix, resumed.positions)


class ShardedSubscription:
    """The server side of one `kv.watch` call. At most one notification is unread at a time."""

    def __init__(
        self,
        api: Api,
        subscription: Subscription,
        keyspace: int,
        state: ShardedWatch,
        params: KvWatch,
        respond: Responder[WatchResponse],
        sink: NotificationSink,
    ) -> None:
        self._sink, self._needs = sink, api.shared.needs_of(api, "kv.watch", params)
        self._api = api
        self._hub = HUB.get(api)
        self._subscription = subscription
        self._keyspace = keyspace
        self.state = state
        self._params = params
        self._respond: Responder[WatchResponse] | None = respond
        self._tokens = TokenEncoder(keyspace, params.prefix, api.store.queries.token_heads)
        self._awaits_drain = False
        self._session_heads: dict[int, list[ScopedHead]] = {}
        """The heads of the client's session token that the first poll of each shard waits for."""

    def start(self) -> None:
        if heads := shard_heads_in(self._params.after):
            self._session_heads = {
                shard: heads_of_shard((self._keyspace, shard), heads) for shard in self.state.shards
            }
        self._subscription.on_drained, self._subscription.on_close = self._on_drained, self._close
        self._hub.watches.add(self)
        self._hub.schedule(self)
        if self._params.token is not None:
            self._confirm(self._params.token, has_more=True)

    def advance(self) -> None:
        """Send the next notification if the client is ready for it, and then the polls that are due."""
        if self._respond is not None and self.state.is_open:
            self._confirm(self._tokens.encode(self.state.positions), has_more=not self._params.changes_only)
        self._notify()
        for shard, poll in self.state.take_polls():
            caller = None if poll.mode == "close" else caller_of(self._sink.login, self._needs)
            call = ServiceCall(
                "kv.watch", poll, is_write=False, after=self._session_heads.pop(shard, []), caller=caller
            )
            ROUTER.get(self._api).call(
                (self._keyspace, shard), call, partial(self._on_outcome, shard, poll), is_long_poll=True
            )

    def _notify(self) -> None:
        may_notify = self in self._hub.watches and self._respond is None and not self._awaits_drain
        if may_notify and (update := self.state.peek()) is not None:
            self._awaits_drain = True
            if self._subscription.try_notify(
                "resync" if update.is_resync else "watch", **self._render(update)
            ):
                self.state.advance(update)
        self.state.hold()

    def _confirm(self, token: str, *, has_more: bool) -> None:
        self._respond_once(
            with_resume_token(
                {"watch": self._subscription.id, "token": token, "more": has_more}, self._params
            )
        )

    def _respond_once(self, response: WatchResponse | RequestError) -> None:
        respond, self._respond = self._respond, None
        if respond is not None:
            respond(response)

    def _on_outcome(self, shard: int, poll: WatchPoll, outcome: object, _heads: object) -> None:
        if poll.mode == "close":
            return
        if isinstance(result := _as_result(outcome), PollResult):
            self.state.on_result(shard, poll, result)
        elif self._respond is None:
            self.state.on_failure(shard, poll)
        else:
            self._close(result)
        self._hub.schedule(self)

    def _on_drained(self) -> None:
        if self._awaits_drain:
            self._awaits_drain = False
            self._notify()  # at once, or the answer to a ping would suggest that no changes are waiting
            self._hub.schedule(self)

    def _close(self, reason: RequestError = CLOSED) -> None:
        self._hub.watches.discard(self)
        CALL_SHARES.get(self._api).release(SHARD_WATCHERS, self.state)
        self.state.close()
        self._hub.schedule(self)
        self._respond_once(reason)

    def _render(self, update: WatchUpdate) -> dict[str, object]:
        payload: dict[str, object] = {"watch": self._subscription.id}
        if len(update.changes) > 1:
            payload["midway"] = self._tokens.encode(self.state.midway_positions(update))
        payload["token"] = self._tokens.encode(self.state.positions | update.moved)
        if not update.is_resync:
            payload |= {"events": list(map(_event_of, update.changes)), "more": update.has_more}
        if update.unavailable:
            payload["unavailable"] = update.unavailable
        return payload


class WatchHub:
    """Runs the sharded watches of this node's clients, and hosts the `WatchServer` of its replicas."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self.server = WatchServer(self, api.runtime.environment.entropy(12), api.now().mono_s)
        self.watches: set[ShardedSubscription] = set()
        self._due: dict[ShardedSubscription, None] = {}
        self._has_work = trio.Event()
        api.runtime.subscribe(ShardChanges, self._on_changes)
        api.runtime.subscribe(ShardRolesChanged, lambda _: self.server.tick(api.now().mono_s))
        api.runtime.start_task(self._advance_forever)
        api.runtime.start_task(self._tick_forever)

    def schedule(self, subscription: ShardedSubscription) -> None:
        self._due[subscription] = None
        self._has_work.set()

    def dispatch(self, node_input: Input) -> None:
        self._api.dispatch(node_input)

    def version_of(self, entry: Entry) -> str:
        return version_of(self._api, entry)

    def _on_changes(self, changes: ShardChanges) -> None:
        if (replica := self._api.node.shards.ready(changes.shard)) is not None:
            self.server.on_changes(replica)

    async def _advance_forever(self) -> None:
        while True:
            await self._has_work.wait()
            due = self._due
            self._due = {}
            self._has_work = trio.Event()
            for subscription in due:
                with self._api.runtime.batch:
                    subscription.advance()
                await trio.lowlevel.checkpoint()

    async def _tick_forever(self) -> None:
        while True:
            await trio.sleep(TICK_S)
            with self._api.runtime.batch:
                self.server.tick(self._api.now().mono_s)
                WATCH_NAMES.get(self._api).check()  # only a watch of the root store causes `NewChanges`
            for subscription in self.watches:
                if subscription.state.retry_failed():
                    self.schedule(subscription)


HUB: FeatureState[WatchHub] = FeatureState(WatchHub)


def _as_result(outcome: object) -> PollResult | RequestError:
    """Validate the outcome of a poll, which is plain data if it was forwarded."""
    if isinstance(outcome, PollResult | RequestError):
        return outcome
    try:
        return msgspec.convert(outcome, PollResult, builtin_types=(bytes,))
    except msgspec.ValidationError:
        return UNKNOWN_RESULT


def _event_of(change: KeyChange) -> dict[str, object]:
    value: dict[str, object] = {"value": change.value} if change.kind == "put" else {}
    if change.kind == "put" and change.value is None:
        value = {"damaged" if change.is_corrupt else "too_large": True}
    return {"type": change.kind, "key": change.key, **value, "version": change.version}

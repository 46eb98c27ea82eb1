"""Runs a service on a replica of a shard: directly if this node has a usable one, or else through the core's router.

A forwarded request and its response only pass through this node's memory. They are not stored, cached or logged.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from peernode.protocol.config import ConditionMode
from peernode.protocol.core.effects import MemberChanged
from peernode.protocol.errors import Outcome, RequestError
from peernode.protocol.features.sharding.forwarding.inputs import (
    RequestServed,
    Routed,
    RouteRequest,
    ServeRequest,
)
from peernode.protocol.features.sharding.forwarding.watermarks import has_reached
from peernode.protocol.features.sharding.replicas.local_replicas import NOT_HERE
from peernode.protocol.features.sharding.replicas.messages import ReplicaState
from peernode.protocol.features.sharding.replicas.supervisor import placement_of
from peernode.protocol.keyspaces.definitions import KeyspaceDefinition
from peernode.protocol.keyspaces.placement import ShardId
from peernode.protocol.membership.table import GONE_STATES, MemberState
from peernode.protocol.outcomes import Done
from peernode.protocol.tokens.session import ScopedHead, issuers_of, scope_heads, unscope_heads
from peernode.protocol.wire.fields import Head

from ...api.access.forwarding import Caller, check_caller
from ...api.api import Api, FeatureState
from ...api.call_shares import wait_for_heads
from ...api.data.kv import KvMget
from ...api.rpc_types import Responder
from ...method_table import METHOD_TABLE, WRITE
from ..conditional_params import ConditionalParams, is_conditional, mode_of, with_decided
from .services import ServiceCall, ServiceFunction, decode_call, decode_result, encode_result, load_service
from .shard_api import evaluate, replica_of, shard_api

HeadsSource = Callable[[], list[Head]]
"""Returns the version vector of the replica that served a call. Call it after running a deferred read."""

ShardResponder = Callable[[object, HeadsSource], None]
"""Receives the outcome of a service, which is a function if a local replica has deferred the read."""

UNENCODABLE = RequestError(
    "invalid",
    "the request contains a number beyond 64 bits, or text that is not Unicode",
    "correct the parameter",
)


def start(api: Api) -> None:
    """Create the router now, because other members may forward requests before any client connects."""
    ROUTER.get(api)


def route(
    api: Api,
    shard: ShardId,
    service: str,
    params: object,
    respond: Responder[Any],
    *,
    is_write: bool,
    at_primary: bool = False,
    is_long_poll: bool = False,
    caller: Caller | None = None,
) -> None:
    """Run a service (see services.py) on a replica of `shard`, and pass its result or error to `respond`.

    Calls with the same `shard` and `at_primary` start in order, except for long polls. `respond` may be called before
    this function returns. The replica checks the needs of `caller` before it runs the service.
    """

    def on_outcome(outcome: object, _: HeadsSource) -> None:
        respond(outcome() if callable(outcome) else outcome)

    ROUTER.get(api).call(
        shard, ServiceCall(service, params, is_write, [], caller), on_outcome, at_primary, is_long_poll
    )


def route_remotely(
    api: Api, shard: ShardId, call: ServiceCall, respond: Responder[Any], *, is_long_poll: bool
) -> None:
    """Run a service on another member's replica of `shard`, even if this node has one."""

    def on_routed(routed: Routed | RequestError) -> None:
        respond(decode_result(routed.body) if isinstance(routed, Routed) else routed)

    body = msgspec.msgpack.encode(call)
    api.dispatch(RouteRequest(on_routed, shard, body, call.is_write, False, is_long_poll, is_remote=True))


def empty_read(api: Api, shard: ShardId, heads: list[ScopedHead]) -> ServiceCall:
    """Return a call that does nothing but wait until its replica has reached `heads`."""
    return ServiceCall("kv.mget", KvMget([], api.node.shards.definitions[shard[0]].name), False, heads)


def shards_of(definition: KeyspaceDefinition) -> list[ShardId]:
    return [(definition.id, index) for index in range(placement_of(definition).shards)]


def direct_api(api: Api, shard: ShardId, at_primary: bool = False) -> Api | None:
    """Return the local replica's `Api` if it may serve a client now, without overtaking a routed request."""
    return ROUTER.get(api).direct_api(shard, at_primary)


class ServiceRouter:
    """Routes the service calls of this node's clients, and executes those that the core hands to this node."""

    def __init__(self, api: Api) -> None:
        self._api, self._runtime = api, api.runtime
        self._unstarted: defaultdict[tuple[ShardId, bool], set[object]] = defaultdict(set)
        """The refs of routed calls that have neither started here nor been answered, by shard and `at_primary`."""
        self._last_heads: dict[ShardId, list[Head]] = {}
        self._backlog: deque[ServeRequest | Callable[[], None]] = deque()
        self._is_draining = False
        self._runtime.subscribe(ServeRequest, self._backlog.append)
        self._runtime.subscribe(MemberChanged, self._on_member_changed)
        self._runtime.after_turn.append(self._drain)

    def direct_api(self, shard: ShardId, at_primary: bool) -> Api | None:
        if self._unstarted.get((shard, at_primary)):
            return None
        replica = self._api.node.direct_replica(shard, at_primary)
        return shard_api(self._api, replica) if replica is not None else None

    def call(
        self,
        shard: ShardId,
        call: ServiceCall,
        respond: ShardResponder,
        at_primary: bool = False,
        is_long_poll: bool = False,
    ) -> None:
        """Run `call` on a replica of `shard`."""
        view = self.direct_api(shard, at_primary)
        if view is None:
            self._route(shard, call, respond, at_primary, is_long_poll)
            return

        def on_outcome(outcome: object) -> None:
            if outcome is NOT_HERE or (callable(outcome) and replica_of(view).state is ReplicaState.NONE):
                self._route(shard, call, respond, at_primary, is_long_poll)
            else:
                respond(
                    partial(evaluate, view, outcome) if callable(outcome) else outcome,
                    lambda: view.store.queries.token_heads,
                )

        run_service(view, call, on_outcome)

    def seen_vectors(self) -> list[tuple[ShardId, list[Head]]]:
        """Return version vectors that cover every write to a shard that a client of this node may have seen.

        Those of members that are gone are left out, because this node's own reads no longer wait for them either.
        """
        node = self._api.node
        present = {member.node for member in node.members.values() if member.state not in GONE_STATES}
        present.add(node.node_id)
        vectors = [
            (shard, heads) for shard, heads in self._last_heads.items() if issuers_of(heads) <= present
        ]
        vectors += [
            (shard, node.store_of(replica).token_heads)
            for shard, replica in node.shards.replicas.items()
            if not replica.is_retained
        ]
        return [
            (shard, heads)
            for shard, heads in vectors
            if shard[0] in node.shards.definitions and any(head for _, _, head in heads)
        ]

    def _on_member_changed(self, change: MemberChanged) -> None:
        """Have other replicas confirm the heads that a silent member has issued, so that no token depends on it."""
        if change.state != MemberState.ALIVE.value:
            for shard, heads in list(self._last_heads.items()):
                if change.node in issuers_of(heads) and shard[0] in self._api.node.shards.definitions:
                    read = empty_read(self._api, shard, token_heads_of(self._api, shard, heads))
                    self._route(shard, read, lambda *_: None, at_primary=False, is_long_poll=True)

    def _route(
        self, shard: ShardId, call: ServiceCall, respond: ShardResponder, at_primary: bool, is_long_poll: bool
    ) -> None:
        unstarted = self._unstarted[shard, at_primary]

        def on_routed(routed: Routed | RequestError) -> None:
            outcome, heads = (
                (decode_result(routed.body), routed.heads) if isinstance(routed, Routed) else (routed, [])
            )
            if heads:
                self._last_heads[shard] = heads
            if on_routed in unstarted:
                unstarted.remove(on_routed)
                self._api.node.shards.forwarded_counts[
                    outcome.code if isinstance(outcome, RequestError) else "ok"
                ] += 1
            respond(outcome, lambda: heads)

        try:
            body = msgspec.msgpack.encode(call)
        except OverflowError, UnicodeError:
            respond(UNENCODABLE, list)
            return
        if not is_long_poll:
            unstarted.add(on_routed)
        self._dispatch_batched(RouteRequest(on_routed, shard, body, call.is_write, at_primary, is_long_poll))

    def in_batch(self, work: Callable[[], None]) -> None:
        """Call `work` in an input batch. All work that the effects of one turn give rise to shares one."""
        if self._runtime.is_batching:
            work()
        else:
            self._backlog.append(work)
            if not self._runtime.is_busy:
                self._drain()

    def _dispatch_batched(self, node_input: RouteRequest | RequestServed) -> None:
        """Dispatch an input. Those that effects give rise to share one turn, and so one message for each peer."""
        if self._runtime.is_busy or self._backlog:
            self._backlog.append(partial(self._runtime.dispatch, node_input))
        else:
            self._runtime.dispatch(node_input)

    def _drain(self) -> None:
        if not self._backlog or self._is_draining:
            return
        self._is_draining = True
        while self._backlog:
            with self._runtime.batch:
                while self._backlog:
                    if isinstance(work := self._backlog.popleft(), ServeRequest):
                        self._serve(work)
                    else:
                        work()
        self._is_draining = False

    def _serve(self, request: ServeRequest) -> None:
        replica = self._api.node.shards.ready(request.shard)
        if replica is None or (request.at_primary and not replica.role.is_acting):
            self._dispatch_batched(RequestServed(request.ticket, None))
            return
        view = shard_api(self._api, replica)

        def respond(outcome: object) -> None:
            outcome = evaluate(view, outcome)
            self._dispatch_batched(
                RequestServed(request.ticket, None if outcome is NOT_HERE else encode_result(outcome))
            )

        self._unstarted[request.shard, request.at_primary].discard(request.ref)
        if isinstance(call := decode_call(request.body), RequestError):
            respond(call)
        else:
            run_service(view, call, respond)


def run_service(view: Api, call: ServiceCall, respond: Callable[[object], None]) -> None:
    """Run a service on a local replica, once that has caught up with the client's session."""
    function = load_service(call.service).function
    if isinstance(call.params, ConditionalParams) and is_conditional(call.params) and view.store.is_shard:
        function = partial(_run_conditional, function)
    if call.caller is not None:
        function = partial(_run_for_caller, function, call, call.caller)
    heads = replica_heads_of(view, call.after) if call.after else []
    if not call.after or has_reached(replica_of(view), heads):
        function(view, call.params, respond)
        return

    def on_caught_up(outcome: Outcome) -> None:
        if isinstance(outcome, Done):
            function(view, call.params, respond)
        else:
            respond(outcome)

    user = call.caller.user if call.caller else ""
    for_write = call.is_write and not METHOD_TABLE.get(call.service, WRITE).reads_store
    wait_for_heads(view, user, tuple(heads), on_caught_up, for_write=for_write)


def _run_conditional(
    function: ServiceFunction, view: Api, params: ConditionalParams, respond: Callable[[object], None]
) -> None:
    """Run a conditional write if this replica decides the conditions of its shard, or if the mode is weaker."""
    replica, conditions = replica_of(view), view.node.conditions
    conditions.is_used = True
    refusal = conditions.shard_refusal(replica, view.now().mono_s)
    if refusal is None or mode_of(view, replica.definition.name, params) is not ConditionMode.STRICT:
        may_decide = conditions.shards.may_decide(replica)
        function(view, params, with_decided(respond, "cluster" if may_decide else "local"))
    else:
        respond(refusal)


def _run_for_caller(
    function: ServiceFunction,
    call: ServiceCall,
    caller: Caller,
    view: Api,
    params: object,
    respond: Callable[[object], None],
) -> None:
    """Check the caller before the service runs, and after a read if the users have changed while it waited."""
    users = view.node.users
    change_count = users.change_count

    def respond_if_allowed(outcome: object) -> None:
        login = check_caller(view, caller, call.service) if users.change_count != change_count else None
        respond(login if isinstance(login, RequestError) else outcome)

    if isinstance(refusal := check_caller(view, caller, call.service), RequestError):
        respond(refusal)
    else:
        function(view, params, respond if call.is_write else respond_if_allowed)


def token_heads_of(api: Api, shard: ShardId, heads: list[Head]) -> list[ScopedHead]:
    """Convert the version vector of a replica to its form in a session token."""
    me, members = api.node.node_id, api.node.members
    return scope_heads(shard, heads, lambda node: node == me or node in members)


def replica_heads_of(view: Api, heads: list[ScopedHead]) -> list[Head]:
    """Convert the part of a session token that concerns one shard to a version vector of the local replica."""
    return unscope_heads(heads, (view.node.node_id, *view.node.members, *view.store.queries.writers))


ROUTER = FeatureState(ServiceRouter)

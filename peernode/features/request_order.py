"""Starts the pipelined requests of one connection for one key in the order of their arrival.

Most requests take effect as they arrive. But a conditional write is executed by another member, a plain write may
wait for one (key_order.py), and a read waits until its key's staged write is durable. The connection's later requests
for that key therefore wait for the response. Requests for other keys do not, because the tasks of an async client
share a connection. For the same reason, nothing waits for voters or a primary: local reads must work without them.
"""

from enum import Enum, auto
from typing import Any, TypeGuard

import msgspec

from ..api.api import Api
from ..api.data.kv import KvMget, KvMput, KvPut
from ..api.rpc_types import KeyParams, Responder
from ..api.session_tokens import MethodFunction
from ..api.subscriptions import NotificationSink
from .conditional_params import ConditionalParams, is_conditional, keys_of
from .key_order import KEY_ORDER
from .sharding.routing import ROUTER

NamedKey = tuple[str, bytes]
OrderedParams = KeyParams | KvMput | KvMget


class Path(Enum):
    """A way on which requests stay in order, so that one need not wait for the response to the last."""

    DECIDER = auto()
    REPLICA = auto()
    READ = auto()


MAY_FOLLOW = {*((path, path) for path in Path), (Path.REPLICA, Path.READ)}
"""The paths of a running request and of the next one, where that one can start at once."""


class KeyQueue(msgspec.Struct):
    """The requests of one connection for one key: how many are running, on which path, and those that wait."""

    running_count: int = 0
    path: Path | None = None
    waiting: list[OrderedRequest] = []


def in_request_order(method: MethodFunction, *, is_write: bool) -> MethodFunction:
    """Return the form of an RPC method that does not overtake its connection's earlier requests for the same keys."""

    def ordered(api: Api, params: OrderedParams, respond: Responder[Any], sink: NotificationSink) -> None:
        may_be_overtaken = is_write and (
            KEY_ORDER.get(api).undecided or has_condition(params) or is_sharded(api, params)
        )
        if (sink.key_queues or may_be_overtaken) and (keys := named_keys(params)):
            OrderedRequest(api, method, params, keys, respond, sink, is_write=is_write).submit()
        elif is_write or not is_local_read(params):
            method(api, params, respond, sink)
        else:
            OrderedRequest(api, method, params, [], respond, sink, is_write=False).start_read()

    return ordered


def has_condition(params: OrderedParams) -> TypeGuard[ConditionalParams]:
    return isinstance(params, ConditionalParams) and is_conditional(params)


def is_local_read(params: OrderedParams) -> bool:
    return getattr(params, "level", "local") == "local" and getattr(params, "max_lag_ms", None) is None


def is_sharded(api: Api, params: OrderedParams) -> bool:
    return bool(api.node.shards.definitions) and api.node.shards.find(params.keyspace) is not None


def named_keys(params: OrderedParams) -> list[bytes]:
    return sorted({*(params.keys if isinstance(params, KvMget) else keys_of(params))})


class OrderedRequest:
    """A request that starts once it is first in the queues of all its keys."""

    def __init__(
        self,
        api: Api,
        method: MethodFunction,
        params: OrderedParams,
        keys: list[bytes],
        respond: Responder[Any],
        sink: NotificationSink,
        *,
        is_write: bool,
    ) -> None:
        self._api, self._method = api, method
        self._params, self._keys = params, keys
        self._respond, self._sink = respond, sink
        self._queues: dict[NamedKey, KeyQueue] = sink.key_queues
        self._names = [(params.keyspace, key) for key in keys]
        self._is_write = is_write
        self._is_answered = self._is_holding = False

    def submit(self) -> None:
        for name in self._names:
            self._queues.setdefault(name, KeyQueue()).waiting.append(self)
        self._advance(self._names[:1])

    def start_read(self) -> None:
        """Start a read on a connection without queues. It looks at its keys only if it has to hold them."""
        self._method(self._api, self._params, self._on_response, self._sink)
        if not self._is_answered:
            self._is_holding = True
            self._names = [(self._params.keyspace, key) for key in named_keys(self._params)]
            self._queues.update((name, KeyQueue(1, Path.READ)) for name in self._names)

    def _advance(self, names: list[NamedKey]) -> None:
        """Start the requests that can start in these queues, and those that then can in any other."""
        while names:
            if (queue := self._queues.get(name := names.pop())) is None:
                continue
            if queue.waiting and (request := queue.waiting[0])._try_start():
                names += request._names
            elif not (queue.waiting or queue.running_count):
                del self._queues[name]

    def _try_start(self) -> bool:
        """Start the request if it is its turn. One that could be overtaken holds its keys until its response."""
        path, queues = self._path(), [self._queues[name] for name in self._names]
        for queue in queues:
            if queue.waiting[0] is not self or (queue.running_count and (queue.path, path) not in MAY_FOLLOW):
                return False
        for queue in queues:
            del queue.waiting[0]
            queue.running_count += 1
            queue.path = path
        self._method(self._api, self._params, self._on_response, self._sink)
        self._is_holding = not self._is_answered and (
            path in (Path.REPLICA, Path.READ) or (self._is_write and self._has_undecided_key())
        )
        if not self._is_holding:
            self._release()
        return True

    def _path(self) -> Path | None:
        """Return None for a request that can fall behind others, as a shard's condition does when it is repeated."""
        params = self._params
        if not self._is_write:
            return Path.READ if is_local_read(params) else None
        if is_sharded(self._api, params):
            return None if has_condition(params) or self._has_undecided_key() else Path.REPLICA
        is_ephemeral = isinstance(params, KvPut) and params.lives is not None  # its own node decides
        is_decided = has_condition(params) and params.decide != "local" and not is_ephemeral
        return Path.DECIDER if is_decided and len(self._keys) == 1 else None

    def _has_undecided_key(self) -> bool:
        return KEY_ORDER.get(self._api).undecided_key(self._keys) is not None

    def _on_response(self, outcome: object) -> None:
        self._is_answered = True
        if self._is_holding and callable(outcome) and any(self._queues[name].waiting for name in self._names):
            outcome = outcome()  # the connection might read the key only after the next write
        self._respond(outcome)
        if self._is_holding:
            ROUTER.get(self._api).in_batch(self._finish)

    def _finish(self) -> None:
        self._release()
        self._advance([*self._names])

    def _release(self) -> None:
        for name in self._names:
            self._queues[name].running_count -= 1

"""Limits each user's expensive calls, so that one user cannot use up the capacity that all users share.

A call that surveys the members costs time for each member and shard, and the core keeps only a limited number of
them. Such calls only read, so those beyond a user's share wait for their turn.

A *pool* is a resource that the core limits for the whole node, such as open requests or transactions. The core does
not know about users, so this module refuses a logged-in user when a pool is four fifths full. The last fifth is
reserved for users who hold very little of that pool.
"""

from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.inputs import WaitForHeads
from peernode.protocol.limits import (
    NODE_REPLIES_BYTES_MAX,
    PUBLISHERS_WAITING_MAX,
    READS_WAITING_MAX,
    REQUESTS_OUTGOING_MAX,
    SHARD_WATCHERS_MAX,
    TXN_TASKS_MAX,
)
from peernode.protocol.wire.fields import Head

from ..limits import CLIENT_SURVEYS_MAX, CLIENT_SURVEYS_QUEUED_MAX
from ..runtime.connection_limit import Permits
from .api import Api, FeatureState
from .rpc_types import Responder
from .subscriptions import NotificationSink

SURVEYING = frozenset(("members.reports", "node.ok_to_stop", "sync.keys", "sync.status", "sync.wait"))
TOKEN_WAITS = "waiting reads"
SHARD_WATCHERS = "shard watchers"
REPLY_BYTES = "the size of answers"
METHOD_LIMITS = {
    "event.publish": PUBLISHERS_WAITING_MAX,
    "event.request": REQUESTS_OUTGOING_MAX,
    "txn.commit": TXN_TASKS_MAX,
}
POOL_LIMITS = METHOD_LIMITS | {
    TOKEN_WAITS: READS_WAITING_MAX,
    SHARD_WATCHERS: SHARD_WATCHERS_MAX,
    REPLY_BYTES: NODE_REPLIES_BYTES_MAX,
}
METHODS_WITH_SHARES = SURVEYING | METHOD_LIMITS.keys()

Start = Callable[[Responder[Any]], None]
"""Starts a call whose outcome goes to the given responder."""


class CallShares:
    """Starts, postpones or refuses the calls of `METHODS_WITH_SHARES`, and divides the pools among users."""

    def __init__(self, api: Api) -> None:
        self._runtime = api.runtime
        self._queues = WeakValueDictionary[tuple[str, str, str], trio.Semaphore]()
        self._permits = {pool: Permits(limit * 4 // 5) for pool, limit in POOL_LIMITS.items()}

    def call(self, method: str, sink: NotificationSink, start: Start, respond: Responder[Any]) -> None:
        if method in SURVEYING:
            self.call_in_turn(method, sink, start, respond)
        else:
            self.hold(method, sink.user, start, respond)

    def hold(self, pool: str, user: str, start: Start, respond: Responder[Any]) -> None:
        """Start a call, and count it against the share of `user` in `pool` until the call has responded.

        If the user has no room in the pool, respond with an `overloaded` error instead.
        """
        if not user:
            start(respond)
        elif (refusal := self.take(pool, holder := object(), user)) is None:
            start(_after(lambda: self.release(pool, holder), respond))
        else:
            respond(refusal)

    def take(self, pool: str, holder: object, user: str, weight: int = 1) -> RequestError | None:
        """Reserve `weight` units of `pool` for `user`, until `release` is called with the same `holder`.

        Returns an `overloaded` error if the user has no room in the pool. If `user` is empty, nothing is reserved,
        and only the core's limit applies.
        """
        return None if not user or self._permits[pool].take(holder, user, weight) else _overloaded(pool)

    def release(self, pool: str, holder: object) -> None:
        self._permits[pool].release(holder)

    def call_in_turn(
        self, method: str, sink: NotificationSink, start: Start, respond: Responder[Any]
    ) -> None:
        """Start a call that surveys the members, once its user has few enough of them running."""
        address = sink.connection.origin.address if sink.connection and not sink.user else ""
        queue = self._queues.setdefault((method, sink.user, address), trio.Semaphore(CLIENT_SURVEYS_MAX))

        async def start_later(waiting: trio.CancelScope) -> None:
            with waiting:
                await queue.acquire()
            sink.on_hang_up.pop(waiting, None)
            if waiting.cancelled_caught:
                respond(_overloaded(method))
            else:
                start(_after(queue.release, respond))
            self._runtime.flush_clients()

        if queue.value:
            queue.acquire_nowait()
            start(_after(queue.release, respond))
        elif queue.statistics().tasks_waiting < CLIENT_SURVEYS_QUEUED_MAX:
            waiting = trio.CancelScope()
            sink.on_hang_up[waiting] = waiting.cancel
            self._runtime.start_task(lambda: start_later(waiting))
        else:
            respond(_overloaded(method))


CALL_SHARES = FeatureState(CallShares)


def wait_for_heads(
    api: Api, user: str, heads: tuple[Head, ...], respond: Callable[[Any], None], *, for_write: bool = False
) -> None:
    """Respond once the store of `api` has the writes up to `heads`. The wait counts against the share of `user`."""
    CALL_SHARES.get(api).hold(
        TOKEN_WAITS, user, lambda ref: api.dispatch(WaitForHeads(ref, heads, for_write=for_write)), respond
    )


def _after(release: Callable[[], None], respond: Responder[Any]) -> Responder[Any]:
    def release_and_respond(outcome: Any) -> None:
        release()
        respond(outcome)

    return release_and_respond


def _overloaded(pool: str) -> RequestError:
    text = f"this node is near its limit for {pool}, and this user has its share"
    return RequestError("overloaded", text, "wait for earlier calls to end", retryable=True)

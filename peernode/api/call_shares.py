"""Limits each user's expensive calls, so that one user cannot use up the capacity that all users share.

A call that surveys the members costs time for each member and shard, and the core keeps only a limited number of
them. Such calls only read, so those beyond a user's share wait for their turn.

Open requests and transactions have a limit in the core, which knows no users. A user who has logged in is refused
somewhat below that limit, and the rest is kept for the users who have hardly any.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import REQUESTS_OUTGOING_MAX, TXN_TASKS_MAX

from ..limits import CLIENT_SURVEYS_MAX, CLIENT_SURVEYS_QUEUED_MAX
from .api import Api, FeatureState
from .connection_limit import Permits
from .rpc_types import Responder
from .subscriptions import NotificationSink

SURVEYING = frozenset(("members.reports", "node.ok_to_stop", "sync.keys", "sync.status", "sync.wait"))
CORE_LIMITS = {"event.request": REQUESTS_OUTGOING_MAX, "txn.commit": TXN_TASKS_MAX}
METHODS_WITH_SHARES = SURVEYING | CORE_LIMITS.keys()

Start = Callable[[Responder[Any]], None]
"""Starts a call whose outcome goes to the given responder."""


class CallShares:
    """Starts, postpones or refuses the calls of `METHODS_WITH_SHARES`."""

    def __init__(self, api: Api) -> None:
        self._runtime = api.runtime
        self._queues = WeakValueDictionary[tuple[str, str, str], trio.Semaphore]()
        self._permits = {method: Permits(limit * 4 // 5) for method, limit in CORE_LIMITS.items()}

    def call(self, method: str, sink: NotificationSink, start: Start, respond: Responder[Any]) -> None:
        if method in SURVEYING:
            self._call_in_turn(method, sink, start, respond)
        elif sink.login is None:
            start(respond)
        elif self._permits[method].take(permit := object(), sink.login.user):
            start(_after(lambda: self._permits[method].release(permit), respond))
        else:
            respond(_overloaded(method))

    def _call_in_turn(
        self, method: str, sink: NotificationSink, start: Start, respond: Responder[Any]
    ) -> None:
        user = sink.login.user if sink.login else ""
        address = sink.connection.origin.address if sink.connection and not user else ""
        queue = self._queues.setdefault((method, user, address), trio.Semaphore(CLIENT_SURVEYS_MAX))

        async def start_later() -> None:
            await queue.acquire()
            start(_after(queue.release, respond))
            self._runtime.flush_clients()

        if queue.value:
            queue.acquire_nowait()
            start(_after(queue.release, respond))
        elif queue.statistics().tasks_waiting < CLIENT_SURVEYS_QUEUED_MAX:
            self._runtime.start_task(start_later)
        else:
            respond(_overloaded(method))


CALL_SHARES = FeatureState(CallShares)


def _after(release: Callable[[], None], respond: Responder[Any]) -> Responder[Any]:
    def release_and_respond(outcome: Any) -> None:
        release()
        respond(outcome)

    return release_and_respond


def _overloaded(method: str) -> RequestError:
    text = f"too many calls of {method} are in progress on this node, and this user has its share of them"
    return RequestError("overloaded", text, "wait for earlier calls to end", retryable=True)

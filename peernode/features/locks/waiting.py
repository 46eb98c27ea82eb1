"""The method `lock.acquire`, which tries to take a lock at once, or at the client's turn (see queue.py)."""

from typing import Annotated, Any

import msgspec
import trio

from peernode.protocol.errors import RequestError
from peernode.protocol.limits import KEY_BYTES_MAX

from ...api.api import Api
from ...api.rpc_types import Responder
from ...api.subscriptions import NotificationSink
from .limits import LOCK_WAIT_S_MAX
from .methods import (
    Acquisition,
    LockLease,
    LockResponse,
    choose_ttl,
    local_lock,
    lock_held_error,
    longest_claim,
    quoted_name,
)
from .queue import QUEUES, Place


class LockAcquire(LockLease, frozen=True):
    """Parameters of `lock.acquire`. `ticket` is that of the last refusal, and keeps the client's place."""

    wait_ms: Annotated[int, msgspec.Meta(ge=0)] = 0
    ticket: int | None = None


def acquire(api: Api, params: LockAcquire, respond: Responder[LockResponse], sink: NotificationSink) -> None:
    """Acquire a lock and respond with its new fencing token.

    If the lock is held, respond with a `conflict` error whose `retry_ms` is the time until the lease expires unless
    it is renewed. Earlier waiters go first. With `wait_ms`, the error is delayed until it is worth asking again.
    """
    ttl_ms, respond = choose_ttl(api, params, respond)
    is_queued = (params.wait_ms or params.ticket) and len(params.name) <= KEY_BYTES_MAX
    queues = QUEUES.get(api)
    place = queues.enter(params.name, params.ticket) if is_queued else None
    if place is not None:
        respond = QueuedRequest(api, place, params.wait_ms, respond).on_outcome
    if queues.is_first(place) if place else not queues.has_waiters(params.name):
        Acquisition(api, params.name, ttl_ms, "", respond, sink.login).start()
    else:
        respond(not_first_error(api, params.name))


def not_first_error(api: Api, name: bytes) -> RequestError:
    local = local_lock(api, name, None)
    if local is not None and local[1].holder:
        return lock_held_error(name, local[1], longest_claim(api, name, *local)[0])
    text = f"other clients have waited longer for the lock {quoted_name(name)}"
    return RequestError("conflict", text, "try again later", retryable=True)


class QueuedRequest:
    """A request whose client has a place in the queue of a lock."""

    def __init__(self, api: Api, place: Place, wait_ms: int, respond: Responder[LockResponse]) -> None:
        self._api = api
        self._place = place
        self._waits = wait_ms > 0
        self._until_s = trio.current_time() + min(wait_ms / 1000, LOCK_WAIT_S_MAX)
        self._respond = respond

    def on_outcome(self, outcome: Any) -> None:
        """Hold a refusal back until the client's turn. Any other outcome ends the wait."""
        queues = QUEUES.get(self._api)
        if not (self._waits and isinstance(outcome, RequestError) and outcome.code == "conflict"):
            queues.leave(self._place)
            self._respond(outcome)
            return
        details = dict(outcome.details) | {"ticket": self._place.ticket, "retry_ms": 0}
        refusal = msgspec.structs.replace(outcome, details=tuple(details.items()))
        fence = details.get("fence", 0)
        assert isinstance(fence, int)
        queues.wait(
            self._place, self._until_s, lambda: self._time_until_free_s(fence), lambda: self._respond(refusal)
        )

    def _time_until_free_s(self, fence: int) -> float:
        """Return how long the local replica shows the lock as held, by the holder of `fence` or a later one."""
        local = local_lock(self._api, self._place.name, None)
        if local is None or local[1].fence < fence:
            return LOCK_WAIT_S_MAX  # the replica cannot tell yet, so the next request asks the voters
        return longest_claim(self._api, self._place.name, *local)[0]

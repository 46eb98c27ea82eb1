"""The routes /v1/locks. An HTTP client has no lasting connection, so its fencing token identifies it."""

from typing import Annotated, Any, NotRequired, TypedDict

import trio

from peernode.protocol.commit.lock_record import decode_lock
from peernode.protocol.errors import RequestError
from peernode.protocol.keyspaces.definitions import LOCKS_KEYSPACE
from peernode.protocol.limits import SCAN_ITEMS_MAX

from ...api.api import Api
from ...api.subscriptions import NotificationSink
from ...features.locks.methods import LockResponse, holder_left_ms
from .api_adapter import call_for, params_of
from .messages import HttpError, HttpRequest, HttpResponse, encode_json, invalid

RETRY_S = 0.25
"""The pause of a waiter that has no place in the queue, as while the voters are out of reach."""


class HeldLock(TypedDict):
    name: bytes
    holder: str
    fence: int
    ttl_ms: int
    expires_in_ms: int


class LockPage(TypedDict):
    items: list[HeldLock]
    next: bytes | None


class GrantedLock(LockResponse):
    waited_ms: NotRequired[int]


async def list_locks(api: Api, request: HttpRequest) -> Annotated[HttpResponse, LockPage]:
    """List one page of the locks that are held, as this node knows them. To get the next page, pass the response's
    `next` field as `after`."""
    params = {"limit": SCAN_ITEMS_MAX, **params_of(request, "kv.scan"), "keyspace": LOCKS_KEYSPACE}
    page = await call_for(api, request, "kv.scan", params)
    items = [view for item in page["items"] if (view := holder_view(api, item["key"])) is not None]
    return HttpResponse(encode_json({"items": items, "next": page["next"]}))


async def acquire_lock(api: Api, request: HttpRequest) -> Annotated[HttpResponse, GrantedLock]:
    """Acquire a lock for `ttl`, and return its fencing token. With `wait`, wait that long for it. With `fence`, renew
    the lease of that token."""
    method = "lock.renew" if "fence" in request.query else "lock.acquire"
    params = params_of(request, method) | {"name": request.key}
    if method == "lock.acquire" and "wait_ms" in params:
        return HttpResponse(encode_json(await wait_for_lock(api, request, params)))
    return HttpResponse(encode_json(await call_for(api, request, method, params)))


async def wait_for_lock(api: Api, request: HttpRequest, params: dict[str, Any]) -> dict[str, int]:
    """Ask for a lock until it is granted, the wait has ended, or the client has left.

    The response has `waited_ms`, by which the lease began later than the HTTP request.
    """
    began_s, has_left = trio.current_time(), trio.Event()
    waiting: dict[str, object] = {}
    watcher = NotificationSink(lambda *_: False)
    watcher.on_hang_up[has_left] = has_left.set
    request.sinks.append(watcher)
    while not has_left.is_set():
        waited_ms = int(1000 * (trio.current_time() - began_s))
        waiting["wait_ms"] = wait_ms = max(0, params["wait_ms"] - waited_ms)
        try:
            granted: dict[str, int] = await call_for(api, request, "lock.acquire", params | waiting)
        except HttpError as problem:
            if not (wait_ms and problem.error.retryable):
                raise
            waiting["ticket"] = dict(problem.error.details).get("ticket")
            await trio.sleep(0 if waiting["ticket"] else RETRY_S)
        else:
            return granted | {"waited_ms": waited_ms}
        finally:
            request.sinks.pop()
    raise invalid("the client has disconnected")


async def release_lock(api: Api, request: HttpRequest) -> HttpResponse:
    """Release a lock that is held with the fencing token `fence`."""
    if "fence" not in request.query:  # the method's default could be the token of another client
        raise invalid(
            "the fencing token is missing", "add the token that you got with the lock: ?fence=TOKEN"
        )
    params = params_of(request, "lock.release") | {"name": request.key}
    return HttpResponse(encode_json(await call_for(api, request, "lock.release", params)))


def holder_view(api: Api, name: bytes) -> dict[str, object] | None:
    """Describe the holder of a lock, or return None if the lock is free or can be taken over.

    The remaining time compares the clocks of two nodes, so it is an estimate that is meant only for display.
    """
    keyspace = api.store.queries.resolve(LOCKS_KEYSPACE)
    entry = None if isinstance(keyspace, RequestError) else api.store.queries.newest(keyspace.id, name)
    if entry is None or (lease := decode_lock(entry.value)) is None or not lease.holder:
        return None
    left_ms = holder_left_ms(api, name, entry.hlc, lease)
    view = {"name": name, "holder": lease.holder, "fence": lease.fence, "ttl_ms": lease.ttl_ms}
    return view | {"expires_in_ms": left_ms} if left_ms > 0 else None

"""Cache methods: the local TTL cache of this node, and invalidations, which reach every node."""

from typing import TypedDict

import trio

from peernode.protocol.access.rights import Level, Permission, Scope
from peernode.protocol.core.effects import Invalidated
from peernode.protocol.errors import RequestError
from peernode.protocol.invalidation import Glob, Invalidate
from peernode.protocol.kv.write_validation import check_item
from peernode.protocol.limits import KEY_BYTES_MAX
from peernode.protocol.prefix_index import PrefixIndex
from peernode.protocol.types import NodeId

from ...limits import TTL_CACHE_DEFAULT_TTL_MS, TTL_CACHE_SWEEP_S
from ...responses import CacheStats
from ...runtime.time_and_random import sleep_aligned
from ..access.control import Login
from ..api import Api, FeatureState
from ..display_names import name_of
from ..rpc_types import EmptyResponse, NoParams, Params, Responder, SubscribeResponse
from ..subscriptions import PARSED_BYTES_PER_BYTE, NotificationSink, Subscription
from .local_memory_cache import TtlCacheEntry


class CacheSubscribers:
    """The subscriptions to cache invalidations."""

    def __init__(self) -> None:
        self.logins: dict[Subscription, Login | None] = {}
        self.cache_subscriptions: dict[Subscription, Glob | None] = {}
        """The key pattern of each cache invalidation subscription. None matches all keys."""
        self.cache_prefixes: PrefixIndex[Subscription] = PrefixIndex()
        """The cache invalidation subscriptions, indexed by the literal prefix of their key patterns."""


CACHE_SUBSCRIBERS = FeatureState(lambda _: CacheSubscribers())


class CachePut(Params, frozen=True):
    key: bytes
    value: bytes
    ttl_ms: int = TTL_CACHE_DEFAULT_TTL_MS


class CacheKey(Params, frozen=True):
    key: bytes


class CacheInvalidate(Params, frozen=True):
    """Parameters of `cache.invalidate`.

    Exactly one of `key` and the glob `pattern` must be given. `local` limits the invalidation to this node.
    """

    key: bytes | None = None
    pattern: bytes | None = None
    local: bool = False


class CacheSubscribe(Params, frozen=True):
    """Parameters of `cache.subscribe`.

    Without `pattern`, every invalidation is delivered. `resume` indicates that the client has reconnected and may
    have missed invalidations.
    """

    pattern: bytes | None = None
    resume: bool = False


class CachedItem(TypedDict):
    value: bytes
    expires_in_ms: int


class CacheDeleteResponse(TypedDict):
    deleted: bool


class CacheRemovalResponse(TypedDict):
    """Response to `cache.clear` and `cache.invalidate`: the number of entries removed on this node."""

    removed: int


def put(api: Api, params: CachePut, respond: Responder[EmptyResponse]) -> None:
    error = check_item(params.key, params.value, params.ttl_ms)
    if error is None:
        api.shared.cache.put(params.key, params.value, params.ttl_ms / 1000, api.now().mono_s)
    respond(error or {})


def get(api: Api, params: CacheKey, respond: Responder[CachedItem]) -> None:
    now_s = api.now().mono_s
    cached = api.shared.cache.get(params.key, now_s)
    if cached is None:
        key = params.key.decode(errors="backslashreplace")
        respond(RequestError("not_found", f"the key {key!r} is not in this node's cache"))
    else:
        respond({"value": cached.value, "expires_in_ms": expires_in_ms(cached, now_s)})


def expires_in_ms(cached: TtlCacheEntry, now_s: float) -> int:
    """Return the remaining TTL of a cache entry in milliseconds, at least 1."""
    return max(1, round((cached.expires_s - now_s) * 1000))


def delete(api: Api, params: CacheKey, respond: Responder[CacheDeleteResponse]) -> None:
    respond({"deleted": api.shared.cache.delete(params.key, api.now().mono_s)})


def clear(api: Api, _: NoParams, respond: Responder[CacheRemovalResponse]) -> None:
    respond({"removed": api.shared.cache.clear()})


def stats(api: Api, _: NoParams, respond: Responder[CacheStats]) -> None:
    cache, counts = api.shared.cache, api.shared.cache.counts
    lookups = counts.hits + counts.misses
    respond(
        {
            "entries": len(cache),
            "entries_max": cache.entries_max,
            "bytes": cache.bytes_held,
            "bytes_max": cache.bytes_max,
            "hits": counts.hits,
            "misses": counts.misses,
            "hit_rate": round(counts.hits / lookups, 4) if lookups else 0.0,
            "evictions": counts.evictions,
            "expired": counts.expired,
            "invalidations": counts.invalidations,
            "invalidated": counts.invalidated,
            "emptied": counts.emptied,
            "subscriptions": len(CACHE_SUBSCRIBERS.get(api).cache_subscriptions),
        }
    )


def invalidate(api: Api, params: CacheInvalidate, respond: Responder[CacheRemovalResponse]) -> None:
    """Invalidate cache entries on this node and, unless `local` is set, asynchronously on all others."""
    if (params.key is None) == (params.pattern is None):
        respond(RequestError("invalid", "specify exactly one of `key` and `pattern`"))
        return
    is_glob = params.key is None
    subject = (params.pattern if is_glob else params.key) or b""
    if (error := check_length("pattern" if is_glob else "key", subject)) is not None:
        respond(error)
        return
    removed = apply_invalidation(api, api.node.node_id, subject, is_glob)
    if not params.local:
        api.dispatch(Invalidate(subject, is_glob))
    respond({"removed": removed})


def subscribe(
    api: Api, params: CacheSubscribe, respond: Responder[SubscribeResponse], sink: NotificationSink
) -> None:
    """Subscribe the client to `cache.invalidated` notifications: {subscription, key or pattern, origin}.

    A subscription with a pattern receives invalidations of matching keys, and of patterns that may overlap its own.
    A resuming client first receives an invalidation of all keys, because missed invalidations are not recorded.
    """
    if params.pattern is not None and (error := check_length("pattern", params.pattern)) is not None:
        respond(error)
        return
    subscription = sink.subscribe(PARSED_BYTES_PER_BYTE * len(params.pattern or b""))
    if isinstance(subscription, RequestError):
        respond(subscription)
        return
    subscribers = CACHE_SUBSCRIBERS.get(api)
    glob = subscribers.cache_subscriptions[subscription] = (
        None if params.pattern is None else Glob(params.pattern)
    )
    prefix = b"" if glob is None else glob.prefix
    subscribers.cache_prefixes.add(prefix, subscription)
    subscribers.logins[subscription] = sink.login

    def unsubscribe() -> None:
        del subscribers.cache_subscriptions[subscription], subscribers.logins[subscription]
        subscribers.cache_prefixes.discard(prefix, subscription)

    subscription.on_close = unsubscribe
    respond({"subscription": subscription.id})
    if params.resume:
        subscription.notify("cache.invalidated", pattern=b"*", origin=api.node.config.name)


def check_length(label: str, subject: bytes) -> RequestError | None:
    if 0 < len(subject) <= KEY_BYTES_MAX:
        return None
    return RequestError(
        "invalid", f"the {label} must be 1 to {KEY_BYTES_MAX} bytes long, but is {len(subject)} bytes"
    )


def apply_invalidation(api: Api, origin: NodeId, subject: bytes, is_glob: bool) -> int:
    """Remove invalidated entries from the local cache, notify subscribers, and return the number removed."""
    now_s = api.now().mono_s
    glob = Glob(subject) if is_glob else None
    removed = (
        api.shared.cache.invalidate(subject, now_s)
        if glob is None
        else api.shared.cache.invalidate_glob(glob, now_s)
    )
    payload = {"key" if glob is None else "pattern": subject, "origin": name_of(api, origin)}
    subscribers = CACHE_SUBSCRIBERS.get(api)
    index = subscribers.cache_prefixes
    for subscription in index.matching(subject) if glob is None else index.overlapping(glob.prefix):
        subscribed_glob = subscribers.cache_subscriptions.get(subscription)
        login = subscribers.logins.get(subscription)
        if (
            login
            and glob
            and not login.rights.allows(Permission(Level.READ, Scope.CACHE, prefix=glob.prefix))
        ):
            # The pattern may name keys that the user cannot read.
            subscription.notify("cache.invalidated", **payload | {"pattern": b"*"})
        elif subscribed_glob is None or glob is not None or subscribed_glob.matches(subject):
            subscription.notify("cache.invalidated", **payload)
    return removed


def register_listeners(api: Api) -> None:
    """Start applying the cache invalidations that arrive from other nodes."""

    def on_invalidated(invalidation: Invalidated) -> None:
        apply_invalidation(api, invalidation.node, invalidation.subject, invalidation.is_glob)

    api.runtime.subscribe(Invalidated, on_invalidated)


def start_sweeping(api: Api) -> None:
    api.runtime.nursery.start_soon(sweep_periodically, api)


async def sweep_periodically(api: Api) -> None:
    """Periodically remove expired cache entries, until cancelled."""
    while True:
        await sleep_aligned(TTL_CACHE_SWEEP_S)
        while api.shared.cache.sweep(api.now().mono_s):
            await trio.lowlevel.checkpoint()

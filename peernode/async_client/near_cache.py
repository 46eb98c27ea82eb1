"""The async read path of the near cache (client-side cache). `client/near_cache.py` has the caching rules."""

import anyio

from ..client.answers import Item
from ..client.calls.requests import PING, Bytes, NamedKey, get
from ..client.errors import Closed, NoDaemon, NotFound, TimedOut
from ..client.near_cache import (
    POLL_INTERVAL_S,
    STALE_FALLBACK_S,
    NearCache,
    cache_key,
    item_from_response,
    tracked_get,
)
from ..system.boot_clock import boot_time_s
from .connection import AsyncChannel


async def get_cached(channel: AsyncChannel, near: NearCache, key: Bytes, keyspace: str | None) -> Item | None:
    """Return a key's entry from the near cache if valid, else from the daemon. Raises `PeernodeError`.

    A cache hit yields to other tasks only when a poll for invalidations is due. Yielding on every hit would make
    reads ten times slower.
    """
    channel.check_usable()
    if channel.is_foreign_thread:
        return await get_uncached(channel, key, keyspace)
    if (now_s := boot_time_s()) >= near.next_poll_s:
        await poll_invalidations(channel, near, now_s)
        now_s = boot_time_s()
    named_key = cache_key(key, keyspace)
    if named_key is None:
        return await get_uncached(channel, key, keyspace)
    if (cached := near.find(named_key, now_s)) is not None:
        return cached.current_item(now_s)
    stale = near.find_stale(named_key, now_s)
    if stale is None:
        return await fetch(channel, near, named_key)
    if now_s >= near.backoff_until_s or channel.is_lost():
        try:
            with anyio.move_on_after(STALE_FALLBACK_S):
                return await fetch(channel, near, named_key)
            near.backoff_until_s = boot_time_s() + channel.timeout_s
        except Closed:
            raise
        except NoDaemon, TimedOut:
            pass
    return near.serve_stale(stale, now_s)


async def poll_invalidations(channel: AsyncChannel, near: NearCache, now_s: float) -> None:
    """Process received invalidations, and ping the daemon if the cache is due for revalidation."""
    await channel.poll()
    if near.claim_ping(now_s):
        channel.send_one_way(PING)
    near.next_poll_s = now_s + POLL_INTERVAL_S


async def fetch(channel: AsyncChannel, near: NearCache, named_key: NamedKey) -> Item | None:
    """Read a key from the daemon after a cache miss, with change tracking."""
    near.misses += 1
    return item_from_response(named_key, await channel.call_raw(tracked_get(named_key)))


async def get_uncached(channel: AsyncChannel, key: Bytes, keyspace: str | None) -> Item | None:
    try:
        return await channel.call(get(key, keyspace, None))
    except NotFound:
        return None

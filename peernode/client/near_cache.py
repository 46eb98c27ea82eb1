"""The near cache: a client-side cache of reads, kept current by invalidations from the daemon.

Responses and invalidations share one ordered connection and are applied in that order. The cache is therefore never
older than anything received on the connection, and every response validates the whole cache as of the time its
request was sent. After `STALENESS_MAX_S` without validation, reads go to the daemon again.

This module does no I/O.
"""

from collections import OrderedDict
from typing import Any

from ..system.boot_clock import boot_time_s
from .answers import Item, NearStats
from .calls.requests import Bytes, NamedKey, RpcRequest, as_item, to_bytes
from .errors import NotFound, PeernodeError

STALENESS_MAX_S = 2.0
"""How stale a cached value can get if the daemon stops responding or invalidations are lost."""
PING_INTERVAL_S = 0.5
"""After this long without a response, a read pings the daemon to revalidate the cache.

The read does not wait for the ping's response.
"""
POLL_INTERVAL_S = 0.001
"""The minimum interval between polls of the socket for invalidations. A poll costs more than a cache hit."""
STALE_FALLBACK_S = 0.25
"""How long a read waits for the daemon before returning a stale value, if stale values are allowed."""
EXPIRY_MARGIN_S = 0.05
"""Cached entries expire this much early, because the daemon uses cluster time, which may run ahead."""
ENTRY_OVERHEAD_BYTES = 600
"""The memory used by a cache entry in addition to its key and value."""
DEFAULT_KEYSPACE = "default"


def cache_key(key: Bytes, keyspace: str | None) -> NamedKey | None:
    """Return the (keyspace, key) cache key, or None if the arguments cannot be encoded or hashed.

    On None, the caller does an uncached read, which reports any error.
    """
    try:
        named_key = DEFAULT_KEYSPACE if keyspace is None else keyspace, to_bytes(key)
        hash(named_key)
    except TypeError, UnicodeEncodeError:
        return None
    return named_key


def tracked_get(named_key: NamedKey) -> RpcRequest[Any]:
    """Build a `kv.get` request that also makes the daemon send an invalidation when the key changes."""
    return RpcRequest("kv.get", {"key": named_key[1], "keyspace": named_key[0], "track": True})


def item_from_response(named_key: NamedKey, response: Any) -> Item | None:
    """Convert a `kv.get` response to an `Item`, or to None for `NotFound`. Raises any other error."""
    if isinstance(response, NotFound):
        return None
    if isinstance(response, PeernodeError):
        raise response
    return as_item({"key": named_key[1], **response})


class NearCacheEntry:
    """A cached read result. `item` is None if the key does not exist.

    `generation` identifies the connection on which the key was read. Only that connection receives its
    invalidation.
    """

    __slots__ = ("expires_s", "generation", "is_used", "item", "size")

    def __init__(self, item: Item | None, generation: int, read_s: float, size: int) -> None:
        self.item = item
        self.generation = generation
        self.size = size
        left_ms = item.expires_in_ms if item is not None else None
        self.expires_s = read_s + left_ms / 1000 - EXPIRY_MARGIN_S if left_ms else float("inf")
        """The `boot_time_s` at which the entry expires.

        Ephemeral keys (`expires_in_ms` 0) have no deadline, because the daemon invalidates them when their node
        dies.
        """
        self.is_used = False

    def current_item(self, now_s: float) -> Item | None:
        """Return the cached item with `expires_in_ms` recomputed for `now_s`."""
        if self.item is None or not self.item.expires_in_ms:
            return self.item
        return self.item._replace(expires_in_ms=round((self.expires_s + EXPIRY_MARGIN_S - now_s) * 1000))


class NearCache:
    """A client-side read cache of at most `bytes_max` bytes, with second-chance (CLOCK) eviction.

    If `serves_stale` is true, the last known value is served, however old, when the daemon does not respond.
    """

    def __init__(self, bytes_max: int, serves_stale: bool) -> None:
        if bytes_max < ENTRY_OVERHEAD_BYTES:
            raise ValueError(
                f"near={bytes_max} is invalid: give the cache size as a number of bytes, for example 64 << 20"
            )
        self.bytes_max, self.serves_stale = bytes_max, serves_stale
        self.next_poll_s = 0.0
        """The `boot_time_s` at which to poll the socket for invalidations again."""
        self.backoff_until_s = 0.0
        """After a timeout, stale values are served without contacting the daemon until this time.

        It is 0 while the daemon responds.
        """
        self.hits = self.misses = self.stale_hits = 0
        self._entries: OrderedDict[NamedKey, NearCacheEntry] = OrderedDict()
        self._bytes = 0
        self._generation = 0
        self._validated_s = 0.0
        """All entries read on the current connection were up to date at this `boot_time_s` or later."""
        self._last_ping_s = 0.0
        """When the last ping was sent to revalidate the cache."""
        self._in_flight: dict[int, tuple[NamedKey | None, float]] = {}
        """For each in-flight request, by message id: the key to cache (if a tracked read), and the send time."""

    def stats(self) -> NearStats:
        return NearStats(
            self.hits, self.misses, self.stale_hits, len(self._entries), self._bytes, self.bytes_max
        )

    def find(self, named_key: NamedKey, now_s: float) -> NearCacheEntry | None:
        """Return a key's cache entry and count a hit, or return None if there is no valid entry."""
        entry = self._entries.get(named_key)
        if (
            entry is None
            or entry.generation != self._generation
            or now_s >= entry.expires_s
            or now_s >= self._validated_s + STALENESS_MAX_S
        ):
            return None
        entry.is_used = True
        self.hits += 1
        return entry

    def find_stale(self, named_key: NamedKey, now_s: float) -> NearCacheEntry | None:
        """Return a key's unexpired but possibly stale entry, or None if absent or stale reads are disabled."""
        entry = self._entries.get(named_key) if self.serves_stale else None
        return entry if entry is not None and now_s < entry.expires_s else None

    def serve_stale(self, entry: NearCacheEntry, now_s: float) -> Item | None:
        """Return a possibly stale entry's item and count a stale hit, when the daemon has not responded."""
        entry.is_used = True
        self.stale_hits += 1
        return entry.current_item(now_s)

    def claim_ping(self, now_s: float) -> bool:
        """Return whether a ping is due to keep the cache valid. If so, the caller must send it."""
        is_due = (
            max(self._validated_s, self._last_ping_s) + PING_INTERVAL_S
            <= now_s
            < self._validated_s + STALENESS_MAX_S
        )
        if is_due:
            self._last_ping_s = now_s
        return is_due

    # Callbacks from the connection, in wire order

    def on_connect(self) -> None:
        """Start a new connection generation. Entries read on earlier connections are no longer valid."""
        self._generation += 1
        self._in_flight.clear()
        self.backoff_until_s = 0.0

    def on_request(self, msgid: int, params: dict[str, Any]) -> None:
        """Record a request that is about to be sent, so that its response can validate and fill the cache."""
        named_key = (params.get("keyspace", DEFAULT_KEYSPACE), params["key"]) if "track" in params else None
        self._in_flight[msgid] = named_key, boot_time_s()

    def on_withdrawn(self, msgid: int) -> None:
        """Forget a request that will not be sent after all."""
        self._in_flight.pop(msgid, None)

    def on_response(self, msgid: int, error: Any, result: Any) -> None:
        """Revalidate the cache on any response, and cache the result of a tracked read."""
        named_key, sent_s = self._in_flight.pop(msgid, (None, 0.0))
        self._validated_s, self.backoff_until_s = max(self._validated_s, sent_s), 0.0
        if named_key is None:
            return
        self._drop(named_key)
        payload = error if isinstance(error, dict) else result
        if isinstance(payload, dict) and payload.get("tracked"):
            self._insert(
                named_key, None if payload is error else as_item({"key": named_key[1], **payload}), sent_s
            )

    def invalidate(self, notice: dict[str, Any]) -> None:
        """Drop the key named in an invalidation, or the whole cache if the invalidation names no key."""
        if "key" in notice:
            self._drop((notice["keyspace"], notice["key"]))
        else:
            self._entries, self._bytes = OrderedDict(), 0

    def _insert(self, named_key: NamedKey, item: Item | None, read_s: float) -> None:
        size = ENTRY_OVERHEAD_BYTES + len(named_key[1]) + (len(item.value) if item is not None else 0)
        if size > self.bytes_max:
            return
        self._entries[named_key] = NearCacheEntry(item, self._generation, read_s, size)
        self._bytes += size
        # At most two passes, because the first clears every `is_used` flag.
        while self._bytes > self.bytes_max:
            oldest, entry = next(iter(self._entries.items()))
            if entry.is_used:
                entry.is_used = False
                self._entries.move_to_end(oldest)
            else:
                self._drop(oldest)

    def _drop(self, named_key: NamedKey) -> None:
        if (entry := self._entries.get(named_key)) is not None:
            # Not `pop`: a signal handler may raise after a call, before `_bytes` is updated.
            del self._entries[named_key]
            self._bytes -= entry.size

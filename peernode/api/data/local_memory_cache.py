"""A node-local, in-memory cache with TTLs and LRU eviction.

An entry is never served at or after its expiry, and the cache never exceeds `bytes_max` or `entries_max`. A put
first removes some expired entries, then evicts the least recently used ones until the new entry fits. The cache is
not replicated and does not survive a restart. Callers pass the time in monotonic seconds, so wall clock changes do
not affect expiry.

The cache is separate from the replicated store: a write to the store neither fills it nor evicts from it. Clients use
it through ttl_cache_methods.py, and only their invalidations reach other nodes, by gossip (protocol/invalidation.py).

The work per call is bounded. Entries are grouped by expiry time into one-second buckets, which `sweep` empties
incrementally. The keys are also kept sorted, so a glob invalidation scans only the keys under its literal prefix.
These scans are rate-limited: a glob that would exceed the limit removes all keys with its prefix instead.
"""

from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict

import msgspec

from peernode.protocol.invalidation import Glob

from ...limits import (
    TTL_CACHE_BYTES_MAX,
    TTL_CACHE_ENTRIES_MAX,
    TTL_CACHE_GLOB_KEYS_PER_S_MAX,
    TTL_CACHE_GLOB_STEPS_PER_KEY,
    TTL_CACHE_OVERHEAD_BYTES,
    TTL_CACHE_SWEEP_MAX,
)


class TtlCacheEntry(msgspec.Struct, frozen=True, gc=False):
    """A cached key and value, valid until `expires_s` on the monotonic clock."""

    key: bytes
    value: bytes
    expires_s: float

    @property
    def size(self) -> int:
        return TTL_CACHE_OVERHEAD_BYTES + len(self.key) + len(self.value)

    @property
    def bucket(self) -> int:
        return int(self.expires_s)


class TtlCacheCounters(msgspec.Struct):
    """Cache statistics since the daemon started.

    An entry that is removed without an explicit delete is counted as evicted, expired or invalidated.
    """

    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expired: int = 0
    invalidations: int = 0  # invalidations received, even if they matched no entry
    invalidated: int = 0
    emptied: int = 0  # times that a glob exceeded the scan budget and removed its whole prefix


class TtlCache:
    """A bounded LRU cache of byte strings with per-entry TTLs. Callers enforce key and value size limits."""

    def __init__(
        self,
        now_s: float,
        bytes_max: int = TTL_CACHE_BYTES_MAX,
        entries_max: int = TTL_CACHE_ENTRIES_MAX,
        glob_keys_per_s_max: float = TTL_CACHE_GLOB_KEYS_PER_S_MAX,
    ) -> None:
        self.bytes_max, self.entries_max = bytes_max, entries_max
        self.counts = TtlCacheCounters()
        self.bytes_held = 0
        self._entries: OrderedDict[bytes, TtlCacheEntry] = OrderedDict()  # least recently used first
        self._sorted_keys: list[bytes] = []
        self._buckets: dict[int, dict[bytes, None]] = {}
        self._next_bucket = int(now_s)
        self._glob_keys_per_s_max = self._glob_keys_left = glob_keys_per_s_max
        self._refilled_s = now_s

    def __len__(self) -> int:
        """Return the number of entries, including expired ones that have not been removed yet."""
        return len(self._entries)

    def put(self, key: bytes, value: bytes, ttl_s: float, now_s: float) -> None:
        """Cache a value for `ttl_s` seconds. It may be evicted earlier if the cache fills up."""
        cached = TtlCacheEntry(key, value, now_s + ttl_s)
        replaced = self._entries.pop(key, None)
        if replaced is None:
            insort(self._sorted_keys, key)
        else:
            self._account_removal(replaced, now_s)
        self.sweep(now_s)
        self._evict_for(cached.size, now_s)
        self._entries[key] = cached
        self._buckets.setdefault(cached.bucket, {})[key] = None
        self.bytes_held += cached.size

    def get(self, key: bytes, now_s: float) -> TtlCacheEntry | None:
        cached = self._entries.get(key)
        if cached is not None and cached.expires_s > now_s:
            self._entries.move_to_end(key)
            self.counts.hits += 1
            return cached
        self.counts.misses += 1
        self._drop(key, now_s)
        return None

    def delete(self, key: bytes, now_s: float) -> bool:
        """Remove a key from the cache, and return whether it had an unexpired entry."""
        return self._drop(key, now_s)

    def clear(self) -> int:
        """Remove all entries and return their number."""
        cleared = len(self)
        self._entries.clear()
        self._sorted_keys.clear()
        self._buckets.clear()
        self.bytes_held = 0
        return cleared

    def invalidate(self, key: bytes, now_s: float) -> int:
        """Remove an invalidated key, and return the number of unexpired entries removed (0 or 1)."""
        self.counts.invalidations += 1
        dropped = int(self._drop(key, now_s))
        self.counts.invalidated += dropped
        return dropped

    def invalidate_glob(self, glob: Glob, now_s: float) -> int:
        """Remove the keys that match a glob pattern, and return the number of entries removed."""
        self.counts.invalidations += 1
        dropped = self._drop_matching(glob, now_s)
        self.counts.invalidated += dropped
        return dropped

    def sweep(self, now_s: float, work_max: int = TTL_CACHE_SWEEP_MAX) -> bool:
        """Remove up to `work_max` expired entries, and return whether more may remain.

        Entries that expired within the current second are left for a later sweep.
        """
        for _ in range(work_max):
            if self._next_bucket >= int(now_s):
                return False
            if bucket := self._buckets.get(self._next_bucket):
                self._drop(next(iter(bucket)), now_s)
            else:
                self._next_bucket += 1
        return True

    def _evict_for(self, size: int, now_s: float) -> None:
        assert size <= self.bytes_max, size
        while self.bytes_held + size > self.bytes_max or len(self) >= self.entries_max:
            key, oldest = self._entries.popitem(last=False)
            del self._sorted_keys[bisect_left(self._sorted_keys, key)]
            self.counts.evictions += self._account_removal(oldest, now_s)

    def _drop(self, key: bytes, now_s: float) -> bool:
        """Remove a key's entry, and return True if it existed and had not expired."""
        cached = self._entries.pop(key, None)
        if cached is None:
            return False
        del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        return self._account_removal(cached, now_s)

    def _drop_matching(self, glob: Glob, now_s: float) -> int:
        """Remove the entries that match `glob`, or all with its prefix if matching would exceed the scan budget.

        Return the number of entries removed. Expired entries are included only if the whole cache is cleared.
        """
        length = len(glob.prefix)
        start = bisect_left(self._sorted_keys, glob.prefix, key=lambda key: key[:length])
        end = bisect_right(self._sorted_keys, glob.prefix, key=lambda key: key[:length])
        keys = self._sorted_keys[start:end] if self._spend_scan_budget(end - start, now_s) else None
        steps = sum(map(len, keys or ())) * (len(glob.pattern) - length)
        if keys is None or not self._spend_scan_budget(
            max(0, steps // TTL_CACHE_GLOB_STEPS_PER_KEY - len(keys)), now_s
        ):
            self.counts.emptied += 1
            stale = keys = self._sorted_keys[start:end]  # a user's grant may cover no more than the prefix
        else:
            stale = [key for key in keys if glob.matches(key)]
        if len(stale) == len(self):
            return self.clear()
        dropped = sum(self._account_removal(self._entries.pop(key), now_s) for key in stale)
        self._sorted_keys[start:end] = [key for key in keys if key in self._entries]
        return dropped

    def _spend_scan_budget(self, keys: int, now_s: float) -> bool:
        """Charge a glob scan of `keys` keys to the rate limiter, and return whether the scan is allowed.

        The limiter is a token bucket whose capacity is one second's allowance.
        """
        refill = (now_s - self._refilled_s) * self._glob_keys_per_s_max
        self._refilled_s = now_s
        self._glob_keys_left = min(self._glob_keys_per_s_max, self._glob_keys_left + refill)
        if keys > self._glob_keys_left:
            return False
        self._glob_keys_left -= keys
        return True

    def _account_removal(self, cached: TtlCacheEntry, now_s: float) -> bool:
        """Update the byte count and expiry bucket for a removed entry, and return whether it was unexpired."""
        self.bytes_held -= cached.size
        bucket = self._buckets[cached.bucket]
        del bucket[cached.key]
        if not bucket:
            del self._buckets[cached.bucket]
        is_live = cached.expires_s > now_s
        self.counts.expired += not is_live
        return is_live

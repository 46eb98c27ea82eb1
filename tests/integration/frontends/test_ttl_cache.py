"""Tests of the node-local TTL cache with a manual clock: limits, eviction order, expiry and counters."""

from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peernode.api.data.local_memory_cache import TtlCache, TtlCacheCounters
from peernode.limits import TTL_CACHE_OVERHEAD_BYTES
from peernode.protocol.invalidation import Glob

MIB = 1 << 20


def value_of(cache: TtlCache, key: bytes, now_s: float) -> bytes | None:
    cached = cache.get(key, now_s)
    return cached.value if cached is not None else None


def cached_keys(cache: TtlCache, now_s: float, keys: bytes = b"abcdefgh") -> bytes:
    """Treat each byte of `keys` as a key, and return those that are cache hits at `now_s`."""
    return bytes(key for key in keys if cache.get(bytes([key]), now_s) is not None)


def filled(cache: TtlCache, keys: bytes = b"abcd", ttl_s: float = 100.0) -> TtlCache:
    for key in keys:
        cache.put(bytes([key]), b"v", ttl_s, 0.0)
    return cache


# Expiry


def test_an_entry_is_served_until_its_ttl_is_over() -> None:
    """An entry is served until just before its expiry time, but not at that time."""
    cache = TtlCache(0.0)
    cache.put(b"k", b"v", 5.0, 10.0)

    assert [value_of(cache, b"k", now_s) for now_s in (10.0, 14.999, 15.0, 16.0)] == [b"v", b"v", None, None]
    assert (len(cache), cache.bytes_held, cache.counts.expired) == (0, 0, 1)


def test_writing_again_begins_a_new_ttl() -> None:
    """Overwriting a key replaces its TTL, even with a shorter one."""
    cache = TtlCache(0.0)
    cache.put(b"longer", b"1", 1.0, 0.0)
    cache.put(b"longer", b"22", 10.0, 0.5)
    cache.put(b"shorter", b"1", 10.0, 0.0)
    cache.put(b"shorter", b"22", 1.0, 0.5)

    assert (value_of(cache, b"longer", 5.0), value_of(cache, b"shorter", 5.0)) == (b"22", None)
    assert cache.bytes_held == TTL_CACHE_OVERHEAD_BYTES + len(b"longer22")


def test_expired_entries_are_cleaned_up_a_few_at_a_time() -> None:
    """Each `sweep` removes at most `work_max` expired entries, and returns False once none are left."""
    cache = filled(TtlCache(0.0), b"abcdefgh", ttl_s=1.5)
    cache.put(b"live", b"v", 100.0, 0.0)

    assert (cache.sweep(1.9), len(cache)) == (False, 9), "entries of the current second wait"
    sizes = []
    while cache.sweep(50.0, work_max=3):
        sizes.append(len(cache))

    assert max(before - after for before, after in zip([9, *sizes], sizes, strict=False)) == 3
    assert (len(cache), cache.counts) == (1, TtlCacheCounters(expired=8))


def test_put_removes_expired_entries() -> None:
    """A put also removes expired entries, so they are freed even if they are never read."""
    cache = filled(TtlCache(0.0), b"abcd", ttl_s=1.0)
    cache.put(b"new", b"v", 1.0, 10.0)

    assert len(cache) == 1


# Bounds


def test_least_recently_used_entry_is_evicted() -> None:
    """The least recently used entry is evicted first. Both reads and writes count as uses."""
    cache = filled(TtlCache(0.0, entries_max=4), b"abcd")
    cache.get(b"a", 1.0)
    cache.put(b"b", b"new", 100.0, 1.0)
    cache.put(b"e", b"v", 100.0, 1.0)

    assert cached_keys(cache, 2.0) == b"abde"
    assert cache.counts.evictions == 1


def test_bytes_are_bounded() -> None:
    """The byte limit covers keys, values and overhead, so one large value evicts several small ones."""
    small = TTL_CACHE_OVERHEAD_BYTES + 2
    cache = filled(TtlCache(0.0, bytes_max=4 * small), b"abcd")
    assert (cached_keys(cache, 1.0), cache.bytes_held) == (b"abcd", 4 * small)

    cache.put(b"e", b"v" * (small + 2), 100.0, 1.0)
    assert (cached_keys(cache, 2.0), cache.counts.evictions) == (b"de", 3)


def test_expired_entries_are_removed_before_eviction() -> None:
    """A full cache removes expired entries before live ones, even if they were used more recently."""
    cache = filled(TtlCache(0.0, entries_max=4), b"ab", ttl_s=100.0)
    filled(cache, b"cd", ttl_s=1.0)
    for key in b"ef":
        cache.put(bytes([key]), b"v", 100.0, 10.0)

    assert (cached_keys(cache, 11.0), cache.counts.evictions, cache.counts.expired) == (b"abef", 0, 2)


def test_entry_larger_than_the_cache_fails_an_assertion() -> None:
    """An entry larger than the whole cache fails an assertion instead of causing an endless eviction loop.

    The protocol's limits on keys and values normally rule this out.
    """
    with pytest.raises(AssertionError):
        TtlCache(0.0, bytes_max=1000).put(b"k", b"v" * 1000, 1.0, 0.0)


# Deletion and invalidation


def test_delete_returns_whether_the_key_was_live() -> None:
    """`delete` returns True for a live entry, and False for a missing or expired one."""
    cache = filled(TtlCache(0.0), b"ab")
    cache.put(b"old", b"v", 1.0, 0.0)

    assert [cache.delete(key, 5.0) for key in (b"a", b"a", b"old", b"never")] == [True, False, False, False]
    assert cached_keys(cache, 5.0) == b"b"


def test_clear_drops_everything() -> None:
    """`clear` removes all entries but keeps the counters, which accumulate from the daemon's start."""
    cache = filled(TtlCache(0.0), b"abcd")
    cache.get(b"a", 1.0)

    assert (cache.clear(), len(cache), cache.bytes_held, cache.counts.hits) == (4, 0, 0, 1)
    assert cached_keys(filled(cache, b"ab"), 1.0) == b"ab"


def test_glob_invalidates_matching_keys() -> None:
    """A glob invalidates exactly the matching keys, even if it starts with a wildcard."""
    cache = TtlCache(0.0, entries_max=4)
    for key in (b"user/1", b"user/2/name", b"user/2/mail", b"group/2"):
        cache.put(key, b"v", 100.0, 0.0)

    assert cache.invalidate_glob(Glob(b"user/2/*"), 1.0) == 2
    assert cache.invalidate_glob(Glob(b"*/2"), 1.0) == 1
    assert cache.invalidate_glob(Glob(b"nobody/*"), 1.0) == 0
    assert [
        key for key in (b"user/1", b"user/2/name", b"user/2/mail", b"group/2") if cache.get(key, 1.0)
    ] == [b"user/1"]
    assert (cache.counts.invalidations, cache.counts.invalidated) == (3, 3)


def test_counters_track_lookups_and_removals() -> None:
    """Every lookup is counted as a hit or a miss, and every removal is counted under one cause."""
    cache = filled(TtlCache(0.0, entries_max=2), b"abc")  # a is evicted
    cache.get(b"c", 1.0)
    cache.get(b"never", 1.0)
    cache.invalidate(b"b", 1.0)
    cache.invalidate(b"b", 1.0)
    cache.get(b"c", 100.0)  # c has expired

    assert cache.counts == TtlCacheCounters(
        hits=1, misses=2, evictions=1, expired=1, invalidations=2, invalidated=1, emptied=0
    )


def test_exceeding_the_glob_budget_keeps_keys_outside_the_prefix() -> None:
    """A user who may invalidate one prefix cannot clear other keys with an expensive glob."""
    cache = filled(TtlCache(0.0, glob_keys_per_s_max=0), b"abcd")
    cache.invalidate_glob(Glob(b"b*x"), 0.0)
    assert (cached_keys(cache, 0.0), cache.counts.emptied) == (b"acd", 1)


def test_exceeding_the_glob_budget_clears_the_cache() -> None:
    """If glob invalidations scan too many keys per second, the whole cache is cleared instead.

    Invalidating too much is safe and cheap, whereas continuous scanning would stall the node.
    """
    cache = filled(TtlCache(0.0, glob_keys_per_s_max=10), b"abcd")
    for _ in range(2):
        cache.invalidate_glob(Glob(b"*x"), 0.0)
    assert (cached_keys(cache, 0.0), cache.counts.emptied) == (b"abcd", 0)

    cache.invalidate_glob(Glob(b"*x"), 0.1)
    assert (cached_keys(cache, 0.1), cache.counts.emptied, cache.counts.invalidated) == (b"", 1, 4)

    filled(cache, b"abcd")
    cache.invalidate_glob(Glob(b"*x"), 2.0)
    assert (cached_keys(cache, 2.0), cache.counts.emptied) == (b"abcd", 1)


def test_glob_scans_only_keys_with_its_prefix() -> None:
    """Keys outside a glob's literal prefix do not count against the scan budget."""
    cache = TtlCache(0.0, glob_keys_per_s_max=1)
    for number in range(1000):
        cache.put(b"other/%d" % number, b"v", 100.0, 0.0)
    cache.put(b"user/1", b"v", 100.0, 0.0)

    assert (cache.invalidate_glob(Glob(b"user/*"), 0.0), len(cache)) == (1, 1000)


# Against a model


@dataclass
class Model:
    """A minimal reference model of a TTL cache without size limits."""

    values: dict[bytes, tuple[bytes, float]] = field(default_factory=dict)

    def get(self, key: bytes, now_s: float) -> bytes | None:
        value, expires_s = self.values.get(key, (b"", 0.0))
        return value if now_s < expires_s else None


names = st.sampled_from([b"a", b"ab", b"abc", b"b", b"b/1", b"b/2", b"c"])
globs = st.sampled_from([b"a*", b"?", b"*b*", b"b/*", b"*", b"x*", b"?b*"])
steps = st.one_of(
    st.tuples(st.just("put"), names, st.binary(max_size=40), st.sampled_from([0.3, 1.0, 2.5, 60.0])),
    st.tuples(st.just("get"), names),
    st.tuples(st.just("delete"), names),
    st.tuples(st.just("invalidate"), names),
    st.tuples(st.just("glob"), globs),
    st.tuples(st.just("wait"), st.sampled_from([0.1, 0.3, 1.0, 7.0, 500.0])),
    st.tuples(st.just("sweep"), st.integers(1, 5)),
)


def compare_with_model(cache: TtlCache, script: list[tuple], *, fits_all: bool) -> None:
    """Apply the steps of `script` to both the cache and the reference model, and compare their results."""
    model, now_s = Model(), 1000.0
    for step in script:
        match step:
            case ("put", key, value, ttl_s):
                cache.put(key, value, ttl_s, now_s)
                model.values[key] = (value, now_s + ttl_s)
                assert value_of(cache, key, now_s) == value
            case ("get", key):
                cached, expected = value_of(cache, key, now_s), model.get(key, now_s)
                assert cached == expected or (cached is None and not fits_all)
            case ("delete", key):
                was_there = model.get(key, now_s) is not None
                assert cache.delete(key, now_s) == was_there or not fits_all
                model.values.pop(key, None)
            case ("invalidate", key):
                cache.invalidate(key, now_s)
                model.values.pop(key, None)
            case ("glob", pattern):
                cache.invalidate_glob(Glob(pattern), now_s)
                model.values = {k: v for k, v in model.values.items() if not Glob(pattern).matches(k)}
            case ("wait", passed_s):
                now_s += passed_s
            case ("sweep", work_max):
                cache.sweep(now_s, work_max)
        check_bounds(cache)
    for key in model.values:
        assert value_of(cache, key, now_s) == model.get(key, now_s) or not fits_all


def check_bounds(cache: TtlCache) -> None:
    """Assert that the cache's indexes and byte count are consistent and within its limits."""
    entries = cache._entries.values()
    assert len(cache) == len(cache._sorted_keys) == sum(map(len, cache._buckets.values()))
    assert cache._sorted_keys == sorted(cache._entries)
    assert all(cache._buckets.values()), "a bucket that is empty is gone"
    assert cache.bytes_held == sum(entry.size for entry in entries) <= cache.bytes_max
    assert len(cache) <= cache.entries_max


@settings(deadline=None)
@given(st.lists(steps, max_size=60))
def test_large_cache_matches_the_model(script: list[tuple]) -> None:
    """A cache that never has to evict serves all live entries, and no expired or removed ones."""
    compare_with_model(TtlCache(1000.0), script, fits_all=True)


@settings(deadline=None)
@given(st.lists(steps, max_size=60), st.integers(1, 4), st.integers(1, 4))
def test_small_cache_never_serves_a_wrong_value(
    script: list[tuple], entries_max: int, entries_bytes: int
) -> None:
    """A cache that has to evict may miss, but every hit is the latest value and has not expired."""
    bytes_max = entries_bytes * (TTL_CACHE_OVERHEAD_BYTES + 45)
    compare_with_model(TtlCache(1000.0, bytes_max=bytes_max, entries_max=entries_max), script, fits_all=False)

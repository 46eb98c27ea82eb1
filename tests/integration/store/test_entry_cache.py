"""The entry cache in front of SQLite never returns a superseded entry, and respects its byte limit."""

from random import Random

from peernode.limits import ENTRY_OVERHEAD_BYTES
from peernode.protocol.core.rows import Entry
from peernode.protocol.types import FullKey, NodeId
from peernode.store.reads.cache import SEGMENTS, WRITTEN_DIVISOR, EntryCache

KEY_BYTES = 6
ENTRY_BYTES = ENTRY_OVERHEAD_BYTES + KEY_BYTES
CAPACITY = 8 * WRITTEN_DIVISOR
"""The capacity of the caches under test, in entries with an empty value."""


def write(cache: EntryCache, written: Entry) -> None:
    cache.replace(written.keyspace, {written.key: written})


def entry(number: int, value: bytes | None = b"", keyspace: int = 1, seq: int = 1) -> Entry:
    return Entry(keyspace, b"%0*d" % (KEY_BYTES, number), 1, NodeId(b"n" * 32), 1, seq, value)


def cached_among(cache: EntryCache, entries: list[Entry]) -> list[Entry]:
    return [it for it in entries if cache.get(it.keyspace, it.key) is it]


def test_cache_returns_the_latest_entry_or_none() -> None:
    """No hit is stale during random writes, deletes and reads in two keyspaces that overflow the cache."""
    cache, random, hits = EntryCache(CAPACITY * ENTRY_BYTES), Random(1), 0
    stored: dict[FullKey, Entry] = {}
    for seq in range(60_000):
        value = random.choice([None, b"", bytes(300), bytes(4000)])
        new = entry(int(random.expovariate(1 / 300)), value, random.randrange(2), seq)
        full_key, draw = (new.keyspace, new.key), random.random()
        if draw < 0.002:
            batch = [entry(random.randrange(600), random.choice([None, value]), 1, seq) for _ in range(40)]
            new_keys = {it.key for it in batch if (1, it.key) not in stored}
            assert new_keys <= set(cache.replace(1, {it.key: it for it in batch}))
            stored |= {(1, it.key): it for it in batch}
        elif draw < 0.3:
            stored[full_key] = new
            write(cache, new)
        elif draw < 0.35:
            stored.pop(full_key, None)
            cache.discard(*full_key)
        elif (cached := cache.get(*full_key)) is not None:
            assert cached is stored[full_key]
            hits += 1
        elif full_key in stored:
            cache.add(stored[full_key])

    kept = cached_among(cache, list(stored.values()))
    assert hits > 5000
    assert sum(ENTRY_BYTES + len(it.value or b"") for it in kept) <= CAPACITY * ENTRY_BYTES
    assert len(kept) < len(stored)


def test_oldest_entries_are_evicted_first() -> None:
    """Entries are evicted in insertion order, even if an entry is the only one of its keyspace."""
    cache = EntryCache(CAPACITY * ENTRY_BYTES)
    entries = [entry(0, keyspace=2), *map(entry, range(5 * CAPACITY))]
    for it in entries:
        write(cache, it)

    assert cached_among(cache, entries[:CAPACITY]) == []
    assert cached_among(cache, entries[-CAPACITY // 8 :]) == entries[-CAPACITY // 8 :]
    assert 3 * CAPACITY // 4 < len(cached_among(cache, entries)) <= CAPACITY


def test_overwrites_and_tombstones_evict_nothing() -> None:
    """Repeated overwrites and a stream of tombstones do not evict unrelated entries."""
    cache, quiet = EntryCache(CAPACITY * ENTRY_BYTES), [*map(entry, range(CAPACITY // 8))]
    for it in quiet:
        cache.add(it)
    for number in range(5 * CAPACITY):
        write(cache, entry(CAPACITY + number % 20, bytes(number % 50)))
        write(cache, entry(2 * CAPACITY + number, None))

    assert cached_among(cache, quiet) == quiet


def test_entry_larger_than_a_segment_is_not_cached() -> None:
    """An entry larger than a cache segment is not cached, and the entry that it supersedes is removed."""
    cache, large = EntryCache(CAPACITY * ENTRY_BYTES), entry(1, bytes(CAPACITY * ENTRY_BYTES // SEGMENTS))
    cache.add(entry(1))
    write(cache, large)

    assert cache.get(large.keyspace, large.key) is None

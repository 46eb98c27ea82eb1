"""Makes writes with a `request_id` idempotent: a retry gets the original response and writes nothing.

A request that repeats the id and the keys of an earlier one with other content is refused.

A response is stored in the same commit as its write. Its age is measured in cluster time, because the wall clock
may be adjusted between a request and its retry.
"""

import zlib
from collections import OrderedDict
from heapq import heapify, heappop, heappush
from itertools import count
from typing import assert_never

import msgspec

from ..core.component import Component
from ..core.memory import StoreMemory
from ..core.rows import Entry, RecordRow
from ..core.turn import Turn
from ..errors import RequestError
from ..inputs import Delete, Put, PutMany
from ..limits import REQUEST_ITEMS_KEPT_MAX, REQUESTS_KEPT_MS
from ..request_digests import REUSED_ID, digest_of
from ..types import FullKey

REQUEST_RECORD = "request"
COMPRESSED_ENTRIES_MIN = 8
"""A result with this many entries is compressed in memory. Those of one batch differ in little but their keys."""


def write_digest(write: Put | PutMany | Delete) -> bytes:
    """Return a hash of what a write asks for. A retry may change only how long it waits, and for what."""
    match write:
        case Put():
            lifetime = write.ttl_ms, write.while_alive, write.silence_s
            return digest_of(("put", write.value, lifetime, write.if_version, write.if_absent, write.context))
        case PutMany():
            return digest_of(("mput", write.items, write.if_absent, write.contexts))
        case Delete():
            return digest_of(("delete", write.if_version))
        case _:
            assert_never(write)


class CachedWrite(msgspec.Struct, frozen=True, array_like=True):
    """The result of a write request: when it ran, and the entries that it wrote, without their values."""

    at_ms: int
    entries: tuple[Entry, ...]
    digest: bytes = b""
    """The `write_digest` of the request. Results that version 1.0 has stored lack it."""


class KeptResult(msgspec.Struct, frozen=True, gc=False):
    """An encoded `CachedWrite`. Few results are ever read, and decoded entries would take many times the memory."""

    at_ms: int
    entry_count: int
    packed: bytes

    @classmethod
    def of(cls, result: CachedWrite, encoded: bytes) -> KeptResult:
        is_compressed = len(result.entries) >= COMPRESSED_ENTRIES_MIN
        return cls(result.at_ms, len(result.entries), zlib.compress(encoded, 1) if is_compressed else encoded)

    def decode(self) -> CachedWrite:
        is_compressed = self.entry_count >= COMPRESSED_ENTRIES_MIN
        return _decode(zlib.decompress(self.packed) if is_compressed else self.packed)


_decode = msgspec.msgpack.Decoder(CachedWrite).decode


class ResultPool:
    """Applies the age and size limits to the results of all stores of a node together."""

    def __init__(self) -> None:
        self.entry_count = 0
        self._heap: list[tuple[int, int, IdempotencyCache]] = []
        """Each cache that has results, as (time of its oldest result when it was added, tiebreaker, cache)."""
        self._tiebreakers = count()

    def add(self, cache: IdempotencyCache) -> None:
        """Start tracking a cache if it has results."""
        if (oldest_ms := cache.oldest_ms) is not None:
            heappush(self._heap, (oldest_ms, next(self._tiebreakers), cache))
        cache.is_tracked = oldest_ms is not None

    def remove(self, cache: IdempotencyCache) -> None:
        self._heap = [queued for queued in self._heap if queued[-1] is not cache]
        heapify(self._heap)

    def make_room(self, time_ms: int) -> None:
        """Evict the node's oldest results until none has expired and there is room for another."""
        while self._heap and (
            self.entry_count >= REQUEST_ITEMS_KEPT_MAX or time_ms - self._heap[0][0] > REQUESTS_KEPT_MS
        ):
            oldest_ms, _, cache = heappop(self._heap)
            if cache.oldest_ms == oldest_ms:
                cache.evict_oldest()
            self.add(cache)


class IdempotencyCache:
    """The results of recent writes by request id, oldest first.

    `stored` holds the persisted results: the store's records of kind `REQUEST_RECORD`.
    """

    def __init__(self, stored: dict[bytes, bytes], memory: StoreMemory) -> None:
        results = {
            request_id: KeptResult.of(_decode(encoded), encoded) for request_id, encoded in stored.items()
        }
        self._results = OrderedDict(sorted(results.items(), key=lambda item: item[1].at_ms))
        self._staged: list[bytes] = []
        self._evicted: list[bytes] = []
        """The evicted request ids that are still on disk, because only this store's own turn can delete them."""
        self.is_tracked = False
        self._pool = memory.pool(ResultPool, self._release)
        self._pool.entry_count += sum(result.entry_count for result in results.values())
        self._pool.add(self)

    @property
    def oldest_ms(self) -> int | None:
        """The time of the oldest result, or None if there are no results."""
        return next(iter(self._results.values())).at_ms if self._results else None

    def find(
        self, request_id: bytes, digest: bytes, full_keys: list[FullKey]
    ) -> tuple[Entry, ...] | RequestError | None:
        """Return the entries that this request has already written to `full_keys`, or None if it is a new one.

        Return an error if the id has written these keys for a request with another `digest`.
        """
        kept = self._results.get(request_id)
        if kept is None:
            return None
        cached = kept.decode()
        if sorted((entry.keyspace, entry.key) for entry in cached.entries) != sorted(full_keys):
            return None
        return cached.entries if cached.digest in (digest, b"") else REUSED_ID

    def record(
        self, turn: Turn, request_id: bytes, digest: bytes, entries: tuple[Entry, ...], time_ms: int
    ) -> None:
        """Stage the result of a request, and evict the results that exceed the age or size limit."""
        self._pool.make_room(time_ms)
        self.delete_evicted(turn)
        self._drop(request_id)  # the id may have been used before, for other keys
        written = tuple(msgspec.structs.replace(entry, value=None) for entry in entries)
        result = CachedWrite(time_ms, written, digest)
        encoded = msgspec.msgpack.encode(result)
        self._results[request_id] = KeptResult.of(result, encoded)
        self._pool.entry_count += len(entries)
        if not self.is_tracked:
            self._pool.add(self)
        self._staged.append(request_id)
        turn.stage(RecordRow(REQUEST_RECORD, request_id, encoded))

    def evict_oldest(self) -> None:
        self._evicted.append(next(iter(self._results)))
        self._drop(self._evicted[-1])

    def delete_evicted(self, turn: Turn) -> None:
        """Stage the deletion of the results that have been evicted from memory."""
        for request_id in self._evicted:
            turn.stage(RecordRow(REQUEST_RECORD, request_id, None))
        self._evicted.clear()

    def on_durable(self) -> None:
        self._staged.clear()

    def on_commit_failed(self) -> None:
        """Discard the staged results, because their commit failed."""
        for request_id in self._staged:
            self._drop(request_id)
        self._staged.clear()

    def _drop(self, request_id: bytes) -> None:
        dropped = self._results.pop(request_id, None)
        self._pool.entry_count -= dropped.entry_count if dropped is not None else 0

    def _release(self) -> None:
        self._pool.remove(self)
        while self._results:
            self._drop(next(iter(self._results)))


class EvictedResultPurger(Component):
    """Deletes the stored results that requests to other stores have evicted from a cache."""

    def __init__(self, cache: IdempotencyCache) -> None:
        self._cache = cache

    def tick(self, turn: Turn) -> None:
        self._cache.delete_evicted(turn)

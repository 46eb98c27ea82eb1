"""A Bloom filter that identifies most absent keys without a query, which takes SQLite twenty times as long.

Lookups of absent keys are frequent: caches miss constantly, and every write of a new key looks it up first.

A key's hash selects one byte, and three bits in it. The filter is built incrementally at the expense of lookups
that miss: every `STEP_MISSES` misses, the next keys are read from the index. It excludes no key until the first
scan is complete. Removed keys keep their bits, so the filter is rebuilt when it fills up.
"""

import sqlite3
from collections.abc import Callable, Collection, Iterable
from itertools import combinations
from typing import Any

from ...limits import KEY_FILTER_BYTES_MAX, KEY_FILTER_BYTES_MIN
from ..schema import sizes
from ..tables import ROOT_TABLES, Tables

STEP_MISSES, STEP_KEYS = 16, 512
"""After every `STEP_MISSES` lookup misses, `STEP_KEYS` keys are added to the new filter, which takes 0.3 ms."""
OVERLAP = 8
"""The number of keys by which consecutive build steps overlap. Some may be removed between the steps."""
AFTER_DISCARD_MISSES = 50_000
"""The misses before a discarded filter is built again: more than one commit of a snapshot causes."""
AFTER_FAILURE_MISSES = 100_000
STORE_BYTES_PER_FILTER_BYTE = 32
"""The ratio of database size to filter size. It gives at least 30 bits per key."""
MASKS = bytes(map(sum, combinations([1 << bit for bit in range(8)], 3)))
MASK_COUNT = len(MASKS)


class BloomBits:
    def __init__(self, size: int) -> None:
        self.bytes = bytearray(size)
        self.count = 0
        """The number of added keys that set at least one new bit."""

    def add(self, keys: Iterable[bytes]) -> None:
        bits, size = self.bytes, len(self.bytes)
        for hashed in map(hash, keys):
            if (mask := MASKS[hashed % MASK_COUNT]) & ~bits[index := (hashed >> 8) % size]:
                bits[index] |= mask
                self.count += 1


class KeyFilter:
    """A Bloom filter over all keys in one table of entries. Every committed key must be passed to `add`.

    `journaled_keys` returns the committed keys that may not be in the table yet.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        tables: Tables = ROOT_TABLES,
        journaled_keys: Callable[[], Iterable[bytes]] = tuple,
        bytes_max: int = KEY_FILTER_BYTES_MAX,
    ) -> None:
        self._connection = connection
        self._journaled_keys = journaled_keys
        self._bytes_max = bytes_max
        columns = f"{tables.column}keyspace, key"
        self._next_keys = (
            f"SELECT {columns} FROM {tables.prefix}entry WHERE ({columns}) > ({tables.placeholder}?, ?) "
            f"ORDER BY {columns} LIMIT {STEP_KEYS}"
        )
        self._before_all = (-1, b"") if tables is ROOT_TABLES else (-1, -1, b"")
        self._active: BloomBits | None = None
        self._rebuild_at = 0
        """The key count of the active filter at which a rebuild starts."""
        self._building: BloomBits | None = None
        self._last_keys: list[tuple[Any, ...]] = []
        """The last rows of the key index that were read into the filter being built."""
        self._misses_left = STEP_MISSES

    def is_absent(self, key: bytes) -> bool:
        """Return whether `key` is certain to be absent from every keyspace."""
        if self._active is None:
            return False
        bits, hashed = self._active.bytes, hash(key)
        return MASKS[hashed % MASK_COUNT] & ~bits[(hashed >> 8) % len(bits)] != 0

    def may_hold(self, keys: list[bytes]) -> set[bytes]:
        """Return those of `keys` that may be stored. False positives are possible."""
        if self._active is None:
            return set(keys)
        bits, size = self._active.bytes, len(self._active.bytes)
        return {
            key for key in keys if not MASKS[(hashed := hash(key)) % MASK_COUNT] & ~bits[(hashed >> 8) % size]
        }

    def add(self, keys: Collection[bytes]) -> None:
        for bits in filter(None, (self._active, self._building)):
            bits.add(keys)

    def discard(self) -> None:
        """Drop the filter, and postpone the next one. A store that fills from a snapshot would soon outgrow it."""
        self._active = self._building = None
        self._misses_left = AFTER_DISCARD_MISSES

    def record_miss(self) -> None:
        """Count a SQLite lookup that found no row, and periodically advance the filter's build if one is due."""
        self._misses_left -= 1
        if self._misses_left > 0:
            return
        self._misses_left = STEP_MISSES
        if self._active is None or self._active.count >= self._rebuild_at:
            try:
                is_intact = self._build_step()
            except sqlite3.DatabaseError, TypeError:
                # The read that needs those rows reports the corruption.
                is_intact = False
            if not is_intact:
                self._building, self._misses_left = None, AFTER_FAILURE_MISSES

    def _build_step(self) -> bool:
        """Add the next keys of the index to the filter being built. Return False if keys may have been skipped.

        A corrupt index can be out of order. Consecutive steps overlap to detect that.
        """
        if self._building is None:
            size = sizes(self._connection)[1] // STORE_BYTES_PER_FILTER_BYTE
            self._building = BloomBits(min(max(size, KEY_FILTER_BYTES_MIN), self._bytes_max))
            self._building.add(self._journaled_keys())
            self._last_keys = []
        full_keys = self._connection.execute(
            self._next_keys, self._last_keys[0] if self._last_keys else self._before_all
        ).fetchall()
        if full_keys != sorted(full_keys) or (
            self._last_keys and not (full_keys and full_keys[0] <= self._last_keys[-1])
        ):
            return False
        self._building.add(row[-1] for row in full_keys)
        self._last_keys = full_keys[-OVERLAP:]
        if len(full_keys) < STEP_KEYS:
            self._active, self._building = self._building, None
            # About 1 false positive in 30 at that count.
            self._rebuild_at = self._active.count + len(self._active.bytes) // 2
        return True

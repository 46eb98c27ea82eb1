"""What this node holds, in sums that every commit and every expiry keeps up to date.

The *content digest* is the sum of `item_hash` over all entries that are alive, modulo 2**128; people compare it. The
hidden keyspace never counts. Any other entry counts as long as it expires after `swept_ms`, the time up to which
expired entries have been taken out. The tally is stored together with that time, so after a restart it is right at
once.

The *row digest* is the sum of `row_hash` over all entries, alive or not. No clock changes it, so nodes compare it
(see comparing.py). It is not stored but counted: a `Census` reads the whole store after each start, a part at a time.
So it tells what is there, and not what was written. Where the two differ, the tally is corrected.
"""

from __future__ import annotations

from collections.abc import Iterable
from zlib import crc32

import msgspec

from ..effects import Entry
from ..keyspaces.names import HIDDEN
from ..limits import CENSUS_BYTES_MAX, CENSUS_ROWS_MAX, ROW_BUCKETS, SWEPT_MAX
from ..types import Slot
from ..wire.fields import COUNTER_MAX
from .entry import DIGEST_MODULUS, NEVER_MS, item_hash, row_bytes, row_hash
from .store import Store

BEFORE_ALL: Slot = (-1, b"")
BEHIND_ALL: Slot = (COUNTER_MAX + 1, b"")
HASH_BYTES = 4
"""How much of a row digest is told to peers."""


class TallySum(msgspec.Struct, frozen=True):
    """What one commit changes: the content digest, the number of keys, the row digest."""

    digest: int = 0
    keys: int = 0
    rows: int = 0

    def __add__(self, other: TallySum) -> TallySum:
        digest, rows = self.digest + other.digest, self.rows + other.rows
        return TallySum(digest % DIGEST_MODULUS, self.keys + other.keys, rows % DIGEST_MODULUS)

    def __sub__(self, other: TallySum) -> TallySum:
        digest, rows = self.digest - other.digest, self.rows - other.rows
        return TallySum(digest % DIGEST_MODULUS, self.keys - other.keys, rows % DIGEST_MODULUS)


NOTHING = TallySum()


def is_hidden(entry: Entry) -> bool:
    """Whether an entry is none of users: it is neither counted, listed nor told to those who watch."""
    return entry.is_lease or entry.keyspace in HIDDEN


class Tally:
    """`durable` counts committed rows, `staged` also those that are on their way to the disk."""

    def __init__(self, stored: bytes | None) -> None:
        digest, keys, self.swept_ms = (
            msgspec.msgpack.decode(stored, type=tuple[bytes, int, int]) if stored else (b"", 0, 0)
        )
        self.durable = TallySum(int.from_bytes(digest, "big"), keys)
        """Its row digest is only right once there was a census."""
        self.staged = self.durable
        self.census = Census()
        self._next_ms = 0
        """No entry that counts expires before this time, so until then a sweep need not ask the store."""

    def counts(self, entry: Entry | None) -> bool:
        return entry is not None and entry.live_at(self.swept_ms) and not is_hidden(entry)

    def replace(self, old: Entry | None, new: Entry) -> TallySum:
        """Note that `new` is staged in place of `old`. Returns the change."""
        change = self._worth(new, old)
        self.staged += change
        self.census.note(new, change)
        return change

    def expire(self, store: Store, time_ms: int) -> None:
        """Take out entries that have expired by `time_ms`; if there are very many, only the first of them."""
        if time_ms >= self._next_ms:
            last_ms = 0
            for count, entry in enumerate(store.expiring(self.swept_ms, time_ms)):
                if count >= SWEPT_MAX and entry.expires_ms > last_ms:
                    time_ms = last_ms
                    break
                last_ms = entry.expires_ms
                self._add(entry, TallySum(-item_hash(entry), -1))
            self._next_ms = store.next_expiry(time_ms) or NEVER_MS
        self.swept_ms = time_ms

    def revive(self, store: Store, time_ms: int) -> None:
        """Add entries again that are still alive at `time_ms`, as the clock was corrected backwards."""
        for entry in store.expiring(time_ms, self.swept_ms):
            self._add(entry, TallySum(item_hash(entry), 1))
        self.swept_ms = self._next_ms = time_ms

    def commit(self, change: TallySum, expires_ms: int) -> None:
        """A change is durable. `expires_ms`: when the first of its entries expires."""
        self.durable += change
        self._next_ms = min(self._next_ms, expires_ms)

    def roll_back(self) -> None:
        """Forget what was staged, as it was not stored."""
        self.staged = self.durable
        self.census = Census()

    def count_on(self, store: Store, staged: Iterable[Entry]) -> TallySum | None:
        """Go on with the census. At its end the tally is what was found; returns by how much it was wrong."""
        for entry in self.census.read_on(store, staged):
            self.census.count(entry, self._worth(entry))
        if not self.census.is_complete:
            return None
        wrong = self.census.found - self.staged
        self.staged += wrong
        self.durable += wrong
        return wrong

    def encode(self) -> bytes:
        """The tally with everything staged, to be stored in the commit that makes it true."""
        return msgspec.msgpack.encode(
            (self.staged.digest.to_bytes(16, "big"), self.staged.keys, self.swept_ms)
        )

    def _add(self, entry: Entry, change: TallySum) -> None:
        if not is_hidden(entry):
            self.durable += change
            self.staged += change
            self.census.note(entry, change)

    def _worth(self, entry: Entry, old: Entry | None = None) -> TallySum:
        """What an entry adds, in place of `old`."""
        counts, hashed = not is_hidden(entry), item_hash(entry)  # `old` has the same key
        rows = row_hash(entry, hashed)
        digest, keys = (hashed, 1) if counts and entry.live_at(self.swept_ms) else (0, 0)
        if old is not None:
            hashed = item_hash(old)
            rows -= row_hash(old, hashed)
            if counts and old.live_at(self.swept_ms):
                digest, keys = digest - hashed, keys - 1
        return TallySum(
            digest, keys, rows
        )  # sums are taken by the modulus, as that costs less than each change


class Census:
    """Counts everything that is stored, in the order of keyspace and key.

    What is staged counts as if it were stored, so a commit that fails ends the census, and the next one begins.
    """

    def __init__(self) -> None:
        self.found = NOTHING
        self._buckets = [0] * ROW_BUCKETS
        """The row digest of the keys of each bucket."""
        self._last = BEFORE_ALL
        """All up to this one was counted."""

    @property
    def is_complete(self) -> bool:
        return self._last == BEHIND_ALL

    def note(self, entry: Entry, change: TallySum) -> None:
        """Something changes at an entry's key. It matters if that was counted already."""
        if self.is_complete:  # what was found has been compared
            self._buckets[bucket_of(entry.key)] += change.rows
        elif (entry.keyspace, entry.key) <= self._last:
            self.count(entry, change)

    def count(self, entry: Entry, change: TallySum) -> None:
        self.found += change
        self._buckets[bucket_of(entry.key)] += change.rows  # the modulus would cost more than a few bits

    def read_on(self, store: Store, staged: Iterable[Entry]) -> Iterable[Entry]:
        """Read the next entries. They count from now on, and have to be noted."""
        found: dict[Slot, Entry] = {}
        size, before, self._last = 0, self._last, BEHIND_ALL
        for entry in store.behind(before):
            found[entry.keyspace, entry.key] = entry
            size += row_bytes(entry)
            if len(found) >= CENSUS_ROWS_MAX or size >= CENSUS_BYTES_MAX:
                self._last = (entry.keyspace, entry.key)
                break
        for entry in staged:
            if before < (entry.keyspace, entry.key) <= self._last:
                found[entry.keyspace, entry.key] = entry
        return found.values()

    def hashes(self) -> bytes:
        """The row digests of all buckets."""
        return b"".join(map(short_hash, self._buckets))

    def differing(self, hashes: bytes) -> set[int]:
        """The buckets in which a peer with these `hashes` holds something else."""
        size = HASH_BYTES
        return {
            bucket
            for bucket, digest in enumerate(self._buckets)
            if short_hash(digest) != hashes[bucket * size : (bucket + 1) * size]
        }


def bucket_of(key: bytes) -> int:
    return crc32(key) % ROW_BUCKETS


def short_hash(digest: int) -> bytes:
    """A row digest as peers are told it."""
    return (digest % (1 << 8 * HASH_BYTES)).to_bytes(HASH_BYTES, "big")

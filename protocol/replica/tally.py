"""What this node holds, in sums that every commit and every expiry keeps up to date.

The *content digest* is the sum of `item_hash` over all entries that are alive, modulo 2**128; people compare it. The
hidden keyspace never counts. Any other entry counts as long as it expires after `swept_ms`, the time up to which
expired entries have been taken out. The tally is stored together with that time, so after a restart it is right at
once.

The *row digest* is the sum of `row_hash` over all entries, alive or not; nodes compare it (see comparing.py). Where
markers end, each node drops them at its own time. So there only that counts which is alive at `as_of_ms`, a time that
moves in whole minutes. The row digest is not stored but counted: a `Census` reads the whole store after each start, a
part at a time. So it tells what is there, and not what was written. Where the two differ, the tally is corrected.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from zlib import crc32

import msgspec

from ..effects import Entry
from ..keyspaces.names import HIDDEN
from ..limits import CENSUS_BYTES_MAX, CENSUS_ROWS_MAX, ROW_BUCKETS, SWEPT_MAX
from ..types import Slot
from ..wire.fields import COUNTER_MAX
from .entry import DIGEST_MODULUS, NEVER_MS, item_hash, row_bytes, row_hash
from .store import Store

FIRST_SLOT: Slot = (-1, b"")
LAST_SLOT: Slot = (COUNTER_MAX + 1, b"")
Shape = tuple[int, bool]
"""The keyspace of a key, and whether it ends at a time."""
HASH_BYTES = 4
"""How much of a row digest is told to peers."""


class TallySum(msgspec.Struct, frozen=True):
    """What one commit changes: the content digest, the number of keys, the row digest, and the number of keys and
    markers together."""

    digest: int = 0
    keys: int = 0
    rows: int = 0
    entries: int = 0

    def __add__(self, other: TallySum) -> TallySum:
        digest, rows = self.digest + other.digest, self.rows + other.rows
        keys, entries = self.keys + other.keys, self.entries + other.entries
        return TallySum(digest % DIGEST_MODULUS, keys, rows % DIGEST_MODULUS, entries)

    def __sub__(self, other: TallySum) -> TallySum:
        digest, rows = self.digest - other.digest, self.rows - other.rows
        keys, entries = self.keys - other.keys, self.entries - other.entries
        return TallySum(digest % DIGEST_MODULUS, keys, rows % DIGEST_MODULUS, entries)


NOTHING = TallySum()
_NO_WORTH = (0, 0, 0, 0)


def is_hidden(entry: Entry) -> bool:
    """Whether an entry is none of users: it is neither counted, listed nor told to those who watch."""
    return entry.is_lease or entry.keyspace in HIDDEN


class Tally:
    """`durable` counts committed rows, `staged` also those that are on their way to the disk.

    `ending`: the keyspaces in which markers end. `recount` when there is one more.
    """

    def __init__(self, stored: bytes | None, ending: Collection[int] = ()) -> None:
        digest, keys, self.swept_ms = (
            msgspec.msgpack.decode(stored, type=tuple[bytes, int, int]) if stored else (b"", 0, 0)
        )
        self.durable = TallySum(int.from_bytes(digest, "big"), keys)
        """Its row digest and its entries are only right once there was a census."""
        self._sealed = self.durable
        self._digest = self._keys = self._rows = self._entries = 0
        """What this turn has changed so far. The modulus would cost more than a few bits."""
        self.census = Census()
        self.is_counted = False
        """Whether there was one."""
        self.sizes: Counter[Shape] | None = None
        """How many keys of each shape there are, staged ones too; None: that is not known until a census is over."""
        self.expired = 0
        """How many keys it has taken out."""
        self._ending = ending
        self.as_of_ms = 0
        self._next_ms = 0
        """No entry that counts expires before this time, so until then a sweep need not ask the store."""

    def counts(self, entry: Entry | None) -> bool:
        return entry is not None and entry.live_at(self.swept_ms) and not is_hidden(entry)

    @property
    def staged(self) -> TallySum:
        return self._sealed + TallySum(self._digest, self._keys, self._rows, self._entries)

    def replace(self, old: Entry | None, new: Entry | None) -> None:
        """Note that `new` is staged in place of `old`. None: there was nothing, or it is dropped."""
        digest, keys, rows, entries = _NO_WORTH if new is None else self._worth(new)
        if old is not None:
            less = self._worth(old)
            digest, keys, rows, entries = digest - less[0], keys - less[1], rows - less[2], entries - less[3]
        self._digest += digest
        self._keys += keys
        self._rows += rows
        self._entries += entries
        entry = old if new is None else new
        assert entry is not None
        self.census.note(entry, digest, keys, rows, entries)
        if keys or entry.expires_ms or (old is not None and old.expires_ms):
            for it, step in ((new, 1), (old, -1)):
                if it is not None and self.counts(it):
                    self._resize(it, step)

    def seal(self) -> TallySum:
        """End a turn, and return what it has changed."""
        change = TallySum(self._digest, self._keys, self._rows, self._entries)
        self._sealed += change
        self._digest = self._keys = self._rows = self._entries = 0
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
                self.expired += not is_hidden(entry)
            self._next_ms = store.next_expiry(time_ms) or NEVER_MS
        self.swept_ms = time_ms

    def revive(self, store: Store, time_ms: int) -> None:
        """Add entries again that are still alive at `time_ms`, as the clock was corrected backwards."""
        for entry in store.expiring(time_ms, self.swept_ms):
            self._add(entry, TallySum(item_hash(entry), 1))
        self.swept_ms = self._next_ms = time_ms

    def pass_to(self, store: Store, time_ms: int) -> None:
        """Take what has ended by `time_ms` out of the row digest; if that is very much, only the first of it."""
        last_ms = 0
        for count, entry in enumerate(store.ended(self.as_of_ms, time_ms) if self._ending else ()):
            if count >= CENSUS_ROWS_MAX and entry.expires_ms > last_ms:
                time_ms = last_ms
                break
            last_ms = entry.expires_ms
            if entry.keyspace in self._ending:
                self._change(entry, TallySum(rows=-row_hash(entry, 0)))
        self.as_of_ms = time_ms

    def recount(self) -> None:
        self.census = Census()

    def commit(self, change: TallySum, expires_ms: int) -> None:
        """A change is durable. `expires_ms`: when the first of its entries expires."""
        self.durable += change
        self._next_ms = min(self._next_ms, expires_ms)

    def roll_back(self) -> None:
        """Forget what was staged, as it was not stored."""
        self.seal()
        self._sealed, self.sizes = self.durable, None
        self.recount()

    def count_on(self, store: Store, staged: Iterable[Entry], dropped: Iterable[Slot]) -> TallySum | None:
        """Go on with the census. At its end the tally is what was found; returns by how much it was wrong."""
        for entry in self.census.read_on(store, staged, dropped):
            self.census.count(entry, *(worth := self._worth(entry)))
            self.census.sizes[entry.keyspace, entry.is_timed] += worth[1]
        if not self.census.is_complete:
            return None
        wrong = self.census.found - self.staged
        self._sealed += wrong
        self.durable += wrong
        self.is_counted, self.sizes = True, self.census.sizes
        return wrong

    def encode(self) -> bytes:
        """The tally with everything staged, to be stored in the commit that makes it true."""
        sealed = self._sealed
        return msgspec.msgpack.encode((sealed.digest.to_bytes(16, "big"), sealed.keys, self.swept_ms))

    def _add(self, entry: Entry, change: TallySum) -> None:
        if not is_hidden(entry):
            self._change(entry, change)
            self._resize(entry, change.keys)

    def _resize(self, entry: Entry, step: int) -> None:
        shape = entry.keyspace, entry.is_timed
        if self.sizes is not None:
            self.sizes[shape] += step
        if not self.census.is_complete and self.census.has_passed(entry):
            self.census.sizes[shape] += step

    def _change(self, entry: Entry, change: TallySum) -> None:
        self.durable += change
        self._sealed += change
        self.census.note(entry, change.digest, change.keys, change.rows, change.entries)

    def _is_compared(self, entry: Entry) -> bool:
        """Of an entry of a keyspace in which markers end."""
        return entry.expires_ms > self.as_of_ms if entry.expires_ms else entry.value is not None

    def _worth(self, entry: Entry) -> tuple[int, int, int, int]:
        """What an entry adds: the fields of a `TallySum`."""
        counts = 1 if entry.key and entry.keyspace not in HIDDEN else 0
        if not entry.expires_ms and entry.value is not None:
            hashed = item_hash(entry)
            return hashed if counts else 0, counts, hashed, counts
        is_live = counts and entry.live_at(self.swept_ms)
        hashed = item_hash(entry) if is_live or not entry.expires_ms else 0
        is_compared = entry.keyspace not in self._ending or self._is_compared(entry)
        rows = row_hash(entry, hashed) if is_compared else 0
        return (hashed, 1, rows, 1) if is_live else (0, 0, rows, counts)


class Census:
    """Counts everything that is stored, in the order of keyspace and key.

    What is staged counts as if it were stored, so a commit that fails ends the census, and the next one begins.
    """

    def __init__(self) -> None:
        self._digest = self._keys = self._entries = 0
        self.sizes: Counter[Shape] = Counter()
        self._buckets = [0] * ROW_BUCKETS
        """The row digest of the keys of each bucket."""
        self._last = FIRST_SLOT
        """All up to this one was counted."""
        self.is_complete = False

    @property
    def found(self) -> TallySum:
        return NOTHING + TallySum(self._digest, self._keys, sum(self._buckets), self._entries)

    def has_passed(self, entry: Entry) -> bool:
        return (entry.keyspace, entry.key) <= self._last

    def note(self, entry: Entry, digest: int, keys: int, rows: int, entries: int) -> None:
        """Something changes at an entry's key. It matters if that was counted already."""
        if self.is_complete:  # what was found has been compared
            self._buckets[bucket_of(entry.key)] += rows
        elif self.has_passed(entry):
            self.count(entry, digest, keys, rows, entries)

    def count(self, entry: Entry, digest: int, keys: int, rows: int, entries: int) -> None:
        self._digest += digest  # the modulus would cost more than a few bits
        self._keys += keys
        self._entries += entries
        self._buckets[bucket_of(entry.key)] += rows

    def read_on(self, store: Store, staged: Iterable[Entry], dropped: Iterable[Slot]) -> Iterable[Entry]:
        """Read the next entries. They count from now on, and have to be noted."""
        found: dict[Slot, Entry] = {}
        size, before, self._last = 0, self._last, LAST_SLOT
        for entry in store.behind(before):
            found[entry.keyspace, entry.key] = entry
            size += row_bytes(entry)
            if len(found) >= CENSUS_ROWS_MAX or size >= CENSUS_BYTES_MAX:
                self._last = (entry.keyspace, entry.key)
                break
        self.is_complete = self._last == LAST_SLOT
        for slot in dropped:
            found.pop(slot, None)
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

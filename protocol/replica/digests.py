"""Additive hashes and key counts of the store, updated incrementally on every commit and expiry.

The *content digest* is the sum of the item hashes of all live entries, modulo 2**128. Operators compare it. Of the
internal entries it includes only collection rows. An entry is included if it expires after `swept_ms`, the time up
to which expired entries have been subtracted.

The *row digest* is the sum of the row hashes of all entries, live or not. Nodes compare it (see
antientropy/divergence.py). In a keyspace with tombstone GC, each node purges at its own pace, so the digest
includes only the entries that are live at `as_of_ms`, a time that advances in whole minutes.

The *sequence sum* adds up the sequence numbers of all entries. A manifest is checked against it (manifest.py).

Each commit stores the digests and counts together with both times, so they are known immediately after a restart.
Storing the row digest of every bucket would add pages to each commit, so only the sums of `ROW_GROUPS` *groups* of
buckets are stored.

The stored values describe what was written. A `ScrubPass` reads the whole store in small steps to find out what the
disk actually holds, and to compute the buckets. If the two differ, the stored values are corrected.
"""

import struct
from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, takewhile
from operator import add, attrgetter, itemgetter
from zlib import crc32

import msgspec

from ..core.rows import Entry
from ..keepalive_hook import ProgressReporter
from ..keyspaces.definitions import INTERNAL_KEYSPACES, MEMBERS_KEYSPACE
from ..limits import (
    CHANGED_KEY_COUNTS_MAX,
    DEFERRED_HASHES_MAX,
    ROW_BUCKETS,
    ROW_GROUPS,
    SCRUB_BYTES_MAX,
    SCRUB_ROWS_MAX,
    SWEPT_MAX,
)
from ..types import FullKey
from ..wire.fields import COUNTER_MAX
from .entry import DIGEST_MODULUS, NEVER_MS, hashes_of, row_bytes
from .store import Store

FIRST_FULL_KEY: FullKey = (-1, b"")
LAST_FULL_KEY: FullKey = (COUNTER_MAX + 1, b"")
KeyCategory = tuple[int, bool]
"""(keyspace, whether the key has a TTL): the categories by which keys are counted."""
SHORT_HASH_BYTES = 4
"""The number of bytes of a row digest that are sent to peers."""
SHORT_HASH_MASK = (1 << 8 * SHORT_HASH_BYTES) - 1
GROUP_HASHES = struct.Struct(f">{ROW_GROUPS}I")
"""The encoding of the short hashes of all groups."""
KEY_COUNTS_META_KEY = "key_counts"
HASHES_PER_REPORT = 64
"""The number of entries that are hashed between two progress reports: about 30 ms with the largest values."""


class StoredDigests(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metadata row that each commit writes. Before schema 6, it had only the first three fields."""

    content_digest: bytes = b""
    keys: int = 0
    swept_ms: int = 0
    entries: int | None = None
    """None if the store has not been counted. The remaining fields are then meaningless."""
    changed_key_counts: dict[KeyCategory, int] = {}
    """The key counts that override those in the row `KEY_COUNTS_META_KEY`."""
    gc_fingerprint: int | None = None
    """Identifies the keyspaces with tombstone GC that the row digest assumes. None if the row digest is unknown."""
    as_of_ms: int = 0
    row_digest: bytes = b""
    group_hashes: bytes = bytes(GROUP_HASHES.size)
    seq_sum: bytes = b""
    """Empty if the sequence sum is unknown."""


def require_recount(stored: bytes) -> bytes:
    """Reduce encoded `StoredDigests` to the fields that reveal a loss, for a store whose rows may have changed."""
    row = msgspec.msgpack.decode(stored, type=StoredDigests)
    return _encode((row.content_digest, row.keys, row.swept_ms))


class DigestTotals(msgspec.Struct, frozen=True, gc=False):
    """The digests and counts of a store, or the amount by which a commit changes them.

    `keys` counts live keys. `entries` counts keys and tombstones together.
    """

    content_digest: int = 0
    keys: int = 0
    row_digest: int = 0
    entries: int = 0
    seq_sum: int = 0

    def __add__(self, other: DigestTotals) -> DigestTotals:
        return DigestTotals(
            (self.content_digest + other.content_digest) % DIGEST_MODULUS,
            self.keys + other.keys,
            (self.row_digest + other.row_digest) % DIGEST_MODULUS,
            self.entries + other.entries,
            (self.seq_sum + other.seq_sum) % DIGEST_MODULUS,
        )

    def __sub__(self, other: DigestTotals) -> DigestTotals:
        return DigestTotals(
            (self.content_digest - other.content_digest) % DIGEST_MODULUS,
            self.keys - other.keys,
            (self.row_digest - other.row_digest) % DIGEST_MODULUS,
            self.entries - other.entries,
            (self.seq_sum - other.seq_sum) % DIGEST_MODULUS,
        )


ZERO_TOTALS = DigestTotals()


class DigestDelta(msgspec.Struct, frozen=True, gc=False):
    """The change to the digests from a batch of added and removed entries.

    Until the change is durable, the expiry sweep must not pass the expiry of any of these entries.
    """

    change: DigestTotals
    key_counts: dict[KeyCategory, int]
    groups: dict[int, int]
    content_expiry_ms: int = NEVER_MS
    """The earliest expiry among the changed entries that are part of the content digest."""
    row_expiry_ms: int = NEVER_MS
    """The earliest expiry among the changed entries that are part of the row digest."""


def is_internal(entry: Entry) -> bool:
    """Return whether an entry is internal, and so is not counted, listed or reported to watchers."""
    return entry.is_lease or entry.keyspace in INTERNAL_KEYSPACES


def is_version_tombstone(entry: Entry) -> bool:
    """Return whether an entry is a tombstone for only one version of a key.

    The tombstone of an expired or emptied collection is an example.
    """
    return entry.value is None and entry.refreshes > 0 and not (entry.expires_ms or is_internal(entry))


class StoreDigests:
    """Maintains the digests and key counts of the store.

    `durable` has the totals of the committed rows, and `staged` also includes rows that are not durable yet.
    `gc_keyspaces` are the keyspaces with tombstone GC enabled. Call `invalidate_row_digest` when one is added.
    """

    skips_replaced = True
    """Whether an entry that is replaced before it is hashed stays unhashed. Tests turn it off to compare digests."""

    def __init__(
        self,
        stored: bytes | None,
        gc_keyspaces: Collection[int] = (),
        progress: ProgressReporter | None = None,
    ) -> None:
        self._progress = progress or ProgressReporter()
        row = msgspec.msgpack.decode(stored, type=StoredDigests) if stored else StoredDigests()
        self.swept_ms = row.swept_ms
        self.as_of_ms = row.as_of_ms
        content_digest = int.from_bytes(row.content_digest, "big")
        row_digest = int.from_bytes(row.row_digest, "big")
        seq_sum = int.from_bytes(row.seq_sum, "big")
        self.durable = DigestTotals(content_digest, row.keys, row_digest, row.entries or 0, seq_sum)
        """The totals of the committed rows. See `is_counted`, `has_row_digest` and `has_seq_sum`."""
        self.has_seq_sum = bool(row.seq_sum)
        self.is_counted = row.entries is not None
        """Whether the number of entries and the key counts are known."""
        self._is_new = not stored
        self._subtotals = Subtotals(row)
        self._gc_fingerprint = row.gc_fingerprint
        self._outdated_commits = 0
        """How many of the commits in flight were hashed before the row digest was last invalidated."""
        self.added: list[Entry] = []
        self.removed: list[Entry] = []
        """The entries that staged writes replace or drop.

        They are hashed lazily, together with the staged entries in `added`, when the totals are needed.
        """
        self._staged = self.durable
        self._in_flight: deque[list[DigestDelta]] = deque([[]])
        """The digest changes of each commit in flight. The last list belongs to the current turn."""
        self._scrub = ScrubPass()
        self.expired_count = 0
        """The number of keys that have been subtracted from the totals because they expired."""
        self._gc_keyspaces = gc_keyspaces
        self.next_expiry_ms = 0
        """No entry in the content digest expires before this time, so a sweep need not query the store until then."""

    def load(self, store: Store) -> None:
        """Read the key counts, and decide which stored values apply. Call once `gc_keyspaces` is complete."""
        self._subtotals.load_key_counts(store.get_meta(KEY_COUNTS_META_KEY))
        if self._is_new and next(iter(store.entries_after(FIRST_FULL_KEY)), None) is None:
            self.is_counted = self.has_seq_sum = True
            self._gc_fingerprint = _fingerprint(())
        self.is_counted &= self._subtotals.key_counts.total() == self.durable.keys
        if not self.is_counted or self._gc_fingerprint != _fingerprint(self._gc_keyspaces):
            self._gc_fingerprint = None

    @property
    def has_row_digest(self) -> bool:
        """Whether the row digest and its groups are known. If not, the running scrub computes them."""
        return self._gc_fingerprint is not None

    @property
    def can_check_manifest(self) -> bool:
        """Whether a manifest can be verified against the sum of the stored sequence numbers.

        This needs the sum to be known. If an earlier manifest did not match it, the scrub that this has caused must
        also have finished.
        """
        return self.has_seq_sum and (self._scrub.is_complete or not self._scrub.suspects_loss)

    @property
    def staged(self) -> DigestTotals:
        self.hash_pending()
        return self._staged

    @property
    def scrub(self) -> ScrubPass:
        self.hash_pending()
        return self._scrub

    @property
    def key_counts(self) -> Counter[KeyCategory] | None:
        """The number of keys per `KeyCategory`, including staged ones. None unless `is_counted`."""
        self.hash_pending()
        return self._subtotals.key_counts if self.is_counted else None

    @property
    def in_flight(self) -> list[DigestDelta]:
        self.hash_pending()
        return [*chain.from_iterable(self._in_flight)]

    def add(self, entries: list[Entry]) -> None:
        """Queue staged entries for hashing.

        A large turn is hashed in batches, so that its end does not block for long.
        """
        self.added += entries
        if len(self.added) >= DEFERRED_HASHES_MAX:
            self._progress.report()
            self.hash_pending()

    def add_sums(
        self, keyspace: int, seqs: Sequence[int], bucket_sums: list[int], entries: Iterable[Entry]
    ) -> None:
        """Add staged keys that are new, live and without expiry, given the sums of their hashes per bucket.

        `entries` yields the same keys in key order. It is read only as far as a running scrub has scanned.
        """
        scrub = self._scrub
        total, count = sum(bucket_sums), len(seqs)
        if scrub.is_complete:
            scrub.buckets = list(map(add, scrub.buckets, bucket_sums, strict=False))
        else:
            self._add_to_scrub([*takewhile(scrub.has_scanned, entries)], ())
        change = DigestTotals(total, count, total, count, sum(seqs))
        groups = dict(enumerate(fold(bucket_sums)))
        delta = DigestDelta(change, {(keyspace, False): count}, groups)
        self._stage(delta)
        self._in_flight[-1].append(delta)

    def end_turn(self) -> None:
        """Close the list of digest changes for this turn's commit. Call only if the turn has a commit."""
        self.hash_pending()
        self._in_flight.append([])

    def commit(self) -> None:
        """Apply the oldest commit in flight, which has become durable, to the `durable` totals."""
        if self._outdated_commits:
            self._outdated_commits -= 1
        for delta in self._in_flight.popleft():
            self.durable += delta.change
            if delta.content_expiry_ms != NEVER_MS:
                self.next_expiry_ms = min(self.next_expiry_ms, delta.content_expiry_ms)

    def roll_back(self) -> None:
        """Discard all staged changes after a failed commit, and restart the scrub."""
        self._subtotals.roll_back(chain.from_iterable(self._in_flight))
        self.added = []
        self.removed = []
        self._in_flight = deque([[]])
        self._staged = self.durable
        if self._outdated_commits:
            self._gc_fingerprint = None
            self._outdated_commits = 0
        self.restart_scrub()

    def expire(self, store: Store, time_ms: int) -> None:
        """Subtract the entries that have expired by `time_ms` from the content digest and key counts.

        If there are very many, only the earliest are subtracted in this call.
        """
        self.hash_pending()
        if time_ms >= self.next_expiry_ms:
            keys = self.durable.keys
            expiring = store.expiring(self.swept_ms, time_ms)
            time_ms = self._reevaluate(expiring, SWEPT_MAX, time_ms, self.as_of_ms) or time_ms
            self.next_expiry_ms = store.next_expiry(time_ms) or NEVER_MS
            self.expired_count += keys - self.durable.keys
        self.swept_ms = time_ms

    def revive(self, store: Store, time_ms: int) -> None:
        """Add back the entries that are live again because the clock was corrected back to `time_ms`."""
        self._reevaluate(store.expiring(time_ms, self.swept_ms), COUNTER_MAX, time_ms, self.as_of_ms)
        self.swept_ms = self.next_expiry_ms = time_ms

    def advance_row_digest(self, store: Store, time_ms: int) -> None:
        """Subtract the entries that have expired by `time_ms` from the row digest.

        If there are very many, only the earliest are subtracted in this call.
        """
        expired = store.expired_entries(self.as_of_ms, time_ms) if self._gc_keyspaces else ()
        self.as_of_ms = self._reevaluate(expired, SCRUB_ROWS_MAX, self.swept_ms, time_ms) or time_ms

    def invalidate_row_digest(self) -> None:
        """Recompute the row digest, because the rule for which entries it includes has changed."""
        self._gc_fingerprint = None
        self._outdated_commits = len(self._in_flight) if any(self._in_flight) else 0
        self.restart_scrub()

    def restart_scrub(self, *, is_urgent: bool = True) -> None:
        self._scrub = ScrubPass()
        self._scrub.is_urgent = is_urgent

    def suspect_loss(self) -> None:
        """Scrub from the beginning, because the stored sequence numbers do not add up to the sequence sum."""
        self.restart_scrub()
        self._scrub.suspects_loss = True

    def hurry_scrub(self) -> None:
        """Finish the running scrub, if there is one, at full pace."""
        self._scrub.is_urgent = True

    def repair_hashes(self) -> bytes:
        """Return the short hashes of all buckets, concatenated, or those of all groups while a scrub runs."""
        return self._scrub.bucket_hashes() if self.scrub.is_complete else self._subtotals.group_hashes()

    def differing_buckets(self, hashes: bytes) -> set[int]:
        """Return the buckets that may differ from those of a peer, given the peer's `repair_hashes`."""
        ours = _split_hashes(self.repair_hashes())
        theirs = _split_hashes(hashes)
        if len(ours) != len(theirs):
            ours, theirs = fold(ours), fold(theirs)
        return {
            bucket for bucket in range(ROW_BUCKETS) if ours[bucket % len(ours)] != theirs[bucket % len(ours)]
        }

    def scrub_step(
        self, store: Store, staged: Iterable[Entry], dropped: Iterable[FullKey]
    ) -> DigestTotals | None:
        """Hash the next part of the store. Return None until the scrub is complete.

        On completion, replace the totals with those found on disk, and return the difference (found minus
        expected).
        """
        scrub = self.scrub
        self._add_to_scrub(scrub.read_next(store, staged, dropped), ())
        if not scrub.is_complete:
            return None
        discrepancy = scrub.totals - self._staged
        self._staged += discrepancy
        self.durable += discrepancy
        self._subtotals.correct(scrub)
        self.is_counted = self.has_seq_sum = True
        self._gc_fingerprint = _fingerprint(self._gc_keyspaces)
        return discrepancy

    def encode(self) -> bytes:
        """Encode the totals including all staged entries, to be stored in the same commit as those."""
        self.hash_pending()
        staged = self._staged
        return _encode(
            StoredDigests(
                staged.content_digest.to_bytes(16, "big"),
                staged.keys,
                self.swept_ms,
                staged.entries if self.is_counted else None,
                self._subtotals.changed_key_counts,
                self._gc_fingerprint,
                self.as_of_ms,
                staged.row_digest.to_bytes(16, "big"),
                self._subtotals.group_hashes(),
                staged.seq_sum.to_bytes(16, "big") if self.has_seq_sum else b"",
            )
        )

    def flush_key_counts(self) -> bytes | None:
        """Return a new value for the row `KEY_COUNTS_META_KEY` if one is due. Store it with the next `encode`."""
        return self._subtotals.flush_key_counts()

    def hash_pending(self) -> None:
        """Hash the entries queued in `added` and `removed`, and update the staged totals."""
        added = self.added
        removed = self.removed
        if len(added) > 1 and removed and self.skips_replaced:
            added, removed = _net_changes(added, removed)
        if self.added or self.removed:
            self._in_flight[-1] += self._apply_changes(added, removed)
            self.added = []
            self.removed = []

    def _reevaluate(self, expiring: Iterable[Entry], count_max: int, swept_ms: int, as_of_ms: int) -> int:
        """Recompute the share of stored entries in the digests for new values of the reference times.

        Process the first `count_max` entries of `expiring`, plus all that expire in the same millisecond as the
        last of them. Return that expiry time if entries remain, otherwise 0.
        """
        self.hash_pending()
        batch: list[Entry] = []
        size = last_ms = until_ms = 0
        for count, entry in enumerate(expiring):
            if count >= count_max and entry.expires_ms > last_ms:
                until_ms = last_ms
                break
            if size >= SCRUB_BYTES_MAX:
                self._reevaluate_batch(batch, swept_ms, as_of_ms)
                batch = []
                size = 0
            batch.append(entry)
            size += row_bytes(entry)
            last_ms = entry.expires_ms
        if batch:
            self._reevaluate_batch(batch, swept_ms, as_of_ms)
        return until_ms

    def _reevaluate_batch(self, entries: list[Entry], swept_ms: int, as_of_ms: int) -> None:
        deltas = self._apply_changes((), entries)
        times = (self.swept_ms, self.as_of_ms)
        self.swept_ms = swept_ms
        self.as_of_ms = as_of_ms
        deltas += self._apply_changes(entries, ())
        self.swept_ms, self.as_of_ms = times
        for delta in deltas:
            self.durable += delta.change

    def _apply_changes(self, added: Collection[Entry], removed: Collection[Entry]) -> list[DigestDelta]:
        """Apply added and removed entries to the staged totals and the subtotals, and return the changes.

        A running scrub is updated only for the keys that it has already scanned.
        """
        scrub = self._scrub
        if scrub.is_complete:
            deltas = [self._compute_delta(added, removed, scrub.buckets)]
        else:
            scanned, unscanned = zip(scrub.partition(added), scrub.partition(removed), strict=True)
            deltas = [self._add_to_scrub(*scanned)] if any(scanned) else []
            if any(unscanned):
                deltas.append(self._compute_delta(unscanned[0], unscanned[1], None))
        for delta in deltas:
            self._stage(delta)
        return deltas

    def _stage(self, delta: DigestDelta) -> None:
        self._staged += delta.change
        self._subtotals.apply(delta)

    def _add_to_scrub(self, added: Collection[Entry], removed: Collection[Entry]) -> DigestDelta:
        scrub = self._scrub
        delta = self._compute_delta(added, removed, scrub.buckets)
        scrub.totals += delta.change
        scrub.key_counts.update(delta.key_counts)
        return delta

    def _compute_delta(
        self, added: Collection[Entry], removed: Collection[Entry], buckets: list[int] | None
    ) -> DigestDelta:
        """Hash added and removed entries, and return the resulting change to the digests.

        Also updates `buckets` in place. Every row passes through this loop, so `is_internal`, the liveness test and
        `bucket_of` are inlined. Most entries have the same share in both digests, so the loop sums only the row
        digest, and the amount by which the other entries make the content digest differ from it.
        """
        key_counts: dict[KeyCategory, int] = {}
        groups: dict[int, int] = {}
        content_offset = dead_keys = 0
        content_expiry_ms = row_expiry_ms = NEVER_MS
        for sign, batch in ((1, added), (-1, removed)):
            for entry in self._progress.track(batch, HASHES_PER_REPORT):
                keyspace = entry.keyspace
                expiry_ms = entry.expires_ms
                has_value = entry.value is not None
                is_live = has_value and not (expiry_ms and expiry_ms <= self.swept_ms)
                if keyspace in INTERNAL_KEYSPACES or not entry.key:
                    is_live = is_live and keyspace == MEMBERS_KEYSPACE
                elif is_live:
                    category = keyspace, expiry_ms > 0 and entry.has_expiry
                    key_counts[category] = key_counts.get(category, 0) + sign
                else:
                    dead_keys += sign
                if is_live and not expiry_ms:
                    row_hash = sign * hashes_of(entry)[1]
                else:
                    was_live = expiry_ms > self.as_of_ms if expiry_ms else has_value
                    in_row_digest = was_live or keyspace not in self._gc_keyspaces
                    if not (is_live or in_row_digest):
                        continue
                    item_hash, row_hash = hashes_of(entry, is_live)
                    row_hash = sign * row_hash if in_row_digest else 0
                    content_offset += (sign * item_hash if is_live else 0) - row_hash
                    if is_live and expiry_ms < content_expiry_ms:
                        content_expiry_ms = expiry_ms
                    if self.as_of_ms < expiry_ms < row_expiry_ms:
                        row_expiry_ms = expiry_ms
                bucket = crc32(entry.key) % ROW_BUCKETS
                group = bucket % ROW_GROUPS
                groups[group] = groups.get(group, 0) + row_hash
                if buckets is not None:
                    buckets[bucket] += row_hash
        keys = sum(key_counts.values())
        row_digest = sum(groups.values())
        seq_sum = sum(map(_seq_of, added)) - sum(map(_seq_of, removed))
        change = DigestTotals(row_digest + content_offset, keys, row_digest, keys + dead_keys, seq_sum)
        return DigestDelta(change, key_counts, groups, content_expiry_ms, row_expiry_ms)


def _net_changes(added: list[Entry], removed: list[Entry]) -> tuple[list[Entry], list[Entry]]:
    """Omit the entries that are both added and removed, as most writes of a busy counter are.

    Entries with an expiry stay, because they limit the expiry sweep (see `DigestDelta`).
    """
    by_id = dict(zip(map(id, added), added, strict=True))
    if len(by_id) < len(added):  # a rollback has added an entry again
        return added, removed
    removed = [entry for entry in removed if entry.expires_ms or by_id.pop(id(entry), None) is None]
    return list(by_id.values()), removed


class Subtotals:
    """The number of keys per category and the short hash of each group of buckets, including staged entries.

    A commit must not cost more with the number of keyspaces, so it stores only `changed_key_counts`. When those
    become too many, all counts are written to a row of their own.
    """

    def __init__(self, row: StoredDigests) -> None:
        self.changed_key_counts = row.changed_key_counts
        self.key_counts = Counter(row.changed_key_counts)
        """Keeps the counts that have dropped to zero, because they may have to override a stored count."""
        self._groups: list[int] = list(GROUP_HASHES.unpack(row.group_hashes))

    def load_key_counts(self, stored: bytes | None) -> None:
        if stored:
            flushed = msgspec.msgpack.decode(stored, type=dict[KeyCategory, int])
            self.key_counts = Counter(flushed | self.changed_key_counts)

    def flush_key_counts(self) -> bytes | None:
        if len(self.changed_key_counts) <= CHANGED_KEY_COUNTS_MAX:
            return None
        self.changed_key_counts = {}
        return _encode(dict(filter(itemgetter(1), self.key_counts.items())))

    def group_hashes(self) -> bytes:
        return GROUP_HASHES.pack(*self._groups)

    def apply(self, delta: DigestDelta, sign: int = 1) -> None:
        counts = self.key_counts
        groups = self._groups
        for category, change in delta.key_counts.items():
            if change:
                counts[category] = self.changed_key_counts[category] = counts[category] + sign * change
        for group, change in delta.groups.items():
            groups[group] = groups[group] + sign * change & SHORT_HASH_MASK

    def roll_back(self, deltas: Iterable[DigestDelta]) -> None:
        """Undo the changes of failed commits. Those may have included a flush, so every count is stored again."""
        for delta in deltas:
            self.apply(delta, -1)
        self.changed_key_counts = dict(self.key_counts)

    def correct(self, scrub: ScrubPass) -> None:
        """Adopt the values that a complete scrub has found."""
        self._groups = fold(scrub.buckets)
        for category in [*self.key_counts, *scrub.key_counts]:
            count = scrub.key_counts[category]
            if self.key_counts[category] != count:
                self.key_counts[category] = self.changed_key_counts[category] = count


class ScrubPass:
    """One scan of the whole store, by keyspace and key, that recomputes the digests and key counts.

    Staged entries are treated as stored, so a failed commit aborts the pass and starts a new one.
    """

    def __init__(self) -> None:
        self.totals = ZERO_TOTALS
        """The totals of the entries scanned so far.

        Once the pass is complete and these have been checked, only `buckets` is kept up to date.
        """
        self.key_counts: Counter[KeyCategory] = Counter()
        self.buckets = [0] * ROW_BUCKETS
        """The row digest of the keys in each hash bucket."""
        self._cursor = FIRST_FULL_KEY
        """The last (keyspace, key) that has been scanned."""
        self.steps = 0
        self.is_complete = False
        self.is_urgent = False
        """Whether the pass runs at full pace even in a large store whose digests are known."""
        self.suspects_loss = False

    def has_scanned(self, entry: Entry) -> bool:
        return (entry.keyspace, entry.key) <= self._cursor

    def partition(self, entries: Iterable[Entry]) -> tuple[list[Entry], list[Entry]]:
        """Split entries into those for which `has_scanned` is true, and the others."""
        scanned: list[Entry] = []
        others: list[Entry] = []
        for entry in entries:
            (scanned if (entry.keyspace, entry.key) <= self._cursor else others).append(entry)
        return scanned, others

    def read_next(
        self, store: Store, staged: Iterable[Entry], dropped: Iterable[FullKey]
    ) -> Collection[Entry]:
        """Return the next batch of entries, with staged changes applied, and advance the cursor.

        The entries now count as scanned, so the caller must add them to `totals`.
        """
        self.steps += 1
        entries: dict[FullKey, Entry] = {}
        size = 0
        before = self._cursor
        self._cursor = LAST_FULL_KEY
        for entry in store.entries_after(before):
            entries[entry.keyspace, entry.key] = entry
            size += row_bytes(entry)
            if len(entries) >= SCRUB_ROWS_MAX or size >= SCRUB_BYTES_MAX:
                self._cursor = (entry.keyspace, entry.key)
                break
        self.is_complete = self._cursor == LAST_FULL_KEY
        for full_key in dropped:
            entries.pop(full_key, None)
        for entry in staged:
            if before < (entry.keyspace, entry.key) <= self._cursor:
                entries[entry.keyspace, entry.key] = entry
        return entries.values()

    def bucket_hashes(self) -> bytes:
        """Return the truncated row digests of all hash buckets, concatenated."""
        return b"".join(map(short_hash, self.buckets))


def bucket_of(key: bytes) -> int:
    return crc32(key) % ROW_BUCKETS


def short_hash(digest: int) -> bytes:
    """Return a row digest truncated to the length that is sent to peers."""
    return (digest & SHORT_HASH_MASK).to_bytes(SHORT_HASH_BYTES, "big")


def fold(buckets: Sequence[int]) -> list[int]:
    """Return the short hash of each group, given the row digests or short hashes of the buckets."""
    return [sum(buckets[group::ROW_GROUPS]) & SHORT_HASH_MASK for group in range(ROW_GROUPS)]


def _split_hashes(hashes: bytes) -> list[int]:
    size = SHORT_HASH_BYTES
    return [int.from_bytes(hashes[start : start + size], "big") for start in range(0, len(hashes), size)]


def _fingerprint(keyspaces: Collection[int]) -> int:
    return crc32(_encode(sorted(keyspaces)))


_seq_of = attrgetter("seq")
_encode = msgspec.msgpack.Encoder().encode

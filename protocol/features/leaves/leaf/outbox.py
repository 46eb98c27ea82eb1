"""A leaf's outbox: the rows that the leaf has written, and that no member has confirmed yet.

The outbox is not stored separately, but is read from the store's index by writer (origin). Downloaded rows keep the
members' origins, so they are never uploaded. A leaf takes a new writer id (lineage) at each start, and uploads in
order, so a confirmation for one lineage also stands for the earlier ones on this disk.
"""

from collections.abc import Callable, Iterator
from itertools import chain, islice, takewhile

from msgspec.structs import replace

from ....clock import timestamp_ms
from ....core.rows import Entry
from ....core.turn import Turn
from ....hybrid_clock import HybridClock
from ....keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SIBLINGS_KEYSPACE
from ....kv.counters.layout import increment_key
from ....kv.counters.sums import SEQ_BYTES
from ....replica.held_seqs import HeldSeqs
from ....replica.replica import Replica
from ....replica.store import Origin, Store
from ....replica.write_provenance import pack_source
from ....types import FullKey
from ..blobs import without_superseded_blob
from ..messages import BATCH_BYTES, KEY_ROWS_MAX, LINEAGES_KEPT, PUSH_ROWS, Progress, Push, Row, Upload
from ..ranges import Ranges, is_local_key
from ..rows import HIDDEN_KEYSPACES, has_hidden_rows, hidden_prefix, hidden_rows, owner_of
from ..validation import latest_timestamp

SCANNED_ROWS_MAX = 2048
"""The most rows that one search for unsent rows reads. Most of them may be local ones, which are not uploaded."""
PREFIX_BYTES = 24
"""The length of the prefix of an internal row's key that identifies the user key to which the row belongs."""

Dot = tuple[int, int]
"""Identifies a write of this leaf: its writer id (lineage), which is new at each start, and its sequence number."""


class Outbox:
    """Knows which of a leaf's rows the member has seen, and assembles batches of uploads from the others.

    `is_mirrored` returns whether an entry belongs to a keyspace that is or was granted.
    """

    def __init__(
        self, replica: Replica, store: Store, clock: HybridClock, is_mirrored: Callable[[Entry], bool]
    ) -> None:
        self._clock = clock
        self._replica = replica
        self._store = store
        self._is_mirrored = is_mirrored
        self._me = replica.origin[0]
        self.member_heads: dict[Origin, int] = {}
        """The connected member's version vector: up to which sequence number it has seen each writer's entries."""
        self.ended_heads: dict[Origin, int] = {}
        """For each writer whose last writes the members have lost, the highest sequence number that this leaf has."""
        self.stranded = HeldSeqs()
        """The writes of those writers that the member has had, although they lie beyond its version vector."""
        self.reached: Dot = (0, 0)
        self.drained: Dot = (0, 0)
        self._skipped: Dot = (0, 0)
        """The (writer id, sequence number) up to which no row needs an upload. It is at or after `reached`."""

    def resume_at(self, reached: Dot) -> None:
        self.reached = self._skipped = reached

    def set_progress(self, progress: Progress) -> None:
        """Set how far the member has received this leaf's writes, from its report.

        That may be less than an earlier report said. Writer ids that this disk does not know are ignored.
        """
        own = {
            lineage: numbers
            for lineage, numbers in progress.items()
            if (self._me, lineage) in self._replica.versions.vector
        }
        reached = max(((lineage, seq) for lineage, (seq, _) in own.items()), default=(0, 0))
        self._skipped = max(reached, self._skipped) if reached >= self.reached else reached
        self.reached = reached
        self.drained = max(((lineage, seq) for lineage, (_, seq) in own.items() if seq), default=(0, 0))

    def passed_by_a_copy(self, progress: Progress, after: Dot) -> list[Entry]:
        """Return the rows after position `after` that may never have been uploaded, although they count as confirmed.

        There are such rows only if this disk is an old copy of the leaf's disk, which shows in the member having
        confirmed writes that the disk lacks. The original leaf may have set those rows aside instead of uploading
        them.
        """
        versions = self._replica.versions
        if all(seq <= versions.staged_head((self._me, lineage)) for lineage, (seq, _) in progress.items()):
            return []
        passed = takewhile(self.is_seen, self._written_after(*after))
        return [entry for entry in passed if self._needs_upload(entry) and self._replica.is_newest(entry)]

    def is_seen(self, entry: Entry) -> bool:
        """Return whether the member has had an entry, so that the member's state of that key is the newer one."""
        if entry.node == self._me:
            return (entry.lineage, entry.seq) <= self._skipped
        return entry.seq <= self.member_heads.get(entry.origin, 0) or self.stranded.includes(entry)

    def is_lost(self, entry: Entry) -> bool:
        """Return whether an entry was written by a member, and the members have all lost it since."""
        return entry.seq <= self.ended_heads.get(entry.origin, 0) and not self.is_seen(entry)

    def is_waiting(self, entry: Entry) -> bool:
        return entry.node == self._me and not self.is_seen(entry) and self._needs_upload(entry)

    def is_row_waiting(self, full_key: FullKey) -> bool:
        return (entry := self._replica.newest(full_key)) is not None and self.is_waiting(entry)

    def has_waiting_rows(self, owner: FullKey) -> bool:
        return any(map(self.is_waiting, self.rows_of(owner)))

    @property
    def parking_origin(self) -> Origin:
        """The writer id of the rows that are set aside for a later upload (see waiting_keys.py).

        Uploads skip it. The next start's id is higher, so the rows are then uploaded like any others.
        """
        return self._me, self._replica.origin[1] + 1

    def rows_of(self, owner: FullKey) -> list[Entry]:
        """Return the entry of a user key and its internal rows, including the changes of pending commits."""
        entry = self._replica.newest(owner)
        return [] if entry is None else [entry, *self.hidden_rows_of(entry)]

    def hidden_rows_of(self, entry: Entry) -> list[Entry]:
        stored = hidden_rows(self._store, entry, corrupt=[])
        staging, full_keys = self._replica.staging, dict.fromkeys((row.keyspace, row.key) for row in stored)
        for keyspace in HIDDEN_KEYSPACES:
            prefix = hidden_prefix(keyspace, entry)
            is_collection = keyspace == MEMBERS_KEYSPACE
            staged = (
                staging.members.get(prefix, {})
                if is_collection
                else staging.rows_with_prefix(keyspace, prefix)
            )
            full_keys |= dict.fromkeys((keyspace, key) for key in staged)
        return [row for row in map(self._replica.newest, full_keys) if row is not None]

    def requeue(self, turn: Turn, entry: Entry, *, is_unseen: bool = False) -> None:
        """Queue a row for upload again, by rewriting it with a new sequence number and its original timestamp.

        A row that changes a TTL or increments a counter depends on an earlier write. `is_unseen` says that the
        members lack that write, whatever they have confirmed, so that they do not mistake its absence for a delete.
        """
        replica = self._replica
        full_key = (entry.keyspace, entry.key)
        source = self.with_source(entry).source
        if source and is_unseen:
            source = pack_source(replica.origin, replica.versions.next_seq)
        self._clock.try_observe(latest_timestamp(entry), turn.now)  # so that a future one gets repaired
        lifetime = entry.expires_ms, entry.refreshes, source
        replica.put_at(turn, full_key, replica.newest(full_key), entry.value, entry.hlc, *lifetime)

    def with_source(self, entry: Entry) -> Entry:
        """Return `entry` with its `source` set to the id of its first write, if it holds increments to a counter.

        That id stays the same if the row gets a new sequence number. Any other entry is returned unchanged.
        """
        is_increment = entry.keyspace == COUNTERS_KEYSPACE and entry.key == increment_key(entry.key)
        if entry.source or not is_increment:
            return entry
        first = int.from_bytes(entry.key[-SEQ_BYTES:]) if entry.node == self._me else entry.seq
        return replace(entry, source=pack_source(entry.origin, first))

    def continues(self, entry: Entry) -> bool:
        """Return whether an entry changes the TTL of, or increments, a value that the member has already received."""
        if entry.keyspace == COUNTERS_KEYSPACE and entry.key != increment_key(entry.key):
            return False
        origins = self._replica.versions.staged_coverage
        sources = self._replica.horizons.sources.unpack(self.with_source(entry).source, origins)
        return any(self._has_had(*dot) for dot in sources)

    def unconfirmed(self) -> Iterator[Entry]:
        """Yield this leaf's stored rows that the member has not confirmed, in the order of their upload."""
        return self._written_after(*self._skipped)

    def count(self, limit: int) -> int:
        staged = self._replica.staging
        stored = (entry for entry in self._written_after(*self._skipped) if not staged.holds(entry))
        return sum(1 for _ in islice(filter(self.is_waiting, chain(staged.entries(), stored)), limit))

    def next_push(self, ranges: Ranges) -> tuple[Push | None, dict[FullKey, Entry], bool]:
        """Return the next batch of uploads, the keys that the leaf may not write, and whether more rows are waiting.

        The second item has one row of each such key. If there is any, the batch is None.
        """
        entries = list(islice(self._unsent(), SCANNED_ROWS_MAX))
        uploads = list[Upload]()
        included = set[FullKey]()
        refused = dict[FullKey, Entry]()
        owners: dict[FullKey, FullKey | None] = {}
        size = 0
        last = self._skipped
        has_more = len(entries) == SCANNED_ROWS_MAX
        commit_ms = 0
        for entry in entries:
            if len(included) >= PUSH_ROWS or size >= BATCH_BYTES or not self._replica.is_durable(entry):
                has_more = self._replica.is_durable(entry)
                if timestamp_ms(entry.hlc) == commit_ms and (whole := _without_last_commit(uploads)):
                    uploads = whole
                    last = (whole[-1].lineage, whole[-1].seq)
                    has_more = True
                break
            last = entry.lineage, entry.seq
            if not self._needs_upload(entry) or (entry.keyspace, entry.key) in included:
                continue
            owner = self.find_owner(entry, owners, ranges)
            if owner is None or is_local_key(owner):
                continue
            if not ranges.may_write(owner):
                refused[owner] = entry
            else:
                rows = [
                    self._as_row(owner, companion)
                    for companion in self._with_companions(owner, entry, included)
                ]
                is_joined = bool(uploads) and timestamp_ms(entry.hlc) == commit_ms
                uploads.append(Upload(*last, rows, is_joined))
                commit_ms = timestamp_ms(entry.hlc)
                included.update(row.full_key for row in rows)
                size += sum(row.size for row in rows)
        if refused:
            return None, refused, True
        if not uploads:
            self._skipped = last
            return None, {}, has_more
        # A staged refresh may have replaced a write that is therefore never sent.
        is_last = not (has_more or self._replica.has_staged or self._store.seqs(self.parking_origin, 0, 1))
        passed = [
            (lineage, self._replica.versions.staged_head((self._me, lineage)))
            for lineage in self._lineages_from(self.reached[0])
            if lineage < last[0]
        ]
        return Push(uploads, *last, is_last, passed[-LINEAGES_KEPT:]), {}, has_more

    def has_unsent_after(self, timestamp: int) -> bool:
        """Return whether one of the next rows to upload is later than `timestamp`, and not retracted."""
        rows = filter(self._needs_upload, islice(self._unsent(), SCANNED_ROWS_MAX))
        return any(row.hlc > timestamp and not self._replica.retractions.is_retracted(row) for row in rows)

    def uploaded_after(self, timestamp: int) -> list[Entry]:
        """Return this leaf's stored rows that the member has received, and that are later than `timestamp`."""
        seen = takewhile(self.is_seen, self._written_after(0, 0))
        return [entry for entry in seen if entry.hlc > timestamp and self._is_mirrored(entry)]

    def find_owner(
        self, entry: Entry, owners: dict[FullKey, FullKey | None], ranges: Ranges
    ) -> FullKey | None:
        """Return the user key to which an entry belongs, or None if it cannot be found.

        The tombstone of an internal row has only a hash of that key. The key is taken from another row with the same
        hash, or else found by hashing the keys of the keyspace. `owners` caches the results.
        """
        if (owner := owner_of(entry)) is not None:
            return owner
        group = keyspace, prefix = entry.keyspace, entry.key[:PREFIX_BYTES]
        if group not in owners:
            neighbors = self._store.scan_present(keyspace, prefix, None, 0, [])
            user_keyspace = int.from_bytes(prefix[:8])
            recent = self._store.by_origin(entry.origin, entry.seq, corrupt=[])
            spans = (span for span in ranges.spans if span[0] == user_keyspace)
            granted = chain.from_iterable(self._store.scan(*span, None, []) for span in spans)
            keys = (
                row
                for row in chain(islice(recent, SCANNED_ROWS_MAX), granted)
                if row.keyspace == user_keyspace
            )
            matches = (row for row in keys if hidden_prefix(keyspace, row) == prefix)
            owners[group] = next(filter(None, map(owner_of, chain(neighbors, matches))), None)
        return owners[group]

    def _unsent(self) -> Iterator[Entry]:
        parking = self.parking_origin
        return takewhile(lambda entry: entry.origin != parking, self._written_after(*self._skipped))

    def _written_after(self, first: int, seq: int) -> Iterator[Entry]:
        for lineage in self._lineages_from(first):
            yield from self._store.by_origin((self._me, lineage), seq if lineage == first else 0, corrupt=[])

    def _lineages_from(self, first: int) -> list[int]:
        origins = self._replica.versions.staged_coverage
        return sorted(lineage for node, lineage in origins if node == self._me and lineage >= first)

    def _needs_upload(self, entry: Entry) -> bool:
        return self._is_mirrored(entry) and not (entry.keyspace == COUNTERS_KEYSPACE and entry.value is None)

    def _with_companions(self, owner: FullKey, entry: Entry, included: set[FullKey]) -> list[Entry]:
        """Return `entry` with the other unsent rows of its key that must be uploaded together with it.

        A member that received only some of them would take the key for damaged, and repair it.
        """
        is_user_entry = (entry.keyspace, entry.key) == owner
        anchor = entry if is_user_entry else self._replica.newest(owner)
        if anchor is None or (is_user_entry and not self._may_have_companions(entry)):
            return [entry]
        hidden = hidden_rows(self._store, anchor, (SIBLINGS_KEYSPACE, COUNTERS_KEYSPACE), corrupt=[])
        waiting = (
            row for row in chain([anchor], hidden) if self.is_waiting(row) and self._replica.is_durable(row)
        )
        if entry.keyspace == COUNTERS_KEYSPACE and anchor.node != self._me and not self.is_seen(anchor):
            waiting = (
                row for row in chain([anchor], waiting)
            )  # the member that created the counter may be lost
        others = (
            other_entry
            for other_entry in waiting
            if other_entry != entry and (other_entry.keyspace, other_entry.key) not in included
        )
        return sorted([entry, *islice(others, KEY_ROWS_MAX - 1)], key=self._position)

    def _position(self, entry: Entry) -> Dot:
        return (entry.lineage, entry.seq) if entry.node == self._me else (0, 0)

    def _may_have_companions(self, entry: Entry) -> bool:
        return has_hidden_rows(entry) or self._replica.keyspaces.holds_siblings(entry.keyspace)

    def _as_row(self, owner: FullKey, entry: Entry) -> Row:
        entry = without_superseded_blob(self._store, owner, entry)
        return replace(Row.of(owner, entry), seq=0, node=b"", lineage=0, continues=self.continues(entry))

    def _has_had(self, origin: Origin, seq: int) -> bool:
        """Return whether the member has certainly received the write with this writer and sequence number.

        A write of this leaf counts only if the leaf has had nothing left to upload at some time since. The
        confirmation of a later write proves nothing, because an upload skips the rows that were replaced.
        """
        if origin[0] == self._me:
            return (origin[1], seq) <= self.drained
        return seq <= self.member_heads.get(origin, 0)


def _without_last_commit(uploads: list[Upload]) -> list[Upload]:
    """Return `uploads` without those that belong to the last of the leaf's commits among them.

    A stored row does not record its commit, so rows with the same millisecond count as one commit.
    """
    return uploads[: max((index for index, upload in enumerate(uploads) if not upload.is_joined), default=0)]

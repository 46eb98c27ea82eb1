"""Stores the rows that a leaf uploads, as writes of this member that keep the leaf's timestamps.

A row from the future has to wait instead of getting an earlier timestamp, because rows refer to each other's
timestamps.

A row that only changes a TTL or increments a counter depends on an earlier write. If the member has had that write
and lacks it now, the write was deleted, and the row is discarded.
"""

from contextlib import suppress
from itertools import islice, takewhile

from msgspec.structs import replace

from ....clock import AHEAD_MAX_MS, COUNTER_BITS, timestamp_ms
from ....collections import packed
from ....collections.layout import is_converted, is_header, prefix_of, row_kind
from ....core.rows import Entry
from ....core.turn import Turn
from ....expiry_encoding import EARLIEST_HLC
from ....keyspaces.definitions import (
    COUNTERS_KEYSPACE,
    MEMBERS_KEYSPACE,
    SIBLINGS_KEYSPACE,
    is_bridge_default,
)
from ....kv.conflicts import siblings
from ....kv.conflicts.row_names import RowAuthors
from ....kv.conflicts.version_rows import newest_rows
from ....kv.counters import layout as counters
from ....kv.write_validation import record_keyspace_name
from ....replica.entry import outranks
from ....replica.observers import AdoptedKey
from ....replica.replica import LIFTED_REFRESH_STEP
from ....replica.seq_ranges import NO_COVERAGE
from ....replica.store import holds_keys
from ....replica.write_provenance import pack_source, source_of
from ....store_wiring import StoreComponents
from ....types import FullKey
from ....wire.fields import COUNTER_MAX
from ..bridge_values import bridge_objection
from ..messages import KEY_ROWS_MAX, PUSH_ROWS, Row, Verdict
from ..ranges import Ranges, was_dropped
from ..rows import content, has_hidden_rows, is_later
from ..validation import is_well_formed, latest_timestamp, with_limited_ttl
from .crowded_counters import CrowdedCounters
from .shares import PACKED_MEMBER_COST
from .version_intake import StoredVersions

COUNTER_ROWS_MAX = 65_536
"""The most rows that uploads may give one counter. Each start of a leaf that increments it adds a row."""
COUNTER_FULL = "the counter has too many rows; use one counter for each site or each month"

Objection = tuple[Verdict, str]


class Intake:
    """Decides whether the rows that a leaf uploads are acceptable, and merges them into the store."""

    def __init__(self, root: StoreComponents) -> None:
        self._root, self._replica = root, root.replica
        self._authors = RowAuthors()
        self.crowded_counters = CrowdedCounters(root.replica, root.store)
        self.read_cost = 0
        """The work of reading stored rows for the current batch of uploads, counted in rows for the rate limit."""
        self._stale_lead_ms: int | None = None
        """How far this member's highest timestamp has been ahead of the monotonic clock, while in the future."""

    def timestamp_limit(self, turn: Turn) -> int:
        """Return the latest timestamp that this member accepts in a leaf's batch of uploads (a push).

        With this limit, a push raises this member's highest timestamp no further than as many local writes
        would. If that timestamp is in the future, a leaf's may be a little further ahead still. The limit then
        rises with the monotonic clock, so that the leaf's uploads need not wait until cluster time has caught up.
        """
        clock, mono_ms = self._root.clock, int(1000 * turn.now.mono_s)
        if clock.is_ahead(clock.highest, turn.now):
            lead_ms = timestamp_ms(clock.highest) - mono_ms
            self._stale_lead_ms = max(lead_ms, self._stale_lead_ms or lead_ms)
        else:
            self._stale_lead_ms = None
        time_ms = (
            clock.time.time_ms(turn.now) if self._stale_lead_ms is None else self._stale_lead_ms + mono_ms
        )
        return max(clock.highest, time_ms << COUNTER_BITS) + PUSH_ROWS

    def objection(self, rows: list[Row], ranges: Ranges, limit: int) -> Objection | None:
        """Return why the uploaded rows of one key cannot be stored now, or None if they can."""
        owner = rows[0].owner
        if not ranges.may_write(owner) or any(row.owner != owner for row in rows):
            return Verdict.REFUSED, "the user may not write this key"
        keyspace = ranges.definition(owner[0])
        if not all(is_well_formed(row, keyspace.rules.sibling_tag) for row in rows):
            return Verdict.REFUSED, "a row is malformed"
        if self._would_take_name(keyspace.id, ranges):
            return Verdict.WAITS, f"the keyspace {keyspace.name!r} must first be created on a member"
        entries = [row.entry for row in rows]
        versions = siblings.KeyVersions(entry for entry in entries if entry.keyspace == SIBLINGS_KEYSPACE).all
        for value in [version.entry.value or b"" for version in versions] or [b""]:
            if reason := bridge_objection(owner[1], value, lambda key: ranges.may_write((owner[0], key))):
                return Verdict.REFUSED, reason
        latest = max(map(latest_timestamp, entries))
        if latest > max(limit, *(entry.hlc for entry in entries)) + (AHEAD_MAX_MS << COUNTER_BITS):
            return Verdict.REFUSED, "a row refers to a write in the future"
        if latest > limit:
            return Verdict.EARLY, "a write has a timestamp that the member's clock has not reached"
        if keyspace.rules.sibling_tag is None:
            self.read_cost += self._repair_cost(owner, entries)
            return self._check_counter(owner, entries)
        stored = StoredVersions(self._root, self._authors, owner)
        self.read_cost += stored.cost
        return stored.objection([entry for entry in entries if entry.keyspace == SIBLINGS_KEYSPACE])

    def store(self, turn: Turn, rows: list[Row], ranges: Ranges) -> list[Row]:
        """Merge the uploaded rows of one key, and return those that this member's state has overruled."""
        root, owner = self._root, rows[0].owner
        keyspace = ranges.definition(owner[0])
        record_keyspace_name(turn, self._replica, root.keyspaces, keyspace)
        if keyspace.rules.sibling_tag is not None:
            StoredVersions(root, self._authors, owner).delete_obsolete(turn)
        for row in rows:
            if not _removes_version(row):
                self._merge(turn, with_limited_ttl(row))
        self._add_missing_counter(turn, rows)
        if removals := list(filter(_removes_version, rows)):
            self._remove_superseded(turn, owner, removals)
        adopted = AdoptedKey(owner, keyspace.rules.sibling_tag, [row.entry for row in rows])
        for repair in root.repairs:
            repair.on_adopted(turn, adopted)
        return [row for row in rows if not _has_content(self._replica.newest(row.full_key), row.entry)]

    def finish_push(self, turn: Turn) -> None:
        """Restore the invariants of the data types after a batch of uploads, before any leaf is sent the changes."""
        for repair in self._root.repairs:
            repair.finish_adoption(turn)
        self.crowded_counters.save(turn)

    def _would_take_name(self, keyspace: int, ranges: Ranges) -> bool:
        """Return whether an upload would create an `lww` keyspace under a name meant for another policy."""
        keyspaces, name = self._root.keyspaces, ranges.definition(keyspace).name
        if was_dropped(name, keyspaces):
            return not holds_keys(self._root.store, keyspace)
        is_partial = (keyspace, b"") not in ranges.writable
        return is_partial and is_bridge_default(name) and not keyspaces.is_used(name)

    def _repair_cost(self, owner: FullKey, uploaded: list[Entry]) -> int:
        """Estimate the size-dependent work of an upload to an `lww` key, in rows read, for the rate limit.

        That work grows with what the key holds. The repairs after an upload convert a collection that is stored as
        one value into rows, and search the rows of a replaced counter for increments that still count. If the type of
        the key changes, its rows are forwarded to the leaves again.
        """
        own = [entry for entry in uploaded if entry.keyspace == owner[0]]
        entries = [*filter(None, [self._replica.newest(owner)]), *own]
        cost = PACKED_MEMBER_COST * sum(map(_packed_member_count, entries))
        if not (AdoptedKey(owner, None, uploaded).may_hide_rows or any(map(has_hidden_rows, entries))):
            return cost
        prefixes = {counters.counter_prefix(entry) for entry in entries}
        if len(prefixes) > 1 or not all(
            entry.is_counter and not entry.is_deleted_counter for entry in entries
        ):
            cost += sum(
                self._count_rows(COUNTERS_KEYSPACE, prefix, 2 * COUNTER_ROWS_MAX) for prefix in prefixes
            )
        if any(map(has_hidden_rows, own)) and not all(map(is_header, entries)):
            cost += self._count_rows(MEMBERS_KEYSPACE, prefix_of(owner), KEY_ROWS_MAX)
        return cost

    def _check_counter(self, owner: FullKey, entries: list[Entry]) -> Objection | None:
        """Return why an upload is refused if it would add a writer to a counter that has `COUNTER_ROWS_MAX` rows.

        Each read of a counter adds up all its rows. The rows of known writers can still be changed and reset.
        """
        keys = {counters.increment_key(entry.key) for entry in entries if entry.keyspace == COUNTERS_KEYSPACE}
        added = [key for key in keys if self._replica.newest((COUNTERS_KEYSPACE, key)) is None]
        count = 0
        for prefix in sorted({key[: counters.COUNTER_PREFIX_BYTES] for key in added}):
            count += self._count_rows(COUNTERS_KEYSPACE, prefix, COUNTER_ROWS_MAX - count)
            if 2 * count >= COUNTER_ROWS_MAX:
                self.crowded_counters.add(owner, prefix)
        self.read_cost += count
        return (Verdict.REFUSED, COUNTER_FULL) if count == COUNTER_ROWS_MAX else None

    def _count_rows(self, keyspace: int, prefix: bytes, limit: int) -> int:
        following = self._root.store.full_keys_after((keyspace, prefix))
        keys = takewhile(
            lambda full_key: full_key[0] == keyspace and full_key[1].startswith(prefix), following
        )
        return sum(1 for _ in islice(keys, limit))

    def _add_missing_counter(self, turn: Turn, rows: list[Row]) -> None:
        """Create the main entry of a counter if uploaded increments were merged without one.

        Without that entry, a later `set` of the key could not cancel the increments. As for a client's first
        increment, the new entry loses against any other write. If the upload itself says that the counter is deleted
        or has expired, the increments are deleted instead.
        """
        replica, owner = self._replica, rows[0].owner
        keys = sorted(
            {
                counters.increment_key(row.hidden_key)
                for row in rows
                if row.hidden_keyspace == COUNTERS_KEYSPACE
            }
        )
        if not keys or replica.newest_or_error(owner) is not None:
            return
        pairs = ((COUNTERS_KEYSPACE, key + suffix) for key in keys for suffix in (b"", counters.RESET_SUFFIX))
        shares = counters.shares_in(filter(None, map(replica.newest, pairs)))
        hidden = [share.row for share in shares if share.has_increments]
        if not all(row.entry.is_live_at(replica.digests.swept_ms) for row in rows if not row.hidden_keyspace):
            for row in hidden:
                self._root.counter_reset.delete_row(turn, row)
        elif hidden and (counter := counters.counter_of(hidden[0])):
            fields = counters.counter_fields(0, counter.expires_ms, 0, EARLIEST_HLC, is_weak=True)
            replica.put(turn, owner, *fields)

    def _remove_superseded(self, turn: Turn, owner: FullKey, removals: list[Row]) -> None:
        """Merge the uploaded tombstones of a key's concurrent versions, except for the versions that are still live.

        Removing a live version would make all watchers of the keyspace start over.
        """
        prefix = siblings.version_prefix(owner)
        versions = siblings.KeyVersions(newest_rows(self._replica, self._root.store, prefix, corrupt=[]))
        live = {prefix + version.name for version in versions.live}
        for row in removals:
            if row.hidden_key not in live:
                self._merge(turn, row)

    def _merge(self, turn: Turn, row: Row) -> None:
        replica, current = self._replica, self._replica.newest(row.full_key)
        entry = self._as_own(row, current)
        is_corrupt = current is None and row.full_key in self._root.store.corrupt_keys
        if is_corrupt and self._restore(turn, entry):
            return
        # An increment row has its writer's whole total, so it may replace a corrupt one.
        repairs = entry.keyspace == COUNTERS_KEYSPACE and is_corrupt
        if _has_content(current, entry) or (row.continues and not repairs and _is_gone(entry, current)):
            return
        if current is not None and not self._wins(turn, entry, current):
            for observer in replica.observers.outranked:
                observer.on_outranked(entry, current)
            return
        self._root.clock.try_observe(latest_timestamp(entry), turn.now)
        if not entry.is_live_at(replica.digests.swept_ms) and self._is_purged(entry):
            return
        pre_horizon = self._root.sync_receiver.pre_horizon
        if pre_horizon.resolve(turn, [entry], synced_until=COUNTER_MAX if row.continues else 0):
            replica.rewrite(turn, entry if current is None else self._ranked_above(entry, current))

    def _restore(self, turn: Turn, entry: Entry) -> bool:
        """If `entry` is the write whose row is corrupt, store it under that row's dot. Return whether it was stored.

        Under a new dot it could rank below the intact copies of other members. They would keep theirs, until a
        manifest of this member omitted the old dot, and made them remove it as deleted.
        """
        if (version := self._root.store.version_of(entry.keyspace, entry.key)) is None:
            return False
        replica, (hlc, node, lineage, seq) = self._replica, version
        if hlc != entry.hlc or not replica.versions.staged_coverage.get((node, lineage), NO_COVERAGE).covers(
            seq
        ):
            return False
        source = entry.source and pack_source((node, lineage), seq)
        original = replace(entry, node=node, lineage=lineage, seq=seq, source=source)
        return replica.merge(turn, original.origin, [original], include_covered=True) > 0

    def _as_own(self, row: Row, current: Entry | None) -> Entry:
        """Return an uploaded row as an entry of this member, with its next sequence number.

        The row's `source` names a write by the leaf's own sequence number, which no member knows, so it is replaced
        too.
        """
        origin, seq = self._replica.origin, self._replica.versions.next_seq
        entry = replace(row.entry, node=origin[0], lineage=origin[1], seq=seq, source=b"")
        if not (row.source and row.refreshes):
            return entry
        is_same_write = current is not None and current.write_hlc == entry.write_hlc
        source = source_of(current) if current is not None and is_same_write else b""
        return replace(entry, source=source or pack_source(origin, seq))

    def _wins(self, turn: Turn, entry: Entry, current: Entry) -> bool:
        if self._replaces_old_tombstone(entry, current):
            self._replica.record_purged(turn, current)
            return True
        return is_later(entry, current) or self._replica.retractions.is_retracted(current)

    def _replaces_old_tombstone(self, entry: Entry, current: Entry) -> bool:
        return self._replica.horizons.counter_supersedes(entry, current, self._replica.digests.swept_ms)

    def _is_purged(self, tombstone: Entry) -> bool:
        rules = self._replica.horizons.collection_rules
        return self._replica.is_pre_horizon(tombstone) and not (rules and rules.is_exempt(tombstone))

    def _ranked_above(self, entry: Entry, current: Entry) -> Entry:
        """Return an uploaded `entry` that replaces `current`, with a timestamp that makes it win on all members."""
        is_obsolete = self._replica.retractions.is_retracted(current) or self._replaces_old_tombstone(
            entry, current
        )
        if is_obsolete or outranks(entry, current):
            return entry
        if current.is_lifted:
            rank = current.value_hlc + LIFTED_REFRESH_STEP
            return replace(entry, hlc=entry.write_hlc, refreshes=entry.refreshes_for(rank))
        return replace(entry, hlc=entry.hlc + 1, refreshes=entry.refreshes_for(entry.value_hlc))


def _removes_version(row: Row) -> bool:
    return row.hidden_keyspace == SIBLINGS_KEYSPACE and row.value is None


def _packed_member_count(entry: Entry) -> int:
    if entry.value and packed.packed_kind(entry.value):
        with suppress(packed.MalformedValue):
            return len(packed.decode(entry.value))
    return 0


def _has_content(current: Entry | None, entry: Entry) -> bool:
    return current is not None and content(current) == content(entry)


def _is_gone(entry: Entry, current: Entry | None) -> bool:
    """Return whether this member has deleted the value whose TTL `entry` changes, or which it increments.

    `current` is the stored entry of its key. Its absence proves nothing for the main entry of a collection (its
    header). Nor does it for a collection's TTL row, or a row that was converted from a collection stored as one
    value, because those depend on the write of another key.
    """
    if entry.keyspace == COUNTERS_KEYSPACE:
        return current is None or current.value is None
    is_derived = entry.keyspace == MEMBERS_KEYSPACE and (row_kind(entry.key) is None or is_converted(entry))
    return current is None and not (is_derived or is_header(entry))

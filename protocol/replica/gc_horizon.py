"""The GC horizon: what a node remembers about the tombstones that it has purged.

A tombstone is a delete or an expired entry. Each node purges old tombstones on its own, even if some peers have not
received them (see gc/collector.py). This is safe because an entry that is covered by the version vector but absent
from the store is known to be superseded. Two small summaries remain:

- Per origin, the highest purged sequence number (seq_ranges.py). A peer whose head is lower is *behind the horizon*.
  It can no longer receive the delete, so it gets a manifest of all our entries instead (manifest.py).
- Per keyspace, the *horizon*: the timestamp of the newest write whose tombstone was purged. An incoming entry that
  is not newer than this, for a key with no local entry, is *pre-horizon*: a purged delete may have superseded it
  (antientropy/pre_horizon.py).

Before any node purges the first tombstone of a keyspace, a flag in the system keyspace enables GC for it. Nodes
with equal version vectors therefore agree on which keyspaces leave tombstones out of their digests (digests.py).
"""

from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from ..clock import timestamp_ms
from ..collections.layout import is_converted, is_header
from ..core.rows import Entry, RecordRow
from ..core.turn import Turn
from ..errors import RequestError
from ..expiry_encoding import EARLIEST_HLC
from ..keyspaces.definitions import COUNTERS_KEYSPACE, ID_BYTES, INTERNAL_KEY_PREFIX, MEMBERS_KEYSPACE
from ..types import FullKey
from .entry import dead_since_ms, is_zero_based_counter, outranks
from .messages import Horizon
from .seq_ranges import Coverage
from .store import Origin, Store
from .write_provenance import SourceIndex, is_copy

HORIZON_RECORD = "horizon"

DEFAULT_SHARD = bytes(ID_BYTES)
"""The key prefix of horizon records, which identifies the shard of the store that they describe.

There is only one shard, and all members hold it.
"""

GC_FLAG_PREFIX = INTERNAL_KEY_PREFIX + b"ending"
"""The key prefix of the system entries that enable tombstone GC for a keyspace."""


def gc_flag_key(keyspace: int) -> bytes:
    """Return the key of the system entry that enables tombstone GC for `keyspace`."""
    return GC_FLAG_PREFIX + keyspace.to_bytes(ID_BYTES, "big")


def is_before_horizon(entry: Entry, horizons: Mapping[int, Horizon]) -> bool:
    """Return whether `entry` is so old that a purged tombstone may have superseded it.

    This assumes that the key has no local entry. A counter that started from zero qualifies only if its own
    timestamp is before the GC horizon, and a counter row only if it was rewritten as an orphan (see
    gc/orphan_entry_rewrite.py). A `--while-alive` entry never qualifies, because only its author could rewrite it.
    Neither does the header of a collection (see collections/gc_protection.py).
    """
    horizon = horizons.get(entry.keyspace)
    if horizon is None or entry.write_hlc > horizon.timestamp or entry.is_ephemeral:
        return False
    if entry.keyspace == COUNTERS_KEYSPACE:
        return bool(entry.source and entry.value)
    return not is_header(entry) and (not is_zero_based_counter(entry) or entry.hlc <= horizon.timestamp)


def is_original_reset(entry: Entry) -> bool:
    """Return whether `entry` is a counter's reset row as its author wrote it, and not a copy.

    A reset row is recognized by its key, which is one byte longer than the key of an increment row.
    """
    is_row = entry.keyspace == COUNTERS_KEYSPACE and entry.value is not None
    return is_row and len(entry.key) % 2 == 1 and not entry.source


class CollectionGcRules(Protocol):
    """The exceptions to tombstone GC that collections need. See collections/gc_protection.py for why."""

    def hides_rows(self, entry: Entry) -> bool:
        """Return whether dropping this stored entry could revive deleted or expired collection rows."""
        ...

    def sweep(self, turn: Turn, entry: Entry, rows_max: int) -> bool:
        """Delete up to `rows_max` of the rows that this stored entry has deleted. Return whether none remain."""
        ...

    def is_exempt(self, entry: Entry) -> bool:
        """Return whether an incoming entry is merged unchanged even if it predates the GC horizon."""
        ...

    def is_pre_horizon(self, entry: Entry) -> bool:
        """Return whether a purged tombstone may have superseded an incoming entry.

        This detects the cases, specific to collections, in which the key does have a local entry.
        """
        ...

    def newest_row_timestamp(self, full_key: FullKey, after: int) -> int:
        """Return when the newest of a key's collection rows was written, or 0 if none was after `after`."""
        ...

    def keeps_live_members(self, entry: Entry) -> bool:
        """Return whether `entry` is a collection's TTL, and members from the time of that TTL remain."""
        ...

    def prepare(self, turn: Turn, entries: list[Entry]) -> None:
        """Prepare the affected collections before checking `entries` from a peer behind the GC horizon."""
        ...


class GcHorizons:
    """The GC horizon of each keyspace: the newest write whose tombstone was purged.

    No tombstone is purged before it is `tombstone_age_s` old.
    """

    def __init__(self, store: Store, tombstone_age_s: float, collection_rules: CollectionGcRules) -> None:
        stored = (
            msgspec.msgpack.decode(record, type=Horizon) for record in store.records(HORIZON_RECORD).values()
        )
        self.by_keyspace = {horizon.keyspace: horizon for horizon in stored}
        self.gc_keyspaces: set[int] = set()
        """The keyspaces for which any node has enabled tombstone GC."""
        self.peer_gc_keyspaces: set[int] = set()
        """The keyspaces with tombstone GC according to the sender of a manifest.

        The system entries that enable GC may be the last of the session to arrive.
        """
        self.tombstone_age_ms = int(tombstone_age_s * 1000)
        self.collection_rules = collection_rules
        self.sources = SourceIndex()
        self._dirty: dict[int, None] = {}

    def on_system_entry(self, key: bytes, value: bytes | None) -> bool:
        """Process an entry of the system keyspace. Return whether it newly enables GC for a keyspace."""
        keyspace = int.from_bytes(key[-ID_BYTES:], "big")
        is_new = value is not None and key == gc_flag_key(keyspace) and keyspace not in self.gc_keyspaces
        if is_new:
            self.gc_keyspaces.add(keyspace)
        return is_new

    def advance(self, to: Horizon) -> None:
        current = self.by_keyspace.get(to.keyspace, to)
        self.by_keyspace[to.keyspace] = Horizon(
            to.keyspace, max(to.timestamp, current.timestamp), max(to.dead_since_ms, current.dead_since_ms)
        )
        self._dirty[to.keyspace] = None

    def clamp_timestamps(self, timestamp: int) -> None:
        """Lower the timestamp of every horizon to at most `timestamp`. Later ones came from a wrong clock."""
        for keyspace, horizon in self.by_keyspace.items():
            self.by_keyspace[keyspace] = Horizon(
                keyspace, min(horizon.timestamp, timestamp), horizon.dead_since_ms
            )
            self._dirty[keyspace] = None

    def clamp_dead_since(self, time_ms: int) -> None:
        """Lower `dead_since_ms` of every horizon to at most `time_ms`, after the clock was moved back."""
        for keyspace, horizon in self.by_keyspace.items():
            self.by_keyspace[keyspace] = Horizon(
                keyspace, horizon.timestamp, min(horizon.dead_since_ms, time_ms)
            )
            self._dirty[keyspace] = None

    def counter_supersedes(self, entry: Entry, tombstone: Entry, time_ms: int) -> bool:
        """Return whether `entry`, a counter created on an absent key, replaces a higher-ranking tombstone.

        The counter's author may have purged the tombstone, so this node must purge it too. A counter delete that
        precedes `entry` also loses once the delete is old: it could be purged with the counter's rows before any
        node has noticed that it hides them.
        """
        is_gc_enabled = entry.keyspace in self.gc_keyspaces or entry.keyspace in self.peer_gc_keyspaces
        if entry.refreshed_hlc != EARLIEST_HLC or not entry.is_counter or not is_gc_enabled:
            return False
        if tombstone.is_lifted and is_copy(
            entry
        ):  # the answer to a copy keeps the counter's timestamp, which is 1
            return False
        # The delete of a lifted counter keeps that counter's timestamp, so only its rank shows that it is later.
        if tombstone.is_deleted_counter and max(tombstone.hlc, tombstone.value_hlc) >= entry.hlc:
            return False
        reference_ms = max(timestamp_ms(entry.hlc), time_ms if tombstone.is_deleted_counter else 0)
        return dead_since_ms(tombstone) + self.tombstone_age_ms // 2 < reference_ms and outranks(
            tombstone, entry
        )

    def is_pre_horizon(
        self,
        entry: Entry,
        time_ms: int,
        look_up: Callable[[FullKey], Entry | RequestError | None],
    ) -> bool:
        """Return whether a purged tombstone may have superseded an incoming entry.

        `look_up` is `Replica.newest_or_damage`.
        """
        if self.collection_rules.is_pre_horizon(entry):
            return True
        horizon = self.by_keyspace.get(entry.keyspace)
        if horizon is None or not (entry.refreshes or entry.hlc <= horizon.timestamp):
            return False
        if is_original_reset(entry):
            keys = ((COUNTERS_KEYSPACE, key) for key in (entry.key, entry.key[:-1]))
            return entry.value_hlc <= horizon.timestamp and all(look_up(key) is None for key in keys)
        is_stale = self.is_stale_counter(entry, time_ms)
        if not (is_stale or is_before_horizon(entry, self.by_keyspace)):
            return False
        current = look_up((entry.keyspace, entry.key))
        if not isinstance(current, Entry):
            return current is None
        if current.refreshed_hlc != EARLIEST_HLC:
            return False
        # A counter created on an absent key may have replaced a purged tombstone, but ranks below all writes.
        if entry.is_live_at(time_ms):
            return EARLIEST_HLC < entry.write_hlc < current.hlc
        # The same test that the tombstone's holder applies.
        return is_stale and self.counter_supersedes(current, entry, time_ms)

    def was_superseded(
        self,
        entry: Entry,
        look_up: Callable[[FullKey], Entry | RequestError | None],
        coverage: Mapping[Origin, Coverage],
        is_remembered: Callable[[Entry], bool],
    ) -> bool:
        """Return whether an incoming entry carries a write that a purged tombstone has superseded.

        That is certain if this node once had the write, and now holds neither it nor a later one. The sender need
        not be behind the GC horizon: it can have the entry from a node that resurrected it without knowing of the
        delete. `is_remembered` is `UncoveredWrites.includes`.

        A counter that starts from zero has no timestamp that orders it against its delete, so a copy of it is
        judged in the same way even if nothing has been purged here.
        """
        if entry.is_versioned:  # other nodes may cover this placeholder without receiving it again
            is_purged = entry.keyspace in self.by_keyspace and is_remembered(entry)
            return is_purged and look_up((entry.keyspace, entry.key)) is None
        if not entry.source:
            return False
        if is_zero_based_counter(entry):
            return is_remembered(entry) and _undoes_delete(entry, look_up((entry.keyspace, entry.key)))
        if not is_before_horizon(entry, self.by_keyspace):
            return False
        current = look_up((entry.keyspace, entry.key))
        if isinstance(current, RequestError) or (
            current is not None and current.write_hlc >= entry.write_hlc
        ):
            return False
        if current is None and not entry.is_lifted:  # the disk may have lost the row
            return False
        if entry.keyspace == MEMBERS_KEYSPACE and is_converted(entry):
            return False  # this node may have had the packed value without ever having its rows
        if self.collection_rules.keeps_live_members(entry):
            return False
        return is_remembered(entry) or any(
            coverage[origin].covers(seq) for origin, seq in self.sources.unpack(entry.source, coverage)
        )

    def hides_rows(self, entry: Entry) -> bool:
        return self.collection_rules.hides_rows(entry)

    def is_stale_counter(self, entry: Entry, time_ms: int) -> bool:
        """Return whether `entry` is a counter so old that a later tombstone may already be purged.

        This applies only to a counter that follows an expiry or a delete from before the GC horizon.
        """
        horizon = self.by_keyspace.get(entry.keyspace) if entry.refreshes and entry.is_counter else None
        is_old = horizon is not None and EARLIEST_HLC < entry.value_hlc <= horizon.timestamp
        return is_old and timestamp_ms(entry.hlc) + self.tombstone_age_ms // 2 < time_ms

    def end_turn(self, turn: Turn) -> None:
        for keyspace in self._dirty:
            key = DEFAULT_SHARD + keyspace.to_bytes(ID_BYTES, "big")
            turn.stage(RecordRow(HORIZON_RECORD, key, msgspec.msgpack.encode(self.by_keyspace[keyspace])))
        self._dirty.clear()

    def on_commit_failed(self) -> None:
        """Mark all horizons to be stored with the next commit.

        They are not rolled back, because a horizon that is too high does no harm.
        """
        self._dirty = dict.fromkeys(self.by_keyspace)


def _undoes_delete(entry: Entry, current: Entry | RequestError | None) -> bool:
    if not isinstance(current, Entry):
        return current is None
    return (current.value is None or current.is_deleted_counter) and outranks(entry, current)

"""Selects the entries that a store with a full disk accepts from other members, ahead of earlier ones that it lacks.

Such a store needs the system keyspace to hand off its shards, and tombstones to gain space. It accepts only
tombstones of `lww` keyspaces. Under other policies, a tombstone can be one part of a write whose value is in another
row.

An `lww` tombstone can also be one part of a larger write: a rename, a transaction or a script. No field says which
entries belong together, but they form a *burst*: they have one origin, and timestamps within one millisecond. A full
disk accepts no tombstone of a burst that also contains a value.

That value may have been overwritten since, which leaves only a gap in the sequence numbers. To be recognized even
then, a request with several writes skips one timestamp (savepoint.py). A burst that has both a gap and a skipped
timestamp is treated as if it contained a value.
"""

from collections.abc import Mapping, Sequence
from itertools import islice

from ..clock import COUNTER_BITS, timestamp_ms
from ..core.rows import Entry
from ..keyspaces.definitions import COUNTERS_KEYSPACE, MEMBERS_KEYSPACE, SYSTEM_KEYSPACE
from ..keyspaces.index import Keyspaces
from ..limits import SYNC_SCANNED_MAX
from ..replica.replica import Replica
from ..replica.store import Origin, Store

BURST_LOOKBACK_MAX = 256
"""How many entries before its first tombstone are searched for the start of a burst. They may have large values."""
BULK_DELETE_MIN = 64
"""The size from which a burst of tombstones is accepted despite a gap in its sequence numbers.

Otherwise one overwritten key could hold back a whole `FLUSHDB`.
"""


class FullDiskFilter:
    """Selects the entries that one sync session sends to a peer whose disk is full.

    `receiver_heads` is the version vector of that peer.
    """

    def __init__(self, replica: Replica, store: Store, receiver_heads: Mapping[Origin, int]) -> None:
        self._keyspaces, self._vector = replica.keyspaces, replica.versions.vector
        self._store, self._receiver_heads = store, receiver_heads
        self._burst: tuple[Origin, int] | None = None
        self._burst_fits = False

    def fits(self, entry: Entry) -> bool:
        if entry.keyspace == SYSTEM_KEYSPACE:
            return True
        if not may_fit(self._keyspaces, entry):
            return False
        if (burst := (entry.origin, timestamp_ms(entry.hlc))) != self._burst:
            self._burst, self._burst_fits = burst, self._only_deletes(entry)
        return self._burst_fits

    def _only_deletes(self, tombstone: Entry) -> bool:
        """Return whether the burst of a tombstone neither has nor seems to have had a value."""
        origin, time_ms = tombstone.origin, timestamp_ms(tombstone.hlc)
        before = tombstone.seq - 1 - min(_counter_of(tombstone), BURST_LOOKBACK_MAX)
        before = max(before, self._receiver_heads.get(origin, 0))
        after = max(self._vector.get(origin, 0), tombstone.seq) + 1
        burst = []
        for entry in islice(self._store.by_origin(origin, before, []), SYNC_SCANNED_MAX):
            if timestamp_ms(entry.hlc) == time_ms:
                if self._is_value(entry):
                    return False
                burst.append(entry)
            elif entry.seq < tombstone.seq:
                before = entry.seq
            else:
                after = entry.seq
                break
        has_gap = after - before - 1 > len(burst)
        return len(burst) >= BULK_DELETE_MIN or not (has_gap and skips_timestamps(burst))

    def _is_value(self, entry: Entry) -> bool:
        """Return whether an entry adds data of an `lww` keyspace. The delete of a counter also writes values."""
        if entry.value is None or entry.is_deleted_counter:
            return False
        if entry.keyspace == COUNTERS_KEYSPACE:
            return not entry.refreshes
        return entry.keyspace == MEMBERS_KEYSPACE or self._keyspaces.is_lww(entry.keyspace)


def batch_fits(replica: Replica, entries: Sequence[Entry]) -> bool:
    """Return whether a store with a full disk may accept a pushed batch.

    A batch of tombstones with a skipped timestamp is refused, because the rest of its burst may be in another batch.
    """
    return all(
        may_fit(replica.keyspaces, entry) and takes_no_space(replica, entry) for entry in entries
    ) and (all(entry.keyspace == SYSTEM_KEYSPACE for entry in entries) or not skips_timestamps(entries))


def may_fit(keyspaces: Keyspaces, entry: Entry) -> bool:
    """Return whether an entry is of a kind that a full disk stores."""
    return entry.keyspace == SYSTEM_KEYSPACE or (entry.value is None and keyspaces.is_lww(entry.keyspace))


def takes_no_space(replica: Replica, entry: Entry) -> bool:
    """Return False for an entry of a key that the store has no row for. Such tombstones would use up the reserve."""
    return (
        entry.keyspace == SYSTEM_KEYSPACE or replica.newest_or_error((entry.keyspace, entry.key)) is not None
    )


def skips_timestamps(entries: Sequence[Entry]) -> bool:
    """Return whether `entries` leave out a timestamp within a millisecond.

    This is so if an entry's timestamp has a counter above 0, and no entry has the timestamp just before it.
    """
    timestamps = {entry.hlc for entry in entries}
    return any(_counter_of(entry) and entry.hlc - 1 not in timestamps for entry in entries)


def _counter_of(entry: Entry) -> int:
    return entry.hlc % (1 << COUNTER_BITS)

"""Refuses to sum a counter that an unfinished sync may have *torn*: left with parts that never existed together.

A sync normally brings all parts of a counter in one commit (companions.py). It cannot if they exceed a chunk, or if
some were deleted and their tombstones purged, which only the manifest at its end shows. antientropy/half_syncs.py
records such a sync. The parts that it has brought are those that no head covers yet.

The refusal ends when the sync is finished or skipped, or when a client sets the counter, which cancels all its rows.
Until then, watchers and leaves are told that the key is damaged.

A counter is also refused while one of its rows is lost (replica/lost_keys.py), unless it has been set since.
"""

from collections.abc import Iterable

from ...core.rows import Entry
from ...errors import RequestError
from ...keyspaces.definitions import COUNTERS_KEYSPACE
from ...replica.lost_keys import lost_error
from ...replica.replica import Replica
from ...replica.store import Store
from ...types import FullKey
from .layout import counter_prefix, shares_in


def torn_counter_error(replica: Replica, store: Store, full_key: FullKey) -> RequestError | None:
    """Return an error if a key holds a counter whose sum may be wrong."""
    if replica.lost_keys.keys and (entry := replica.newest(full_key)) and has_lost_row(replica, entry):
        return lost_error(f"the counter {entry.key!r} cannot be read")
    if not is_torn(replica, store, full_key):
        return None
    return RequestError(
        "unavailable",
        f"the counter {full_key[1]!r} has arrived only in part, because a sync has not finished",
        "try again, or start the member that was sending; if it is lost, set the key, or run: peernode sync skip",
        retryable=True,
    )


def is_torn(replica: Replica, store: Store, full_key: FullKey) -> bool:
    """Return whether a key holds a counter of which an unfinished sync may have brought only some parts."""
    if not (replica.has_torn_counters and (counter := replica.newest(full_key)) and counter.is_counter):
        return False
    prefix = counter_prefix(counter)
    rows = {row.key: row for row in store.scan(COUNTERS_KEYSPACE, prefix, None, corrupt=[])}
    rows |= replica.staging.rows_with_prefix(COUNTERS_KEYSPACE, prefix)
    return _may_be_torn(replica, counter, rows.values())


def has_lost_row(replica: Replica, entry: Entry) -> bool:
    """Return whether an entry is a counter, and a row that was written since its last set is lost."""
    if not (entry.is_counter and replica.lost_keys.keys):
        return False
    return replica.lost_keys.has_write_after(COUNTERS_KEYSPACE, counter_prefix(entry), entry.value_hlc)


def _may_be_torn(replica: Replica, counter: Entry, rows: Iterable[Entry]) -> bool:
    versions = replica.versions

    def is_synced(part: Entry) -> bool:
        """Return whether no head covers a part, or the write that it refreshes or rewrites."""
        dots = replica.horizons.sources.unpack(part.source, versions.staged_coverage)
        return any(seq > versions.staged_head(origin) for origin, seq in ((part.origin, part.seq), *dots))

    if is_synced(
        counter
    ):  # the sender may have purged the earlier increments, with the rows that cancel them
        return any(share.has_increments and not is_synced(share.row) for share in shares_in(rows))
    # Increments that were cancelled after the counter's last set belong to a set or delete that has not arrived.
    return any(row.refreshes and row.hlc > counter.value_hlc and is_synced(row) for row in rows)

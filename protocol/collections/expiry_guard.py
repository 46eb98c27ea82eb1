"""Keeps this node from acting for good on an expiry that the TTL's author may not have reached.

An expiry is *in doubt* if it has passed by our cluster time, but not by its author's (peer_lags.py). Reads miss such
a key, which does no lasting harm. But a write that builds on its absence would replace the contents on all nodes, and
a purge would erase them. Taking the key for live would be wrong too, if the machine was only switched off. The write
is therefore refused, and purges wait. A plain set or delete builds on nothing, and is always allowed.

The doubt ends when the author shows our time, stops or is removed, and at the latest when the rest of the TTL has
passed on the monotonic clock.
"""

from collections.abc import Iterable

from ..core.component import Component
from ..core.rows import Entry
from ..core.turn import Turn
from ..errors import RequestError
from ..keyspaces.definitions import MEMBERS_KEYSPACE
from ..limits import REPAIR_STEP_ROWS_MAX
from ..replica.replica import Replica
from ..replica.store import CorruptRow, Store
from ..types import CommitNumber, FullKey
from .layout import (
    CollectionKind,
    deadline_of,
    group_of,
    is_header,
    last_position,
    member_key,
    prefix_of,
    row_kind,
)
from .reader import POSITION_MAX, CollectionReader


class ExpiryGuard(Component):
    """Finds the expiries of one store that are in doubt."""

    def __init__(self, replica: Replica, store: Store) -> None:
        self._replica, self._store = replica, store
        self._reader = CollectionReader(store, replica)
        self._time = replica.clock.time
        self._checked_ms = 0
        """No stored entry that expires by this time is in doubt, if the peers' frames are still `_checked_frames`."""
        self._checked_frames: object = None

    def check_key(self, full_key: FullKey, time_ms: int) -> RequestError | None:
        """Return an error if a key that looks absent may not have expired yet."""
        if not self._time.lag_ms_max:
            return None
        entry = self._replica.newest(full_key)
        if (
            entry is not None
            and not is_header(entry)
            and (error := self._check(full_key[1], [entry], time_ms))
        ):
            return error
        try:
            return self._check(full_key[1], self._collection_rows(full_key, entry, time_ms), time_ms)
        except CorruptRow:
            return None  # the request fails on that row, or replaces the key

    def check_field(self, full_key: FullKey, name: bytes, time_ms: int) -> RequestError | None:
        """Return an error if a field that a hash lacks may not have expired yet."""
        if not self._time.lag_ms_max:
            return None
        row_key = member_key(prefix_of(full_key), CollectionKind.HASH, name)
        return self._check(full_key[1], [self._replica.newest((MEMBERS_KEYSPACE, row_key))], time_ms)

    def certain_until(self, time_ms: int) -> int:
        """Return the time, at most `time_ms`, up to which no stored expiry is in doubt."""
        if not (lag_ms := self._time.lag_ms_max):
            return time_ms
        if (frames := (lag_ms, dict(self._time.lags.behind))) != self._checked_frames:
            self._checked_frames, self._checked_ms = frames, 0
        after_ms = max(self._checked_ms, time_ms - lag_ms)
        self._checked_ms = time_ms
        for count, entry in enumerate(self._store.expired_entries(after_ms, time_ms)):
            is_last = count >= REPAIR_STEP_ROWS_MAX and entry.expires_ms - 1 > after_ms
            if is_last or (
                self.check_key((entry.keyspace, entry.key), time_ms)
                if is_header(entry)
                else self._is_in_doubt(entry, time_ms)
            ):
                self._checked_ms = entry.expires_ms - 1
                break
        return self._checked_ms

    def on_durable(self, turn: Turn, commit_number: CommitNumber) -> None:
        if self._checked_ms and self._time.lag_ms_max:
            for entry in self._replica.committed_entries:
                if expiry_ms := expiry_set_by(entry) or entry.expires_ms:
                    self._checked_ms = min(self._checked_ms, expiry_ms - 1)
        else:
            self._checked_ms = 0

    def _collection_rows(self, full_key: FullKey, entry: Entry | None, time_ms: int) -> Iterable[Entry]:
        """Return the rows whose expiry may be why a key has no members."""
        prefix, floor = prefix_of(full_key), self._reader.floor_of(entry)
        ttl_row = self._reader.ttl_row(prefix, floor)
        if ttl_row is not None and deadline_of(ttl_row) <= time_ms:
            return [ttl_row]
        groups = [group_of(prefix, kind) for kind in CollectionKind]
        return self._reader.stored_rows(groups, last_position(floor), POSITION_MAX, 0)

    def _check(self, key: bytes, entries: Iterable[Entry | None], time_ms: int) -> RequestError | None:
        if not any(entry is not None and self._is_in_doubt(entry, time_ms) for entry in entries):
            return None
        return RequestError(
            "unavailable",
            f"it is unknown whether {key!r} has expired: this node has restarted or its time has stepped, "
            "and the node that set the TTL has not confirmed the time since",
            "try again when that node is connected, or set or delete the key",
            retryable=True,
        )

    def _is_in_doubt(self, entry: Entry, time_ms: int) -> bool:
        expiry_ms = expiry_set_by(entry) or entry.expires_ms  # the value may be purged
        if not 0 < expiry_ms <= time_ms or entry.node == self._replica.origin[0]:
            return False
        return expiry_ms > time_ms - self._time.lags.lag_ms(entry.node, is_confirmed=self._time.is_confirmed)


def expiry_set_by(entry: Entry) -> int:
    """Return the expiry time that an entry sets for a key, a field or a collection, or 0."""
    if entry.value is None or entry.is_deleted_counter or is_header(entry):
        return 0
    if entry.keyspace == MEMBERS_KEYSPACE and row_kind(entry.key) is None:
        return deadline_of(entry)
    return entry.expires_ms if entry.has_expiry else 0

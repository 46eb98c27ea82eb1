"""Lists the keys of some keyspaces as they were at one moment, while commits continue.

Before a key that the scan has yet to reach is first changed, its value is set aside for the next page, and the scan
later skips the key. The pages are therefore not in key order.
"""

from collections import deque
from typing import NamedTuple

from ...core.rows import DroppedRow, Entry
from ...core.turn import Turn
from ...errors import Outcome, RequestError
from ...kv.reads import read_page
from ...limits import CUT_BYTES_MAX, SCAN_BYTES_MAX, SCAN_ITEMS_MAX
from ...replica.replica import Replica
from ...replica.store import CorruptRow, Store
from ...types import FullKey

KEY_OVERHEAD_BYTES = 200
"""The memory that a changed key takes besides its own bytes."""

TOO_MANY_CHANGES = RequestError(
    "overloaded", f"over {CUT_BYTES_MAX >> 20} MiB of keys and values changed before they were read"
)


class CutItem(NamedTuple):
    """A key in a cut. `value` is None if its row is damaged or lost."""

    keyspace: str
    key: bytes
    value: bytes | None


class CutPage(Outcome, frozen=True):
    items: list[CutItem]
    is_last: bool


class CutScan:
    """A scan of the keys with `prefix` in the keyspaces `names`, as they are now, including staged entries.

    `preserve` must be called at the end of every turn, before the turn's rows are stored.
    """

    def __init__(self, replica: Replica, store: Store, names: dict[int, str], prefix: bytes) -> None:
        self._replica, self._store = replica, store
        self._prefix = prefix
        self._names = names
        self._keyspaces = set(names)
        """The keyspaces that are not finished. The scan is in the lowest, and has passed the key `_after`."""
        self._after: bytes | None = None
        self._changed: set[FullKey] = set()
        self._set_aside: deque[CutItem] = deque()
        self._bytes = 0
        for full_key in filter(self._is_unread, replica.staging.dropped):
            self._skip(full_key, None)
        for entry in replica.staged_entries():
            if self._is_unread(full_key := (entry.keyspace, entry.key)):
                self._skip(full_key, entry)

    def preserve(self, turn: Turn) -> None:
        """Set aside the stored values that the rows of this turn replace."""
        for row in turn.rows:
            if isinstance(row, Entry | DroppedRow) and self._is_unread(full_key := (row.keyspace, row.key)):
                try:
                    entry = self._store.get(*full_key)
                    is_damaged = entry is None and self._replica.absence_error(full_key) is not None
                    if entry is not None and self._replica.lost_keys.outdated_error(entry):
                        entry, is_damaged = None, True
                except CorruptRow:
                    entry, is_damaged = None, True
                self._skip(full_key, entry)
                if is_damaged:
                    self._set_aside.append(CutItem(self._names[row.keyspace], row.key, None))

    def next_page(self, time_ms: int) -> CutPage | RequestError:
        if self._bytes > CUT_BYTES_MAX:
            return TOO_MANY_CHANGES
        if error := self._replica.completeness.filling_error or self._replica.lost_keys.listing_error:
            return error
        items, size = list[CutItem](), 0
        while self._set_aside and size < SCAN_BYTES_MAX // 2:
            items.append(item := self._set_aside.popleft())
            size += len(item.key) + len(item.value or b"") + KEY_OVERHEAD_BYTES
            self._bytes -= len(item.value or b"")
        if self._keyspaces and size < SCAN_BYTES_MAX // 2:
            items += self._read_stored(min(self._keyspaces), time_ms)
        return CutPage(items, not self._keyspaces and not self._set_aside)

    def _read_stored(self, keyspace: int, time_ms: int) -> list[CutItem]:
        page = read_page(self._store, keyspace, self._prefix, self._after, SCAN_ITEMS_MAX, time_ms)
        lost = self._replica.lost_keys.between(keyspace, self._prefix, self._after, page.next)
        values = dict.fromkeys([*page.corrupt, *lost]) | {
            entry.key: entry.value for entry in page.items if entry.key not in lost
        }
        self._after = page.next
        if page.next is None:
            self._keyspaces.remove(keyspace)
        name = self._names[keyspace]
        return [
            CutItem(name, key, value) for key, value in values.items() if (keyspace, key) not in self._changed
        ]

    def _is_unread(self, full_key: FullKey) -> bool:
        keyspace, key = full_key
        if keyspace not in self._keyspaces or full_key in self._changed or self._bytes > CUT_BYTES_MAX:
            return False
        is_passed = self._after is not None and key <= self._after and keyspace == min(self._keyspaces)
        # The empty key is the lease of a primary.
        return not is_passed and key != b"" and key.startswith(self._prefix)

    def _skip(self, full_key: FullKey, entry: Entry | None) -> None:
        """Make the scan skip a key, and list `entry` in its place."""
        self._changed.add(full_key)
        self._bytes += len(full_key[1]) + KEY_OVERHEAD_BYTES
        if entry is not None and entry.value is not None:
            self._set_aside.append(CutItem(self._names[entry.keyspace], entry.key, entry.value))
            self._bytes += len(entry.value)

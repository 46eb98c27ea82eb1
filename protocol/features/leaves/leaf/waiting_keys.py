"""Sets aside the keys that a member cannot accept yet, so that a leaf's other uploads go on, and retries them.

A member confirms only one position in the leaf's writes, so a row that an upload skipped would count as delivered.
Such a row is therefore *parked*: it is renumbered under a writer id above the one in use, which no upload reaches. It
stays readable and unsent, and after a restart it is uploaded like any other. To be retried, it gets a new sequence
number at the end. Either way it then follows later writes, so the deletes among those are parked in turn.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ....clock import timestamp_ms
from ....core.rows import Entry
from ....core.turn import Turn
from ....kv.conflicts.siblings import KeyVersions
from ....store_wiring import StoreComponents
from ....types import FullKey
from ..bridge_values import is_bridge_delete, is_bridge_write
from ..messages import PUSH_ROWS, Row, Upload
from ..rows import owner_of
from .outbox import Dot, Outbox

RETRY_S = (0.5, 30.0)
"""The first and the longest delay before a leaf retries the uploads that a member has postponed."""
PARKED_ROWS_MAX = 65_536
"""The most rows that a leaf sets aside for a later upload.

Beyond this limit, an upload that the member postpones holds up all later ones.
"""
NAMED_KEYS_MAX = 8
START_ROWS_MAX = 2 * PARKED_ROWS_MAX
"""The most unsent rows that a leaf scans at startup to find the postponed uploads from before the restart."""


class Parked(NamedTuple):
    """Describes the uploads that must not overtake a row that the member has postponed.

    They are the rows of the millisecond `time_ms`, and the deletes of `files` or `sql sync` in `keyspace`, unless
    that is 0.
    """

    time_ms: int
    keyspace: int


class WaitingKeys:
    """Sets aside (parks) the uploads that a member has postponed, and those that must not overtake them.

    `problems` has the member's reason for postponing each key, for at most `NAMED_KEYS_MAX` keys.
    """

    def __init__(self, root: StoreComponents, outbox: Outbox) -> None:
        self._replica = root.replica
        self._store = root.store
        self._outbox = outbox
        self.problems: dict[FullKey, str] = {}
        self.retry_at_s = inf
        self._delay_s, self._is_retry_taken = RETRY_S[0], False
        self._parked: dict[FullKey, Parked] = {}
        self._commits, self._keyspaces = Counter[int](), Counter[int]()
        self._returned: dict[FullKey, tuple[Parked, Dot]] = {}
        """The postponed writes of sync processes (bridges) that are queued for upload again, behind later writes."""
        latest = 0
        for entry in islice(outbox.unconfirmed(), START_ROWS_MAX):
            if entry.hlc < latest and outbox.is_waiting(entry):
                self._on_returned(entry, (entry.lineage, entry.seq))
            latest = max(latest, entry.hlc)

    @property
    def has_any(self) -> bool:
        return bool(self.problems or self._parked)

    def put_off(self, turn: Turn, uploads: list[Upload], problem: str) -> bool:
        """Set aside the uploads that the member has postponed. Return False if there is no room for them."""
        if len(self._parked) >= PARKED_ROWS_MAX:
            return False
        owner = uploads[0].rows[0].owner
        if owner in self.problems or len(self.problems) < NAMED_KEYS_MAX:
            self.problems[owner] = problem
        self._park(turn, uploads)
        return True

    def hold_back(self, turn: Turn, uploads: list[Upload]) -> bool:
        """Set aside the uploads that must not overtake a postponed row, and return whether there are any.

        Those are the other rows of the postponed row's commit, and later deletes of `files` or `sql sync`.
        """
        self._returned = {
            key: returned for key, returned in self._returned.items() if returned[1] > self._outbox.reached
        }
        held = list(filter(self._must_wait, uploads)) if self._parked or self._returned else []
        self._park(turn, held)
        return bool(held)

    def retry(self, turn: Turn) -> None:
        """Queue the oldest postponed rows for upload again, about as many as fit into one batch."""
        rows = iter(self._store.by_origin(self._outbox.parking_origin, 0, corrupt=[]))
        batch = list(islice(rows, PUSH_ROWS))
        for entry in rows:
            if timestamp_ms(entry.hlc) != timestamp_ms(batch[-1].hlc):
                break
            batch.append(entry)
        else:
            self._parked.clear()  # it may also have rows that were overwritten since
            self._commits.clear()
            self._keyspaces.clear()
        for entry in batch:
            self._forget((entry.keyspace, entry.key))
            if self._replica.is_newest(entry):
                self._on_returned(entry, (self._replica.origin[1], self._replica.versions.next_seq))
                self._outbox.requeue(turn, entry)
        self.retry_at_s = turn.now.mono_s + self._delay_s if batch else inf
        self._delay_s, self._is_retry_taken = min(2 * self._delay_s, RETRY_S[1]), bool(batch)

    def on_outbox_empty(self, turn: Turn) -> None:
        """Retry the next postponed rows at once if the member has accepted all of the last retry."""
        if self._is_retry_taken:
            self.retry_soon(turn)

    def retry_soon(self, turn: Turn) -> None:
        self._delay_s, self._is_retry_taken = RETRY_S[0], False
        self.retry_at_s = min(self.retry_at_s, turn.now.mono_s if self.retry_at_s < inf else inf)

    def forget_uploaded(self) -> None:
        self.problems = {key: why for key, why in self.problems.items() if self._outbox.has_waiting_rows(key)}

    def _must_wait(self, upload: Upload) -> bool:
        rows, position = upload.rows, (upload.lineage, upload.seq)
        keyspace, time_ms = rows[0].keyspace, _time_ms(rows)
        if self._commits[time_ms]:
            return True
        overtaken = (
            parked for parked, dot in self._returned.values() if dot > position and parked.time_ms < time_ms
        )
        return _is_delete(rows) and (
            bool(self._keyspaces[keyspace]) or any(parked.keyspace == keyspace for parked in overtaken)
        )

    def _on_returned(self, entry: Entry, dot: Dot) -> None:
        if (owner := owner_of(entry)) and (parked := _as_parked([Row.of(owner, entry)])).keyspace:
            self._returned[entry.keyspace, entry.key] = parked, dot

    def _park(self, turn: Turn, uploads: Iterable[Upload]) -> None:
        origin, versions = self._outbox.parking_origin, self._replica.versions
        for upload in uploads:
            rows, parked = upload.rows, _as_parked(upload.rows)
            for entry in filter(None, (self._replica.newest(row.full_key) for row in rows)):
                if entry.origin != origin and self._outbox.is_waiting(entry):
                    seq = versions.staged_head(origin) + 1
                    moved = replace(self._outbox.with_source(entry), lineage=origin[1], seq=seq)
                    self._replica.put_mirrored(turn, moved, entry, rows[0].keyspace)
                    versions.advance(turn, origin, seq)
                    self._remember((entry.keyspace, entry.key), parked)
            self._is_retry_taken = False
            self.retry_at_s = min(self.retry_at_s, turn.now.mono_s + self._delay_s)

    def _remember(self, full_key: FullKey, parked: Parked) -> None:
        self._forget(full_key)
        self._parked[full_key] = parked
        self._commits[parked.time_ms] += 1
        self._keyspaces[parked.keyspace] += 1

    def _forget(self, full_key: FullKey) -> None:
        if (parked := self._parked.pop(full_key, None)) is not None:
            for counts, key in ((self._commits, parked.time_ms), (self._keyspaces, parked.keyspace)):
                counts[key] -= 1
                if not counts[key]:
                    del counts[key]


def _as_parked(rows: list[Row]) -> Parked:
    is_from_bridge = any(is_bridge_write(rows[0].key, value) for value in _values(rows))
    return Parked(_time_ms(rows), rows[0].keyspace if is_from_bridge and not _is_delete(rows) else 0)


def _time_ms(rows: list[Row]) -> int:
    return timestamp_ms(max(row.hlc for row in rows))


def _values(rows: list[Row]) -> list[bytes]:
    """Return the live values in one key's uploaded rows: one for each concurrent version, or none for a delete."""
    entries: list[Entry] = [row.entry for row in rows]
    versions = KeyVersions(entry for entry, row in zip(entries, rows, strict=True) if row.hidden_keyspace)
    if versions.all:
        entries = [version.entry for version in versions.live]
    return [entry.value for entry in entries if entry.value is not None]


def _is_delete(rows: list[Row]) -> bool:
    return all(map(is_bridge_delete, _values(rows)))

"""Remembers how much of a leaf's increments to each counter the members have received.

The leaf stores the total of its increments since its start in one row. If that row is refused, only the part that was
not uploaded may be shown as refused, because a user who repeats the whole would count the rest twice.
"""

from collections.abc import Iterable

import msgspec

from ....core.rows import Entry, RecordRow
from ....core.turn import Turn
from ....keyspaces.definitions import COUNTERS_KEYSPACE
from ....kv.counters.layout import amount_of, increment_key
from ....replica.store import Store
from ..messages import Upload, encode
from .outbox import Dot, Outbox

SENT_RECORD = "sent-amount"
FORGOTTEN_PER_PUSH = 8
"""How many stored records of uploaded counter totals are checked for removal each time that a new one is written.

This keeps obsolete records from accumulating.
"""


class SentAmounts:
    """Records the last two totals that a leaf has uploaded for each counter, with their sequence numbers."""

    def __init__(self, store: Store, outbox: Outbox) -> None:
        self._store, self._outbox = store, outbox
        self._checked_until = b""

    def on_push(self, turn: Turn, uploads: Iterable[Upload], lineage: int) -> None:
        """Record the counter totals in a batch of uploads. `lineage` is this leaf's current writer id."""
        for upload in uploads:
            for entry in filter(_is_increment, (row.entry for row in upload.rows)):
                self._forget_some(turn, lineage)
                totals = [*self._delivered(entry.key), ((upload.lineage, upload.seq), amount_of(entry))]
                turn.stage(RecordRow(SENT_RECORD, entry.key, encode(totals)), can_wait=True)

    def on_rejected(self, turn: Turn, uploads: Iterable[Upload]) -> None:
        """Forget the counter totals in uploads that the member did not accept.

        A later confirmation would seem to include them.
        """
        for entry in filter(_is_increment, (row.entry for upload in uploads for row in upload.rows)):
            totals = self._delivered(entry.key)
            turn.stage(RecordRow(SENT_RECORD, entry.key, encode(totals) if totals else None), can_wait=True)

    def unsent_amount(self, entry: Entry) -> int:
        """Return what an unsent row adds to its counter beyond what the members have, or 0 for other rows."""
        if not _is_increment(entry):
            return 0
        return amount_of(entry) - sum(total for _, total in self._delivered(entry.key))

    def is_new_increment(self, entry: Entry) -> bool:
        """Return whether an entry holds increments to a counter, none of which any member has received yet."""
        return _is_increment(entry) and not self._delivered(entry.key)

    def _delivered(self, key: bytes) -> list[tuple[Dot, int]]:
        totals = _decode(self._store.record(SENT_RECORD, key))
        return [total for total in totals if total[0] <= self._outbox.reached][-1:]

    def _forget_some(self, turn: Turn, lineage: int) -> None:
        records = self._store.records_after(SENT_RECORD, self._checked_until, FORGOTTEN_PER_PUSH)
        self._checked_until = max(records, default=b"")
        for key, stored in records.items():
            is_old = all(dot[0] < lineage for dot, _ in _decode(stored))
            if is_old and not self._outbox.is_row_waiting((COUNTERS_KEYSPACE, key)):
                turn.stage(RecordRow(SENT_RECORD, key, None), can_wait=True)


def _is_increment(entry: Entry) -> bool:
    return (
        entry.keyspace == COUNTERS_KEYSPACE
        and entry.value is not None
        and entry.key == increment_key(entry.key)
    )


def _decode(stored: bytes | None) -> list[tuple[Dot, int]]:
    try:
        return msgspec.msgpack.decode(stored or b"", type=list[tuple[Dot, int]])
    except msgspec.DecodeError:
        return []

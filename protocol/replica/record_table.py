"""A table of records that may be too large for memory, and whose records become obsolete over time."""

from collections.abc import Callable

from ..core.rows import RecordRow
from ..core.turn import Turn
from ..types import CommitNumber
from .store import Store


class RecordTable:
    """The records of one kind, including staged ones. It is also the GC task that deletes the obsolete records.

    `is_obsolete` is called with a record's key and value, and so is `on_deleted`.
    """

    interval_ages = 1.0

    def __init__(
        self,
        store: Store,
        kind: str,
        is_obsolete: Callable[[bytes, bytes], bool],
        on_deleted: Callable[[Turn, bytes, bytes], None] = lambda *_: None,
    ) -> None:
        self._on_deleted = on_deleted
        self._store = store
        self._kind = kind
        self._is_obsolete = is_obsolete
        self.is_empty = not store.records_after(kind, b"", 1)
        """True if the table certainly has no record, so that a lookup can be skipped."""
        self._unstaged: dict[bytes, bytes] = {}
        self._staged: dict[CommitNumber, dict[bytes, bytes]] = {}
        self._after = b""
        """The last key that the running GC pass has checked."""

    def get(self, key: bytes) -> bytes | None:
        for records in (self._unstaged, *reversed(self._staged.values())):
            if key in records:
                return records[key]
        return self._store.record(self._kind, key)

    def put(self, key: bytes, value: bytes) -> None:
        """Add or replace a record. `stage` must follow in the same turn."""
        self._unstaged[key] = value
        self.is_empty = False

    def stage(self, turn: Turn) -> None:
        while self._unstaged:
            key, value = self._unstaged.popitem()
            turn.stage(RecordRow(self._kind, key, value))
            self._staged.setdefault(turn.commit_number, {})[key] = value

    def on_durable(self, commit_number: CommitNumber) -> None:
        if self._staged:
            self._staged = {
                number: records for number, records in self._staged.items() if number > commit_number
            }

    def on_commit_failed(self) -> None:
        self._unstaged, self._staged = {}, {}

    def step(self, turn: Turn, cutoff_ms: int, rows_max: int) -> bool:
        records = self._store.records_after(self._kind, self._after, rows_max)
        self.is_empty = not (records or self._after or self._unstaged or self._staged)
        for key, value in records.items():
            if self._is_obsolete(key, value) and self.get(key) == value:
                turn.stage(RecordRow(self._kind, key, None))
                self._on_deleted(turn, key, value)
        self._after = max(records) if len(records) == rows_max else b""
        return not self._after

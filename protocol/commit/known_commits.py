"""The committed writes that a voter knows of: those in its replica, and those whose values are still on their way."""

from ..clock import is_floor
from ..types import FullKey
from .interfaces import CommittedStore, UnreadableEntry
from .locks import LockTable


class KnownCommits:
    """Answers a voter's questions about a key, from the replica and from the locks that are marked as committed.

    Except for `stored_timestamp`, the methods raise `UnreadableEntry` if the key's entry is corrupt.
    """

    def __init__(self, committed_store: CommittedStore, locks: LockTable) -> None:
        self._committed_store = committed_store
        self._locks = locks

    def newest(self, full_key: FullKey) -> tuple[int, bytes | None] | None:
        """Return the timestamp and value of a key's newest committed write, also if the replica still lacks it."""
        entry = self._committed_store.newest(full_key)
        write = self._locks.committed_write(full_key)
        if (
            write is not None
            and (entry is None or entry.hlc < write.timestamp)
            and not self._committed_store.floors.covers(full_key, write.timestamp)
        ):
            return write.timestamp, write.value
        return (entry.hlc, entry.value) if entry is not None else None

    def timestamp_of(self, full_key: FullKey) -> int:
        """Return the timestamp of a key's newest committed write, or 0 if it has none."""
        newest = self.newest(full_key)
        return newest[0] if newest is not None else 0

    def stored_timestamp(self, full_key: FullKey) -> int:
        """Return the timestamp of a key's newest entry in the replica, or 0 if the entry is missing or corrupt.

        A committed write therefore overwrites a corrupt entry.
        """
        try:
            entry = self._committed_store.newest(full_key)
        except UnreadableEntry:
            return 0
        return entry.hlc if entry is not None else 0

    def refutes_absence(self, full_key: FullKey, base: int) -> bool:
        """Return whether the replica proves that a key which a transaction read as absent has a value.

        `base` is the timestamp at which the key was read. The proof is that `base` is a floor that this voter has
        reached, and that the voter still holds an earlier value.
        """
        if not is_floor(base) or base > self._committed_store.floors.reached(full_key[0]):
            return False
        entry = self._committed_store.newest(full_key)
        return entry is not None and entry.value is not None and entry.hlc < base

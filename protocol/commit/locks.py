"""The key locks of prepared transactions: shared for checks, exclusive for writes.

Waiting for a lock is implemented in voter.py. Once a transaction is known to have committed, its locks block nothing,
even if the replica still lacks its values. The table then supplies those values instead (early_outcomes.py).
"""

from collections.abc import Iterable

from ..types import FullKey
from .request_types import VersionedValue
from .transaction import Op, TxnHeader, TxnId


class LockTable:
    """The key locks that a voter holds from its YES vote until it learns the transaction's outcome.

    Locks are not persisted. After a restart they are rebuilt from the stored votes.
    """

    def __init__(self) -> None:
        self._holders: dict[FullKey, dict[TxnId, bool]] = {}
        self._committed: dict[FullKey, dict[TxnId, VersionedValue]] = {}

    def __len__(self) -> int:
        return len(self._holders.keys() | self._committed.keys())

    def clear(self) -> None:
        self._holders.clear()
        self._committed.clear()

    def conflicting_holder(self, full_key: FullKey, *, writes: bool) -> TxnId | None:
        """Return a transaction whose lock blocks access to a key, or None if there is none.

        Any lock blocks a write (`writes=True`). Only an exclusive lock blocks a check or read.
        """
        for txid, is_exclusive in self._holders.get(full_key, {}).items():
            if writes or is_exclusive:
                return txid
        return None

    def acquire(self, txid: TxnId, ops: Iterable[tuple[FullKey, Op]]) -> None:
        for full_key, op in ops:
            self._holders.setdefault(full_key, {})[txid] = op.writes

    def mark_committed(self, header: TxnHeader, ops: list[tuple[FullKey, Op]]) -> None:
        """Replace the locks of a committed transaction with its writes, until `release` is called."""
        self.release(header.txid, ops)
        for full_key, op in ops:
            if op.writes:
                writes = self._committed.setdefault(full_key, {})
                writes[header.txid] = VersionedValue(header.timestamp, op.value)

    def committed_write(self, full_key: FullKey) -> VersionedValue | None:
        """Return the newest write to a key among the transactions that are marked as committed, if there is one."""
        writes = self._committed.get(full_key)
        return max(writes.values(), key=lambda write: write.timestamp) if writes else None

    def release(self, txid: TxnId, ops: Iterable[tuple[FullKey, Op]]) -> None:
        for full_key, _ in ops:
            for table in (self._holders, self._committed):
                if (of_key := table.get(full_key)) and of_key.pop(txid, None) is not None and not of_key:
                    del table[full_key]

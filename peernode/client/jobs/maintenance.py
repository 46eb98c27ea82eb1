"""The work that any worker does for its whole queue: it frees the jobs of lost workers, and forgets old names."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from ...system.boot_clock import monotonic_s
from ..calls.decorator import Steps
from ..errors import Conflict
from ..transaction import TransactionBuffer
from .layout import FORGET, ONCE, ONCE_BYTES_MAX, WORKERS, WorkerRecord, decode, time_in
from .outcomes import End, Rules
from .store import QueueStore, Row

CLOCK_MARGIN = 1.23
"""For how many leases a record must stay unchanged. As for locks, this allows for clocks with different rates."""
SURVEYS_PER_LEASE = 5
NAMES_PER_COMMIT = 200


class Maintenance:
    """Observes the records of the workers other than `own_key`. Leases are measured on this process's clock."""

    def __init__(self, store: QueueStore, rules: Rules, own_key: bytes) -> None:
        self._store, self._rules = store, rules
        self._own_key = own_key
        self.others: dict[Row, float] = {}
        """The records of the other workers, each with the time at which it was first seen."""
        self.due_s = 0.0
        """When `run` should be called again, on the monotonic clock."""

    def run(self, lease_s: float) -> Steps[None]:
        rows: list[Row] = []
        yield from self._store.visit(WORKERS, rows.extend)
        now_s = monotonic_s()
        self.others = {row: self.others.get(row, now_s) for row in rows if row.key != self._own_key}
        self.due_s = now_s + lease_s / SURVEYS_PER_LEASE
        for row, since_s in self.others.items():
            record = decode(row.value, WorkerRecord)
            if now_s < (end_s := since_s + CLOCK_MARGIN * (record.lease_s if record else lease_s)):
                self.due_s = min(self.due_s, end_s)
            else:
                yield from self._try_commit(partial(self._free, row, record))
        yield from self._forget_names()

    def _free(self, row: Row, record: WorkerRecord | None, transaction: TransactionBuffer) -> None:
        if record is None:
            self._store.set_aside(transaction, row)
            return
        self._store.remove(transaction, row)
        for key, entry in record.jobs.items():
            self._rules.settle(self._store, transaction, key, entry, End.LOST)

    def _forget_names(self) -> Steps[None]:
        store = self._store
        for limit in (1, NAMES_PER_COMMIT):  # usually, not even the first timer is due
            page = yield from store.page(FORGET, limit)
            if not (due := [row for row in page.rows if (time_in(row.key) or 0) <= store.now_us()]):
                return
        for timer in due.copy():
            name = yield from store.get(ONCE + timer.value[:ONCE_BYTES_MAX], is_local=True)
            if name is not None and name.value == timer.key:  # otherwise, the name has been used again
                due.append(name)

        def remove(transaction: TransactionBuffer) -> None:
            for row in due:
                store.remove(transaction, row)

        if (yield from self._try_commit(remove)) and len(due) >= NAMES_PER_COMMIT:
            self.due_s = 0.0

    def _try_commit(self, fill: Callable[[TransactionBuffer], None]) -> Steps[bool]:
        """Commit a transaction, and return False if another worker was faster."""
        transaction = self._store.node.transaction(self._store.keyspace)
        fill(transaction)
        with suppress(Conflict):
            yield transaction.commit()
        return transaction.txid is not None

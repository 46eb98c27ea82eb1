"""Repairs drift found by a table comparison: changes that no trigger logged, and remote rows that were never
applied.

An unlogged insert or update is sent. Missing rows are evaluated after the whole table has been compared, because
they are treated as deletes only if nothing suggests accidental loss.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager
from functools import partial

from ...client import Client
from ...limits import BRIDGE_BATCH_KEYS_MAX, UNLOGGED_DELETES_MAX
from .backend import Backend, SyncedTable
from .comparison import LOCAL_KINDS, DifferenceKind, RowDifference, TableComparison
from .hold_reasons import VANISHED, explain, is_repairable
from .merge import RowMerger
from .row_versions import RowRecord


class DriftRepair:
    """Finds and repairs differences between local tables and the cluster.

    `transaction(writes)` returns a context manager for a database transaction.
    """

    def __init__(
        self,
        backend: Backend,
        node: Client,
        keyspace: str,
        merger: RowMerger,
        transaction: Callable[[bool], AbstractContextManager[None]],
        log: Callable[[str], None],
    ) -> None:
        self._backend = backend
        self._node = node
        self._keyspace = keyspace
        self._merger = merger
        self._transaction = transaction
        self._log_message = log

    def steps(self, table: SyncedTable, *, repairs: bool = False) -> Iterator[None]:
        """Compare a table with the cluster and repair it, yielding after each batch.

        Rows that may have been lost or reverted by accident are held back from synchronization. With `repairs`,
        they are restored from the cluster instead.
        """
        first = {difference.store_key for difference in (yield from self._pass(table, repairs=repairs))}
        if not first:
            return
        # Compare again: if most rows vanished during the first pass, that pass saw only part of the loss.
        missing = [
            difference
            for difference in (yield from self._pass(table, repairs=repairs))
            if difference.store_key in first
        ]
        if missing:
            count, name = len(missing), name_of(missing[0])
            self._log_message(
                f"{table.name}: sending {count} delete(s) that no trigger has logged, beginning with {name}"
            )
        for rows in drain_batches(missing):
            self._log_rows(table, rows)
            yield

    def _pass(self, table: SyncedTable, *, repairs: bool) -> Generator[None, None, list[RowDifference]]:
        """Return the missing rows that look like deletes, after dealing with all other differences."""
        reading = partial(self._transaction, False)
        comparison = TableComparison(self._backend, self._node, self._keyspace, table, reading)
        missing: list[RowDifference] = []
        is_suspect, unlogged = False, 0
        for batch in comparison.batches():
            local = [difference for difference in batch if difference.kind in LOCAL_KINDS]
            new = [
                difference for difference in local if not difference.is_logged and not difference.held_reason
            ]
            suspects = [difference for difference in local if is_repairable(difference.held_reason or "")]
            changed = [difference for difference in new if difference.kind is not DifferenceKind.MISSING]
            missing += [difference for difference in new if difference.kind is DifferenceKind.MISSING]
            reverted = self._reverted(changed)
            is_suspect |= bool(suspects or reverted) or len(missing) > UNLOGGED_DELETES_MAX
            if changed and not unlogged:
                self._log_message(
                    f"{table.name}: found a change that no trigger has logged: {name_of(changed[0])}"
                )
            unlogged += len(changed)
            self._log_rows(table, changed)
            self._merger.receive(
                difference.store_key
                for difference in batch
                if difference.kind in (DifferenceKind.INCOMING, DifferenceKind.LOST)
            )
            if repairs:
                self._reset_records(table, suspects + reverted)
            if is_suspect:
                yield from self._hold_or_restore(table, missing, repairs=repairs)
            yield
        if unlogged > 1:
            self._log_message(f"{table.name}: found {unlogged} changes that no trigger has logged")
        if missing and (
            len(missing) > max(1, comparison.present_count) or not self._backend.is_intact(table)
        ):
            yield from self._hold_or_restore(table, missing, repairs=repairs)
        return missing

    def _reverted(self, changed: list[RowDifference]) -> list[RowDifference]:
        if not changed:
            return []
        with self._transaction(False):
            return [difference for difference in changed if self._merger.is_reverted(difference.store_key)]

    def _hold_or_restore(
        self, table: SyncedTable, missing: list[RowDifference], *, repairs: bool
    ) -> Iterator[None]:
        """Drain `missing` without replicating deletes: hold the rows back, or with `repairs` restore them."""
        if missing and not repairs:
            self._log_message(
                f"{table.name}: holding {len(missing)} missing row(s). {name_of(missing[0])}: {explain(VANISHED)}"
            )
        for rows in drain_batches(missing):
            if repairs:
                self._reset_records(table, rows)
            else:
                with self._transaction(True):
                    for row in rows:
                        if self._merger.is_missing(row.store_key):
                            self._backend.set_record(
                                row.store_key, self._backend.get_record(row.store_key), VANISHED
                            )
            yield

    def _log_rows(self, table: SyncedTable, rows: list[RowDifference]) -> None:
        if rows:
            with self._transaction(True):
                for row in rows:
                    self._backend.log_row(table, row.key)

    def _reset_records(self, table: SyncedTable, rows: list[RowDifference]) -> None:
        """Treat rows as never synchronized: the cluster's version wins, and a local one is listed as a conflict.

        A row that the application has written since is spared. Without its record, that write would conflict with
        the version that it replaces.
        """
        if not rows:
            return
        with self._transaction(True):
            rows = [row for row in rows if not self._backend.is_logged(table, row.key, by_trigger=True)]
            for row in rows:
                self._backend.set_record(row.store_key, RowRecord())
                self._backend.log_row(table, row.key)
        if rows:
            self._log_message(
                f"{table.name}: taking {len(rows)} row(s) from the cluster, beginning with {name_of(rows[0])}"
            )


def drain_batches(rows: list[RowDifference]) -> Iterator[list[RowDifference]]:
    """Remove the rows from the list in batches."""
    while batch := rows[-BRIDGE_BATCH_KEYS_MAX:]:
        del rows[-BRIDGE_BATCH_KEYS_MAX:]
        yield batch


def name_of(row: RowDifference) -> str:
    return row.store_key.decode()

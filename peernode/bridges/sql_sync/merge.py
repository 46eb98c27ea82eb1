"""Sends local row changes to the keyspace and applies remote ones, in batches. Safe to interrupt at any point.

A row is sent with the causal context of the version that the database had, so it supersedes only that version. Its
change-log lines are deleted once the keyspace has stored it. An incoming row never overwrites a local change that
has not been sent. The attempt to send a row is committed first, because after a crash the keyspace may have forgotten
both the row and its delete.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, suppress
from typing import assert_never

from ...client.limits import KEY_BYTES_MAX
from ...limits import BRIDGE_BATCH_KEYS_MAX
from ..version_store import VersionStore, VersionWrite
from ..versions import ID_BYTES, ItemVersion, StoredVersions, nearest_ancestors
from . import primary_key_changes
from .backend import Backend, IncompatibleRow, PendingRow, SyncedTable, reason_of
from .conversions import TypeHistory
from .hold_reasons import REVERTED
from .new_columns import classify_new_columns, is_among, values_of
from .old_deletes import MAYBE_DELETED, MAYBE_SENT, OldRowDeletes
from .outgoing_rows import (
    ChangeCase,
    LoggedRow,
    OutgoingRow,
    change_id_of,
    classify_change,
    unsendable_reason,
    unusable_key_reason,
    version_to_resend,
)
from .row_versions import (
    UNKNOWN_MS,
    Key,
    Row,
    RowBody,
    RowRecord,
    SendAttempt,
    Value,
    body_of,
    checksum,
    decode_store_key,
    differences,
    encode_store_key,
    record_for,
    resolve_siblings,
    rows_agree,
)

KEY_MISMATCH = (
    "the row comes from a table whose key has other columns, or another order: give the table the same primary key "
    "in every database, and use a new --keyspace"
)


class RowMerger:
    """Exchanges row changes between one database and its keyspace.

    `tables` has the tables that are currently synchronized. `transaction(writes)` returns a context manager for a
    database transaction.
    """

    def __init__(
        self,
        backend: Backend,
        store: VersionStore,
        old_deletes: OldRowDeletes,
        node: str,
        bridge_id: str,
        policy: str,
        transaction: Callable[[bool], AbstractContextManager[None]],
    ) -> None:
        self._backend = backend
        self._store, self._old_deletes = store, old_deletes
        self._node = node
        self._policy = policy
        self._transaction = transaction
        self.tables: dict[str, SyncedTable] = {}
        self.types = defaultdict[str, TypeHistory](TypeHistory)
        """The conversions of each table. A row that has passed another one raises UnknownConversion."""
        self._bridge_id = bridge_id
        self.policy_warning = ""
        """A warning for the log, set once a row arrives from a node that uses a different conflict policy."""
        self.revived: set[bytes] = set()
        """Rows whose delete has lost a conflict after it may have cascaded. The caller reports and removes them."""
        self.former_columns: dict[str, Collection[str]] = {}
        """The columns that each table had before the change of its schema that is being compared."""
        self.filled_columns: set[str] = set()
        """New columns that have received values from the cluster. The caller reports and removes them."""
        self.sent_ms = 0
        """The time of the latest change that has been sent."""
        self._rejection: str | None = None
        """If set, the error with which the database rejected the current row.

        `_write` then raises it; see `_run_batch`.
        """

    def send(self) -> bool:
        """Send a batch of the oldest changes in the change log. Return whether there were any."""
        backend = self._backend
        with self._transaction(False):
            pending_rows = {
                encode_store_key(row.table, backend.parse_key(self.tables[row.table], row.key_text)): row
                for row in backend.pending(self.tables, BRIDGE_BATCH_KEYS_MAX)
            }
            if not pending_rows:
                return False
            stored = self._store.read(
                store_key for store_key in pending_rows if len(store_key) <= KEY_BYTES_MAX
            )
            unlogged = {store_key for store_key in stored if pending_rows[store_key].at_ms == UNKNOWN_MS}
            stored = self._old_deletes.complete(stored, unlogged)
            absent = (
                store_key
                for store_key in unlogged
                if not (stored[store_key].versions or stored[store_key].doubt)
            )
            self._old_deletes.refresh({pending_rows[store_key].table for store_key in absent})
            moved = primary_key_changes.moved_rows(backend, pending_rows.values())
            outgoing = [
                self._prepare_outgoing(
                    store_key, pending, stored.get(store_key, StoredVersions()), is_moved=pending[:2] in moved
                )
                for store_key, pending in pending_rows.items()
            ]
        if attempts := [(row.store_key, row.attempt) for row in outgoing if row.attempt]:
            with self._transaction(True):
                for store_key, attempt in attempts:
                    backend.set_record(store_key, attempt)
        refusals: dict[bytes, str] = {}
        contexts = self._store.write((row.put for row in outgoing if row.put), refusals)

        def finish(row: OutgoingRow) -> None:
            pending, store_key, put, record, held_reason, _ = row
            backend.clear_pending(pending)
            if put and store_key not in contexts:
                self._hold_refused(
                    row, refusals.get(store_key, "the row has too many unresolved concurrent versions")
                )
                return
            if pending[:2] in moved:
                primary_key_changes.clear_moves(backend, pending)
            if held_reason or store_key not in stored:
                backend.set_record(store_key[:KEY_BYTES_MAX], backend.get_record(store_key), held_reason)
                return
            if record:
                record = record.replacing(backend.get_record(store_key), self.tables[pending.table].columns)
                backend.set_record(store_key, record._replace(context=contexts[store_key]) if put else record)
            if not put:
                self._receive_row(store_key, stored[store_key])

        sent_ms = max(self.sent_ms, *(row.pending.at_ms for row in outgoing))
        self._run_batch(outgoing, finish, {"sent_ms": str(sent_ms)})
        self.sent_ms = sent_ms
        return True

    def receive(self, store_keys: Iterable[bytes], token: str | None = None) -> None:
        """Apply the keyspace's versions of these rows to the database, and save the watch's resume `token`."""
        stored = self._store.read(store_key for store_key in store_keys if self._locate(store_key))
        if stored:
            with self._transaction(False):
                stored = self._old_deletes.complete(stored)
            self._run_batch(
                list(stored),
                lambda store_key: self._receive_row(store_key, stored[store_key]),
                {"token": token} if token else {},
            )

    def recheck(
        self, store_keys: list[bytes], backfills: dict[str, list[Value]], *, is_recreated: bool, deletes: bool
    ) -> None:
        """Add previously synchronized rows to the change log, so that they are compared again.

        `backfills` maps each new column to the values that come from the migration rather than from an application
        write. A missing row is logged as a delete only with `deletes`. Otherwise, if the table `is_recreated`, the
        row's record is cleared so that the cluster's version is restored.
        """

        def recheck_row(store_key: bytes) -> None:
            if not deletes and self.is_missing(store_key):
                if is_recreated:
                    self._backend.set_record(store_key, RowRecord())
            elif located := self._locate(store_key):
                with suppress(IncompatibleRow):  # the row is held when its log line is processed
                    if backfills:
                        self._fill_new_columns(store_key, *located, backfills)
                    if self._backend.rounds_values:
                        self._restore_precision(store_key, *located)
                if len(located[1]) == len(located[0].key):
                    self._backend.log_row(*located)

        self._run_batch(store_keys, recheck_row, {})

    def is_missing(self, store_key: bytes) -> bool | None:
        """Return whether a synchronized row is missing from its table, or None if it is not recorded as existing."""
        with suppress(IncompatibleRow):
            if (located := self._locate(store_key)) and self._backend.get_record(store_key).row is not None:
                return self._backend.read(*located) is None
        return None

    def is_reverted(self, store_key: bytes) -> bool:
        """Return whether a row has reverted to earlier content without a line in the change log."""
        with suppress(IncompatibleRow):
            if located := self._locate(store_key):
                record = self._backend.get_record(store_key)
                if record.earlier_checksums and record.is_reverted(self._backend.read(*located)):
                    return not self._backend.is_logged(*located)
        return False

    def _run_batch[T](
        self, rows: list[T], step: Callable[[T], None], state: dict[str, str], retries: int = 3
    ) -> None:
        """Call `step` for each row and then store `state`, in one transaction if the database accepts it.

        A savepoint undoes most rejections. One that aborts the transaction or fails its commit is isolated by
        bisecting the batch. The step for the rejected row then runs once more, with `_write` raising
        IncompatibleRow.
        """
        try:
            with self._transaction(True):
                for row in rows:
                    step(row)
                for name, value in state.items():
                    self._backend.set_state(name, value)
        except self._backend.errors as error:
            if retries and isinstance(error, self._backend.race_errors):
                self._run_batch(rows, step, state, retries - 1)
                return
            if self._rejection or not self._backend.is_rejection(error):
                raise
            reason = reason_of(error)
        else:
            return
        if half := len(rows) // 2:
            self._run_batch(rows[:half], step, {})
            self._run_batch(rows[half:], step, state)
            return
        self._rejection = reason
        try:
            self._run_batch(rows, step, state)
        finally:
            self._rejection = None

    def _write(self, table: SyncedTable, key: Key, row: Row | None, new_key: Key | None = None) -> Row | None:
        if self._rejection:
            raise IncompatibleRow(self._rejection)
        return self._backend.write(table, key, row, new_key)

    def _prepare_outgoing(
        self, store_key: bytes, pending: PendingRow, stored: StoredVersions, *, is_moved: bool
    ) -> OutgoingRow:
        """Read a row from the change log, and return the plan for it. outgoing_rows.py describes the cases."""
        backend, table = self._backend, self.tables[pending.table]
        self.types[table.name].check(table.name, stored)
        key = backend.parse_key(table, pending.key_text)
        try:
            record, current = backend.get_record(store_key), backend.read(table, key)
        except IncompatibleRow as error:
            return OutgoingRow(pending, store_key, held_reason=str(error))
        row = LoggedRow(pending, store_key, record, current, stored)
        if reason := unusable_key_reason(key, store_key):
            return row.held(reason) if current else row.skipped()
        sent_ms = record.unconfirmed_send_ms(current, pending.at_ms, stored)
        if sent_ms and sent_ms <= self._old_deletes.of(table.name).possible_horizon_ms():
            return row.held(MAYBE_SENT)
        # These changes were already sent before a crash.
        sent = backend.logged_ids(pending, stored.changes) if stored.context != record.context else []
        if sent or record.is_changed(current):
            return self._prepare_change(row, sent, is_moved=is_moved)
        if record.needs_resend(stored) and not stored.doubt:
            return self._prepare_put(row, *version_to_resend(row, self._policy))
        return row.skipped()

    def _prepare_change(self, row: LoggedRow, sent: list[bytes], *, is_moved: bool) -> OutgoingRow:
        """Return the plan for a row that has changed. The keyspace already has its changes with the ids in `sent`."""
        record, stored = row.record, row.stored
        version = self._new_version(row, sent, is_moved=is_moved)
        has_horizon = bool(self._old_deletes.of(row.pending.table).horizon_ms)
        match case := classify_change(row, is_sent=version.change in sent, has_horizon=has_horizon):
            case ChangeCase.ALREADY_SENT:
                return row.recorded_as_sent(version)
            case ChangeCase.ALREADY_STORED:
                return row.recorded_as(resolve_siblings(stored).winner, "")
            case ChangeCase.REVERTED:
                return row.held(REVERTED)
            case ChangeCase.DOUBTED:
                return row.held(stored.doubt)
            case ChangeCase.MAYBE_DELETED:
                return row.held(MAYBE_DELETED)
            case ChangeCase.NEW:
                return self._prepare_put(row, version, stored.context_after(record.version, record.context))
            case _:
                assert_never(case)

    def _new_version(self, row: LoggedRow, sent: list[bytes], *, is_moved: bool) -> ItemVersion:
        """Return the version that stands for a row's local change, and that follows the changes in `sent`."""
        pending, record = row.pending, row.record
        change = pending.id if pending.id in sent else change_id_of(pending, record, row.stored)
        annotation: tuple[bytes, ...] = ()
        if is_moved and row.current is None:
            annotation = primary_key_changes.move_annotation(
                self._backend, self.tables[pending.table], pending
            )
        body = RowBody(record.row_to_send(row.current), self._policy, annotation)
        ancestors = nearest_ancestors(sent, [record.change], record.past)
        past = tuple(ancestor for ancestor in ancestors if ancestor != change)
        at_ms = pending.at_ms
        if at_ms != UNKNOWN_MS and self._backend.has_local_clock:
            at_ms = self._old_deletes.of(pending.table).clock.from_local(at_ms)
        return ItemVersion(change, past, at_ms, self._node, body).as_edit_of(self._bridge_id, record.version)

    def _prepare_put(self, row: LoggedRow, version: ItemVersion, context: str) -> OutgoingRow:
        """Return the plan to write `version` to the keyspace, or to hold the row if the keyspace cannot store it."""
        body, notes = body_of(version), self.types[row.pending.table].annotations()
        version = version._replace(body=body._replace(resolves=body.resolves + notes))
        if reason := unsendable_reason(version):
            return row.held(reason)
        attempt = None
        if row.current:
            now_ms = self._old_deletes.of(row.pending.table).clock.now_ms()
            attempt = row.record._replace(
                outgoing=SendAttempt(version.change, checksum(row.current), row.pending.at_ms, now_ms)
            )
        put = VersionWrite(row.store_key, version, context)
        return OutgoingRow(
            row.pending, row.store_key, put, record_for(version, "", row.current), attempt=attempt
        )

    def _hold_refused(self, row: OutgoingRow, reason: str) -> None:
        """Hold back a row that the daemon has refused.

        The id and the time of its change-log line are kept, so that a retry sends the same change with the same time.
        """
        sent = row.attempt and row.attempt.outgoing
        attempt = SendAttempt(row.pending.id, sent.checksum if sent else checksum({}), row.pending.at_ms, 0)
        record = self._backend.get_record(row.store_key)
        self._backend.set_record(row.store_key, record._replace(outgoing=attempt), reason)

    def _receive_row(self, store_key: bytes, stored: StoredVersions) -> None:
        if (located := self._locate(store_key)) is None:
            return
        backend = self._backend
        (table, key) = located
        self.types[table.name].check(table.name, stored)
        record = self._backend.get_record(store_key)
        try:
            current = backend.read(table, key)
            if record.is_changed(current):
                if refused := record.refused_attempt(current):
                    backend.log_row(table, key, refused.logged_ms)
                elif record.is_behind(stored) or (current is not None and not record.is_reverted(current)):
                    # Otherwise a trigger has logged the change, or `DriftRepair` must evaluate it.
                    backend.log_row(table, key)
                return
            if stored.doubt:
                backend.set_record(store_key, record, stored.doubt)
                return
            if stored.versions and not stored.has_lost(record.change, record.past):
                record = self._apply_winner(store_key, table, key, stored, record, current).replacing(
                    record, table.columns
                )
        except IncompatibleRow as error:
            backend.set_record(store_key, record, str(error))
            return
        backend.set_record(store_key, record)
        if record.needs_resend(stored):
            backend.log_row(table, key)

    def _apply_winner(
        self,
        store_key: bytes,
        table: SyncedTable,
        key: Key,
        stored: StoredVersions,
        record: RowRecord,
        current: Row | None,
    ) -> RowRecord:
        winner, lost, is_open = resolve_siblings(stored)
        row, policy, _ = body_of(winner)
        if row and not rows_agree(row, dict(zip(table.key, key, strict=True))):
            raise IncompatibleRow(KEY_MISMATCH)
        if policy != self._policy:
            self.policy_warning = (
                f"; received rows written with --policy {policy}: "
                "in a conflict, the policy of the later change applies"
            )
        self._backend.clear_conflicts(
            store_key, [change for version in stored.versions for change in body_of(version).resolves]
        )
        if is_open:
            for version in (*lost, winner):
                if version.change != record.change:
                    self._backend.record_conflict(store_key, version, current, is_open=True)
            return record
        if stored.is_forgotten and record.version and current is not None and not rows_agree(current, row):
            lost.append(record.version._replace(body=RowBody(current, policy)))
        for version in lost:
            self._backend.record_conflict(store_key, version, row)
        if row is None or record.row is None or differences(row, record.row):
            may_cascade = row is None and current is not None and self._backend.is_referenced(table)
            current = self._write(
                table, key, row, self._receive_moved(table, body_of(winner)) if may_cascade else None
            )
        if (
            record.row is None
            and record.change in {version.change for version in lost}
            and self._backend.is_referenced(table)
        ):
            self.revived.add(store_key)
        return record_for(winner, stored.context, current)._replace(
            conflict=stored.conflict_won_by(winner.change)
        )

    def _receive_moved(self, table: SyncedTable, body: RowBody) -> Key | None:
        """If a delete stands for a changed key, apply the row under its latest key, and return that key."""
        visited = set[bytes]()
        while (
            (store_key := primary_key_changes.move_target(body))
            and store_key not in visited
            and len(visited) < BRIDGE_BATCH_KEYS_MAX
            and (located := self._locate(store_key))
            and (located[0].name, len(located[1])) == (table.name, len(table.key))
        ):
            visited.add(store_key)
            stored = self._old_deletes.complete(self._store.read([store_key]))[store_key]
            if not stored.versions or (body := body_of(resolve_siblings(stored).winner)).row is not None:
                self._receive_row(store_key, stored)
                return located[1]
        return None

    def _fill_new_columns(
        self, store_key: bytes, table: SyncedTable, key: Key, backfills: dict[str, list[Value]]
    ) -> None:
        """Fill a row's newly added columns with values that were received before the columns existed locally.

        Values that the application has written to those columns are not overwritten.
        """
        backend = self._backend
        record, current = backend.get_record(store_key), backend.read(table, key)
        if record.row is None or current is None:
            return
        former = self.former_columns.get(table.name, ())
        outdated = record.outdated_values(former, [name for name in former if name not in table.columns])
        backfilled, renamed, written = classify_new_columns(record.row, current, backfills, outdated)
        if differences(values_of(current, renamed), record.row):
            # The rename is a guess, so keep the row.
            lost = ItemVersion(
                os.urandom(ID_BYTES), (), UNKNOWN_MS, self._node, RowBody(current, self._policy)
            )
            backend.record_conflict(store_key, lost, record.row)
        filled = backfilled + renamed
        if retained := {name: record.row[name] for name in filled if name in record.row}:
            try:
                changed = differences(retained, current)
                current = self._write(table, key, retained) or current
                self.filled_columns.update(f"{table.name}.{name}" for name in changed)
            except IncompatibleRow:
                # Do not send the backfill as a change; `_apply_winner` retries the values.
                record.row.update(values_of(current, retained))
        if any(not is_among(record.row[name], [current[name], *backfills[name]]) for name in written):
            lost = ItemVersion(
                os.urandom(ID_BYTES), (), record.at_ms, record.node, RowBody(record.row, self._policy)
            )
            backend.record_conflict(store_key, lost, current)
        local_values = {name: value for name, value in record.local_values.items() if name not in backfills}
        local_values |= differences(values_of(current, filled), record.row)
        backend.set_record(store_key, record._replace(local_values=local_values))

    def _restore_precision(self, store_key: bytes, table: SyncedTable, key: Key) -> None:
        """Write values again that this database has rounded, because their columns may be wider now.

        A rounded value reads differently in the wider type, and would otherwise be sent as a change.
        """
        backend, record = self._backend, self._backend.get_record(store_key)
        exact = record.row or {}
        rounded = {
            name: value
            for name, value in record.local_values.items()
            if name in exact and name in table.columns
        }
        if not rounded or self._rejection or (current := backend.read(table, key)) is None:
            return
        edited = differences(backend.preview(table, key, rounded) or {}, current)
        if values := {name: exact[name] for name in rounded if name not in edited}:
            current = self._write(table, key, values) or current
            local_values = {name: value for name, value in record.local_values.items() if name not in values}
            local_values |= differences(values_of(current, values), exact)
            backend.set_record(store_key, record._replace(local_values=local_values))

    def _locate(self, store_key: bytes) -> tuple[SyncedTable, Key] | None:
        name, key = decode_store_key(store_key) or ("", ())
        return (self.tables[name], key) if name in self.tables else None

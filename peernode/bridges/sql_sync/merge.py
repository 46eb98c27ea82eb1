"""Sends local row changes to the keyspace and applies remote ones, in batches. Safe to interrupt at any point.

A row is sent with the causal context of the version that the database had, so it supersedes only that version. Its
change-log lines are deleted once the keyspace has stored it. An incoming row never overwrites a local change that
has not been sent. The attempt to send a row is committed first, because after a crash the keyspace may have forgotten
both the row and its delete.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, suppress
from typing import NamedTuple, TypeVar

from ...client.limits import KEY_BYTES_MAX
from ...limits import BRIDGE_BATCH_KEYS_MAX, BRIDGED_BYTES_MAX
from ..version_store import VersionStore, VersionWrite
from ..versions import ID_BYTES, ItemVersion, StoredVersions, nearest_ancestors
from . import primary_key_changes
from .backend import Backend, IncompatibleRow, PendingRow, SyncedTable, reason_of
from .hold_reasons import REVERTED
from .old_deletes import MAYBE_DELETED, MAYBE_SENT, OldRowDeletes
from .row_versions import (
    UNKNOWN_MS,
    Key,
    Row,
    RowBody,
    RowRecord,
    SendAttempt,
    Value,
    are_equal,
    body_of,
    checksum,
    decode_store_key,
    differences,
    encode_store_key,
    record_for,
    resolve_siblings,
    rows_agree,
)

T = TypeVar("T")
KEY_MISMATCH = (
    "the row comes from a table whose key has other columns, or another order: give the table the same primary key "
    "in every database, and use a new --keyspace"
)
LOSES_TIES, WINS_TIES = b"\0\0\0", b"\xff\xff\xff"
"""Prefixes of the ids of unlogged changes. These have no time, so a conflict between two of them is decided by id."""


class OutgoingRow(NamedTuple):
    """The plan for one row from the change log.

    `put` is the write to the keyspace, if one is needed, and `record` is the state to save afterwards.
    `held_reason` is set if the row cannot be sent. `attempt` is the state to save before the write.
    """

    pending: PendingRow
    store_key: bytes
    put: VersionWrite | None = None
    record: RowRecord | None = None
    held_reason: str | None = None
    attempt: RowRecord | None = None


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
                encode_store_key(it.table, backend.parse_key(self.tables[it.table], it.key_text)): it
                for it in backend.pending(self.tables, BRIDGE_BATCH_KEYS_MAX)
            }
            if not pending_rows:
                return False
            stored = self._store.read(
                store_key for store_key in pending_rows if len(store_key) <= KEY_BYTES_MAX
            )
            unlogged = {store_key for store_key in stored if pending_rows[store_key].at_ms == UNKNOWN_MS}
            stored = self._old_deletes.complete(stored, unlogged)
            absent = (it for it in unlogged if not (stored[it].versions or stored[it].doubt))
            self._old_deletes.refresh({pending_rows[it].table for it in absent})
            moved = primary_key_changes.moved_rows(backend, pending_rows.values())
            outgoing = [
                self._prepare_outgoing(
                    store_key, pending, stored.get(store_key, StoredVersions()), is_moved=pending[:2] in moved
                )
                for store_key, pending in pending_rows.items()
            ]
        if attempts := [(it.store_key, it.attempt) for it in outgoing if it.attempt]:
            with self._transaction(True):
                for store_key, attempt in attempts:
                    backend.set_record(store_key, attempt)
        refusals: dict[bytes, str] = {}
        contexts = self._store.write((it.put for it in outgoing if it.put), refusals)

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

        sent_ms = max(self.sent_ms, *(it.pending.at_ms for it in outgoing))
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
                list(stored), lambda it: self._receive_row(it, stored[it]), {"token": token} if token else {}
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
            if (located := self._locate(store_key)) and (
                record := self._backend.get_record(store_key)
            ).earlier_checksums:
                return record.is_reverted(self._backend.read(*located)) and not self._backend.is_logged(
                    *located
                )
        return False

    def _run_batch(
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
        backend, table = self._backend, self.tables[pending.table]
        key = backend.parse_key(table, pending.key_text)
        try:
            record, current = backend.get_record(store_key), backend.read(table, key)
        except IncompatibleRow as error:
            return OutgoingRow(pending, store_key, held_reason=str(error))
        if len(store_key) > KEY_BYTES_MAX or None in key:
            reason = (
                "the row's key has a NULL"
                if None in key
                else f"the row's key is longer than {KEY_BYTES_MAX} bytes"
            )
            return OutgoingRow(pending, store_key, held_reason=reason if current else None)
        sent_ms = record.unconfirmed_send_ms(current, pending.at_ms, stored)
        if sent_ms and sent_ms <= self._old_deletes.of(table.name).possible_horizon_ms():
            return OutgoingRow(pending, store_key, held_reason=MAYBE_SENT)
        context = record.context
        # Already sent before a crash.
        sent = backend.logged_ids(pending, stored.changes) if stored.context != context else []
        if sent or record.is_changed(current):
            change = pending.id if pending.id in sent else change_id_of(pending, record, stored)
            annotation = (
                primary_key_changes.move_annotation(backend, table, pending)
                if is_moved and current is None
                else ()
            )
            body = RowBody(record.row_to_send(current), self._policy, annotation)
            past = tuple(
                outcome
                for outcome in nearest_ancestors(sent, [record.change], record.past)
                if outcome != change
            )
            at_ms = pending.at_ms
            if at_ms != UNKNOWN_MS and backend.has_local_clock:
                at_ms = self._old_deletes.of(table.name).clock.from_local(at_ms)
            version = ItemVersion(change, past, at_ms, self._node, body).as_edit_of(
                self._bridge_id, record.version
            )
            if change in sent:
                return OutgoingRow(pending, store_key, record=record_for(version, context, current))
            if (
                stored.versions
                and not (outcome := resolve_siblings(stored)).losers
                and contains_row(body_of(outcome.winner).row, current)
            ):
                return OutgoingRow(pending, store_key, record=record_for(outcome.winner, "", current))
            if pending.at_ms == UNKNOWN_MS and record.is_reverted(current) and not record.is_behind(stored):
                return OutgoingRow(pending, store_key, held_reason=REVERTED)
            if pending.at_ms == UNKNOWN_MS and current is not None and stored.doubt:
                return OutgoingRow(pending, store_key, held_reason=stored.doubt)
            is_unknown = (
                not (record.change or stored.versions) and self._old_deletes.of(table.name).horizon_ms
            )
            if pending.at_ms == UNKNOWN_MS and current is not None and (is_unknown or stored.is_forgotten):
                return OutgoingRow(pending, store_key, held_reason=MAYBE_DELETED)
            context = stored.context_after(record.version, context)
        elif record.needs_resend(stored) and not stored.doubt:
            policy = body_of(resolve_siblings(stored).winner).policy if stored.versions else self._policy
            body = RowBody(record.full_row, policy)
            version = ItemVersion(record.change, record.past, record.at_ms, record.node, body)
            if stored.has_lost(record.change, record.past):
                version, context = stored.resend(version)
        else:
            return OutgoingRow(pending, store_key)
        try:
            size = len(version.packed)
        except UnicodeError:
            return OutgoingRow(
                pending, store_key, held_reason="the row contains text that is not valid UTF-8"
            )
        if size > BRIDGED_BYTES_MAX:
            return OutgoingRow(
                pending,
                store_key,
                held_reason=f"the row is too large ({size} bytes); the limit is {BRIDGED_BYTES_MAX} bytes",
            )
        attempt = None
        if current:
            now_ms = self._old_deletes.of(table.name).clock.now_ms()
            attempt = record._replace(
                outgoing=SendAttempt(version.change, checksum(current), pending.at_ms, now_ms)
            )
        put = VersionWrite(store_key, version, context)
        return OutgoingRow(pending, store_key, put, record_for(version, "", current), attempt=attempt)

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
        backend, (table, key), record = self._backend, located, self._backend.get_record(store_key)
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
            store_key, [change for it in stored.versions for change in body_of(it).resolves]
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
            and record.change in {it.change for it in lost}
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
        filled = [it for it, values in backfills.items() if is_among(current[it], values)]
        for name in [it for it in filled if it in record.row]:
            unwritten = backfills[name][:2]  # NULL and the default, which never replace a backfilled value
            if is_among(record.row[name], unwritten) and not is_among(current[name], unwritten):
                filled.remove(name)
        former = self.former_columns.get(table.name, ())
        outdated = record.outdated_values(former, [it for it in former if it not in table.columns])
        renamed = [
            it
            for it in backfills
            if it not in filled and it in record.row and is_among(current[it], outdated)
        ]
        if differences({it: current[it] for it in renamed}, record.row):
            # The rename is a guess, so keep the row.
            lost = ItemVersion(
                os.urandom(ID_BYTES), (), UNKNOWN_MS, self._node, RowBody(current, self._policy)
            )
            backend.record_conflict(store_key, lost, record.row)
        filled += renamed
        if retained := {it: record.row[it] for it in filled if it in record.row}:
            try:
                changed = differences(retained, current)
                current = self._write(table, key, retained) or current
                self.filled_columns.update(f"{table.name}.{it}" for it in changed)
            except IncompatibleRow:
                # Do not send the backfill as a change; `_apply_winner` retries the values.
                record.row.update({it: current[it] for it in retained})
        written = {it: record.row[it] for it in backfills if it in record.row and it not in filled}
        if any(not is_among(value, [current[it], *backfills[it]]) for it, value in written.items()):
            lost = ItemVersion(
                os.urandom(ID_BYTES), (), record.at_ms, record.node, RowBody(record.row, self._policy)
            )
            backend.record_conflict(store_key, lost, current)
        local_values = {it: value for it, value in record.local_values.items() if it not in backfills}
        backend.set_record(
            store_key,
            record._replace(
                local_values=local_values | differences({it: current[it] for it in filled}, record.row)
            ),
        )

    def _restore_precision(self, store_key: bytes, table: SyncedTable, key: Key) -> None:
        """Write values again that this database has rounded, because their columns may be wider now.

        A rounded value reads differently in the wider type, and would otherwise be sent as a change.
        """
        backend, record = self._backend, self._backend.get_record(store_key)
        exact = record.row or {}
        rounded = {
            name: it for name, it in record.local_values.items() if name in exact and name in table.columns
        }
        if not rounded or self._rejection or (current := backend.read(table, key)) is None:
            return
        edited = differences(backend.preview(table, key, rounded) or {}, current)
        if values := {name: exact[name] for name in rounded if name not in edited}:
            current = self._write(table, key, values) or current
            local_values = {name: it for name, it in record.local_values.items() if name not in values}
            backend.set_record(
                store_key,
                record._replace(
                    local_values=local_values | differences({it: current[it] for it in values}, exact)
                ),
            )

    def _locate(self, store_key: bytes) -> tuple[SyncedTable, Key] | None:
        name, key = decode_store_key(store_key) or ("", ())
        return (self.tables[name], key) if name in self.tables else None


def change_id_of(pending: PendingRow, record: RowRecord, stored: StoredVersions) -> bytes:
    """Return the id of a change.

    An unlogged change may come from an old backup, so it loses against whatever the store has in the meantime. If the
    store has nothing newer, it wins against the first copy of another database, which may be such a backup.
    """
    if pending.at_ms != UNKNOWN_MS:
        return pending.id
    prefix = LOSES_TIES if record.is_behind(stored) else WINS_TIES if record.change else b""
    return prefix + pending.id[len(prefix) :]


def contains_row(row: Row | None, current: Row | None) -> bool:
    """Return whether the cluster's `row` has every value of the local row `current`.

    This is common when two databases started as copies of each other.
    """
    return rows_agree(row, current) and (current or {}).keys() <= (row or {}).keys()


def is_among(value: Value, values: Collection[Value]) -> bool:
    return any(are_equal(value, it) for it in values)

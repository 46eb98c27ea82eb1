"""The main loop of `sql sync`, which keeps one database synchronized across migrations and restores.

A table that was temporarily without triggers, or whose columns have changed, is fully resynchronized: all its rows
are added to the change log, and all its rows in the keyspace are applied. If most rows disappeared meanwhile, the
table was more likely recreated than deliberately emptied, so they are restored from the cluster.
"""

import json
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

from ...client import Changes, PeernodeError
from ...limits import BRIDGE_BATCH_KEYS_MAX
from ..main_loop import REPORT_INTERVAL_S, Bridge, invalid_error
from ..refused_writes import RefusedWrites
from ..sqlite_sharing import SharingCheck
from ..version_store import VersionStore
from .backend import Backend, SyncedTable
from .conversions import TypeHistory, UnknownConversion
from .drift_repair import DriftRepair
from .merge import RowMerger
from .old_deletes import OldRowDeletes
from .operator_commands import backend_for, counts, problems
from .restore_detection import expire_sent_lines, publish_progress
from .row_versions import is_valid_body, store_key_prefix
from .sqlite import SqliteBackend

POLL_S, IDLE_POLL_S = 0.03, 0.2
"""The interval for polling the change log, and the longer one used after `IDLE_S` without local changes."""
IDLE_S = 5.0
PAUSED_RECHECK_S = 1.0
"""The interval for checking whether a paused table can be synchronized again."""
TOKEN_CHECK_S = 2.0, 600.0
"""The shortest interval at which a new token is checked, and the longest, which applies while a gap stays open."""
HELD_RETRY_S, AUDIT_INTERVAL_S = 3.0, 5.0
"""The interval between retries of held-back rows, and between full comparisons of all tables with the cluster."""
BACKGROUND_SHARE, SHARE_WINDOW_S = 0.03, 10.0
"""The maximum fraction of time spent on one background task, and the window over which it is averaged."""
LACKED_TRIGGERS, RECREATED = "unwatched", "made anew"
"""Stored reasons for resynchronizing a table: it lacked triggers for a while, or it was recreated and lost rows."""


class DatabaseChanged(Exception):
    """The database must be reopened and inspected again, for example after a migration or a restore."""


class ThrottledTask:
    """A background task that runs in small steps, limited to `BACKGROUND_SHARE` of the time.

    The iterator `steps` performs one step per item, and yields the minimum delay in seconds before the next.
    """

    def __init__(self, steps: Iterator[float]) -> None:
        self._steps, self._due_s = steps, 0.0
        self._within_budget_s = -math.inf
        """The monotonic time at which the work done so far no longer exceeds the task's share of elapsed time."""

    def advance(self) -> None:
        """Do the next step if it is due."""
        if (started_s := time.monotonic()) >= self._due_s:
            delay_s = next(self._steps)
            spent_s = min(time.monotonic() - started_s, 1.0)  # a longer step has waited, not worked
            self._within_budget_s = (
                max(self._within_budget_s, started_s - SHARE_WINDOW_S) + spent_s / BACKGROUND_SHARE
            )
            self._due_s = max(time.monotonic() + delay_s, self._within_budget_s)


def sync(bridge: Bridge, address: str, names: list[str], policy: str, *, has_explicit_keyspace: bool) -> int:
    """Synchronize the named tables until the bridge is stopped. Return the exit code.

    If the user passed --keyspace (`has_explicit_keyspace`), another database on this node may share the keyspace.
    Raises PeernodeError if the database or a table is unsupported.
    """
    backend_class, open_backend = backend_for(address)
    if backend_class is SqliteBackend:
        SharingCheck(Path(bridge.location)).refuse_first_use()
    is_first = True
    while not bridge.is_stopped:
        with (
            bridge.tolerating(*backend_class.transient_errors),
            closing(open_backend() if is_first else reopen(backend_class, open_backend, names)) as backend,
        ):
            if is_first:  # later, such an error may be due to a migration in progress
                with backend.transaction():
                    if errors := describe_tables(backend, names)[1]:
                        raise invalid_error("; ".join(error.message for error in errors), errors[0].hint)
                backend.rest()
            if is_first and not has_explicit_keyspace:
                bridge.claim_default_keyspace(*(f"the table {name!r}" for name in names))
            is_first = False
            with backend.claim():
                bridge.ensure_keyspace("manual")
                with suppress(DatabaseChanged, *backend_class.race_errors):
                    DatabaseSyncer(bridge, backend, names, policy).run()
    return bridge.exit_code


def reopen(backend_class: type[Backend], open_backend: Callable[[], Backend], names: list[str]) -> Backend:
    """Reopen the database. If it is missing or empty, raise a transient error: a restore may be in progress."""
    with ExitStack() as stack:
        try:
            backend = stack.enter_context(closing(open_backend()))
            if not backend.has_table("_pn_state") and not (result := describe_tables(backend, names))[0]:
                raise result[1][0]
        except PeernodeError as error:
            raise backend_class.transient_errors[0](error.message) from None
        stack.pop_all()
    return backend


def describe_tables(backend: Backend, names: list[str]) -> tuple[dict[str, SyncedTable], list[PeernodeError]]:
    """Return the schemas of the named tables that can be synchronized, and an error for each of the others."""
    tables, errors = {}, []
    for name in names:
        try:
            table = backend.describe(name, names)
            tables[table.name] = table
        except PeernodeError as error:
            errors.append(error)
    return tables, errors


class DatabaseSyncer:
    """Synchronizes one open database. Raises DatabaseChanged once it is migrated or restored."""

    def __init__(self, bridge: Bridge, backend: Backend, names: list[str], policy: str) -> None:
        self._bridge = bridge
        self._backend = backend
        self._names = names
        self._old_deletes = OldRowDeletes(backend, bridge.node, bridge.keyspace, policy)
        self._store = VersionStore(bridge.node, bridge.keyspace, is_valid_body)
        self._refused = RefusedWrites(bridge)
        self._merger = RowMerger(
            backend,
            self._store,
            self._old_deletes,
            bridge.name,
            bridge.id,
            policy,
            self._transaction,
        )
        self._pause_reasons: list[str] = []
        self._policy = policy
        self._token: str | None = None
        """The watch's resume token after the last applied change.

        It is None while tables are being resynchronized.
        """
        self._counts: dict[str, Any] = {}
        self._are_counts_stale, self._recount_s = True, -math.inf
        """Whether the row counts in the report are outdated, and the earliest time to count again.

        Counting takes time in proportion to the backlog, so it is limited to `BACKGROUND_SHARE` until the backlog is
        sent.
        """
        with backend.transaction(writes=True):
            backend.create_internal_tables()
            self._prepare()
            self._state, self._schema = backend.state(), backend.schema_version()

    def run(self) -> None:
        try:
            self._run(self._pause_for_conversions())
        except UnknownConversion as found:
            with self._transaction(True):
                self._merger.types[found.table].awaited = found.conversion
                self._merger.types[found.table].save(self._backend, found.table)
            raise DatabaseChanged from None

    def _pause_for_conversions(self) -> list[str]:
        """Record this database's conversions, and pause the tables that await one. Return the reasons."""
        backend, reasons = self._backend, []
        for name, table in list(self._merger.tables.items()):
            types = self._merger.types[name] = TypeHistory.load(self._state, name)
            types.note_migration(backend, table, self._transaction)
            with self._transaction(True):
                if reason := types.settle(table):
                    del self._merger.tables[name]
                    reasons.append(reason)
                    backend.set_state(f"due/{name}", self._state.get(f"due/{name}", ""))
                    backend.set_state("paused", json.dumps(self._pause_reasons + reasons))
                types.save(backend, name)
        self._pause_reasons += reasons
        return reasons

    def _run(self, awaited: list[str]) -> None:
        bridge, tables = self._bridge, self._merger.tables
        with self._watch() as changes:
            for table in tables.values():
                if f"due/{table.name}" in self._state:
                    self._resync_table(table)
            self._token = self._state["token"]
            jobs = self._publish_progress(), self._retry_held(), self._audit(), self._forget_old_deletes()
            tasks = [ThrottledTask(steps) for steps in jobs]
            idle_tasks = [ThrottledTask(self._refresh_token())]
            paused = "".join(f"; paused table {reason}" for reason in self._pause_reasons)
            sent_s, recheck_s = time.monotonic(), time.monotonic() + PAUSED_RECHECK_S
            has_sent = True
            while not bridge.is_stopped:
                with bridge.state.answering(self._unsent):
                    has_sent = (has_sent or self._backend.may_have_changed()) and self._merger.send()
                if has_sent:
                    sent_s, wait_s = time.monotonic(), 0.0
                else:
                    wait_s = POLL_S if time.monotonic() < sent_s + IDLE_S else IDLE_POLL_S
                    self._recount_s = -math.inf
                other = self._merger.policy_warning
                bridge.log_state(
                    f"syncing {', '.join(tables) or 'no tables'} in the keyspace {bridge.keyspace!r}{paused}{other}"
                )
                has_received = self._receive_changes(changes, wait_s)
                for task in tasks if has_received or not wait_s else (*tasks, *idle_tasks):
                    task.advance()
                self._refused.give_up_superseded(self._store)
                self._log_revived()
                bridge.report(self._report)
                if self._pause_reasons and time.monotonic() > recheck_s:
                    recheck_s = time.monotonic() + PAUSED_RECHECK_S
                    if self._describe_tables()[1] + awaited != self._pause_reasons:
                        raise DatabaseChanged
            with suppress(*self._backend.transient_errors):
                bridge.state.is_drained = not self._unsent()

    def _unsent(self) -> str:
        """Return why the database may have changes that the keyspace lacks, or ""."""
        if self._pause_reasons:
            return "a table is paused; see: peernode health"
        with self._transaction(False):
            if self._backend.pending(self._merger.tables, 1):
                return "rows wait to be sent"
            return "rows are held back; see: peernode health" if self._backend.held_keys(b"") else ""

    def _log_revived(self) -> None:
        while self._merger.revived:
            self._bridge.log(
                f"the delete of {self._merger.revived.pop().decode()} has lost a conflict, so the row comes back."
                " If the delete has cascaded to local tables, restore their rows from a backup"
            )

    def _prepare(self) -> None:
        """Put the triggers in place, and note which tables have to be compared."""
        backend, owner = self._backend, f"{self._bridge.cluster_id} {self._bridge.keyspace}"
        if backend.state().get("owner") != owner:
            backend.run("DELETE FROM _pn_state")
            backend.run("DELETE FROM _pn_rows")
            backend.set_state("owner", owner)
        tables, self._pause_reasons = self._describe_tables()
        expire_sent_lines(self._bridge, backend, tables.values())
        backend.set_state("tables", json.dumps(list(tables)))
        backend.set_state("paused", json.dumps(self._pause_reasons))
        backend.set_state("policy", self._policy)
        self._merger.tables, state = tables, backend.state()
        self._merger.sent_ms = int(state["sent_ms"])
        lacking = backend.install_triggers(tables.values())
        for name, table in tables.items():
            backend.set_state(f"key/{name}", json.dumps(table.key))
            columns_changed = json.loads(state.get(f"columns/{name}", "null")) != list(table.columns)
            if name in lacking or columns_changed or "token" not in state:
                due = state.get(f"due/{name}", "")
                backend.set_state(f"due/{name}", due or (LACKED_TRIGGERS if name in lacking else ""))

    def _describe_tables(self) -> tuple[dict[str, SyncedTable], list[str]]:
        tables, errors = describe_tables(self._backend, self._names)
        reasons, state = [error.message for error in errors], self._backend.state()
        for name, table in list(tables.items()):
            before = tuple(json.loads(state.get(f"key/{name}", "[]")))
            if before != table.key and set(before) == set(table.key):
                del tables[name]
                reasons.append(
                    f"{name}: the order of its key columns has changed; change it back to ({', '.join(before)}),"
                    " or change it in every database and use a new --keyspace"
                )
        return tables, reasons

    def _watch(self) -> Changes:
        node, keyspace = self._bridge.node, self._bridge.keyspace
        if "token" in self._state:
            return node.watch(keyspace=keyspace, resume=self._state["token"])
        changes = node.watch(keyspace=keyspace, changes_only=True)
        with self._transaction(True):
            self._backend.set_state("token", changes.token)
        return changes

    def _receive_changes(self, changes: Changes, wait_s: float, *, may_resync: bool = True) -> bool:
        """Apply a batch of changes, and return whether there was one. The bridge's own writes need no write lock."""
        received: dict[bytes, str | None] = {}
        token = None
        self._backend.rest()
        change = changes.hear(wait_s)
        while change:
            if change.type == "resync":
                if not may_resync:
                    return False
                with self._transaction(True):
                    self._backend.set_state("token", None)
                raise DatabaseChanged
            received[change.key], token = change.version if change.value else None, change.token
            change = changes.hear(0) if len(received) < BRIDGE_BATCH_KEYS_MAX else None
        if received:
            with self._transaction(False):
                new_keys = [
                    store_key
                    for store_key, version in received.items()
                    if version != self._backend.get_record(store_key).context
                ]
            self._merger.receive(new_keys, token)
            self._token = token
        return bool(received)

    def _refresh_token(self) -> Iterator[float]:
        """Move the token past the changes that arrived beyond a gap, once that gap has closed.

        A watch repeats those changes if it resumes at their token, so `sql status` would count them as incoming.
        """
        bridge, delay_s = self._bridge, TOKEN_CHECK_S[0]
        checked: str | None = None  # the last token at which a watch has repeated nothing
        while True:
            if self._token != checked:
                token, has_repeated = self._token, False
                with closing(bridge.node.watch(keyspace=bridge.keyspace, resume=token)) as repeated:
                    while not repeated.is_complete and self._receive_changes(repeated, 1.0, may_resync=False):
                        has_repeated = True
                    checked = token if repeated.is_complete and not has_repeated else None
                delay_s = TOKEN_CHECK_S[0] if checked else min(2 * delay_s, TOKEN_CHECK_S[1])
            yield delay_s

    def _retry_held(self) -> Iterator[float]:
        """Periodically retry the held-back rows, because the cause of a rejection can disappear unnoticed."""
        while True:
            self._are_counts_stale, store_keys = True, [b""]  # `sql verify --repair` may have changed them
            while store_keys := self._backend.held_keys(store_keys[-1]):
                self._merger.receive(store_keys)
                yield 0
            yield HELD_RETRY_S

    def _audit(self) -> Iterator[float]:
        """Continuously compare all tables with the cluster and repair drift. Yields the delay after each step."""
        backend, bridge = self._backend, self._bridge
        audit = DriftRepair(
            backend, bridge.node, bridge.keyspace, self._merger, self._transaction, bridge.log
        )
        while True:
            for table in self._merger.tables.values():
                yield from (0 for _ in audit.steps(table))
            yield AUDIT_INTERVAL_S

    def _forget_old_deletes(self) -> Iterator[float]:
        while True:
            for table in self._merger.tables:
                yield from (0 for _ in self._old_deletes.sweep(table, self._transaction))
            yield min(
                (self._old_deletes.of(table).interval_s for table in self._merger.tables),
                default=AUDIT_INTERVAL_S,
            )

    def _publish_progress(self) -> Iterator[float]:
        published_ms = 0
        while True:
            if published_ms == self._merger.sent_ms:
                yield 0
                continue
            published_ms = self._merger.sent_ms
            publish_progress(self._bridge, published_ms)
            yield REPORT_INTERVAL_S

    def _resync_table(self, table: SyncedTable) -> None:
        backend = self._backend
        bridge = self._bridge
        due = f"due/{table.name}"
        with self._transaction(False):
            before = json.loads(self._state.get(f"columns/{table.name}", "null")) or table.columns
            self._merger.former_columns[table.name] = before
            new = [column for column in table.columns if column not in before]
            backfills = {
                column: [None, table.defaults.get(column), *backend.backfill_value(table, column)]
                for column in new
            }
        if self._state[due] == LACKED_TRIGGERS and self._has_lost_rows(table):
            bridge.log(
                f"{table.name} was recreated without most of its rows, or from a backup: the missing rows come back."
                " Use DELETE to delete them everywhere"
            )
            with self._transaction(True):
                backend.set_state(due, RECREATED)
        for store_keys in backend.recorded_keys(table.name):
            self._merger.recheck(
                store_keys,
                backfills,
                is_recreated=self._state[due] == RECREATED,
                deletes=self._state[due] == LACKED_TRIGGERS,
            )
            bridge.report(self._report)
            if bridge.is_stopped:
                return
        while self._merger.filled_columns:
            bridge.log(
                f"the new column {self._merger.filled_columns.pop()} was filled with the cluster's values."
                " If they belong to a dropped column of the same name, reset them with UPDATE"
            )
        with self._transaction(True):
            backend.set_state(f"columns/{table.name}", json.dumps(list(table.columns)))
            backend.set_state(due, "")  # from now on, a restored row that disappears again is a real delete
            backend.log_all(table)
        self._merger.send()  # changes that may have been sent just before a crash are among the oldest
        stored = (
            item.key for item in bridge.node.scan(store_key_prefix(table.name), keyspace=bridge.keyspace)
        )
        while store_keys := list(islice(stored, BRIDGE_BATCH_KEYS_MAX)):
            self._merger.receive(store_keys)
            bridge.report(self._report)
            if bridge.is_stopped:
                return
        with self._transaction(True):
            backend.set_state(due, None)
            self._merger.types[table.name].is_copied = True
            self._merger.types[table.name].save(backend, table.name)

    def _has_lost_rows(self, table: SyncedTable) -> bool:
        """Return whether a table's missing rows appear to have been lost by accident rather than deleted.

        That is assumed if most rows are missing, if exactly the newest rows are, or if other rows have reverted to
        earlier content.
        """
        backend, merger = self._backend, self._merger

        def recorded_keys() -> Iterator[bytes]:
            return chain.from_iterable(backend.recorded_keys(table.name))

        with self._transaction(False):
            count_by_missing = Counter(map(merger.is_missing, recorded_keys()))
            if not count_by_missing[True] or count_by_missing[True] > count_by_missing[False]:
                return bool(count_by_missing[True])
            times: dict[bool | None, set[int]] = {True: set(), False: set(), None: set()}
            for store_key in recorded_keys():
                times[merger.is_missing(store_key)].add(backend.get_record(store_key).at_ms)
            if count_by_missing[True] > 1 and min(times[True]) > max(times[False], default=0):
                return True
            return any(map(merger.is_reverted, recorded_keys()))

    @contextmanager
    def _transaction(self, writes: bool) -> Iterator[None]:
        """Run the block in a transaction. Raises DatabaseChanged if the schema or `_pn_state` changed externally.

        Each write transaction stores a new random nonce in `_pn_state`, so restoring an earlier backup is detected.
        """
        backend = self._backend
        with backend.transaction(writes=writes):
            if backend.schema_version() != self._schema or backend.state() != self._state:
                raise DatabaseChanged
            yield
            if writes:
                backend.set_state("turn", os.urandom(8).hex())
                state = backend.state()
        if writes:
            self._state, self._are_counts_stale = state, True

    def _report(self) -> dict[str, Any]:
        bridge = self._bridge
        if self._are_counts_stale and (started_s := time.monotonic()) >= self._recount_s:
            row_counts = counts(self._backend)
            self._are_counts_stale = False
            self._recount_s = started_s + (time.monotonic() - started_s) / BACKGROUND_SHARE
            self._counts = {
                **row_counts,
                "problems": problems(self._backend, bridge.location, self._pause_reasons, row_counts["held"]),
            }
        tables = list(self._merger.tables)
        return {
            "tables": tables,
            "paused": self._pause_reasons,
            **self._counts,
            "id": bridge.id,
            "token": self._token,
        }

"""Implements `sql status` and `sql verify` for `sql sync`: finds and repairs differences from the cluster.

A finding has the fields `table`, `key`, `status` and `why`. Its key is empty if it is not about a single row.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

from ...client import Client, PeernodeError
from ...limits import INCOMING_COUNTED_MAX
from ...migrations.sql_sync import table_names
from ..main_loop import invalid_error, read_reports
from ..replica_freshness import CATCH_UP_S, POLL_S, staleness_reasons
from ..version_store import VersionStore
from .backend import Backend, SyncedTable
from .comparison import LOCAL_KINDS, DifferenceKind, RowDifference, TableComparison
from .conversions import TypeHistory
from .drift_repair import DriftRepair
from .hold_reasons import explain
from .merge import RowMerger
from .old_deletes import OldRowDeletes
from .operator_commands import URL, location_of, row_fields, statuses
from .row_versions import decode_store_key, is_valid_body

SyncFinding = dict[str, Any]


def differences(backend: Backend, node: Client) -> Iterator[SyncFinding]:
    """Yield each row that differs from the cluster's, and each reason why the comparison is incomplete."""
    cluster_id, keyspace = backend.state()["owner"].split(" ", 1)
    if node.status()["cluster_id"] != cluster_id:
        yield general_finding(
            "unknown",
            "this daemon belongs to another cluster than the database; choose the right daemon with --node",
        )
        return
    yield from (general_finding("unknown", reason) for reason in staleness_reasons(node))
    tables, paused = comparable_tables(backend)
    yield from (general_finding("paused", reason) for reason in paused)
    for table in tables:
        for batch in TableComparison(backend, node, keyspace, table, backend.transaction).batches():
            yield from map(finding_of, batch)


def status(
    backend: Backend, address: str, connect: Callable[[], Client], *, with_synced: bool
) -> list[SyncFinding]:
    """Return findings for the rows that are not synchronized; with `with_synced`, for all rows.

    A failed comparison or a stopped bridge is also a finding, so an empty result means that the database is in
    sync.
    """
    try:
        with connect() as node:
            findings = list(differences(backend, node))
            if not has_bridge(backend, address, node):
                findings.append(
                    general_finding("stopped", "`sql sync` is not running for this database; start it")
                )
    except PeernodeError as error:
        findings = [
            general_finding("unknown", f"the rows were not compared with the cluster's: {error.message}")
        ]
    general = [finding for finding in findings if not finding["key"]]
    rows = {identity(finding): finding for finding in findings if finding["key"]}
    with backend.transaction():
        for finding in statuses(backend, with_synced=with_synced):
            if (
                finding["status"] == "conflict"
                and rows.get(identity(finding), finding)["status"] != "conflict"
            ):
                continue  # an earlier conflict must not hide a current difference
            if finding["status"] != "synced":
                rows[identity(finding)] = finding
            else:
                rows.setdefault(identity(finding), finding | {"status": "unknown"} if general else finding)
    return general + sorted(rows.values(), key=lambda finding: finding["status"] == "synced")


def repair(backend: Backend, node: Client, log: Callable[[str], None]) -> None:
    """Send unlogged changes, and apply the cluster's rows. If a bridge runs, it does the sending."""
    state, daemon = backend.state(), node.status()
    cluster_id, keyspace = state["owner"].split(" ", 1)
    if daemon["cluster_id"] != cluster_id:
        raise invalid_error(
            "this daemon belongs to another cluster than the database", "choose the right daemon with --node"
        )
    if "policy" not in state:
        raise invalid_error(
            "version 0.2 of `sql sync` has written this database",
            "run the current version of `sql sync` on the database first",
        )

    def transaction(writes: bool) -> Any:
        return backend.transaction(writes=writes)

    merger = RowMerger(
        backend,
        VersionStore(node, keyspace, is_valid_body),
        OldRowDeletes(backend, node, keyspace, state["policy"]),
        daemon["name"],
        state["bridge"],
        state["policy"],
        transaction,
    )
    merger.tables = {table.name: table for table in comparable_tables(backend)[0]}
    merger.sent_ms = int(state["sent_ms"])
    with transaction(True):
        for name in table_names(state):
            types = merger.types[name] = TypeHistory.load(backend.state(), name)
            if types.awaited and not types.settle(backend.describe(name, ()), accepts=True):
                types.save(backend, name)
    for table in merger.tables.values():
        for _ in DriftRepair(backend, node, keyspace, merger, transaction, log).steps(table, repairs=True):
            pass
    claimed_errors: tuple[type[Exception], ...] = (PeernodeError, *backend.transient_errors)
    with ExitStack() as stack:
        try:
            stack.enter_context(backend.claim())
        except claimed_errors:
            await_bridge(backend)
        else:
            last = last_line(backend)
            while merger.send() and first_line(backend) <= last:
                pass


def await_bridge(backend: Backend) -> None:
    """Wait until the bridge has sent the current log lines, for as long as it makes progress."""
    last = last_line(backend)
    first = 0
    until_s = 0.0
    while (now := first_line(backend)) <= last and (now != first or time.monotonic() < until_s):
        if now != first:
            first, until_s = now, time.monotonic() + CATCH_UP_S
        time.sleep(POLL_S)


def first_line(backend: Backend) -> int:
    return int(backend.run(f"SELECT coalesce(min(n), {(1 << 63) - 1}) FROM _pn_log")[0][0])


def last_line(backend: Backend) -> int:
    return int(backend.run("SELECT coalesce(max(n), 0) FROM _pn_log")[0][0])


def count_incoming(node: Client, report: dict[str, Any]) -> int | None:
    """Count the changes that a bridge has not received yet, from its watch token. None means that this is unknown."""
    if not report.get("token") or report["paused"]:
        return None
    keys: set[bytes] = set()
    try:
        with closing(node.watch(keyspace=report["keyspace"], resume=report["token"])) as changes:
            while not changes.is_complete and len(keys) < INCOMING_COUNTED_MAX:
                if (change := changes.hear(CATCH_UP_S)) is None:
                    break
                if change.type == "resync":
                    return None
                if (row := decode_store_key(change.key)) and row[0] in report["tables"]:
                    keys.add(change.key)
            return len(keys) if changes.is_complete or keys else None
    except PeernodeError:
        return None


def comparable_tables(backend: Backend) -> tuple[list[SyncedTable], list[str]]:
    """Return the tables that can be compared now, and why the others cannot."""
    tables = []
    with backend.transaction():
        state = backend.state()
        paused = json.loads(state.get("paused", "[]"))
        for name in table_names(state):
            try:
                table = backend.describe(name, ())
            except PeernodeError as error:
                paused.append(error.message)
                continue
            copied_columns = json.loads(state.get(f"columns/{name}", "[]"))
            types = TypeHistory.load(state, name)
            if types.awaited and paused:
                continue  # the bridge has given the reason
            is_retyped = types.declared not in ({}, table.declared)
            if f"due/{name}" in state or is_retyped or copied_columns != list(table.columns):
                paused.append(
                    f"{name}: `sql sync` has not finished its first copy of the table, "
                    "or is still handling a schema change"
                )
            else:
                tables.append(table)
    return tables, paused


def has_bridge(backend: Backend, address: str, node: Client) -> bool:
    """Return whether a bridge is running for this database, based on the bridge id stored in it.

    For a file the path must match too, because a copy contains the same id. URLs are not compared, because one
    database can have many.
    """
    bridge_id, location = backend.state().get("bridge"), location_of(address)
    return any(
        report.get("id") == bridge_id
        and (report["place"] == location or bool(bridge_id and URL.match(address)))
        for report in read_reports(node, "sync")
    )


def finding_of(row: RowDifference) -> SyncFinding:
    if row.held_reason:
        label = "held"
    elif row.kind in LOCAL_KINDS:
        label = "pending" if row.is_logged else "unlogged"
    else:
        label = {
            DifferenceKind.INCOMING: "incoming",
            DifferenceKind.LOST: "pending",
            DifferenceKind.UNRESOLVED: "conflict",
        }[row.kind]
    return {**row_fields(row.store_key), "status": label, "why": explain(row.held_reason or row.kind.value)}


def general_finding(label: str, reason: str) -> SyncFinding:
    return {"table": "", "key": [], "status": label, "why": reason}


def identity(finding: SyncFinding) -> tuple[object, ...]:
    return finding["table"], *finding["key"]

"""The `sql` commands: single-writer replication of a SQLite file, and multi-writer replication of tables."""

import json
from pathlib import Path
from typing import Any

import click

from ...bridges.main_loop import Bridge, survey_reports
from ...bridges.sql_keep.shared.checksum_query import statuses
from ...bridges.sql_sync import operator_commands
from ...bridges.sql_sync import verify as verifying
from ...bridges.sql_sync.row_versions import LAST, POLICIES, as_text
from ...bridges.sql_sync.syncer import sync as sync_tables
from ...text.point_in_time import format_time
from .. import argument_parsers
from ..global_options import Context, client_command, keyspace_option, plain_group
from ..log_timestamps import with_timestamps
from ..output import EXIT_DEGRADED, one_line
from .sql_history import history, recover
from .sql_keep import collection_doubts, is_kept, keep, show_keep_status, verify_replica

DATABASE = "FILE_OR_URL"


@plain_group
def sql() -> None:
    """Replicate SQL databases between nodes.

    `keep` replicates any SQLite file, from a fixed sender or with automatic failover. `sync` replicates SQLite or
    PostgreSQL tables that every node may write.
    """


@client_command("sync")
@click.argument("database", metavar=DATABASE, callback=argument_parsers.file_name)
@click.option(
    "--table",
    "tables",
    multiple=True,
    required=True,
    metavar="A,B",
    help="Tables to synchronize, separated by commas.",
)
@click.option(
    "--policy",
    type=click.Choice(POLICIES),
    default=LAST,
    help="Which of two concurrent changes to a row wins: the later, "
    "the earlier, or the one chosen with `sql resolve`.",
)
@keyspace_option(help="Keyspace that stores the rows. Default: sql.")
def sync(context: Context, database: str, tables: tuple[str, ...], policy: str, keyspace: str | None) -> int:
    """Synchronize tables between SQLite and PostgreSQL databases.

    The command runs until interrupted, and applications may write to every database. Each table needs a key that is
    not auto-incremented, such as text or a UUID, and must have no other unique constraint.

    Changes are merged row by row, so a transaction is not replicated atomically. `sql conflicts` lists the rows
    that lost a conflict. Applications that write to SQLite should start their transactions with BEGIN IMMEDIATE.

    \b
    peernode sql sync stock.db --table item,place
    peernode sql sync postgresql://shop@localhost/stock --table item,place
    """
    names = list(
        dict.fromkeys(filter(None, (name.strip() for argument in tables for name in argument.split(","))))
    )
    if not names:
        raise click.BadParameter("specify at least one table", param_hint="--table")
    context = with_timestamps(context)
    with context.connect_persistent() as node:
        path = None if operator_commands.URL.match(database) else Path(database)
        bridge = Bridge(
            node,
            "sync",
            operator_commands.location_of(database),
            keyspace or "sql",
            context.output.notice,
            path,
        )
        with bridge:
            return sync_tables(bridge, database, names, policy, has_explicit_keyspace=bool(keyspace))


@client_command("status")
@click.argument("database", metavar=f"[{DATABASE}]", required=False, callback=argument_parsers.file_name)
@click.option(
    "--all", "with_synced", is_flag=True, help="If a database is given, also list the rows that are in sync."
)
def status(context: Context, database: str | None, with_synced: bool) -> None:
    """Show each running `sql keep` and `sql sync`, or the rows of one database.

    INCOMING counts the changes in the cluster that a database has not received yet. If you give a database of `sql
    sync`, all of its rows are compared with the cluster's, and those that are not in sync are listed with the
    reason.

    \b
    peernode sql status
    peernode sql status stock.db
    """
    if database is not None and (
        operator_commands.URL.match(database) or not is_kept(context, Path(database).resolve())
    ):
        with operator_commands.connected(database) as backend:
            rows = verifying.status(backend, database, context.connect, with_synced=with_synced)
        show_findings(context, rows, "all rows are synced")
        return
    with context.connect() as node:
        keep_reports = statuses(node)
        stored, doubts = survey_reports(node, "sync")
        sync_reports = [{**report, "incoming": verifying.count_incoming(node, report)} for report in stored]
        doubts += survey_reports(node, "keep")[1] + collection_doubts(node, keep_reports)
    for doubt in doubts:
        context.output.notice(doubt)
    if context.output.is_json:
        context.output.document({"keep": keep_reports, "sync": sync_reports})
        return
    if keep_reports:
        show_keep_status(context, keep_reports)
    if sync_reports:
        print(end="\n" if keep_reports else "")
        header = ("DATABASE", "NODE", "TABLES", "PENDING", "CONFLICTS", "HELD", "INCOMING")
        context.output.table(header, [*map(sync_status_row, sync_reports)])
    for report in sync_reports:
        for problem in report.get("problems", ()):
            context.output.notice(f"{report['place']} on {report['node']}: {problem}")
    if not (keep_reports or sync_reports or doubts):
        context.output.notice("no `sql keep` or `sql sync` command is running in this cluster")


def sync_status_row(report: dict[str, Any]) -> tuple[object, ...]:
    tables = ",".join(report["tables"]) + "".join(f" (paused table {reason})" for reason in report["paused"])
    incoming = "unknown" if report["incoming"] is None else report["incoming"]
    return (
        report["place"],
        report["node"],
        tables,
        report["pending"],
        report["conflicts"],
        report["held"],
        incoming,
    )


@client_command("verify")
@click.argument("database", metavar=DATABASE, callback=argument_parsers.file_name)
@click.option("--repair", is_flag=True, help="Correct the differences first, and list those that remain.")
def verify(context: Context, database: str, repair: bool) -> int:
    """Compare a synced database, or a file of `sql keep`, with the cluster's, and list the differences.

    The exit code is 0 if they are equal, and 8 if they differ or could not all be compared. --repair sends the
    changes that no trigger has logged, and applies those of the cluster. Rows that have disappeared in bulk, or
    returned to an earlier content, get the cluster's version. For a file of `sql keep`, --repair makes the running
    `sql keep` save a damaged file and replace it.

    \b
    peernode sql verify stock.db
    peernode sql verify stock.db --repair
    """
    if not operator_commands.URL.match(database) and is_kept(context, path := Path(database).resolve()):
        return verify_replica(context, path, repair=repair)
    with context.connect() as node, operator_commands.connected(database) as backend:
        if repair:
            verifying.repair(backend, node, context.output.notice)
        differences = list(verifying.differences(backend, node))
    if context.output.is_json:
        context.output.document({"equal": not differences, "differences": json.loads(as_text(differences))})
    else:
        show_findings(context, differences, "all rows equal the cluster's rows")
    return EXIT_DEGRADED if differences else 0


@client_command("conflicts")
@click.argument("database", metavar=DATABASE, callback=argument_parsers.file_name)
def conflicts(context: Context, database: str) -> None:
    """List the conflicts of a synchronized database, with both versions of each row.

    \b
    peernode sql conflicts stock.db
    """
    with operator_commands.open_transaction(database) as backend:
        records = operator_commands.conflicts(backend)
    if context.output.is_json or not records:
        context.output.result(json.loads(as_text(records)), "no conflicts")
        return
    for conflict in records:
        state = "is in an unresolved conflict" if conflict["open"] else "has lost a conflict"
        when = f" at {format_time(conflict['at_ms'])}" if conflict["at_ms"] else ""
        print(
            one_line(
                f"{conflict['id']}  {conflict['table']} {as_text(conflict['key'])[1:-1]}: "
                f"the change from {conflict['node']}{when} {state}"
            )
        )
        for name in ("kept", "other"):
            print(f"  {name:<5}  {one_line(as_text(conflict[name])) if conflict[name] else 'deleted'}")
    context.output.notice(
        "to resolve a conflict, run: peernode sql resolve DATABASE ID --take kept, or --take other"
    )


@client_command("resolve")
@click.argument("database", metavar=DATABASE, callback=argument_parsers.file_name)
@click.argument("conflict_id", metavar="ID")
@click.option(
    "--take",
    type=click.Choice(("kept", "other")),
    required=True,
    help="Version to use: the row that is now in this database (kept), or the conflicting row (other).",
)
def resolve(context: Context, database: str, conflict_id: str, take: str) -> None:
    """Resolve the conflicts of a row on all nodes.

    ID is a conflict id from the output of `sql conflicts`.

    \b
    peernode sql resolve stock.db 5f0c1e9a77b2d431 --take other
    """
    with context.connect() as node, operator_commands.open_transaction(database) as backend:
        operator_commands.resolve(backend, node, conflict_id, takes_other=take == "other")
    context.output.result({"settled": True}, "resolved the conflict")


@client_command("unsync")
@click.argument("database", metavar=DATABASE, callback=argument_parsers.file_name)
def unsync(context: Context, database: str) -> None:
    """Remove everything that `sql sync` has added to a database.

    This removes the triggers, the change log and the list of conflicts. The rows of your tables are not changed.

    \b
    peernode sql unsync stock.db
    """
    with operator_commands.open_transaction(database, writes=True) as backend, backend.claim():
        backend.drop_internal_tables()
    context.output.result({"unsynced": True}, "removed the triggers and internal tables of `sql sync`")


def show_findings(context: Context, findings: list[verifying.SyncFinding], empty_message: str) -> None:
    cells = [
        (finding["table"] or "-", as_text(finding["key"])[1:-1] or "-", finding["status"], finding["why"])
        for finding in findings
    ]
    if cells and not context.output.is_json:
        context.output.table(("TABLE", "KEY", "STATUS", "WHY"), cells)
    else:
        context.output.result(json.loads(as_text(findings)), empty_message)


for each in (keep, sync, status, verify, history, recover, conflicts, resolve, unsync):
    sql.add_command(each)

COMMANDS = {"sql": sql}

"""The command `sql keep`, and its part of `sql status`."""

import os
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

import click

from ...bridge_reports import FAILOVER, RECEIVES, SENDS, WRITER_ROLES
from ...bridges.database_lock import lock_path
from ...bridges.main_loop import Bridge
from ...bridges.sql_keep.copies.collector.loop import collect
from ...bridges.sql_keep.copies.receiver import receive
from ...bridges.sql_keep.failover.roles import keep as keep_file
from ...bridges.sql_keep.kept_files import running_sender
from ...bridges.sql_keep.sender.sending_loop import send
from ...bridges.sql_keep.shared.preconditions import sidecar_path
from ...bridges.sql_keep.shared.sender_state import SenderFiles
from ...bridges.sql_keep.shared.transfer import show_progress
from ...bridges.sql_keep.verify import differences
from ...client import Client, NoDaemon, NotAllowed
from ...limits import FILE_HISTORY_DEFAULT_S
from ...system.service_manager import is_service
from ...text.progress import ProgressBar, progress_text
from .. import argument_parsers
from ..global_options import Context, Duration, WrapperCommand, client_command, keyspace_option
from ..log_timestamps import with_timestamps
from ..output import EXIT_DEGRADED, format_age, one_line

LEASE_MS_MIN = 1000
BEHIND_NAMED_MAX = 10
FRESH_REPORT_MS_MAX = 150_000
"""The maximum age at which `sql status` still relies on a leaf's last report about its database.

On a metered link, a leaf's reports are up to 100 s apart.
"""
FOLLOWING_LAG_MS_MAX = 2000
"""A standby's copy that differs from the writer's file but lags by less than this is shown as "follows".

A copy is seldom equal while the file is being written, so a small lag is normal.
"""


@client_command("keep", WrapperCommand)
@click.argument("file", metavar="FILE [-- CMD...]", type=argument_parsers.FileName(path_type=Path))
@keyspace_option(
    help="Keyspace that stores the database pages. Default: sql/ followed by the name of FILE.",
)
@click.option("--send-only", is_flag=True, help="Make FILE the only writer, without a lease or failover.")
@click.option("--receive-only", is_flag=True, help="Keep a read-only copy that never becomes the writer.")
@click.option(
    "--take-over",
    is_flag=True,
    help="With --send-only: send FILE even if the keyspace has another sender or a newer version. The cluster's "
    "version is first saved in the peernode home. With failover: give up the last commits of a writer that has "
    "stopped before it sent them.",
)
@click.option(
    "--ttl",
    type=Duration(),
    metavar="5s",
    help="Duration of the writer's lease, at least 1s. Another node takes over when the lease expires. "
    "Default: 5s, plus twice the outage that the node's network profile allows.",
)
@click.option(
    "--stop-timeout",
    type=Duration(),
    default="30s",
    metavar="30s",
    help="How long CMD may take to exit after SIGTERM before it is killed. If the daemon stops first, CMD gets at "
    "most 15s.",
)
@click.option(
    "--discard",
    is_flag=True,
    help="If FILE differs from the cluster's version, save a copy of FILE and then replace it.",
)
@click.option(
    "--keep-history",
    type=Duration(),
    metavar="T",
    default=f"{FILE_HISTORY_DEFAULT_S // 86400}d",
    help="How long a read-only copy keeps earlier states of the database for `sql recover`. 0 keeps none.",
)
def keep(
    context: Context,
    command: list[str],
    file: Path,
    keyspace: str | None,
    send_only: bool,
    receive_only: bool,
    take_over: bool,
    ttl: int | None,
    stop_timeout: int,
    discard: bool,
    keep_history: int,
) -> int:
    """Replicate a SQLite file, with automatic failover or from a fixed sender.

    Of the nodes that run this command, one is the writer and runs CMD. The others are standbys, whose read-only
    copies lag by about 0.1 s. If the writer fails, a standby takes over. Changes that the old writer had not
    replicated are saved next to its file as FILE.lost-TIME. Writing requires a majority of the keyspace's voters.

    If CMD exits by itself, this command exits with the same code, and another node takes over. If the writer's
    daemon is stopped, CMD is stopped first, its last changes are replicated, and this command becomes a standby.

    With --send-only, FILE is only read, so the application keeps writing whatever happens to peernode or the network.
    Changes that are made offline arrive later. Start the application separately, not as CMD. On each machine that
    should have a copy, run this command with --receive-only. If FILE is then a directory and the keyspace is PREFIX*,
    each keyspace PREFIXname is kept in FILE/name.db.

    \b
    peernode sql keep app.db -- ./serve
    peernode sql keep till.db -k till/shop17 --send-only
    peernode sql keep shop17.db -k till/shop17 --receive-only
    peernode sql keep /srv/tills -k 'till/*' --receive-only
    """
    is_collector = file.is_dir()
    is_misplaced = is_collector and not (receive_only and keyspace and keyspace.endswith("*"))
    misplaced = click.UsageError(f"{file} is a directory, which needs --receive-only and -k 'PREFIX*'")
    if is_misplaced and not is_service():  # a service has no terminal, so it tells the daemon
        raise misplaced
    if send_only and receive_only:
        raise click.UsageError("--send-only and --receive-only exclude each other")
    if (send_only or receive_only) and (command or ttl is not None):
        raise click.UsageError(
            "CMD and --ttl are for failover; with a fixed role, run the application by itself"
        )
    if take_over and receive_only:
        raise click.UsageError("--take-over and --receive-only exclude each other")
    if discard and send_only:
        raise click.UsageError(
            "--send-only never replaces FILE; to get the cluster's version, use `sql recover`"
        )
    if ttl is not None and ttl < LEASE_MS_MIN:
        raise click.BadParameter(
            "must be at least 1s, because a shorter lease would keep expiring", param_hint="--ttl"
        )
    role = SENDS if send_only else RECEIVES if receive_only else FAILOVER
    bar = progress_bar(context)
    context = with_timestamps(context, bar)
    with bar, context.connect_persistent() as node:
        bridge = Bridge(
            node,
            "keep",
            str(file.resolve()),
            keyspace or f"sql/{file.name}",
            context.output.notice,
            file,
            role=role,
        )
        with bridge:
            if is_misplaced:
                raise misplaced
            if send_only:
                return send(bridge, bar, may_take_over=take_over)
            if is_collector:
                return collect(bridge, may_discard=discard, history_s=keep_history / 1000)
            if receive_only:
                return receive(bridge, bar, may_discard=discard, history_s=keep_history / 1000)
            return keep_file(
                bridge,
                command,
                ttl and ttl / 1000,
                stop_timeout / 1000,
                bar,
                may_discard=discard,
                may_take_over=take_over,
                history_s=keep_history / 1000,
            )


def progress_bar(context: Context) -> ProgressBar:
    return ProgressBar(quiet=context.output.is_json or context.output.quiet)


def is_kept(context: Context, path: Path) -> bool:
    """Return whether the resolved path is a database of `sql keep`, as opposed to one of `sql sync` or of neither."""
    if os.access(sidecar_path(path), os.F_OK):
        return True
    if SenderFiles(path).load() is not None and not os.access(lock_path(path), os.F_OK):
        return True
    with suppress(NoDaemon), context.connect() as node:
        return running_sender(node, path) is not None
    return False


def verify_replica(context: Context, path: Path, *, repair: bool) -> int:
    """Print how a `sql keep` file differs from the cluster's copy, and return the exit code.

    The JSON output has the same fields as for a `sql sync` database.
    """
    with context.connect() as node, progress_bar(context) as bar:
        reasons = differences(node, path, partial(show_progress, bar, path.name), repair=repair)
    if context.output.is_json:
        rows = [{"table": "", "key": [], "status": "differs", "why": reason} for reason in reasons]
        context.output.document({"equal": not reasons, "differences": rows})
    elif reasons:
        print(*map(one_line, reasons), sep="\n")
    else:
        context.output.notice("all pages equal the cluster's copy of the database")
    return EXIT_DEGRADED if reasons else 0


def show_keep_status(context: Context, reports: list[dict[str, Any]]) -> None:
    reports = sorted(reports, key=lambda report: report["current"] is not False)
    header, rows = ["FILE", "NODE", "ROLE", "AGE", "PAGES", "EQUAL"], [*map(keep_status_row, reports)]
    if collected := [report for report in reports if report["current"] is not None]:
        header.append("CURRENT")
        words = {True: "yes", False: "no", None: "-"}
        rows = [(*row, words[report["current"]]) for row, report in zip(rows, reports, strict=True)]
    if any(report["has_sender"] is not None for report in reports):
        header.append("REPORTED")
        rows = [(*row, reported_text(report)) for row, report in zip(rows, reports, strict=True)]
    if any(report["activity"] for report in reports):
        header.append("TRANSFER")
        rows = [(*row, transfer_text(report)) for row, report in zip(rows, reports, strict=True)]
    context.output.table(header, rows)
    for report in reports:
        for problem in report["problems"]:
            subject = report["file"] if report["current"] is None else report["keyspace"]
            context.output.notice(f"{subject} on {report['node']}: {problem}")
    if orphans := [report["keyspace"] for report in reports if report["has_sender"] is False]:
        context.output.notice(f"no sender is known for: {first_names(orphans)}")
    if silent := [
        report["keyspace"] for report in reports if (report["report_age_ms"] or 0) > FRESH_REPORT_MS_MAX
    ]:
        context.output.notice(
            f"no recent report from the sender of: {first_names(silent)}; see: peernode leaf list"
        )
    if collected:
        context.output.notice(collection_summary(collected))


def collection_doubts(node: Client, reports: list[dict[str, Any]]) -> list[str]:
    """Return a warning that names the absent members, which may have newer versions of the sites' databases.

    There is none unless a received copy is shown as current.
    """
    absent = []
    if any(report["current"] for report in reports):
        with suppress(NotAllowed):
            members = (member for member in node.members() if "witness" not in member["roles"])
            absent = [member["name"] for member in members if member["state"] not in ("alive", "left")]
    text = f"the collected copies may lack changes that are only on absent members: {first_names(absent)}"
    return [text] if absent else []


def first_names(names: list[str]) -> str:
    return ", ".join(names[:BEHIND_NAMED_MAX]) + ", ..." * (len(names) > BEHIND_NAMED_MAX)


def collection_summary(copies: list[dict[str, Any]]) -> str:
    behind = [copy["keyspace"] for copy in copies if not copy["current"]]
    counts = f"{len(copies) - len(behind)} of {len(copies)} collected copies are current"
    return f"not current: {first_names(behind)}; {counts}" if behind else counts


def keep_status_row(report: dict[str, Any]) -> tuple[object, ...]:
    is_writer = report["role"] in WRITER_ROLES
    age = "-" if is_writer or report["age_ms"] is None else f"{report['age_ms'] / 1000:.1f} s"
    if not report["checked"]:
        is_recent = report["sender_is_leaf"] and report["report_age_ms"] <= FRESH_REPORT_MS_MAX
        equal = {True: "yes", False: "no", None: "unknown"}[report["report_equal"] if is_recent else None]
    elif is_writer:
        equal = "-"
    elif report["equal"]:
        equal = "yes"
    else:
        equal = "follows" if (report["age_ms"] or inf) < FOLLOWING_LAG_MS_MAX else "no"
    return Path(report["file"]).name, report["node"], report["role"], age, report["pages"], equal


def reported_text(report: dict[str, Any]) -> str:
    """Say whether a copy has the version that its sender last reported, and how old that report is."""
    if report["report_age_ms"] is None:
        return {True: "no report", False: "no sender", None: "-"}[report["has_sender"]]
    comparison = {True: "equal", False: "differs", None: "not compared"}[report["report_equal"]]
    return f"{comparison}, {format_age(report['report_age_ms'])} ago"


def transfer_text(report: dict[str, Any]) -> str:
    if not report["activity"]:
        return "-"
    return f"{report['activity']}: {progress_text(report['bytes_done'], report['bytes_remaining'])}"

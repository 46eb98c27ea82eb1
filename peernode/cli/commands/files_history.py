"""`files history` and `files recover`, which list and bring back the earlier versions of a synchronized directory."""

import math
import os
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import click

from ...bridge_reports import REPORTS_KEYSPACE, Report
from ...bridges.cluster_clock import ClusterClock
from ...bridges.files.comparison.convergence_check import current_reports
from ...bridges.files.disk.directory_io import SyncedDirectory
from ...bridges.files.history.archive import Archive, ArchivedVersion, archive_path, marked_s, read_archive
from ...bridges.files.history.locations import expire_others, find_history
from ...bridges.files.history.recovery import (
    Choice,
    History,
    bring_back,
    by_arrival,
    by_path,
    choose,
    clock_warnings,
    is_part_of_accident,
    without_gaps,
)
from ...bridges.files.history.replacer import Replacer
from ...bridges.files.ignore.rules import IgnoreRules
from ...bridges.files.path_versions import DIRECTORY, is_within
from ...bridges.files.safeguards.missing_files import has_files
from ...bridges.files.safeguards.root_monitor import refill_key
from ...bridges.files.settings import read_settings
from ...bridges.history_space import EVICTED_WARNING
from ...bridges.main_loop import invalid_error, own_name, read_reports
from ...bridges.replica_freshness import POLL_S
from ...client import Client, NoDaemon, NotAllowed, NotFound
from ...limits import SYNCED_FILE_BYTES_MAX
from ...text.point_in_time import format_time
from ...text.progress import ProgressBar, size_text
from .. import argument_parsers
from ..global_options import ARRIVED, Context, client_command, read_time
from ..output import EXIT_DEGRADED, Output, format_age, iso_time, printable

REFILL_WAIT_S = 15.0
"""How long `recover` waits for the bridges of emptied directories to resume."""
REFILLED_REASON = "an emptied directory is refilled instead; to roll this back too, name it or pass --before"
EARLIER_REASON = "it changed before the last accident, or was recovered already; name it or pass --before"
LOCATION = click.argument(
    "location", metavar="DIR", type=argument_parsers.FileName(file_okay=False, path_type=Path)
)
PATH = click.argument("path", metavar="[PATH]", required=False)


class Selection(NamedTuple):
    """The history of the synchronized directory `root`, and the path in it that the user has named."""

    root: Path
    archive: Path
    history: History
    scope: bytes
    damaged: list[Path]


@client_command("history")
@LOCATION
@PATH
def history(context: Context, location: Path, path: str | None) -> int:
    """List the replaced and deleted versions that this machine has kept, oldest first.

    PATH is a file or subdirectory of DIR. Each line has the time of the change, and the member that made it.

    \b
    peernode files history /etc/nginx/sites shop.conf
    """
    selection = select(context, location, path)
    paths = (kept_path for kept_path in selection.history if is_within(kept_path, [selection.scope]))
    versions = sorted(
        (kept for other_path in paths for kept in without_gaps(selection.history[other_path])),
        key=lambda version: version.at_ms,
    )
    rows = list(map(describe, versions))
    if context.output.is_json:
        context.output.document(rows)
    elif rows:
        context.output.table(
            ("TIME", "CHANGE", "BY", "SIZE", "PATH"),
            [
                [format_time(row["at_ms"]), row["change"], row["node"], size_cell(row), row["path"]]
                for row in rows
            ],
        )
    else:
        context.output.notice("this machine has kept no earlier version")
    return EXIT_DEGRADED if selection.damaged else 0


@client_command("recover")
@LOCATION
@PATH
@click.option(
    "--before",
    metavar="TIME",
    help="Undo the changes since this time, such as 10m, 14:05 or a time from `files history`.",
)
@ARRIVED
@click.option("--dry-run", is_flag=True, help="Only list what would be brought back.")
def recover(
    context: Context, location: Path, path: str | None, before: str | None, arrived: bool, dry_run: bool
) -> int:
    """Bring back earlier versions from this machine's history, as new edits of its directory.

    The edits reach all machines, unless the directory is receive-only.

    If PATH is a file, it gets its newest version from the history. If PATH is a subdirectory of DIR or is omitted,
    the command brings back the missing files there, and undoes the edits that were made within ten minutes of the
    last change. With --before, each file gets the version that it had at that time instead.

    Nothing is deleted, and content that is replaced goes into the history. The command names the paths that it leaves
    alone. It exits with code 3 if there is nothing to bring back, and with 8 if it could not bring back a file,
    or only the writer's clock vouches for one.

    \b
    peernode files recover /etc/nginx/sites shop.conf
    peernode files recover /etc/nginx/sites --before 10m
    """
    if arrived and before is None:
        raise click.UsageError("--arrived needs --before")
    selection = select(context, location, path)
    if arrived:
        selection = selection._replace(
            history={name: by_arrival(versions) for name, versions in selection.history.items()}
        )
    root, output = selection.root, context.output
    if not root.is_dir():
        raise invalid_error(f"the directory {root} does not exist", "mount its volume, or create it")
    settings = read_settings(selection.archive)
    is_receive_only = bool(settings and settings.is_receive_only)
    if not (dry_run or is_receive_only):
        check_not_renamed(selection)
    name = ""
    report = dict[str, Any]()
    emptied = list[str]()
    failures = dict[str, str]()
    with ExitStack() as stack:
        node = None
        with suppress(NoDaemon):
            name = own_name(connected := stack.enter_context(context.connect()))
            node = connected
        clock = ClusterClock(node)
        started_ms = clock.now_ms()
        before_ms = None if before is None else read_time(context, "--before", before, started_ms)
        choice = choose(selection.history, selection.scope, before_ms)
        warnings = [] if before_ms is None else doubts(selection, choice, before_ms, clock)
        if node:
            report, emptied, failures = consult_bridges(node, name, selection, dry_run=dry_run)
        if not is_receive_only:
            check_not_emptied(root, report)
        if not (choice.versions or choice.unknown or emptied or failures or warnings):
            raise nothing_kept_error(selection, before_ms)
        if before_ms is not None and settings:
            failures |= expiry_failures(selection, before_ms, started_ms, settings.history_s)
        directory = SyncedDirectory(root, name, SYNCED_FILE_BYTES_MAX)
        archive = Archive(selection.archive, math.inf, context.note)
        bar = ProgressBar(quiet=output.is_json or output.quiet)
        replacer = Replacer(directory, archive, name, clock, bar, is_undo=True)
        if before_ms is None:
            is_refilled = bool(emptied or report.get("paused"))
            choice = only_accident(replacer, selection, choice, is_refilled=is_refilled)
        recovered, errors = write_back(replacer, selection.history, choice, dry_run=dry_run)
    failures |= {printable(target): why for target, why in errors.items()}
    skipped = {printable(target): why for target, why in choice.skipped.items()}
    print_recovery(output, root, recovered, emptied, skipped, failures, warnings)
    if not output.is_json:
        reach = reach_text(is_running=bool(report), is_receive_only=is_receive_only)
        output.notice(summary(len(recovered), started_ms, reach, dry_run=dry_run))
    return EXIT_DEGRADED if failures or warnings or selection.damaged else 0


def consult_bridges(
    node: Client, name: str, selection: Selection, *, dry_run: bool
) -> tuple[dict[str, Any], list[str], dict[str, str]]:
    """Return the report of the directory's bridge on the node `name`, and the results of `refill`.

    Emptied directories are refilled only if that bridge runs, and the whole directory is being recovered.
    """
    reports = reports_for(node, selection.root)
    report = reports.get(f"{selection.root} on {name}", {})
    if not report or selection.scope:
        return report, [], {}
    return report, *refill(node, selection.root, reports, dry_run=dry_run)


def check_not_renamed(selection: Selection) -> None:
    """Raise PeernodeError if the directory has been renamed since `peernode files` last ran on it."""
    root = selection.root
    if selection.archive != archive_path(root):
        raise invalid_error(
            f"{root} was renamed, so `peernode files` would turn recovered files into conflict copies",
            f"start `peernode files {root}`, wait until `peernode files status` calls it equal, and try again",
        )


def check_not_emptied(root: Path, report: dict[str, Any]) -> None:
    """Raise PeernodeError if the directory is empty, unless the `report` of its bridge shows that it has noticed."""
    is_noticed = bool(report) and (report["files"] == 0 or bool(report["paused"]))
    if not (is_noticed or has_files(root, IgnoreRules(root))):
        raise invalid_error(
            f"{root} is empty, and a partial recovery would make `peernode files` delete "
            "the other files everywhere",
            f"start `peernode files {root}`, wait until `peernode files status` lists it, and try again",
        )


def nothing_kept_error(selection: Selection, before_ms: int | None) -> NotFound:
    when = "" if before_ms is None else f" from before {format_time(before_ms)} that has been replaced since"
    return NotFound(
        f"this machine has kept no version of {selection.root / os.fsdecode(selection.scope)}{when}",
        hint=f"see `peernode files history {selection.root}`, here and on the other machines",
    )


def expiry_failures(selection: Selection, before_ms: int, now_ms: int, history_s: float) -> dict[str, str]:
    """Return a failure for the selected path if `--before` names a time that the history no longer covers."""
    if before_ms >= now_ms - history_s * 1000:
        return {}
    age = format_age(round(history_s * 1000))
    target = selection.root / os.fsdecode(selection.scope)
    return {str(target): f"versions that ended over {age} ago may have expired"}


def doubts(selection: Selection, choice: Choice, before_ms: int, clock: ClusterClock) -> list[str]:
    """Return the reasons why the versions in `choice` may not be what the directory had before `before_ms`."""
    found = clock_warnings(selection.history, selection.scope, choice, before_ms)
    warnings = [f"{printable(path)}: {why}" for path, why in found]
    if clock.from_local(int(max(marked_s(selection.archive, ".evicted"), 0) * 1000)) > before_ms:
        warnings.append(EVICTED_WARNING)
    return warnings


def only_accident(replacer: Replacer, selection: Selection, choice: Choice, *, is_refilled: bool) -> Choice:
    """Narrow `choice` to the versions that `recover` brings back without --before, and list the others as skipped.

    These are the versions of a file that was named, of missing files, and of files that changed at about the time of
    the last change. With `is_refilled`, the directory was emptied locally, which has replaced no version, so only
    deleted files that are still missing qualify. A file that has the content already is not listed as skipped.
    """
    last_ms = max((version.at_ms for version in choice.versions.values()), default=0)
    versions, skipped = {}, dict(choice.skipped)
    for target, kept in choice.versions.items():
        reason = ""
        with suppress(OSError):  # `write_back` reports it
            if is_refilled and (replacer.directory.signature(target) or not kept.version.is_deleted):
                reason = REFILLED_REASON
            elif target != selection.scope and not is_part_of_accident(
                replacer, selection.history, kept, last_ms
            ):
                reason = EARLIER_REASON
            if reason and replacer.read(target).summary.has_same_content(kept.version.summary):
                continue
        if reason:
            skipped[target] = reason
        else:
            versions[target] = kept
    return Choice(versions, choice.unknown, skipped)


def write_back(
    replacer: Replacer, kept_versions: History, choice: Choice, *, dry_run: bool
) -> tuple[list[ArchivedVersion], dict[bytes, str]]:
    """Write the chosen versions to the directory. Return those written, and the reason for each path that failed."""
    recovered, failures = [], dict(choice.unknown)
    with ExitStack() if dry_run else replacer.writing():
        for target, kept in choice.versions.items():
            try:
                if bring_back(replacer, kept_versions, kept, dry_run=dry_run):
                    recovered.append(kept)
            except OSError as error:
                failures[target] = error.strerror or str(error)
    return recovered, failures


def print_recovery(
    output: Output,
    root: Path,
    recovered: list[ArchivedVersion],
    emptied: list[str],
    skipped: dict[str, str],
    failures: dict[str, str],
    warnings: list[str],
) -> None:
    if output.is_json:
        output.document(
            {
                "folder": str(root),
                "recovered": list(map(describe, recovered)),
                "refilled": emptied,
                "failed": [{"path": name, "why": why} for name, why in failures.items()],
                "skipped": [{"path": name, "why": why} for name, why in skipped.items()],
                "warnings": warnings,
            }
        )
        return
    for kept in recovered:
        row = describe(kept)
        text = f"the version that {row['node']} {row['change']} at {format_time(kept.at_ms)}"
        if kept.version.has_gap:
            text = f"the version of {format_time(kept.version.since_ms)}; this machine has missed later ones"
        print(printable(f"{row['path']}: {text}".encode()))
    for line in (
        *(f"{path} was emptied, and is filled from the cluster" for path in emptied if path not in failures),
        *(f"left alone: {name}: {why}" for name, why in skipped.items()),
        *(f"not recovered: {name}: {why}" for name, why in failures.items()),
        *warnings,
    ):
        output.notice(line)


def select(context: Context, location: Path, path: str | None) -> Selection:
    """Read the history of the synchronized directory that is or contains `location`."""
    location = location.resolve()
    candidates = (
        (directory, archive)
        for directory in (location, *location.parents)
        if (archive := find_history(directory))
    )
    if (found := next(candidates, None)) is None:
        raise NotFound(
            f"there is no history of {location} in {archive_path(location).parent}",
            hint="use the directory, the Unix user and the PEERNODE_HOME of `peernode files`",
        )
    root, archive_directory = found
    expire_others(archive_directory, context.note)
    damaged: list[Path] = []
    kept_versions = by_path(read_archive(archive_directory, damaged))
    for segment in damaged:
        context.note(f"some versions are not listed, because {segment} cannot be read")
    # A shell completes PATH relative to the current directory. A link is recovered itself, so it is not resolved.
    targets = [
        Path(os.path.normpath(base / (path or "")))
        for base in ([location, Path.cwd()] if path else [location])
    ]
    targets += [target.parent.resolve() / target.name for target in targets]
    scopes = [
        os.fsencode(target.relative_to(root)) if target != root else b""
        for target in targets
        if target.is_relative_to(root)
    ]
    if not scopes:
        raise invalid_error(f"{path} is not inside {root}", "give PATH relative to DIR")
    scope = next(
        (scope for scope in scopes if any(is_within(kept, [scope]) for kept in kept_versions)), scopes[0]
    )
    return Selection(root, archive_directory, kept_versions, scope, damaged)


def own_report(node: Client, root: Path) -> dict[str, Any]:
    """Return the report of this node's bridge for `root`. It is empty if there is none that the user may read."""
    place = own_name(node), str(root)
    with suppress(NotAllowed):
        return next(
            (report for report in read_reports(node, "files") if (report["node"], report["place"]) == place),
            {},
        )
    return {}


def reports_for(node: Client, root: Path) -> dict[str, Report]:
    """Return the current report of each bridge in the keyspace of `root`, by "DIRECTORY on NODE".

    There are none without `own_report`. A user who may not ask the bridges gets the stored reports.
    """
    if not (own := own_report(node, root)):
        return {}
    group = [report for report in read_reports(node, "files") if report["keyspace"] == own["keyspace"]]
    with suppress(NotAllowed):
        group, _ = current_reports(node, own["keyspace"], group)
    return {f"{report['place']} on {report['node']}": report for report in group}


def refill(
    node: Client, root: Path, reports: dict[str, Report], *, dry_run: bool
) -> tuple[list[str], dict[str, str]]:
    """Have the bridges that have paused in an emptied directory fill it again.

    Returns those directories, and the reason for each directory that stays paused.
    """
    paused = {name: report["paused"] for name, report in reports.items() if report["paused"]}
    emptied = [name for name in paused if reports[name].get("is_emptied")]
    if emptied and not dry_run:
        node.call(
            "kv.put",
            key=refill_key(reports[emptied[0]]["keyspace"]),
            value=b"",
            keyspace=REPORTS_KEYSPACE,
            **{"while": "connection"},
        )
        until_s = time.monotonic() + REFILL_WAIT_S
        while paused.keys() & emptied and time.monotonic() < until_s:
            time.sleep(POLL_S)
            for name, report in reports_for(node, root).items():
                if report["paused"]:
                    paused[name] = report["paused"]
                elif not report.get("no_response"):  # or the report may predate the pause
                    paused.pop(name, None)
    return emptied, {name: why for name, why in paused.items() if not (dry_run and name in emptied)}


def describe(kept: ArchivedVersion) -> dict[str, Any]:
    version = kept.version
    return {
        "path": version.path.decode(errors="backslashreplace"),
        "type": version.summary.kind,
        "size": version.size,
        "change": "deleted" if version.is_deleted else "replaced",
        "node": version.node,
        "time": iso_time(kept.at_ms),
        "at_ms": kept.at_ms,
        "arrived_ms": kept.arrived_ms,
        "kept": kept.has_content,
    }


def size_cell(row: dict[str, Any]) -> str:
    return (
        "not kept" if not row["kept"] else "directory" if row["type"] == DIRECTORY else size_text(row["size"])
    )


def reach_text(*, is_running: bool, is_receive_only: bool) -> str:
    """Return the end of a sentence that says whether recovered files reach the other machines."""
    if is_receive_only:
        return ", on this machine only, because the directory is receive-only"
    return "" if is_running else "; the other machines get them once `peernode files` runs here"


def summary(count: int, started_ms: int, reach: str, *, dry_run: bool) -> str:
    paths = f"{count} path{'s' * (count != 1)}"
    if dry_run or not count:
        return f"{paths} would be brought back" if dry_run else "no path was changed here"
    return f"{paths} brought back{reach}. To get the replaced content again, use --before {format_time(started_ms)}"

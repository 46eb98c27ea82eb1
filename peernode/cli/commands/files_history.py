"""`files history` and `files recover`, which list and bring back the earlier versions of a synchronized directory."""

from __future__ import annotations

import math
import os
import re
import time
from contextlib import ExitStack, suppress
from datetime import datetime, timedelta
from datetime import time as time_of_day
from pathlib import Path
from typing import Any, NamedTuple

import click

from ...bridge_reports import Report
from ...bridges.files.comparison.convergence_check import current_reports
from ...bridges.files.disk.directory_io import SyncedDirectory
from ...bridges.files.history.archive import Archive, ArchivedVersion, archive_path, read_archive
from ...bridges.files.history.recovery import History, bring_back, by_path, choose, is_part_of_accident
from ...bridges.files.history.replacer import Replacer
from ...bridges.files.ignore.rules import IgnoreRules
from ...bridges.files.path_versions import DIRECTORY, is_within
from ...bridges.files.safeguards.missing_files import has_files
from ...bridges.files.safeguards.root_monitor import refill_key
from ...bridges.files.settings import read_settings
from ...bridges.main_loop import REPORTS_KEYSPACE, invalid_error, own_name, read_reports
from ...bridges.replica_freshness import POLL_S
from ...client import Client, NoDaemon, NotAllowed, NotFound
from ...limits import SYNCED_FILE_BYTES_MAX
from ...text.duration import parse_ms
from ...text.pasted_input import normalize_pasted
from ...text.progress import ProgressBar, size_text
from .. import argument_parsers
from ..global_options import Context, NumberType, client_command
from ..output import iso_time, printable
from .doctor import EXIT_DEGRADED

REFILL_WAIT_S = 15.0
"""How long `recover` waits for the bridges of emptied directories to resume."""
LOCATION = click.argument(
    "location", metavar="DIR", type=argument_parsers.FileName(file_okay=False, path_type=Path)
)
PATH = click.argument("path", metavar="[PATH]", required=False)


class PointInTime(NumberType):
    """The click type for a date, a time of day or an age. Converts to Unix milliseconds."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, context: click.Context | None) -> int:
        text = normalize_pasted(str(value)).upper().replace(" UTC", "Z")
        if match := re.fullmatch(r"@?(\d{10}(?:\.\d+)?)|(\d{13})", text):
            return int(float(match[1]) * 1000) if match[1] else int(match[2])
        if re.match(r"\d\d?:", text):
            with suppress(ValueError):
                clock = time_of_day.fromisoformat(re.sub(r"^\d:", r"0\g<0>", text))
                today = datetime.combine(datetime.now(clock.tzinfo).date(), clock)
                return round(1000 * (today - timedelta(days=today.timestamp() > time.time())).timestamp())
        with suppress(ValueError, OverflowError):
            return round(datetime.fromisoformat(re.sub(r" (?=[+-]\d)", "", text)).timestamp() * 1000)
        if (age_ms := parse_ms(text.removesuffix("AGO").strip())) is None:
            self.fail(
                f"{value!r} is not a time; use a value such as 10m, 14:05 or 2026-03-01T14:05Z",
                param,
                context,
            )
        return max(0, round(time.time() * 1000) - age_ms)


class Selection(NamedTuple):
    """The history of the synchronized directory `root`, and the path in it that the user has named."""

    root: Path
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
    paths = (it for it in selection.history if is_within(it, [selection.scope]))
    versions = sorted((kept for it in paths for kept in selection.history[it]), key=lambda it: it.at_ms)
    rows = list(map(describe, versions))
    if context.output.is_json:
        context.output.document(rows)
    elif rows:
        context.output.table(
            ("TIME", "CHANGE", "BY", "SIZE", "PATH"),
            [[it["time"], it["change"], it["node"], size_cell(it), it["path"]] for it in rows],
        )
    else:
        context.output.notice("this machine has kept no earlier version")
    return EXIT_DEGRADED if selection.damaged else 0


@client_command("recover")
@LOCATION
@PATH
@click.option(
    "--before",
    "before_ms",
    type=PointInTime(),
    metavar="TIME",
    help="Undo the changes since this time, such as 10m, 14:05 or a time from `files history`.",
)
@click.option("--dry-run", is_flag=True, help="Only list what would be brought back.")
def recover(context: Context, location: Path, path: str | None, before_ms: int | None, dry_run: bool) -> int:
    """Bring back earlier versions from this machine's history, as new edits that reach all machines.

    The file PATH gets its newest kept version. In DIR or its subdirectory PATH, so does each file that is missing, or
    was replaced within ten minutes of the last change. With --before, each file gets the version that it had at that
    time. Nothing is deleted, and the content that is replaced is kept in the history.
    Exit 3 if there is nothing to bring back, and 8 if something could not be.

    \b
    peernode files recover /etc/nginx/sites shop.conf
    peernode files recover /etc/nginx/sites --before 10m
    """
    root, kept_versions, scope, damaged = select(context, location, path)
    if not root.is_dir():
        raise invalid_error(f"the directory {root} does not exist", "mount its volume, or create it")
    chosen, started_ms = choose(kept_versions, scope, before_ms), round(time.time() * 1000)
    name, report, emptied, failures = "", dict[str, Any](), list[str](), dict[str, str]()
    with suppress(NoDaemon), context.connect() as node:
        name, reports = own_name(node), reports_for(node, root)
        report = reports.get(f"{root} on {name}", {})
        if report and not scope:
            emptied, failures = refill(node, root, reports, dry_run=dry_run)
    is_receive_only = bool((settings := read_settings(root)) and settings.is_receive_only)
    is_noticed = bool(report) and (report["files"] == 0 or bool(report["paused"]))
    if not (is_noticed or is_receive_only or has_files(root, IgnoreRules(root))):
        raise invalid_error(
            f"{root} is empty, and a partial recovery would make `peernode files` delete the other files everywhere",
            f"start `peernode files {root}`, wait until `peernode files status` lists it, and try again",
        )
    if not (chosen or emptied or failures):
        raise NotFound(
            f"this machine has kept no version of {root / os.fsdecode(scope)}"
            + (
                ""
                if before_ms is None
                else f" from before {iso_time(before_ms)} that has been replaced since"
            ),
            hint=f"see `peernode files history {root}`, here and on the other machines",
        )
    directory = SyncedDirectory(root, name, SYNCED_FILE_BYTES_MAX)
    archive = Archive(archive_path(root), math.inf, context.note)
    bar = ProgressBar(quiet=context.output.is_json or context.output.quiet)
    replacer, recovered = Replacer(directory, archive, name, bar, is_undo=True), []
    is_refilled = bool((emptied or failures) and before_ms is None)  # the accident has not replaced any file
    last_ms = max((it.at_ms for it in chosen.values()), default=0)
    with ExitStack() if dry_run else replacer.writing():
        for target, kept in chosen.items():
            try:
                if is_refilled and (directory.signature(target) or not kept.version.is_deleted):
                    continue
                is_implied = before_ms is None and target != scope
                if is_implied and not is_part_of_accident(replacer, kept_versions, kept, last_ms):
                    continue
                if bring_back(replacer, kept_versions, kept, dry_run=dry_run):
                    recovered.append(describe(kept))
            except OSError as error:
                failures[printable(target)] = error.strerror or str(error)
    if context.output.is_json:
        failed = [{"path": name, "why": why} for name, why in failures.items()]
        context.output.document(
            {"folder": str(root), "recovered": recovered, "refilled": emptied, "failed": failed}
        )
    else:
        for it in recovered:
            print(
                printable(
                    f"{it['path']}: the version that {it['node']} {it['change']} at {it['time']}".encode()
                )
            )
        for line in (
            *(f"{it} was emptied, and is filled from the cluster" for it in emptied if it not in failures),
            *(f"not recovered: {name}: {why}" for name, why in failures.items()),
            summary(
                len(recovered),
                started_ms,
                is_running=bool(report),
                is_receive_only=is_receive_only,
                dry_run=dry_run,
            ),
        ):
            context.output.notice(line)
    return EXIT_DEGRADED if failures or damaged else 0


def select(context: Context, location: Path, path: str | None) -> Selection:
    """Read the history of the synchronized directory that is or contains `location`."""
    location = location.resolve()
    root = next((it for it in (location, *location.parents) if archive_path(it).is_dir()), None)
    if root is None:
        raise NotFound(
            f"there is no history of {location} in {archive_path(location).parent}",
            hint="use the directory, the Unix user and the PEERNODE_HOME of `peernode files`",
        )
    damaged: list[Path] = []
    kept_versions = by_path(read_archive(archive_path(root), damaged))
    for segment in damaged:
        context.note(f"some versions are not listed, because {segment} cannot be read")
    # A shell completes PATH relative to the current directory. A link is recovered itself, so it is not resolved.
    targets = [
        Path(os.path.normpath(it / (path or ""))) for it in ([location, Path.cwd()] if path else [location])
    ]
    targets += [it.parent.resolve() / it.name for it in targets]
    scopes = [
        os.fsencode(it.relative_to(root)) if it != root else b"" for it in targets if it.is_relative_to(root)
    ]
    if not scopes:
        raise invalid_error(f"{path} is not inside {root}", "give PATH relative to DIR")
    scope = next((it for it in scopes if any(is_within(kept, [it]) for kept in kept_versions)), scopes[0])
    return Selection(root, kept_versions, scope, damaged)


def own_report(node: Client, root: Path) -> dict[str, Any]:
    """Return the report of this node's bridge for `root`. It is empty if there is none that the user may read."""
    place = own_name(node), str(root)
    with suppress(NotAllowed):
        return next((it for it in read_reports(node, "files") if (it["node"], it["place"]) == place), {})
    return {}


def reports_for(node: Client, root: Path) -> dict[str, Report]:
    """Return the current report of each bridge in the keyspace of `root`, by "DIRECTORY on NODE".

    There are none without `own_report`. A user who may not ask the bridges gets the stored reports.
    """
    if not (own := own_report(node, root)):
        return {}
    group = [it for it in read_reports(node, "files") if it["keyspace"] == own["keyspace"]]
    with suppress(NotAllowed):
        group, _ = current_reports(node, own["keyspace"], group)
    return {f"{it['place']} on {it['node']}": it for it in group}


def refill(
    node: Client, root: Path, reports: dict[str, Report], *, dry_run: bool
) -> tuple[list[str], dict[str, str]]:
    """Have the bridges that have paused in an emptied directory fill it again.

    Returns those directories, and the reason for each directory that stays paused.
    """
    paused = {name: it["paused"] for name, it in reports.items() if it["paused"]}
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
            for name, it in reports_for(node, root).items():
                if it["paused"]:
                    paused[name] = it["paused"]
                elif not it.get("no_response"):  # or the report may predate the pause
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
        "kept": kept.has_content,
    }


def size_cell(row: dict[str, Any]) -> str:
    return (
        "not kept" if not row["kept"] else "directory" if row["type"] == DIRECTORY else size_text(row["size"])
    )


def summary(count: int, started_ms: int, *, is_running: bool, is_receive_only: bool, dry_run: bool) -> str:
    paths = f"{count} path{'s' * (count != 1)}"
    if dry_run or not count:
        return f"{paths} would be brought back" if dry_run else "no path was changed here"
    if is_receive_only:
        reach = ", on this machine only, because the directory is receive-only"
    else:
        reach = "" if is_running else "; the other machines get them once `peernode files` runs here"
    return (
        f"{paths} brought back{reach}. To get the replaced content again, use --before {iso_time(started_ms)}"
    )
